"""Finds out whether the other replicas of a partition have the writes of a damaged store.

A replica that is in sync has them. So does a new replica that has copied every source except the
damaged node, because it then has the writes of all other earlier primaries. It must count, because
it cannot finish before the store is replaced. A replica that may have lost records does not count,
because the damaged store may have the only other copy of them. Neither does a new replica if a node
that it may have copied has lost records.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.recovery.refill import replicas_per_write
from dynamo_py.background.recovery.sources import overlap_every_majority
from dynamo_py.background.scrub.damage import KnownDamage
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.levels import LEVEL_WITH_REGIONS, LEVEL_WITH_SCRUBS
from dynamo_py.wire.peer.membership import AskProgress, AskReplicaStates, ReplicaStates


def own_states(
    replicas: InSyncReplicas, damage: KnownDamage, asked: AskReplicaStates
) -> ReplicaStates:
    """Describe this node's replicas to a node with a damaged store.

    The reply lists the replicas that count, those that wait only for the sender, and those that are
    damaged. While this node is starting or replacing its own store, no replica counts.
    """
    if damage.is_all_distrusted:
        return ReplicaStates(complete=[], waiting=[], damaged=[])
    damaged = {*damage.out_of_sync(), *replicas.quarantined}
    if replicas.is_suspended:
        return ReplicaStates(complete=[], waiting=[], damaged=sorted(damage.out_of_sync()))
    waiting = {p for p in replicas.incomplete() if replicas.sources(p) == (asked.node,)}
    complete = {*replicas.voting(), *filter(replicas.is_intact, waiting - damaged)}
    return ReplicaStates(sorted(complete), sorted(waiting), sorted(damaged - complete))


class OtherReplicas(msgspec.Struct, frozen=True):
    """The replies of the other primaries under one placement."""

    view: ClusterView
    partitions: frozenset[int]
    """The partitions whose primaries were asked."""
    states: dict[bytes, ReplicaStates]
    doubts: dict[int, str]
    """For some partitions, the reason why their new replicas do not count."""

    def primaries(self, partition: int) -> list[bytes]:
        """Return the partition's primaries, except for this node."""
        return [node for node in self.view.route(partition).primaries if node != self.view.me]

    def complete(self, partition: int) -> list[bytes]:
        """Return the primaries whose replicas count."""
        answered = [node for node in self.primaries(partition) if node in self.states]
        if partition in self.doubts:  # A replica that still waits for this node is a new one.
            answered = [node for node in answered if partition not in self.states[node].waiting]
        return [node for node in answered if partition in self.states[node].complete]

    def have_every_write(self, partition: int) -> bool:
        """Return whether each write that a majority has stored is on a replica that counts."""
        count = len(self.complete(partition))
        if count == len(self.primaries(partition)):
            return True
        return overlap_every_majority(count, replicas_per_write(self.view))

    def is_waiting(self, partition: int) -> bool:
        """Return whether a replica of the partition is waiting for this node."""
        return any(partition in each.waiting for each in self.states.values())

    def why_pending(self, partition: int) -> str:
        """Describe a replica that does not count but may do so later, or return ""."""
        for node in self.primaries(partition):
            name = self.view.name_of(node)
            states = self.states.get(node)
            if states is None:
                problem = "does not answer" if self.view.is_up(node) else "is down"
                return f"{name} {problem}: bring it back"
            if not any(
                partition in each for each in (states.complete, states.waiting, states.damaged)
            ):
                return f"partition {partition} is not in sync on {name} yet"
        return ""

    def why_stuck(self, partition: int) -> str:
        """Name the replicas that do not count. Call this if `why_pending` finds none."""
        if partition in self.doubts:
            return self.doubts[partition]
        nodes = set(self.primaries(partition)).difference(self.complete(partition))
        names = " and ".join(sorted(map(self.view.name_of, nodes)))
        return f"{names} may have lost records of partition {partition} too"


async def ask_others(context: BackgroundContext, partitions: Iterable[int]) -> OtherReplicas:
    """Ask the other primaries of ``partitions``. Raises `WrongState` if the ring changes."""
    view = context.view()
    asked = frozenset(partitions)
    states: dict[bytes, ReplicaStates] = {}
    nodes = {node for each in asked for node in view.route(each).primaries} - {view.me}
    for node in filter(view.is_up, sorted(nodes)):
        with suppress(DynamoError):
            states[node] = await _states_of(context, view, node)
    # A replica that counts although it still waits for this node is a new one.
    with_new_replica: set[int] = set()
    for each in states.values():
        with_new_replica |= set(each.waiting) & set(each.complete)
    doubts = await _doubts_about(context, view, with_new_replica)
    if context.view().placement is not view.placement:
        raise WrongState("the ring is changing")
    return OtherReplicas(view, asked, states, doubts)


async def _doubts_about(
    context: BackgroundContext, view: ClusterView, partitions: set[int]
) -> dict[int, str]:
    """Ask each node that may be a former primary of ``partitions`` whether it has lost records.

    Return the reason for each partition of which such a node may have lost records.
    """
    doubts = {}
    for node in sorted(view.local_nodes.keys() - {view.me}):
        # Assume the worst unless the node answers, and has checked its own directory.
        lost = partitions - view.placement.partitions_of(node)
        if not lost:
            continue
        subject = f"{view.name_of(node)} is not available, and"
        with suppress(DynamoError):
            progress = await ask(context.peers, view, node, AskProgress(view.me))
            if not progress.is_starting:
                subject = view.name_of(node)
                lost = lost.intersection(progress.lost)
        for partition in lost:
            doubts[partition] = f"{subject} may have lost records of partition {partition} too"
    return doubts


async def _states_of(context: BackgroundContext, view: ClusterView, node: bytes) -> ReplicaStates:
    """Ask ``node`` for its replicas, with the best request that its release understands."""
    if not view.has_reported_below(node, LEVEL_WITH_SCRUBS):
        return await ask(context.peers, view, node, AskReplicaStates(view.me))
    progress = await ask(context.peers, view, node, AskProgress(view.me))
    if view.nodes[node].is_known_to_support(LEVEL_WITH_REGIONS):
        return ReplicaStates(complete=progress.in_sync, waiting=[], damaged=[])
    # An even older release reports only the replicas that are bootstrapping.
    in_sync = sorted(view.placement.partitions_of(node) - {*progress.filling})
    return ReplicaStates(complete=in_sync, waiting=[], damaged=[])
