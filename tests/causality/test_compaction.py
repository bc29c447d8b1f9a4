"""Compaction keeps a CRDT small, and never changes what its readers see.

The naive model is a second cluster that gets the same events, but does not compact.
"""

from __future__ import annotations

import random
from functools import reduce

import pytest
from msgspec.structs import replace

from dynamo_py.causality import EMPTY, Dot, HybridClock, Minter, Record, encode_record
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
from dynamo_py.causality.generations import GENERATION, UNCONFIRMED
from dynamo_py.causality.visibility import current_state
from dynamo_py.causality.write_ids import restored_write_id
from dynamo_py.replica.tombstones.collection_candidates import is_overgrown, trimmed
from dynamo_py.replica.writes import RecordMaker, Write
from dynamo_py.testing.small_bounds import small_bounds

NODES = 3
RESTORED_ID = restored_write_id(1, 1)
EAGER = {"causality.compaction": {"IDLE_PARTS_MAX": 1}}


class Replicas:
    """The records of one map on three nodes, and the messages between them."""

    def __init__(self, *, compacts=True, seed=0):
        self.now_ms = 1_800_000_000_000
        self.skews_ms = [0] * NODES
        self.records = [EMPTY] * NODES
        self.in_transit = []
        self._random, self._compacts, self._restarts = random.Random(seed), compacts, 0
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

    def doubt_releases(self, node, has_doubts):
        self.makers[node].all_respect_closed_parts = self._compacts and not has_doubts

    def write(self, node, value, context=None, expires_ms=0, write_id=None, **options):
        self.now_ms += 1
        held, write_id = self.records[node], write_id or self._random.randbytes(16)
        write = Write(context, value, write_id, False, expires_ms, **options)
        copy = None if held is EMPTY else encode_record(held)
        self.records[node] = self.makers[node].after(0, b"k", copy, write, None).record

    def change(self, node, expires_ms=0, **operation):
        self.write(node, encode_change(Operation(**operation)), None, expires_ms, data_type="map")

    def put_state(self, node, state, context=None, **options):
        self.write(node, encode_state(state), context, fields={TYPE_FIELD: b"map"}, **options)

    def restore(self, node, state, context):
        self.put_state(node, state, context, write_id=RESTORED_ID)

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

    def age(self, restarts, nodes=range(NODES), **operation):
        """Restart the nodes in turn, with one change and one idle period after each restart."""
        for _ in range(restarts):
            self._restarts += 1
            node = nodes[self._restarts % len(nodes)]
            self.restart(node)
            self.change(node, **(operation or {"amounts": {"a": 1}}))
            self.rest()

    def rest(self):
        self.trim()
        self.now_ms += 2 * IDLE_MS

    def age_until(self, generation, **options):
        """Age the value until it has ``generation``, and the next step is due."""
        while self._restarts < IDLE_PARTS_MAX + 2 or self.state().seen(GENERATION) < generation:
            self.age(1, **options)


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
        lambda each: each.doubt_releases(node, pick < 0.3): 1,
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
    assert sum(compare_with_the_naive_model(seed, 200) for seed in range(3, 80)) >= 300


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
        assert len(replicas.state().parts) <= 3 * IDLE_PARTS_MAX
    assert replicas.state().amount("a") == 120 * ("amounts" in operation)


def test_many_counters_are_folded_into_one_part_once():
    replicas, amounts = Replicas(), {f"c{number}": 1 for number in range(100)}
    replicas.age(IDLE_PARTS_MAX + 2, amounts=amounts)
    for number in range(10):
        replicas.change(number % NODES, amounts=amounts)
        replicas.rest()
    state = replicas.state()
    assert state.seen(GENERATION) == 4
    assert sum(bool(part.amounts) for part in state.parts.values()) == 1 + NODES
    assert state.amount("c0") == IDLE_PARTS_MAX + 12


def test_no_step_is_made_before_the_record_has_been_trimmed():
    replicas = Replicas()
    replicas.age(IDLE_PARTS_MAX + 2)
    for _ in range(3):
        replicas.change(0, amounts={"a": 1})
        replicas.converge()
        replicas.now_ms += 2 * IDLE_MS
    assert replicas.state().seen(GENERATION) == 1
    # A key that is never idle has to be trimmed too.
    record = replicas.records[0]
    assert is_overgrown(replace(record, vector=UNCONFIRMED.with_dot(Dot(9, 9, 1))))


@pytest.mark.parametrize("generation", range(4))
@pytest.mark.parametrize("remover_compacts", [False, True])
def test_a_removed_counter_keeps_only_a_concurrent_addition(generation, remover_compacts):
    replicas = Replicas()
    replicas.age_until(generation, amounts={"a": 100, "b": 100})
    replicas.restart(0)
    replicas.makers[1].all_respect_closed_parts = remover_compacts
    replicas.change(0, amounts={"a": 1})
    replicas.change(1, dropped=frozenset("ab"))
    replicas.converge()
    assert replicas.state().seen(GENERATION) == generation + 1
    assert (replicas.state().types, replicas.state().amount("a")) == ({"a": {"counter"}}, 1)


@pytest.mark.parametrize("generation", range(4))
def test_a_removal_covers_all_additions_of_a_read_in_the_last_hour(generation):
    replicas = Replicas()
    replicas.age_until(generation, amounts={"a": 100})
    seen = replicas.state().seen_times
    for _ in range(4):
        replicas.restart(0)
        replicas.change(0, amounts={"a": 1})
        replicas.trim()
    replicas.change(0, dropped=frozenset("a"), seen=seen)
    assert replicas.state().amount("a") == 4


@pytest.mark.parametrize("generation", range(1, 5))
def test_a_removal_never_covers_an_addition_that_its_read_has_missed(generation):
    for missed in range(IDLE_PARTS_MAX):
        replicas = Replicas()
        replicas.age(IDLE_PARTS_MAX + 2, amounts={"a": 1000})
        seen = replicas.state().seen_times
        del seen[list(seen)[missed]]
        replicas.age_until(generation, amounts={"a": 1})
        replicas.makers[0].all_respect_closed_parts = False
        replicas.change(0, dropped=frozenset("a"), seen=seen)
        replicas.change(1, amounts={"a": 1})
        replicas.converge()
        assert replicas.state().amount("a") > 1000


def test_a_value_that_expires_is_not_folded():
    replicas = Replicas()
    replicas.age_until(2)
    holders = sum(bool(part.amounts) for part in replicas.state().parts.values())
    replicas.change(0, amounts={"a": 1}, expires_ms=replicas.now_ms + IDLE_MS)
    assert sum(bool(part.amounts) for part in replicas.state().parts.values()) >= holders


def test_a_counter_keeps_its_amounts_if_the_version_that_folded_them_expires():
    replicas = Replicas()
    replicas.age_until(2)
    total = replicas.state().amount("a")
    replicas.change(0, amounts={"a": 100})
    replicas.change(0, amounts={"a": 100}, expires_ms=replicas.now_ms + 10)
    replicas.makers[1].all_respect_closed_parts = False
    replicas.change(1, added={"set": (b"m",)})
    replicas.now_ms += 20
    replicas.converge()
    assert replicas.state().amount("a") == total


@pytest.mark.parametrize("backup_after", [1, 10, 11, 12, 13, 14, 25])
@pytest.mark.parametrize("is_read_first", [False, True])
def test_an_old_copy_that_meets_the_value_counts_once(backup_after, is_read_first):
    """The creator never restarts, and changes the value both after the backup and the restore."""
    for seed, later in enumerate((0, 1, 2, 3, 27)):
        replicas = Replicas(seed=seed)
        replicas.change(0, amounts={"a": 1})
        replicas.converge()
        replicas.age(backup_after - 1, nodes=(1, 2))
        saved = replicas.state()
        replicas.age(2, nodes=(1, 2))
        replicas.change(0, amounts={"a": 1})
        replicas.converge()
        replicas.age(later, nodes=(1, 2))
        replicas.change(1, amounts={"a": 100})
        replicas.restore(0, saved, None if is_read_first else b"")
        for number in range(3):
            replicas.makers[0].all_respect_closed_parts = bool(number or seed % 2)
            replicas.change(0, amounts={"a": 1000})
            replicas.now_ms += 2 * IDLE_MS
        replicas.converge()
        assert replicas.state().amount("a") == backup_after + later + 3103, seed


def test_a_node_without_the_record_keeps_its_addition_even_if_its_clock_is_far_behind():
    replicas = Replicas()
    replicas.age(40)
    replicas.lose_record(2)
    replicas.skews_ms[2] = -1000 * IDLE_MS
    replicas.change(2, amounts={"a": 100})
    replicas.converge()
    assert replicas.state().amount("a") == 140


def test_a_part_that_arrives_after_the_confirmation_is_not_stamped():
    replicas = Replicas()
    replicas.age_until(1)
    replicas.lose_record(2)
    replicas.skews_ms[2] = -1000 * IDLE_MS
    replicas.change(2, amounts={"a": 1})
    replicas.send(2, 0)
    replicas.deliver(-1)
    replicas.change(0, amounts={"a": 1})
    replicas.change(2, added={"set": (b"m",)})
    replicas.converge()
    assert replicas.state().members("set") == {b"m"}


@pytest.mark.parametrize("generation", range(1, 6))
def test_the_creator_keeps_its_additions_after_a_delete_if_other_clocks_are_ahead(generation):
    replicas = Replicas()
    replicas.skews_ms[1:] = [1000 * IDLE_MS] * 2
    replicas.change(0, amounts={"a": 1})
    replicas.converge()
    replicas.age_until(generation, nodes=(1, 2))
    replicas.change(1, amounts={"a": 1})
    replicas.write(0, None)
    replicas.change(0, amounts={"a": 1000}, added={"set": (b"m",)})
    replicas.send(0, 2)
    replicas.deliver(0)
    replicas.change(2, amounts={"a": 1})
    replicas.change(0, amounts={"a": 1000})
    replicas.converge()
    assert (replicas.state().amount("a") // 1000, replicas.state().members("set")) == (2, {b"m"})


@pytest.mark.parametrize("write", ["change", "put"])
def test_a_part_is_dropped_only_if_all_replicas_have_seen_it_empty(write):
    replicas = Replicas()
    replicas.age(1, added={"set": (b"m",)})
    replicas.age_until(3)
    replicas.change(2, amounts={"a": 1})
    if write == "put":
        removal = Operation(removed={"set": (b"m",)})
        replicas.put_state(0, replicas.state().changed(removal, 1, 1))
    else:
        replicas.makers[0].all_respect_closed_parts = False
        replicas.change(0, removed={"set": (b"m",)})
        replicas.makers[0].all_respect_closed_parts = True
    replicas.change(0, amounts={"a": 1})
    replicas.converge()
    assert replicas.state().members("set") == set()


def test_a_part_is_not_dropped_because_its_members_have_expired():
    replicas = Replicas()
    replicas.age(1, added={"set": (b"old",)})
    replicas.age_until(2)
    replicas.change(0, amounts={"a": 1}, expires_ms=replicas.now_ms + 10)
    replicas.trim()
    replicas.change(1, added={"set": (b"x",)}, expires_ms=replicas.now_ms + IDLE_MS)
    replicas.now_ms += 20
    replicas.change(0, added={"set": (b"new",)})
    replicas.converge()
    assert replicas.state().members("set") == {b"new", b"x"}


def test_one_change_with_a_clock_that_is_far_ahead_does_not_stop_compaction():
    replicas = Replicas()
    replicas.skews_ms[0] = 10_000 * IDLE_MS
    replicas.change(0, amounts={"a": 1})
    replicas.skews_ms[0] = 0
    replicas.converge()
    replicas.age(40)
    assert len(replicas.state().parts) <= 3 * IDLE_PARTS_MAX
    assert replicas.state().amount("a") == 41


def test_a_state_with_the_highest_generation_can_be_changed():
    replicas = Replicas()
    replicas.age_until(1)
    replicas.put_state(0, TypeState(replicas.state().parts | {GENERATION: ActorEntries(2**64 - 1)}))
    replicas.age(2, amounts={"b": 1})
    assert replicas.state().amount("b") == 2


def test_a_total_that_is_too_large_for_one_part_is_not_folded():
    replicas = Replicas()
    replicas.age(20, amounts={"a": AMOUNT_MAX})
    assert replicas.state().amount("a") == 20 * AMOUNT_MAX
