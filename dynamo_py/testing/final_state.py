"""Reads the state of a whole cluster past its clients: keys, replicas, hints and ownership.

The value of a key is that of all running nodes' copies and hints, merged: what the cluster would
come to if it had the time to repair itself.
"""

from __future__ import annotations

from dynamo_py.causality import decode_record, encode_record, merge_all
from dynamo_py.client.results import Fetched, fetched
from dynamo_py.errors import Damaged
from dynamo_py.node.node import Node
from dynamo_py.storage.engine import Space
from dynamo_py.testing.checkers.cluster import NodeOwnership, Replicas
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.keys import routing_key

ROWS_MAX = 1000


class FinalState:
    """Reads keys from all running nodes of a simulation."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim

    async def read(self, bucket: str, key: str) -> Fetched:
        """The merged siblings of a key, with values as bytes. At least one node must run.

        Strong keys are read as clients do: what is decided of them may not be in every copy yet.
        """
        if bucket.startswith(STRONG):
            # A new one, since all nodes may have moved while a client was idle.
            async with self._sim.client("final") as store:
                return await store.bucket(bucket, codec="raw").get(key)
        nodes = list(self._sim.nodes.values())
        records = [record for node in nodes if (record := _held(node, routing_key(bucket, key)))]
        merged = merge_all([decode_record(record) for record in records])
        answer = wire.Fetched(
            encode_record(merged) if records else None,
            nodes[0].environment.clock.wall_ms(),
            [node.config.name for node in nodes],
            degraded=False,
            primaries=len(nodes),
        )
        return fetched(key, answer, bytes)


def _held(node: Node, key: bytes) -> bytes | None:
    """A node's copy and hint of a key, merged; None if there is neither, or one is damaged."""
    try:
        return node.replica.read(node.view.partition_of(key), key)[0]
    except Damaged:
        return None


def replicas_of(sim: Simulation) -> list[Replicas]:
    """The records of each partition's primaries that run."""
    nodes = {node.view.me: node for node in sim.nodes.values()}
    placement = next(iter(nodes.values())).view.placement
    return [
        Replicas(
            partition,
            {
                nodes[primary].config.name: _rows(nodes[primary], partition)
                for primary in placement.preference_list(partition).primaries
                if primary in nodes
            },
        )
        for partition in range(placement.ring.partitions)
    ]


def zones_of(sim: Simulation) -> dict[int, list[str]]:
    """The zones of each partition's primaries that run."""
    nodes = {node.view.me: node for node in sim.nodes.values()}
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
    """The number of hints that each running node keeps."""
    return {node.config.name: node.stats().hints for node in sim.nodes.values()}


def proposals_of(sim: Simulation) -> dict[str, int]:
    """The number of strong keys that are undecided on each running node."""
    return {node.config.name: len(node.proposals.undecided()) for node in sim.nodes.values()}


def ownership_of(sim: Simulation) -> dict[str, NodeOwnership]:
    """What each running node reports of the ring."""
    found = {}
    for node in sim.nodes.values():
        view, background = node.view, node.background
        found[node.config.name] = NodeOwnership(
            [view.nodes[owner].name if owner in view.nodes else "" for owner in view.table.owners],
            background.sender.is_settled,
            background.cleanup.partitions_left,
        )
    return found


def _rows(node: Node, partition: int) -> dict[bytes, bytes]:
    rows: dict[bytes, bytes] = {}
    start: bytes | None = b""
    while start is not None:
        page = node.committer.scan(Space.RECORDS, partition, start, ROWS_MAX)
        rows |= dict(page.rows)
        start = page.next_start
    return rows
