"""The rules for witnesses, from a table, and in a model of owners that move tokens concurrently."""

from __future__ import annotations

import random
from collections import Counter
from itertools import combinations
from types import SimpleNamespace
from typing import Any, cast

import pytest

from dynamo_py.cluster.changes.majorities import is_replacement
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.view import Placement
from dynamo_py.copying.history import PlacementHistory
from dynamo_py.recovery import witness_rules as rules
from dynamo_py.ring import Ring
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.transfers import PastPlacement, ReplicaHistory


def past(version, primaries):
    return PastPlacement((TableEntry(0, 0, version, b""),), tuple(map(str.encode, primaries)))


ABC, ABD, ADE = past(1, "abc"), past(2, "abd"), past(3, "ade")


def history(*counted, seen=(), since=ABC):
    return ReplicaHistory(since.entries, list(counted), list(seen), False, ())


CASES = {
    "two of three former primaries": ({"a": history(ABC), "c": history(ABC)}, True),
    "one of three": ({"a": history(ABC), "d": history()}, False),
    "one of the two was not in sync": ({"a": history(ABC), "c": history(seen=[ABC])}, False),
    "a later majority is silent": ({"a": history(ABC, ABD), "c": history(ABC)}, False),
    "a node of that majority has skipped it": (
        {"a": history(ABC, ABD), "c": history(ABC), "d": history()},
        True,
    ),
    "that node may have forgotten it": (
        {"a": history(ABC, ABD), "c": history(ABC), "d": history(since=ADE)},
        False,
    ),
    "a later base replaces an earlier one": ({"a": history(ABC, ADE), "e": history(ADE)}, True),
    "no history": ({"a": history(), "b": history()}, False),
}


@pytest.mark.parametrize(("witnesses", "expected"), CASES.values(), ids=CASES)
def test_witnesses_need_a_base_and_a_majority_of_each_later_placement(witnesses, expected):
    by_id = {name.encode(): each for name, each in witnesses.items()}
    assert rules.have_every_write(by_id) == expected


def test_a_report_is_void_after_the_witness_has_lost_data():
    assert rules.still_holds(history(ABC), history(ABC))
    assert not rules.still_holds(history(ABC), history(seen=[ABC]))
    assert not rules.still_holds(history(), history(since=ABD))


# --- the model ----------------------------------------------------------------------------------

MACHINES = {f"{machine}{k}".encode(): machine for machine in "abcd" for k in (1, 2)}
MOVING_TOKENS = 4
"""The later tokens stay, so that the ring always has all machines."""


class Node:
    """One node's replica of partition 0. It stands in for the view and for `InSyncReplicas`."""

    is_suspended = False

    def __init__(self, me: bytes, placement: Placement) -> None:
        self.me, self.placement = me, placement
        self.is_in_sync = me in self.primaries
        self.confirmed = 0
        self.writes: set[int] = set()
        self.restart()

    def restart(self) -> None:
        context: Any = SimpleNamespace(view=lambda: self)
        self.history = PlacementHistory(context, cast(Any, self))
        self.history._end_recovery_if_done()

    @property
    def primaries(self):
        return self.placement.preference_list(0).primaries

    def is_voting(self, partition):
        return self.is_in_sync

    def is_intact(self, partition):
        return False

    def incomplete(self):
        return []

    def learn(self, entries) -> None:
        before, was = self.placement, self.primaries
        if (table := before.table.merged(entries)) is not before.table:
            self.placement = placed(table)
            self.history.on_placement(before)
            if self.me not in self.primaries:
                self.is_in_sync = False
            elif self.me not in was:
                self.is_in_sync = self.confirmed == self.placement.digest(0)


class FirstPartition(Placement):
    def partitions_of(self, node):
        return frozenset([0] if node in self.preference_list(0).primaries else [])


def placed(table: OwnershipTable) -> Placement:
    return FirstPartition(table, Ring(table.owners, 3, {}, MACHINES))


class World:
    """Nodes that hear of moves in any order, and get in sync only as successors or by witnesses."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        owners = [*self.rng.choices(list(MACHINES), k=MOVING_TOKENS), b"a1", b"b1", b"c1", b"d1"]
        first = placed(OwnershipTable([TableEntry(at, 0, 1, n) for at, n in enumerate(owners)]))
        self.nodes = {name: Node(name, first) for name in MACHINES}
        self.moves: list[list[TableEntry]] = [[]]
        self.acknowledged = 0
        self.counts: Counter[str] = Counter()

    def agree(self, nodes) -> None:
        entries = [entry for node in nodes for entry in node.placement.table.entries]
        for node in nodes:
            node.learn(entries)

    def move(self, giver: Node) -> None:
        table, rng = giver.placement.table, self.rng
        tokens = [at for at in range(MOVING_TOKENS) if table.owners[at] == giver.me]
        if not tokens or (giver.me in giver.primaries and not giver.is_in_sync):
            return
        entries = [table.transferred(rng.choice(tokens), giver.me, rng.choice(list(MACHINES)))]
        after = placed(table.merged(entries))
        now = after.preference_list(0).primaries
        if is_replacement(giver.primaries, now, giver.me):
            (successor,) = (self.nodes[name] for name in now if name not in giver.primaries)
            self.agree([giver, successor])
            if giver.placement.table is not table:
                return
            successor.writes |= giver.writes
            successor.confirmed = after.digest(0)
            giver.history.on_handover(after, [0])
            self.hear(giver)  # This happens while it stores the entry.
            giver.is_in_sync = False
        giver.learn(entries)
        self.moves.append(entries)

    def hear(self, node: Node) -> None:
        node.learn(self.rng.choice(self.moves[-3:]))

    def write(self, node: Node) -> None:
        pair = [self.nodes[name] for name in self.rng.sample(node.primaries, 2)]
        self.agree(pair)
        if all(each.is_in_sync for each in pair):
            self.acknowledged += 1
            for each in pair:
                each.writes.add(self.acknowledged)

    def rescue(self, node: Node) -> None:
        if node.is_in_sync or node.me not in node.primaries:
            return
        reached = [each for each in self.nodes.values() if each is node or self.rng.random() < 0.55]
        self.agree(reached)
        digest = node.placement.digest(0)
        witnesses: Any = {each.me: each.history._history(0, digest) for each in reached}
        if node.me in node.primaries and rules.have_every_write(witnesses):
            node.writes.update(*(each.writes for each in reached))
            node.is_in_sync = True
            self.counts["rescued"] += 1

    def forget(self, node: Node) -> None:
        """Restart a node, or let a former primary delete its replica much too early."""
        if self.rng.random() < 0.3:
            node.restart()
        elif node.me not in node.primaries:
            node.history.before_deleting(0)
            node.writes, node.confirmed = set(), 0

    def check(self) -> None:
        for one, other in combinations([n for n in self.nodes.values() if n.is_in_sync], 2):
            if one.placement.digest(0) == other.placement.digest(0):
                assert len(one.writes | other.writes) == self.acknowledged, "a write is missing"


def walk(seed: int) -> World:
    world = World(seed)
    steps = [world.move, world.hear, world.write, world.rescue, world.forget]
    nodes = list(world.nodes.values())
    for step in world.rng.choices(steps, [4, 2, 3, 5, 1], k=40):
        for node in world.rng.sample(nodes, 8 if step == world.rescue else 3):
            step(node)
            world.check()
    return world


def test_every_majority_in_sync_has_all_acknowledged_writes():
    assert sum(walk(seed).counts["rescued"] for seed in range(15)) > 10


def test_a_new_primary_remembers_the_former_primaries():
    world = World(0)
    new = next(node for node in world.nodes.values() if not node.is_in_sync)
    former = new.primaries
    new.learn([TableEntry(0, 0, 2, new.me)])
    report: Any = new.history._history(0, new.placement.digest(0))
    assert [each.primaries for each in report.seen] == [former]


def has_a_base(witnesses):
    votes = Counter(past for each in witnesses.values() for past in each.counted)
    return any(count >= 2 for count in votes.values())


@pytest.mark.slow
@pytest.mark.parametrize(
    "broken",
    [
        (rules, "majority", lambda count: 1),
        (rules, "have_every_write", has_a_base),
        (PlacementHistory, "before_deleting", lambda self, partition: None),
    ],
)
def test_a_broken_rule_loses_a_write(broken, monkeypatch):
    monkeypatch.setattr(*broken)
    with pytest.raises(AssertionError, match="a write is missing"):  # noqa: PT012
        for seed in range(730, 2000):  # Seed 739 is one of the few that need a later placement.
            walk(seed)
