"""Compaction keeps a CRDT small, and never changes what its readers see.

The naive model is a second cluster that gets the same events, but does not compact.
"""

from __future__ import annotations

import random
from functools import reduce

import pytest

from dynamo_py.causality import EMPTY, HybridClock, Minter, Record, encode_record
from dynamo_py.causality.compaction import IDLE_MS, IDLE_PARTS_MAX
from dynamo_py.causality.data_types import (
    AMOUNT_MAX,
    END,
    TYPE_FIELD,
    ActorEntries,
    Operation,
    TypeState,
    encode_change,
    encode_state,
)
from dynamo_py.causality.generations import CLOSED_AND_EMPTY, GENERATION, UNCONFIRMED, mark_of
from dynamo_py.causality.visibility import current_state
from dynamo_py.replica.tombstones.collection_candidates import trimmed
from dynamo_py.replica.tombstones.due_entries import OVERGROWN, all_entries_of, entries_of
from dynamo_py.replica.writes import RecordMaker, Write
from dynamo_py.testing.small_bounds import small_bounds

NODES = 3
EAGER = {"causality.compaction": {"IDLE_PARTS_MAX": 1}}


class Replicas:
    """The records of one map on three nodes, and the messages between them."""

    def __init__(self, *, compacts=True):
        self.now_ms = 1_800_000_000_000
        self.skews_ms = [0] * NODES
        self.records = [EMPTY] * NODES
        self.in_transit = []
        self._random, self._compacts = random.Random(0), compacts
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
        maker.all_respect_closed_parts = self._compacts
        return maker

    def restart(self, node):
        self.makers[node] = self._new_maker(node)

    def write(self, node, value, context=None, expires_ms=0, **options):
        self.now_ms += 1
        held = self.records[node]
        write = Write(context, value, self._random.randbytes(16), False, expires_ms, **options)
        copy = None if held is EMPTY else encode_record(held)
        self.records[node] = self.makers[node].after(0, b"k", copy, write, None).record

    def change(self, node, expires_ms=0, **operation):
        self.write(node, encode_change(Operation(**operation)), None, expires_ms, data_type="map")

    def put_state(self, node, state, context=None):
        self.write(node, encode_state(state), context, fields={TYPE_FIELD: b"map"})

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
        values = {name: state.value(name) for name in state.types if name == "register"}
        return state.types, state.amount("a"), state.amount("b"), state.members("set"), values

    def age(self, restarts, **operation):
        """Restart the nodes in turn, with one change and one idle period after each restart."""
        for number in range(restarts):
            self.restart(number % NODES)
            self.change(number % NODES, **(operation or {"amounts": {"a": 1}}))
            self.rest()

    def rest(self):
        self.trim()
        self.now_ms += 2 * IDLE_MS

    def age_until_ready_to_fold(self, **operation):
        while not self.state().seen(GENERATION):
            self.age(1, **operation)


def random_event(chance, *, skews=True):
    """Return a function that applies one event to a `Replicas`."""
    node, other, pick = chance.randrange(NODES), chance.randrange(NODES), chance.random()
    member = (bytes([chance.randrange(4)]),)
    amounts = {name: chance.randint(1, 9) for name in chance.choice(("a", "a", "b", "ab"))}
    trimming = chance.sample(range(NODES), chance.choice((1, 3, 3)))
    skew_ms = chance.choice((-50, -2, 0, 0, 2, 50)) * IDLE_MS * skews

    def deliver(each):
        if each.in_transit:
            each.deliver(int(pick * len(each.in_transit)))

    weights = {
        lambda each: each.change(node, amounts=amounts): 8,
        lambda each: each.change(node, added={"set": member}): 2,
        lambda each: each.change(node, removed={"set": member}): 2,
        lambda each: each.send(node, other): 4,
        deliver: 4,
        lambda each: each.restart(node): 2,
        lambda each: each.lose_record(node): 0.5,
        lambda each: each.trim(trimming): 3,
        lambda each: setattr(each, "now_ms", each.now_ms + 2 * IDLE_MS): 4,
        lambda each: each.skews_ms.__setitem__(node, skew_ms): 0.3,
        lambda each: each.state(node).types and each.write(node, b"", data_type=END): 0.3,
    }
    return chance.choices(list(weights), list(weights.values()))[0]


def compare_with_the_naive_model(seed, steps):
    """Return the number of generations that the value has gone through."""
    chance, compacting, naive = random.Random(seed), Replicas(), Replicas(compacts=False)
    with small_bounds(EAGER):
        for step in range(steps):
            event = random_event(chance)
            event(compacting)
            event(naive)
            for node in range(NODES):
                assert compacting.contents(node) == naive.contents(node), (seed, step)
    return compacting.state().seen(GENERATION)


def test_readers_see_the_same_as_without_compaction():
    assert sum(compare_with_the_naive_model(seed, 100) for seed in range(3)) >= 6


@pytest.mark.slow
def test_readers_see_the_same_as_without_compaction_in_many_histories():
    assert sum(compare_with_the_naive_model(seed, 150) for seed in range(3, 100)) >= 300


@pytest.mark.slow
def test_a_delete_never_makes_an_addition_count_twice_or_loses_a_later_one():
    for seed in range(300):
        chance, replicas = random.Random(seed), Replicas()
        with small_bounds(EAGER):
            for _ in range(40):
                random_event(chance, skews=False)(replicas)
            replicas.converge()
            earlier = replicas.state().amount("a")
            replicas.trim()
            replicas.write(0, None)
            # Each addition has two bits of its own, above the earlier total.
            amounts = [4**number << 20 for number in range(10)]
            for amount in amounts:
                replicas.change(chance.randrange(NODES), amounts={"a": amount})
                chance.choice((replicas.converge, replicas.rest, lambda: None, lambda: None))()
            replicas.converge()
        assert 0 <= replicas.state().amount("a") - sum(amounts) <= earlier, seed


@pytest.mark.parametrize(
    "operation",
    [{"amounts": {"a": 1}}, {"added": {"set": (b"m",)}}, {"values": {"register": b"v"}}],
    ids=["counter", "set", "register"],
)
def test_the_size_does_not_grow_with_the_number_of_restarts(operation):
    replicas = Replicas()
    for _ in range(40):
        replicas.age(NODES, **operation)
        assert len(replicas.state().parts) <= 4 * IDLE_PARTS_MAX
    assert replicas.state().amount("a") == 120 * ("amounts" in operation)


def test_the_counters_of_a_map_are_folded_one_by_one():
    replicas, names, sizes = Replicas(), [f"c{number}" for number in range(5)], []
    for number in range(60):
        replicas.restart(number % NODES)
        for name in names:
            replicas.change(number % NODES, amounts={name: 1})
        replicas.rest()
        sizes.append(len(encode_state(replicas.state())))
    assert max(sizes[30:]) <= 1.1 * max(sizes[:30])
    assert [replicas.state().amount(name) for name in names] == [60] * len(names)


def test_compaction_ends_when_the_nodes_stop_restarting():
    replicas, generations = Replicas(), []
    replicas.age_until_ready_to_fold()
    for number in range(20):
        replicas.change(number % NODES, amounts={"a": 1})
        replicas.rest()
        generations.append(replicas.state().seen(GENERATION))
    assert generations[2:] == [3] * 18


def test_nothing_is_folded_before_the_record_has_been_trimmed():
    replicas = Replicas()
    replicas.age(IDLE_PARTS_MAX + 1)
    for _ in range(3):
        replicas.change(0, amounts={"a": 1})
        replicas.converge()
        replicas.now_ms += 2 * IDLE_MS
    assert replicas.state().seen(GENERATION) == 1
    assert min(replicas.state().parts) > 0
    # A key that is never idle has to be trimmed too.
    record = replicas.records[0]
    assert UNCONFIRMED in record.vector.entries
    assert entries_of(b"k", record) == all_entries_of(b"k", record) == (OVERGROWN + b"k",)


def test_a_removed_counter_stays_removed_although_another_counter_is_folded_concurrently():
    replicas = Replicas()
    replicas.age_until_ready_to_fold(amounts={"a": 1, "b": 1})
    replicas.change(0, amounts={"a": 1})
    replicas.change(1, dropped=frozenset("b"))
    replicas.converge()
    assert min(replicas.state().parts) < 0
    assert replicas.state().types == {"a": {"counter"}}


@pytest.mark.parametrize(("later_changes", "remaining"), [(1, 1), (2, 2), (3, 12)])
def test_a_removal_covers_a_fold_of_only_the_additions_that_it_has_seen(later_changes, remaining):
    replicas = Replicas()
    replicas.age(IDLE_PARTS_MAX + 1)
    seen = replicas.state().seen_times
    replicas.age(later_changes)
    replicas.change(0, dropped=frozenset("a"), seen=seen)
    assert replicas.state().amount("a") == remaining


def test_a_counter_keeps_its_amounts_if_the_version_that_folded_them_expires():
    replicas = Replicas()
    replicas.age_until_ready_to_fold()
    total = replicas.state().amount("a")
    replicas.change(0, amounts={"a": 100}, expires_ms=replicas.now_ms + 10)
    replicas.change(1, added={"set": (b"m",)})
    replicas.now_ms += 20
    replicas.converge()
    assert replicas.state().amount("a") == total


@pytest.mark.parametrize("backup_after", [1, 5, 10, 11, 12, 25])
@pytest.mark.parametrize("is_read_first", [False, True])
def test_an_old_copy_that_meets_the_value_does_not_count_twice(backup_after, is_read_first):
    replicas = Replicas()
    replicas.age(backup_after)
    saved = replicas.state()
    replicas.age(40)
    replicas.change(1, amounts={"a": 100})
    replicas.put_state(0, saved, None if is_read_first else b"")
    replicas.restart(0)
    replicas.change(0, amounts={"a": 1000})
    replicas.converge()
    assert replicas.state().amount("a") == backup_after + 1140


def test_a_restored_state_needs_its_own_confirmation():
    replicas = Replicas()
    replicas.age_until_ready_to_fold()
    replicas.put_state(0, replicas.state())
    assert UNCONFIRMED in replicas.records[0].vector.entries


def test_a_node_without_the_record_keeps_its_addition_even_if_its_clock_is_far_behind():
    replicas = Replicas()
    replicas.age(40)
    replicas.lose_record(2)
    replicas.skews_ms[2] = -1000 * IDLE_MS
    replicas.change(2, amounts={"a": 100})
    replicas.converge()
    assert replicas.state().amount("a") == 140


def test_a_total_that_is_too_large_for_one_part_is_not_folded():
    replicas = Replicas()
    replicas.age(20, amounts={"a": AMOUNT_MAX})
    assert replicas.state().amount("a") == 20 * AMOUNT_MAX


def with_a_member_in_a_part_that_is_marked_as_empty():
    """Return the confirmed result of adding a member while another node marks the part."""
    replicas = Replicas()
    replicas.change(2, added={"set": (b"late",)})
    replicas.rest()
    state = replicas.state()
    (actor,) = (actor for actor, part in state.parts.items() if part.members)
    mark = {mark_of(actor): ActorEntries(CLOSED_AND_EMPTY), GENERATION: ActorEntries(9)}
    replicas.put_state(0, TypeState(state.parts | mark))
    replicas.rest()
    return replicas


@pytest.mark.parametrize("event", ["none", "the remover does not compact", "a new expiry time"])
def test_a_part_is_dropped_only_if_all_replicas_have_seen_it_empty(event):
    replicas = with_a_member_in_a_part_that_is_marked_as_empty()
    replicas.makers[1].all_respect_closed_parts = event != "the remover does not compact"
    replicas.makers[2].all_respect_closed_parts = False
    replicas.change(2, amounts={"a": 1})
    replicas.change(1, removed={"set": (b"late",)})
    if event == "a new expiry time":
        replicas.write(0, b"", data_type=END)
    replicas.send(1, 0)
    replicas.deliver(0)
    replicas.now_ms += 2 * IDLE_MS
    replicas.change(0, amounts={"a": 1})
    replicas.converge()
    assert replicas.state().members("set") == set()


def test_a_closed_part_that_continues_after_a_delete_is_not_folded():
    replicas = Replicas()
    replicas.age(IDLE_PARTS_MAX + 1)
    replicas.change(0, amounts={"a": 1})
    replicas.rest()
    replicas.change(0, added={"set": (b"m",)})
    replicas.write(2, None)
    replicas.change(2, amounts={"a": 100})
    replicas.send(2, 0)
    replicas.deliver(0)
    replicas.change(0, amounts={"a": 1})
    replicas.change(2, amounts={"a": 1000})
    replicas.converge()
    assert replicas.state().amount("a") // 100 == 11
