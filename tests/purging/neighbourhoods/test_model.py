"""An exhaustive model of docs/design/neighbourhoods.md, with one partition and one deleted value.

Node 0 is the primary and the collector. The other nodes enter and withdraw at any time, which
covers every ring that they could believe in. A listing is a version, and even versions list the
partition. The delete covers the value wherever it was written, as a client's context would.

The outsider's first version also stands for a member that has no listing and is not known to be
old. A second model checks that such a node has never run without the flag, unless its join is
forgotten.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import pytest

NODES = PRIMARY, NEIGHBOUR, OUTSIDER = range(3)
LIVE, DELETED, INSPECTED, PASSED, PURGED = range(5)
CLEARED = 99
NOBODY = frozenset()


class World(NamedTuple):
    changes_left: int
    sends_left: int
    may_remove: bool = False
    informed: frozenset = NOBODY
    """The nodes that know that `NEIGHBOUR` was removed. It keeps running."""
    unconfirmed: frozenset = NOBODY
    """The participants that are watching the key."""
    asked: frozenset = NOBODY
    rosters: tuple = ((0, 0, 1),) * 3
    admitted: frozenset = frozenset({PRIMARY, NEIGHBOUR})
    sponsored: frozenset = NOBODY
    disks: frozenset = NOBODY
    """The nodes that store the value."""
    work: frozenset = NOBODY
    """The nodes with running work that has read the value."""
    messages: frozenset = NOBODY
    """Each has a sender, a receiver, and whether it follows the echo of a valid challenge."""
    stage: int = LIVE
    agreed: tuple = ()
    watermarks: frozenset = NOBODY
    """The nodes that have the collection's watermark of `NEIGHBOUR`."""


def listed(roster) -> frozenset:
    return frozenset(node for node in NODES if roster[node] % 2 == 0)


def replaced(items: tuple, at: int, item) -> tuple:
    return (*items[:at], item, *items[at + 1 :])


def reachable(world: World, node: int) -> set:
    if node == NEIGHBOUR:
        return set(NODES) - world.informed
    return set(NODES) - ({NEIGHBOUR} if node in world.informed else set())


def aborted(world: World) -> World:
    return world._replace(stage=DELETED, agreed=(), asked=NOBODY, unconfirmed=NOBODY)


class Model:
    def __init__(self, bug: str = "") -> None:
        self.bug = bug

    def challenged(self, world: World, node: int, senders) -> World:
        messages = (
            (sender, to, is_fresh and not (to == node and sender in senders))
            for sender, to, is_fresh in world.messages
        )
        return world._replace(messages=frozenset(messages))

    def merged(self, world: World, node: int, roster: tuple) -> World:
        own = world.rosters[node]
        if self.bug != "no challenge after a new listing":
            world = self.challenged(world, node, [n for n in NODES if roster[n] > own[n]])
        return world._replace(rosters=replaced(world.rosters, node, tuple(map(max, own, roster))))

    def stored(self, world: World, node: int) -> World:
        if node == PRIMARY and LIVE < world.stage < PURGED:
            return world  # The tombstone absorbs the value.
        if node in world.unconfirmed:
            world = aborted(world)  # The watch fails the collection.
        return world._replace(disks=world.disks | {node})

    def roster_steps(self, world: World, node: int) -> Iterator[World]:
        own = world.rosters[node]
        for other in reachable(world, node):
            theirs = world.rosters[other]
            if self.bug == "listings travel alone":
                theirs = replaced(own, other, theirs[other])
            if theirs != own:
                yield self.merged(world, node, theirs)
        is_empty = node not in world.disks or self.bug == "withdraws with a hint"
        if node != PRIMARY and world.changes_left and is_empty:
            yield world._replace(
                rosters=replaced(world.rosters, node, replaced(own, node, own[node] + 1)),
                admitted=world.admitted - {node},
                sponsored=world.sponsored - {node},
                changes_left=world.changes_left - 1,
            )

    def entering_steps(self, world: World, node: int) -> Iterator[World]:
        if node in world.sponsored:
            if node not in world.work or self.bug == "enters with running work":
                if self.bug != "no challenge after entering":
                    world = self.challenged(world, node, NODES)
                yield world._replace(
                    admitted=world.admitted | {node}, sponsored=world.sponsored - {node}
                )
        elif node in listed(world.rosters[node]) - world.admitted:
            sponsors = set(NODES) - {node} if self.bug == "any sponsor" else world.admitted
            for sponsor in sponsors & reachable(world, node):
                after = self.merged(world, sponsor, world.rosters[node])
                after = self.merged(after, node, after.rosters[sponsor])
                if sponsor in world.watermarks and self.bug != "watermarks are not inherited":
                    after = after._replace(watermarks=world.watermarks | {node})
                yield after._replace(sponsored=world.sponsored | {node})

    def record_steps(self, world: World, node: int) -> Iterator[World]:
        is_admitted = node in world.admitted
        if world.stage == LIVE and (is_admitted or self.bug == "outsiders coordinate"):
            yield self.stored(world, node)
        if world.disks & reachable(world, node) and not world.work and world.sends_left:
            yield world._replace(work=frozenset({node}))
        if node in world.disks:
            yield world._replace(disks=world.disks - {node})
        if node in world.work:
            done = world._replace(work=NOBODY)
            yield done
            if is_admitted or self.bug == "outsiders repair":
                done = done._replace(sends_left=world.sends_left - 1)
                yield self.stored(done, node)
                for to in set(NODES) - {node}:
                    yield done._replace(messages=world.messages | {(node, to, True)})
        for message in world.messages:
            if message[1] == node:
                after = world._replace(messages=world.messages - {message})
                yield after
                if (
                    message[2]
                    and message[0] in reachable(world, node)
                    and (is_admitted or self.bug == "outsiders store")
                ):
                    yield self.stored(after, node)

    def removal_steps(self, world: World) -> Iterator[World]:
        if world.may_remove and not world.informed:
            after = aborted(world) if PRIMARY in world.unconfirmed else world
            yield after._replace(informed=frozenset({PRIMARY}))
        elif world.informed:
            yield world._replace(informed=world.informed | {OUTSIDER})
            if OUTSIDER in world.informed or self.bug == "a removal is settled early":
                cleared = replaced(world.rosters[OUTSIDER], NEIGHBOUR, CLEARED)
                yield self.merged(world, PRIMARY, cleared)

    def inspection_steps(self, world: World) -> Iterator[World]:
        roster = world.rosters[PRIMARY]
        asked = listed(roster)
        if world.informed and NEIGHBOUR in asked:
            asked = (asked if self.bug == "a removed node is ignored" else set(NODES)) - {NEIGHBOUR}
        agree = all(world.rosters[node] == roster for node in asked)
        if agree and (not world.informed or asked <= world.informed) and not asked & world.disks:
            asked = frozenset(asked)
            yield world._replace(stage=INSPECTED, agreed=roster, asked=asked, unconfirmed=asked)

    def collection_steps(self, world: World) -> Iterator[World]:
        asked = world.asked
        if world.stage == LIVE:
            yield world._replace(stage=DELETED, disks=world.disks - {PRIMARY})
        elif world.stage == DELETED:
            yield from self.inspection_steps(world)
        elif world.stage == INSPECTED:
            if not asked & world.work and not any({a, b} <= asked for a, b, _ in world.messages):
                yield world._replace(stage=PASSED, watermarks=NOBODY)
        elif world.stage == PASSED:
            for node in world.unconfirmed:
                if world.rosters[node] == world.agreed or self.bug == "rosters are not confirmed":
                    marks = world.watermarks | {node} if NEIGHBOUR in asked else NOBODY
                    yield world._replace(unconfirmed=world.unconfirmed - {node}, watermarks=marks)
            if not world.unconfirmed:
                yield world._replace(stage=PURGED, agreed=(), asked=NOBODY)

    def misses_rollback(self, world: World) -> bool:
        """Return whether `NEIGHBOUR` could start with its first directory, which had the value."""
        sponsors = set(NODES) if self.bug == "any sponsor" else world.admitted
        counts_withdrawals = self.bug != "a withdrawal is no watermark"
        return any(
            not (
                node in world.watermarks or (counts_withdrawals and world.rosters[node][NEIGHBOUR])
            )
            for node in sponsors - {NEIGHBOUR}
        )

    def is_unsafe(self, world: World) -> bool:
        if world.informed:
            return bool(world.disks - {NEIGHBOUR})
        return bool(world.disks) or self.misses_rollback(world)

    def resurrects(self, first: World) -> bool:
        seen, stack = {first}, [first]
        while stack:
            world = stack.pop()
            if world.stage == PURGED and self.is_unsafe(world):
                return True
            found = []
            for node in NODES:
                found += self.roster_steps(world, node)
                found += self.entering_steps(world, node)
                found += self.record_steps(world, node)
            for after in (*found, *self.removal_steps(world), *self.collection_steps(world)):
                if after not in seen:
                    seen.add(after)
                    stack.append(after)
        assert any(world.stage == PURGED for world in seen)
        return False


def test_no_order_of_steps_resurrects_a_value():
    assert not Model().resurrects(World(changes_left=1, sends_left=1, may_remove=True))


@pytest.mark.slow
def test_no_longer_order_of_steps_resurrects_a_value():
    assert not Model().resurrects(World(changes_left=2, sends_left=1, may_remove=True))


@pytest.mark.parametrize(
    ("bug", "changes", "sends"),
    [
        ("outsiders coordinate", 0, 0),
        ("outsiders repair", 0, 1),
        ("outsiders store", 0, 1),
        ("listings travel alone", 2, 0),
        ("any sponsor", 2, 0),
        ("enters with running work", 1, 1),
        ("withdraws with a hint", 1, 0),
        ("no challenge after entering", 1, 1),
        ("no challenge after a new listing", 1, 1),
        ("rosters are not confirmed", 1, 1),
        ("watermarks are not inherited", 1, 0),
        ("a withdrawal is no watermark", 1, 0),
        ("any sponsor", 0, 0),
        ("a removed node is ignored", 1, 0),
        ("a removal is settled early", 1, 0),
    ],
)
def test_each_rule_is_needed(bug, changes, sends):
    assert Model(bug).resurrects(World(changes, sends, may_remove="remov" in bug))


class View(NamedTuple):
    known: frozenset
    old: frozenset
    """The known members whose entries say that they have joined without the flag."""
    has_flag: bool = False
    roster: frozenset = NOBODY
    listed: frozenset = NOBODY
    """The members in the roster that have replaced their placeholder, and may have withdrawn."""

    def without_roster(self) -> View:
        return View(self.known, self.old, self.has_flag)


class Cluster(NamedTuple):
    views: tuple = (View(frozenset({0}), frozenset({0})),)
    flagless: frozenset = frozenset({0})
    """The nodes that have run without the flag, and were thus admitted everywhere."""
    has_lost_disk: bool = False
    """Whether node 0 has lost its disk. All other nodes join through it, at least indirectly."""

    def with_view(self, node: int, view: View) -> Cluster:
        return self._replace(views=replaced(self.views, node, view))


def joins(cluster: Cluster, node: int, bug: str) -> Iterator[Cluster]:
    """Let the next node join. If it misses the reply, it may join again through another member."""
    own, joiner = cluster.views[node], len(cluster.views)
    old = NOBODY if own.has_flag else {joiner}
    if joiner in own.known:
        views = (*cluster.views, own.without_roster())
        yield cluster._replace(views=views, flagless=cluster.flagless | old)
    elif joiner in NODES:
        old = own.old if bug == "every joiner counts as new" else own.old | old
        yield cluster.with_view(node, own._replace(known=own.known | {joiner}, old=old))


def news(own: View, other: View, node: int, bug: str) -> Iterator[View]:
    """Learn the flag or another node's entries, write a listing, or merge another roster."""
    yield own._replace(has_flag=True)
    known, old = own.known | other.known, own.old | other.old
    if bug == "a second join hides the first":
        old -= (own.known - own.old) | (other.known - other.old)
    yield own._replace(known=known, old=old, has_flag=own.has_flag or known != old)
    if own.has_flag:
        placeholders = NOBODY if bug == "no placeholders" else own.old
        yield own._replace(roster=own.roster | placeholders | {node}, listed=own.listed | {node})
        if other.roster <= own.known:
            yield own._replace(roster=own.roster | other.roster, listed=own.listed | other.listed)


def switch_steps(cluster: Cluster, bug: str) -> Iterator[Cluster]:
    for node, own in enumerate(cluster.views):
        yield from joins(cluster, node, bug)
        for other in cluster.views:
            yield from (cluster.with_view(node, view) for view in news(own, other, node, bug))
    for seed in () if cluster.has_lost_disk else cluster.views[1:]:
        yield cluster.with_view(0, seed.without_roster())._replace(has_lost_disk=True)


def misses_old_member(cluster: Cluster, collector: View, bug: str) -> bool:
    """Return whether a purge can succeed without a member that the first model does not cover."""
    covered = collector.roster | (NOBODY if bug == "only the roster counts" else collector.old)
    agreeing = {node for node, view in enumerate(cluster.views) if view == collector}
    missed = cluster.flagless - covered
    if cluster.has_lost_disk:
        missed &= collector.old  # The other joins may be forgotten.
    return bool(missed and collector.roster) and covered - collector.listed <= agreeing


def switch_is_safe(bug: str = "") -> bool:
    seen, stack = {Cluster()}, [Cluster()]
    while stack:
        cluster = stack.pop()
        if any(misses_old_member(cluster, view, bug) for view in cluster.views):
            return False
        found = set(switch_steps(cluster, bug)) - seen
        seen |= found
        stack += found
    return True


@pytest.mark.slow
def test_a_purge_misses_an_old_member_only_if_its_join_is_forgotten():
    assert switch_is_safe()


@pytest.mark.slow
@pytest.mark.parametrize(
    "bug",
    [
        "only the roster counts",
        "every joiner counts as new",
        "no placeholders",
        "a second join hides the first",
    ],
)
def test_each_rule_of_the_switch_is_needed(bug):
    assert not switch_is_safe(bug)
