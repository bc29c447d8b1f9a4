"""Decides which *sources* a replica must copy before it is in sync. No I/O, and no state.

Each function takes the `ReplicaFacts` at one moment, and handles one event:

    event                                the replica waits for
    it replaces a confirmed primary      no node
    it is any other new primary          the old and the new primaries
    there are fewer primaries            those too, and its sources, except after a step down of N
    another primary is replaced          its sources and the new primaries, if it has any sources
    a displaced primary returns unaware  the other old and new primaries, and its sources
    a handover is disturbed              the old and the new primaries, and its sources
    a source is removed                  its other sources, and the primaries that are up
    a record is damaged                  the primaries, its sources and the other regions
    its store is old or empty            the primaries and its sources

A change of the primaries also adds the other regions, if this region may have lost a write
(`_remote_after_change`). `_wait_for` has the rules that all events share.

In the *handover* after a step down of N, the remaining primaries fetch missing writes from the
former primaries. To *refill* is to copy from another region.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import NamedTuple

from dynamo_py.cluster.changes.majorities import must_catch_up
from dynamo_py.requests.coordinator.replicas.quorum import majority

Nodes = tuple[bytes, ...]


class ReplicaFacts(NamedTuple):
    """The state of one replica, and of the nodes that have or had its partition."""

    me: bytes
    primaries: Nodes
    sources: Nodes
    """The nodes that the replica is still waiting for."""
    handover: Nodes
    """During the handover after a step down of N, the primaries of N + 1. Otherwise empty."""
    remote: Nodes
    """The nodes of other regions from which the replica could refill now."""
    down: Set[bytes]
    removed: Set[bytes]
    leavers: Set[bytes]
    """The nodes that were seen leaving, and so have pushed their records before their removal."""
    foreign: Set[bytes]
    """The nodes that are or were members of another region."""
    is_region_open: bool
    is_lost: bool
    """Whether this node has lost records of the partition, and has not been in sync since."""


class SourcePlan(NamedTuple):
    """The nodes that a replica must wait for from now on. With none, it is in sync."""

    sources: frozenset[bytes]
    is_depleted: bool = False
    """Whether the replica, or a node that it would have copied, has lost records."""
    has_loss: bool = False
    """Whether the replica itself has lost records."""


def after_change(
    facts: ReplicaFacts, was: Nodes, *, is_confirmed: bool, is_step_down: bool
) -> SourcePlan | None:
    """Plan for a primary after the primaries were ``was``. None means that nothing changes.

    ``is_confirmed`` says that a transfer has confirmed the replica for exactly this placement.
    """
    now = facts.primaries
    sources = facts.sources
    remote = _remote_after_change(facts, was)
    assert facts.me in now
    if facts.me not in was:
        # A sender that runs release 0.3 or earlier also confirms the replica of an additional
        # primary, which replaces no other primary.
        if is_confirmed and len(was) == len(now):
            return SourcePlan(frozenset())
        return _wait_for(facts, (*was, *now, *remote))
    if is_step_down and len(now) == len(was) - 1 and set(now) < set(was):
        return None  # Old and new majorities overlap.
    # With fewer primaries, a write may be left on too few of them.
    if must_catch_up(len(was), len(now)):
        return _wait_for(facts, (*was, *now, *sources, *remote), is_intact=not sources)
    # A source may already have handed its replica over to a new primary, and deleted it. This node
    # can be that far behind if it has lost its disk, and so started with an old ownership table.
    gaining = frozenset(now).difference(was).union(remote)
    return SourcePlan(gaining.union(sources)) if sources and gaining else None


def after_return(facts: ReplicaFacts, was: Nodes, returned: Set[bytes]) -> SourcePlan:
    """Plan after the nodes ``returned`` have become primaries again, and may still be in sync.

    They may lack the writes since their displacement, so a quorum with them relies on this replica.
    """
    others = {*was, *facts.primaries} - returned
    return _wait_for(facts, (*others, *facts.sources), is_intact=not facts.sources)


def after_step(facts: ReplicaFacts, holders: Nodes, *, is_skipped: bool) -> SourcePlan | None:
    """Plan after a missed step of N, or a change during a handover. ``holders`` had the writes.

    A handover fetches from the primaries of N + 1 under the current table. If those are not the
    holders, the replica needs a stored list of sources instead.
    """
    if not is_skipped and set(holders) == set(facts.handover):
        return None
    nodes = (*holders, *facts.primaries, *facts.sources, *_remote_after_change(facts, holders))
    return _wait_for(facts, nodes, is_intact=not (facts.sources or is_skipped))


def after_damage(facts: ReplicaFacts) -> SourcePlan:
    """Plan after the loss of a record, which may have come from a source that has finished."""
    plan = _wait_for(facts, (*facts.primaries, *facts.sources, *facts.remote))
    return SourcePlan(plan.sources, is_depleted=True, has_loss=True)


def after_removal(facts: ReplicaFacts) -> SourcePlan | None:
    """Plan to copy the live primaries again before a removed source is given up, if there is one.

    A primary may have been bootstrapping itself when this replica copied it.
    """
    again = set(facts.primaries).difference(facts.sources, facts.down, facts.removed, [facts.me])
    if not again or gone(facts).isdisjoint(facts.sources):
        return None
    return SourcePlan(frozenset(facts.sources) | again, is_depleted=True)


def after_reset(facts: ReplicaFacts) -> SourcePlan:
    """Plan for a replica whose store was rolled back, or has no trace of the partition."""
    plan = _wait_for(facts, (*facts.primaries, *facts.sources))
    return SourcePlan(plan.sources, is_depleted=True, has_loss=True)


def for_refill(facts: ReplicaFacts) -> SourcePlan | None:
    """Plan with the current remote sources, or return None if the replica needs no refill."""
    # A refill is needed if it has begun already, or if a local source was lost.
    if facts.foreign.isdisjoint(facts.sources) and not _has_lost_source(facts, facts.primaries):
        return None
    return SourcePlan(frozenset(facts.sources).difference(facts.foreign).union(facts.remote))


def gone(facts: ReplicaFacts) -> Set[bytes]:
    """Return the nodes to stop waiting for. A remote source stays until it has a successor."""
    return facts.removed - facts.foreign


def stand_ins(facts: ReplicaFacts) -> list[bytes]:
    """Return the primaries that can replace the dead sources of a replica added by a step up."""
    if not facts.sources or not facts.down >= set(facts.sources):
        return []
    earlier = [node for node in facts.primaries if node != facts.me]
    up = [node for node in earlier if node not in facts.down]
    return up if len(up) >= majority(len(earlier)) else []


def may_skip_sources(facts: ReplicaFacts) -> bool:
    """Return whether witnesses can replace the sources. They know only of moves in this region."""
    is_refill = facts.is_lost or not facts.foreign.isdisjoint(facts.sources)
    return bool(facts.sources) and not (is_refill or facts.handover)


def overlap_every_majority(in_sync_count: int, replica_count: int) -> bool:
    """Return whether this many of a partition's replicas have every write between them."""
    return replica_count - in_sync_count < majority(replica_count)


def _wait_for(
    facts: ReplicaFacts, holders: Iterable[bytes], *, is_intact: bool = False
) -> SourcePlan:
    """Plan to wait for ``holders``, except for this node and removed nodes.

    If none is left, wait for the other regions instead, unless this replica ``is_intact``, which
    means that it has lost nothing.
    """
    nodes = frozenset((*holders, *facts.handover))
    others = nodes.difference(gone(facts), [facts.me])
    # A region that is not open yet is still being filled, and needs no refill.
    if not (others or is_intact) and facts.is_region_open:
        others = frozenset(facts.remote)
    return SourcePlan(others, is_depleted=not nodes.isdisjoint(gone(facts)))


def _remote_after_change(facts: ReplicaFacts, was: Nodes) -> Nodes:
    """Return the remote sources if this region may have lost a write, and otherwise none."""
    is_regained = facts.me not in was and facts.is_lost
    is_needed = is_regained or _has_lost_majority(facts, was) or _has_lost_source(facts, was)
    return facts.remote if is_needed else ()


def _has_lost_majority(facts: ReplicaFacts, primaries: Nodes) -> bool:
    """Return whether a removal may leave a write on none of these earlier primaries.

    Nodes that are down count as lost too, because operators remove lost nodes one at a time.
    """
    lost = facts.down & set(primaries)
    return len(lost) >= majority(len(primaries)) and not facts.removed.isdisjoint(lost)


def _has_lost_source(facts: ReplicaFacts, primaries: Nodes) -> bool:
    """Return whether a source was removed before this replica could copy it."""
    removed = facts.removed & set(facts.sources)
    return any(node in primaries or node not in facts.leavers for node in removed)
