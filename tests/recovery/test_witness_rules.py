"""The rules for witnesses, from a table, and in a model of owners that move tokens concurrently."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from itertools import combinations
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import pytest

from dynamo_py.background.copying.displaced import DisplacedPrimaries
from dynamo_py.background.copying.history import PlacementHistory
from dynamo_py.background.recovery import witness_rules as rules
from dynamo_py.cluster.changes.majorities import is_replacement
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.view import Placement
from dynamo_py.ring import Ring
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.transfers import PastPlacement, ReplicaHistory


def past(version, primaries):
    return PastPlacement((TableEntry(0, 0, version, b""),), tuple(map(str.encode, primaries)))


ABC, ABD, ADE = past(1, "abc"), past(2, "abd"), past(3, "ade")
LONG = PastPlacement((*ABC.entries, TableEntry(1, 0, 1, b"")), (b"a", b"b", b"z"))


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
    "a shorter walk may be later": (
        {"a": history(LONG, ABC, since=LONG), "z": history(LONG, since=LONG)},
        False,
    ),
    "a node of that walk remembers everything since the base": (
        {"a": history(LONG, ABC), "z": history(LONG), "c": history(since=LONG)},
        True,
    ),
    "that node may have forgotten the shorter walk": (
        {"a": history(LONG, ABC), "z": history(LONG), "c": history(since=ABC)},
        False,
    ),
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


def id_of(name: str) -> bytes:
    return name.encode().ljust(16)


A1, A2, B1, B2, C1, C2, D1, D2 = (id_of(machine + k) for machine in "abcd" for k in "12")
MACHINES = {id_of(f"{machine}{k}"): machine for machine in "abcd" for k in (1, 2)}
ZONES = {node: "xyxz"["abcd".index(machine)] for node, machine in MACHINES.items()}


class Layout(NamedTuple):
    """A ring, in which each dot is a token that moves."""

    tokens: str
    replicas: int
    zones: dict[bytes, str]


STEADY = Layout(". . . . a1 b1 c1 d1", 3, {})
LAYOUTS = {
    "all machines stay": STEADY,
    "a zone comes and goes": Layout(". . a1 b1 c1 a2 . b2", 3, ZONES),
    "a machine comes and goes with N=5": Layout(". a1 b1 c1 a2 b2 . .", 5, {}),
}


class Node:
    """One node's replica of partition 0. It is its own view, store and `InSyncReplicas`."""

    is_suspended = False
    members = SimpleNamespace(is_removed=lambda node: False)

    def __init__(self, me: bytes, placement: Placement) -> None:
        self.me, self.placement = me, placement
        self.is_in_sync = me in self.primaries
        self.confirmed = 0
        self.rows: dict[bytes, bytes | None] = {}
        self.writes: set[int] = set()
        self.restart()

    def restart(self) -> None:
        context: Any = SimpleNamespace(view=lambda: self)
        self.history = PlacementHistory(context, cast(Any, self), cast(Any, self))
        self.displaced = DisplacedPrimaries(context, cast(Any, self))
        self.history._end_recovery_if_done()

    @property
    def primaries(self):
        return self.placement.preference_list(0).primaries

    def is_voting(self, partition):
        return self.is_in_sync

    def has_kept_writes(self, partition):
        return True

    def sources(self, partition):
        return ()

    def incomplete(self):
        return []

    def learn(self, entries) -> None:
        before, was = self.placement, self.primaries
        if (table := before.table.merged(entries)) is not before.table:
            self.placement = placed(table, before.ring)
            self.history.on_placement(before)
            if self.me not in self.primaries:
                self.is_in_sync = False
            elif self.me not in was:
                self.is_in_sync = self.confirmed == self.placement.digest(0)
            if self.displaced.returned(0):
                self.is_in_sync = False
            self.displaced.on_placement(before)

    def get(self, space, partition, key):
        return self.rows.get(key)

    def occupied(self, space, among):
        return [0]

    def submit(self, changes, on_commit, durable=False):
        self.rows.update((each.key, each.value) for each in changes)
        on_commit(None)

    def inherit(self, other: Node) -> None:
        self.displaced.add({0: other.displaced.of(0)})


class FirstPartition(Placement):
    def partitions_of(self, node):
        return frozenset([0] if node in self.preference_list(0).primaries else [])


def placed(table: OwnershipTable, ring: Ring) -> Placement:
    return FirstPartition(table, replace(ring, owners=table.owners))


class World:
    """Nodes that hear of moves in any order, and get in sync only as successors or by witnesses."""

    def __init__(self, seed: int, layout: Layout = STEADY) -> None:
        self.rng = random.Random(seed)
        tokens = layout.tokens.split()
        self.moving = [at for at, owner in enumerate(tokens) if owner == "."]
        self.majority = layout.replicas // 2 + 1
        owners = [self.rng.choices(list(MACHINES))[0] if n == "." else id_of(n) for n in tokens]
        table = OwnershipTable([TableEntry(at, 0, 1, n) for at, n in enumerate(owners)])
        first = placed(table, Ring(table.owners, layout.replicas, layout.zones, MACHINES))
        self.nodes = {name: Node(name, first) for name in MACHINES}
        self.moves: list[list[TableEntry]] = [[]]
        self.acknowledged = 0
        self.silent = self.rng.sample(list(MACHINES), 2)
        self.counts: Counter[str] = Counter()

    def agree(self, nodes) -> None:
        entries = [entry for node in nodes for entry in node.placement.table.entries]
        for node in nodes:
            node.learn(entries)

    def move(self, giver: Node) -> None:
        table, rng = giver.placement.table, self.rng
        tokens = [at for at in self.moving if table.owners[at] == giver.me]
        if not tokens or (giver.me in giver.primaries and not giver.is_in_sync):
            return
        entries = [table.transferred(rng.choice(tokens), giver.me, rng.choice(list(MACHINES)))]
        after = placed(table.merged(entries), giver.placement.ring)
        now = after.preference_list(0).primaries
        if is_replacement(giver.primaries, now, giver.me):
            (successor,) = (self.nodes[name] for name in now if name not in giver.primaries)
            self.agree([giver, successor])
            if giver.placement.table is not table:
                return
            successor.writes |= giver.writes
            successor.inherit(giver)
            successor.confirmed = after.digest(0)
            giver.history.on_handover(after, [0])
            giver.displaced.on_handover(after, [0])
            self.hear(giver)  # This happens while it stores the entry.
            giver.is_in_sync = False
        giver.learn(entries)
        self.moves.append(entries)

    def hear(self, node: Node) -> None:
        if node.me not in self.silent:
            node.learn(self.rng.choice(self.moves[-3:]))

    def rescue(self, node: Node) -> None:
        if node.is_in_sync or node.me not in node.primaries:
            return
        side = node.me in self.silent
        reached = [each for each in self.nodes.values() if (each.me in self.silent) == side]
        self.agree(reached)
        digest = node.placement.digest(0)
        witnesses: Any = {each.me: each.history._history(0, digest) for each in reached}
        if node.me in node.primaries and rules.have_every_write(witnesses):
            node.writes.update(*(each.writes for each in reached))
            node.is_in_sync = True
            self.counts["rescued"] += 1
            node.displaced.add({0: rules.passed_over(witnesses)})
            self.share(node, reached)

    def share(self, node: Node, sources) -> None:
        for each in sources:
            each.inherit(node)
            node.inherit(each)

    def ask_displaced(self, node: Node) -> None:
        for other in map(self.nodes.__getitem__, sorted(node.displaced.of(0))):
            if other.placement.digest(0) == node.placement.digest(0):
                node.inherit(other)
                node.displaced._set(0, node.displaced.of(0) - {other.me})

    def recover(self) -> None:
        """Let all nodes answer, so that every primary can bootstrap without witnesses."""
        self.agree(self.nodes.values())
        for node in self.nodes.values():
            if node.me in node.primaries and not node.is_in_sync:
                node.writes, node.is_in_sync = set(range(1, self.acknowledged + 1)), True
        self.silent = self.rng.sample(list(MACHINES), self.rng.randint(1, 4))

    def forget(self, node: Node) -> None:
        """Restart a node, or let a former primary delete its replica much too early."""
        if (chance := self.rng.random()) < 0.3:
            if chance < 0.1:
                node.history._stored.erase([0])
            node.restart()
        elif node.me not in node.primaries:
            node.history.before_deleting(0)
            node.writes, node.confirmed = set(), 0

    def check(self) -> None:
        """Let every majority that can serve read all writes, and acknowledge another one."""
        for quorum in combinations([n for n in self.nodes.values() if n.is_in_sync], self.majority):
            if len({each.placement.digest(0) for each in quorum}) == 1:
                found = set().union(*(each.writes for each in quorum))
                assert len(found) == self.acknowledged, "a write is missing"
                self.acknowledged += 1
                for each in quorum:
                    each.writes.add(self.acknowledged)


def walk(seed: int, layout: Layout = STEADY) -> World:
    world = World(seed, layout)
    steps = [world.move, world.hear, world.rescue, world.forget]
    nodes = list(world.nodes.values())
    for step in world.rng.choices(steps, [6, 2, 5, 1], k=40):
        for node in world.rng.sample(nodes, 2 if step == world.forget else 8):
            before = node.placement, node.is_in_sync
            step(node)
            world.ask_displaced(node)
            if (node.placement, node.is_in_sync) != before:
                world.check()
        if world.rng.random() < 0.1:
            world.recover()
            world.check()
    return world


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_every_majority_in_sync_has_all_acknowledged_writes(layout):
    assert sum(walk(seed, layout).counts["rescued"] for seed in range(40)) > 5


@pytest.mark.parametrize(
    ("layout", "seed"), [("all machines stay", 466), ("a zone comes and goes", 278)]
)
def test_a_write_is_lost_unless_the_return_of_a_primary_is_noticed(layout, seed, monkeypatch):
    walk(seed, LAYOUTS[layout])
    monkeypatch.setattr(DisplacedPrimaries, "returned", lambda self, partition: ())
    with pytest.raises(AssertionError, match="a write is missing"):
        walk(seed, LAYOUTS[layout])


def test_a_primary_that_misses_the_arrival_and_the_departure_of_a_zone_has_no_quorum():
    nodes = World(0, Layout("a1 b1 c1 c2", 3, ZONES)).nodes
    aware, unaware = nodes[A1], nodes[C1]
    aware.learn([TableEntry(3, 0, 2, D1)])
    aware.learn([TableEntry(3, 0, 3, C2)])
    assert aware.placement.digest(0) == unaware.placement.digest(0)
    assert not aware.is_in_sync


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("skips_handover", [False, True])
def test_a_giver_records_its_successor_only_once_that_is_displaced(skips_handover, restarts):
    giver = World(0, Layout("a1 b1 b2 c1", 3, {})).nodes[C1]
    handover, before = [TableEntry(3, 0, 2, D1)], giver.placement
    giver.displaced.on_handover(placed(before.table.merged(handover), before.ring), [0])
    if not skips_handover:
        giver.learn(handover)
    assert not giver.displaced.of(0)
    if restarts:
        giver.restart()
    giver.learn([*handover, TableEntry(2, 0, 2, C2)])
    assert giver.displaced.of(0) == {D1}


def history_of(node):
    return node.history._history(0, node.placement.digest(0))


@pytest.mark.parametrize(("giver", "receiver"), [("c2", "d1"), ("d1", "c2")])
@pytest.mark.parametrize(("replicas", "zones"), [(3, ZONES), (5, {})])
def test_the_first_or_last_token_of_a_domain_leaves_a_base(giver, receiver, replicas, zones):
    world = World(0, Layout(f"a1 b1 c1 a2 b2 a1 {giver} b1", replicas, zones))
    reached = [node for node in world.nodes.values() if MACHINES[node.me] != "b"]
    for entry in (TableEntry(6, 0, 2, id_of(receiver)), TableEntry(0, 0, 2, A2)):
        for node in reached:
            node.learn([entry])
        assert rules.have_every_write({node.me: history_of(node) for node in reached})


def test_a_base_does_not_outlive_two_changes_of_the_domains():
    node = World(0, Layout("a1 b1 c1 c2", 3, ZONES)).nodes[A1]
    node.learn([TableEntry(3, 0, 2, D1)])
    node.learn([TableEntry(3, 0, 3, C2), TableEntry(1, 0, 2, B2)])
    assert [each.primaries for each in history_of(node).counted] == [(A1, B1, D1)]


EVENTS = {
    "nothing": (lambda node: None, 1),
    "damage": (lambda node: node.history.on_loss(0), 0),
    "the deletion of the replica": (lambda node: node.history.before_deleting(0), 0),
    "a rollback": (lambda node: node.history.on_rollback(), 0),
    "another ring": (lambda node: setattr(node, "placement", World(1).nodes[A1].placement), 0),
}


@pytest.mark.parametrize(("event", "bases"), EVENTS.values(), ids=EVENTS)
def test_a_history_outlasts_a_restart_unless_it_is_out_of_date(event, bases):
    node = World(0, Layout("a1 b1 c1 d1", 3, {})).nodes[A1]
    node.learn([TableEntry(0, 0, 2, A2)])
    event(node)
    node.restart()
    assert len(history_of(node).counted) == bases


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
        for seed in range(2000):
            walk(seed, LAYOUTS["a zone comes and goes"])
