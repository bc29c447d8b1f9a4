"""Reads a cluster's state directly from its nodes, bypassing the client: keys, replicas, hints and
token ownership.

A key's value is the merge of the replicas and hints on all running nodes. The cluster would
converge to this value if it had enough time to repair itself.
"""

from __future__ import annotations

from dynamo_py.causality import decode_record, encode_record, merge_all
from dynamo_py.client.results import Fetched, fetched
from dynamo_py.client.updates.by_field.reads import fetched_by_field
from dynamo_py.client.values.codecs import RAW
from dynamo_py.errors import Damaged
from dynamo_py.node.node import Node
from dynamo_py.storage.engine import Space
from dynamo_py.testing.checkers.cluster import NodeOwnership, Replicas
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.workloads.field_edits import BY_FIELD_BUCKET
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.keys import routing_key

ROWS_MAX = 1000


class FinalState:
    """Reads keys directly from all running nodes of a simulation."""

    def __init__(self, sim: Simulation, region: str | None = None) -> None:
        """Strong keys are read in ``region``, which defaults to the first region."""
        self._sim = sim
        self._region = region

    async def read(self, bucket: str, key: str) -> Fetched:
        """Return a key's siblings, merged from all running nodes, with the values as bytes.

        At least one node must be running. Strong keys are read through a client instead, because a
        decided value may not have reached every replica yet.
        """
        if bucket.startswith(STRONG):
            # Use a new client, because all nodes may have moved while an existing client was idle.
            async with self._sim.client("final", region=self._region) as store:
                return await store.bucket(bucket, codec="raw").get(key)
        nodes = list(self._sim.nodes.values())
        records = [record for node in nodes if (record := _held(node, routing_key(bucket, key)))]
        merged = merge_all([decode_record(record) for record in records])
        # Build the reply that a get would return, so that the client's code can decode it.
        answer = wire.Fetched(
            encode_record(merged) if records else None,
            nodes[0].environment.clock.wall_ms(),
            [node.config.name for node in nodes],
            degraded=False,
            primaries=len(nodes),
        )
        if bucket == BY_FIELD_BUCKET:
            return fetched_by_field(key, answer, RAW)
        return fetched(key, answer, bytes)


def _held(node: Node, key: bytes) -> bytes | None:
    """Return the merge of a node's replica and hint for a key.

    Returns None if the node has neither, or if either is damaged.
    """
    try:
        return node.replica.read(node.view.partition_of(key), key)[0]
    except Damaged:
        return None


def replicas_of(sim: Simulation) -> list[Replicas]:
    """Return the records on the running primaries of each partition, in all regions."""
    nodes = {node.view.me: node for node in sim.nodes.values()}
    view = next(iter(nodes.values())).view
    placements = (view.placement, *view.remote.values())
    replicas = []
    for partition in range(view.ring.partitions):
        primaries = [
            nodes[primary]
            for placement in placements
            for primary in placement.preference_list(partition).primaries
            if primary in nodes
        ]
        held = {node.config.name: records_of(node, partition) for node in primaries}
        replicas.append(Replicas(partition, held))
    return replicas


def zones_of(sim: Simulation, region: str | None = None) -> dict[int, list[str]]:
    """Return the zones of each partition's running primaries in a region, by default the first."""
    nodes = {node.view.me: node for node in _nodes_in(sim, region)}
    placement = next(iter(nodes.values())).view.placement
    return {
        partition: [
            nodes[primary].config.zone
            for primary in placement.preference_list(partition).primaries
            if primary in nodes
        ]
        for partition in range(placement.ring.partitions)
    }


def hints_of(sim: Simulation) -> dict[str, int]:
    """Return the number of hints on each running node."""
    return {node.config.name: node.stats().hints for node in sim.nodes.values()}


def proposals_of(sim: Simulation) -> dict[str, int]:
    """Return the number of strong keys with undecided Paxos proposals on each running node."""
    return {node.config.name: len(node.proposals.undecided()) for node in sim.nodes.values()}


def ownership_of(sim: Simulation, region: str | None = None) -> dict[str, NodeOwnership]:
    """Return each running node's view of token ownership in a region, by default the first."""
    found = {}
    for node in _nodes_in(sim, region):
        view, background = node.view, node.background
        found[node.config.name] = NodeOwnership(
            [view.nodes[owner].name if owner in view.nodes else "" for owner in view.table.owners],
            background.sender.is_settled,
            background.cleanup.partitions_left,
        )
    return found


def _nodes_in(sim: Simulation, region: str | None) -> list[Node]:
    numbers = sim.numbers_in(region or sim.hosts[0].region)
    return [node for k, node in sim.nodes.items() if k in numbers]


def records_of(node: Node, partition: int) -> dict[bytes, bytes]:
    """Return a node's records of a partition, by key."""
    rows: dict[bytes, bytes] = {}
    start: bytes | None = b""
    while start is not None:
        page = node.committer.scan(Space.RECORDS, partition, start, ROWS_MAX)
        rows |= dict(page.rows)
        start = page.next_start
    return rows
