"""Dropping empty parts keeps a CRDT small, and never changes what its readers see.

The naive model is a second cluster that gets the same events, but does not compact.
"""

from __future__ import annotations

import random
from functools import reduce

import pytest

from dynamo_py.causality import EMPTY, Dot, HybridClock, Minter, Record, Sibling, encode_record
from dynamo_py.causality.compaction import IDLE_MS, IDLE_PARTS_MAX, UNCONFIRMED, is_pending
from dynamo_py.causality.data_types import END, TYPE_FIELD, Operation, encode_change, encode_state
from dynamo_py.causality.visibility import current_state
from dynamo_py.replica.tombstones.collection_candidates import is_overgrown, trimmed
from dynamo_py.replica.writes import RecordMaker, Write
from dynamo_py.testing.small_bounds import small_bounds

NODES = 3
EAGER = {"causality.compaction": {"IDLE_PARTS_MAX": 0}}


class Replicas:
    """The records of one map on three nodes, and the messages between them."""

    def __init__(self, *, compacts=True):
        self.now_ms = 1_800_000_000_000
        self.skews_ms = [0] * NODES
        self.records = [EMPTY] * NODES
        self.in_transit = []
        self._random, self._compacts, self._restarts = random.Random(0), compacts, 0
        self.makers = [self._new_maker(node) for node in range(NODES)]

    def _new_maker(self, node):
        def wall_ms():
            return self.now_ms + self.skews_ms[node]

        maker = RecordMaker(
            Minter(random.Random(self._random.random())),
            HybridClock(wall_ms),
            wall_ms=wall_ms,
            before_fields=lambda: None,
            may_hold_hints=lambda: False,
        )
        maker.all_support_compaction = self._compacts
        return maker

    def restart(self, node):
        self.makers[node] = self._new_maker(node)

    def doubt_releases(self, node, has_doubts):
        self.makers[node].all_support_compaction = self._compacts and not has_doubts

    def write(self, node, value, context=None, expires_ms=0, **options):
        self.now_ms += 1
        held, write_id = self.records[node], self._random.randbytes(16)
        write = Write(context, value, write_id, False, expires_ms, **options)
        copy = None if held is EMPTY else encode_record(held)
        self.records[node] = self.makers[node].after(0, b"k", copy, write, None).record

    def change(self, node, expires_ms=0, **operation):
        self.write(node, encode_change(Operation(**operation)), None, expires_ms, data_type="map")

    def put_state(self, node, state):
        self.write(node, encode_state(state), fields={TYPE_FIELD: b"map"})

    def send(self, source, target):
        self.in_transit.append((target, self.records[source]))

    def deliver(self, index):
        target, record = self.in_transit.pop(index)
        self.records[target] = self.records[target].merge(record)

    def lose_record(self, node):
        self.send(node, (node + 1) % NODES)
        self.records[node] = EMPTY
        self.makers[node].record_loss(0)

    def converge(self):
        records = [*self.records, *(record for _, record in self.in_transit)]
        self.records, self.in_transit = [reduce(Record.merge, records)] * NODES, []

    def trim(self, nodes=range(NODES)):
        """Do what the collector does: its last request may reach only some of the nodes."""
        self.converge()
        for node in nodes:
            self.records[node] = trimmed(self.records[node])

    def state(self, node=0):
        return current_state(self.records[node], "map", self.now_ms)

    def contents(self, node):
        state = self.state(node)
        return state.types, state.amount("a"), state.members("set"), state.is_set("flag")

    def age(self, restarts, **operation):
        """Restart the nodes in turn, with one change and one idle period after each restart."""
        for _ in range(restarts):
            self._restarts += 1
            node = self._restarts % NODES
            self.restart(node)
            self.change(node, **operation)
            self.rest()

    def rest(self):
        self.trim()
        self.now_ms += 2 * IDLE_MS


def random_event(chance):
    """Return a function that applies one event to a `Replicas`."""
    node, other, pick = chance.randrange(NODES), chance.randrange(NODES), chance.random()
    member = (bytes([chance.randrange(2)]),)
    trimming = chance.sample(range(NODES), chance.choice((1, 3, 3)))
    skew_ms = chance.choice((-50, -2, 0, 0, 2, 50)) * IDLE_MS

    def deliver(each):
        if each.in_transit:
            each.deliver(int(pick * len(each.in_transit)))

    def put_again(each):
        if each.state(node).types:
            each.put_state(node, each.state(node).changed(Operation(removed={"set": member}), 1, 1))

    weights = {
        lambda each: each.change(node, amounts={"a": 1}): 1,
        lambda each: each.change(node, dropped=frozenset("a")): 1,
        lambda each: each.change(node, added={"set": member}): 4,
        lambda each: each.change(node, removed={"set": member}): 4,
        lambda each: each.change(node, flags={"flag": pick < 0.5}): 2,
        lambda each: each.send(node, other): 4,
        deliver: 4,
        put_again: 1,
        lambda each: each.restart(node): 3,
        lambda each: each.doubt_releases(node, pick < 0.3): 1,
        lambda each: each.lose_record(node): 0.5,
        lambda each: each.trim(trimming): 3,
        lambda each: setattr(each, "now_ms", each.now_ms + 2 * IDLE_MS): 4,
        lambda each: each.skews_ms.__setitem__(node, skew_ms): 0.3,
        lambda each: each.state(node).types and each.write(node, b"", data_type=END): 0.3,
    }
    return chance.choices(list(weights), list(weights.values()))[0]


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 80), marks=pytest.mark.slow)])
def test_readers_see_the_same_as_without_compaction(seeds):
    dropped = 0
    for seed in seeds:
        chance, compacting, naive = random.Random(seed), Replicas(), Replicas(compacts=False)
        with small_bounds(EAGER):
            for step in range(120):
                event = random_event(chance)
                event(compacting)
                event(naive)
                for node in range(NODES):
                    assert compacting.contents(node) == naive.contents(node), (seed, step)
        dropped += len(naive.state().parts) - len(compacting.state().parts)
    assert dropped >= len(seeds)


@pytest.mark.parametrize(
    "operation",
    [{"added": {"set": (b"m",)}}, {"values": {"register": b"v"}}, {"flags": {"flag": True}}],
    ids=["set", "register", "flag"],
)
def test_the_size_does_not_grow_with_the_number_of_restarts(operation):
    replicas = Replicas()
    for _ in range(20):
        replicas.age(NODES, **operation)
        assert len(replicas.state().parts) <= IDLE_PARTS_MAX + 4


def test_active_writers_request_no_confirmation():
    replicas = Replicas()
    for _ in range(2 * IDLE_PARTS_MAX):
        replicas.restart(0)
        replicas.change(0, values={"register": b"v"})
    assert not is_pending(replicas.state())


def test_a_pending_record_is_trimmed_even_if_its_key_is_never_idle():
    only = Sibling(Dot(9, 9, 1), b"", 1, b"")
    assert is_overgrown(Record(UNCONFIRMED.with_dot(only.dot), (only,)))


def pending_with_the_member_m():
    """Return confirmed replicas in which only the oldest part has "m"."""
    replicas = Replicas()
    replicas.age(1, added={"set": (b"m",)})
    while not is_pending(replicas.state()):
        replicas.age(1, values={"register": b"v"})
    return replicas


@pytest.mark.parametrize("write", ["change", "put"])
def test_a_part_is_dropped_only_if_all_replicas_have_seen_it_empty(write):
    replicas, removal = pending_with_the_member_m(), Operation(removed={"set": (b"m",)})
    replicas.change(2, amounts={"a": 1})
    if write == "put":
        replicas.put_state(0, replicas.state().changed(removal, 1, 1))
    else:
        replicas.doubt_releases(0, True)
        replicas.change(0, removed=removal.removed)
        replicas.doubt_releases(0, False)
    replicas.change(0, amounts={"a": 1})
    replicas.converge()
    assert replicas.state().members("set") == set()


def test_a_part_is_not_dropped_because_a_concurrent_version_has_emptied_it():
    replicas = pending_with_the_member_m()
    replicas.change(1, removed={"set": (b"m",)})
    replicas.change(2, amounts={"a": 1})
    replicas.doubt_releases(0, True)
    replicas.change(0, amounts={"a": 1})
    replicas.doubt_releases(0, False)
    replicas.send(1, 0)
    replicas.deliver(0)
    replicas.change(0, amounts={"a": 1})
    replicas.converge()
    assert replicas.state().members("set") == set()


def test_a_part_is_not_dropped_because_its_members_have_expired():
    replicas = pending_with_the_member_m()
    replicas.write(0, b"", expires_ms=replicas.now_ms + 10, data_type=END)
    replicas.trim()
    replicas.change(1, added={"set": (b"x",)}, expires_ms=replicas.now_ms + IDLE_MS)
    replicas.now_ms += 20
    replicas.change(0, added={"set": (b"new",)})
    replicas.converge()
    assert replicas.state().members("set") == {b"new", b"x"}
