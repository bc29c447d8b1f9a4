"""Starts a large cluster in the state that it would have long after its last join.

Growing a cluster node by node takes at least cubic time, because each join changes the view of all
members. The first process of each node therefore takes these shortcuts:

1. It stores the final ring, and marks its empty replicas as in sync.
2. It skips rollback detection, because its disk is new.
3. It gets the other members' gossip records directly instead of through the network.
4. It starts its background work at a random time, so that the nodes do not work in step.
5. In a cluster that needs neighbourhoods, it starts with the final roster.

The nodes share their immutable first placement to save memory, but each computes later placements
itself. A node that restarts or joins later takes no shortcuts.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection
from functools import cached_property, partial

import msgspec
import trio

from dynamo_py import ring
from dynamo_py.background.recovery.reporter import REPORT_S
from dynamo_py.cluster.changes.staging import claimants
from dynamo_py.cluster.joining.founding import table_of_founder
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.state import ClusterState, save
from dynamo_py.cluster.view import Placement
from dynamo_py.config import NodeConfig
from dynamo_py.node.node import Node
from dynamo_py.runtime.environment import Environment
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.roster.masks import encode_mask, mask_of
from dynamo_py.storage.replica.roster.stored import roster_row
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.peer.membership import MemberEntry, Table, TableEntry
from dynamo_py.wire.peer.roster import RosterListing

STAGGER_S = 10.0
"""Maximum delay of a node's background work. Most of that work repeats at this interval."""


def finish_gossip(nodes: Collection[Node]) -> None:
    """Give all nodes each other's latest gossip records, and leave them nothing to send.

    This writes directly into the private state of each node's gossip protocol, as if all messages
    had been delivered.
    """
    for node in nodes:
        # Put the store's latest progress into the node's own record.
        node.background.rollback_detection.report()
    records = [node.membership._agent.me for node in nodes]
    for node in nodes:
        swim = node.membership._agent._swim
        now_s = node.environment.clock.monotonic()
        table, queue = swim._membership.table, swim._membership.queue
        known = len(table)
        for record in records:
            if table.get(record.node) is not record:
                table.put(record, now=now_s)
        # Empty the queue of updates to gossip. All updates fit because they count as 0 bytes, and
        # each is removed because it has reached ``sends_max``.
        queue.take(bytes_max=0, sends_max=0, bytes_of=lambda _: 0)
        # The node has learned of new members, so reset what it has derived from the member table.
        if len(table) > known:
            swim._unreached = None
            node.membership._rebuild()


class Formation:
    """The state that the first processes of ``count`` nodes share while they start."""

    def __init__(self, count: int, config: NodeConfig, generator: random.Random) -> None:
        self.count, self.random = count, generator
        self._founded = table_of_founder(config, bytes(16), generator)
        """A template for the cluster state and its member entries. The ID of its founder is a
        placeholder."""
        self._members: list[MemberEntry] = []
        self._nodes: list[Node] = []
        self._are_listed, self._are_introduced = trio.Event(), trio.Event()

    async def enlist(self, config: NodeConfig, node_id: bytes) -> None:
        """Add a member, and wait for all the others."""
        self._members.append(
            self._founded.members[0]._replace(
                node=node_id, name=config.name, zone=config.zone, machine=config.machine
            )
        )
        if len(self._members) == self.count:
            self._are_listed.set()
        await self._are_listed.wait()

    async def introduce(self, node: Node) -> None:
        """Wait until all nodes have been constructed, and know each other."""
        self._nodes.append(node)
        if len(self._nodes) == self.count:
            for each in self._nodes:
                # A process gossips its first payload of a topic to all members, and attaches later
                # ones to its probes. Publish again, so that probes have the size that they have in
                # a long-running cluster.
                each.membership._publish_digest()
                each.membership.publish_progress(each.progress.now)
            finish_gossip(self._nodes)
            self._are_introduced.set()
        await self._are_introduced.wait()

    @cached_property
    def placement(self) -> Placement:
        """A balanced assignment of tokens to nodes, in a random order, as after many joins.

        The tokens are dealt in rounds, each in a new order, so that a node's tokens have different
        neighbours on the ring.
        """
        members, replicas = MemberMap(self._members), self._founded.replicas
        dealt: list[bytes] = []
        while len(dealt) < self._founded.partitions:
            dealt += self._shuffled_within_zones()
        # The production algorithm moves any tokens that the deal has placed badly.
        owners = ring.claim(dealt[: self._founded.partitions], claimants(members), replicas)
        entries = [
            TableEntry(token, term=0, version=1, owner=owner) for token, owner in enumerate(owners)
        ]
        return Placement(OwnershipTable(entries), members.ring(owners, replicas))

    def _shuffled_within_zones(self) -> list[bytes]:
        """Return all nodes in a random order in which the zones take turns."""
        ranked = []
        for zone in sorted({entry.zone for entry in self._members}):
            nodes = [entry.node for entry in self._members if entry.zone == zone]
            self.random.shuffle(nodes)
            ranked += [(rank, zone, node) for rank, node in enumerate(nodes)]
        return [node for _, _, node in sorted(ranked)]

    @cached_property
    def table(self) -> Table:
        """The cluster state."""
        entries = list(self.placement.table.entries)
        return msgspec.structs.replace(
            self._founded,
            entries=entries,
            members=self._members,
            has_neighbourhoods=self.count > ring.NEIGHBOURS_MIN,
        )

    @cached_property
    def listings(self) -> dict[bytes, RosterListing]:
        """The roster: for each node, the partitions of which it may have records."""
        near = {each.node: self.placement.partitions_near(each.node) for each in self._members}
        return {
            node: RosterListing(
                node, version=1, partitions=encode_mask(mask_of(partitions)), withdrawn_at=0
            )
            for node, partitions in near.items()
        }


class FormedNode(Node):
    """A node that takes the shortcuts of a `Formation` while it starts."""

    def __init__(
        self,
        formation: Formation,
        config: NodeConfig,
        environment: Environment,
        storage: NodeStorage,
    ) -> None:
        super().__init__(config, environment, storage)
        self._formation = formation

    async def _cluster_state(self, nursery: trio.Nursery) -> ClusterState:
        """Store the formation's final cluster state, instead of founding or joining a cluster."""
        formation, me = self._formation, self._storage.node_id
        await formation.enlist(self.config, me)
        replicas = InSyncReplicas(self.committer, self.config.partitions)
        for partition in sorted(formation.placement.partitions_of(me)):
            replicas.hold(partition, sources=())  # With nothing to copy, it is in sync.
        if formation.table.has_neighbourhoods:
            # Store the final roster, together with the partitions for which this node admits
            # records.
            row = roster_row(
                formation.listings.values(), formation.listings[me].partitions, forgotten_at=0
            )
            self.committer.submit((row,), None)
        await save(self.committer, formation.table)
        self._storage.join_cluster(formation.table.cluster_id, me)
        await self._seeds.refresh()
        state = ClusterState(self.committer, formation.table)
        # Use the shared placement object, to save memory.
        state.placement = state._placements[state.region] = formation.placement
        return state

    async def _assemble(self, state: ClusterState) -> None:
        """Build the node's components, and put them in the state of a long-running node."""
        await super()._assemble(state)
        # Skip rollback detection, and let the replicas count as in sync immediately. ``recorded``
        # is 0 because no other node has recorded any progress of this new store.
        commits = Commits()
        self.progress.confirm(recorded=0, on_commit=commits.add())
        await commits.wait()
        self.in_sync_replicas.resume()
        # Treat the final roster as already shared with all nodes.
        sharing = self.background.neighbourhoods._sharing
        digests = (self.view.roster.digest,)
        sharing._shared = dict.fromkeys(self.view.nodes, digests)
        # Background work waits until rollback detection has confirmed the store. Wrap the
        # detection's task in `_stagger`, which confirms the store after a random delay.
        detection = self.background.rollback_detection
        vars(detection)["run"] = partial(self._stagger, detection.run)
        # Announce now that this node has no hints. A later announcement would change the view of
        # every member.
        self.membership.publish_hint_targets(())
        self.background.hint_delivery._published = ()
        await self._formation.introduce(self)

    async def _stagger(self, report_progress: Callable[[], Awaitable[None]]) -> None:
        """Start the background work, and then the progress reports, each after a random delay."""
        draw = self._formation.random.random
        await trio.sleep(draw() * STAGGER_S)
        self.background.rollback_detection.confirmed.set()
        await trio.sleep(draw() * REPORT_S)
        await report_progress()
