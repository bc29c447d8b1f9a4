"""A CRDT has exactly the changes that no delete has seen, or it is marked as suspect.

Three replicas write and exchange records at random. A naive model remembers which additions each
replica has heard of, and which of them a delete has seen.
"""

from __future__ import annotations

import random

import pytest

from dynamo_py.backup.format import bytes_of, row_of
from dynamo_py.caches.numbers import HeldValue
from dynamo_py.causality import EMPTY, HybridClock, Minter, decode_record, encode_record, removals
from dynamo_py.causality.codec import without_marks
from dynamo_py.causality.data_types import (
    TYPE_FIELD,
    Operation,
    TypeState,
    decode_state,
    encode_change,
    encode_state,
    merged_state,
)
from dynamo_py.causality.resets import IDLE_ACTORS_MAX, merged_resets
from dynamo_py.causality.siblings import RESETS_FIELD
from dynamo_py.causality.visibility import live_values
from dynamo_py.causality.write_ids import restored_write_id
from dynamo_py.server.http.riak.found import RiakObject
from dynamo_py.storage.replica.writes import RecordMaker, Write
from dynamo_py.wire.client.buckets import NO_PROPERTIES

EVENTS = 30
"""Event number n adds 4**n, so a total shows how often each event counts."""
TTL_MS = 60


class World:
    def __init__(self, seed, kind):
        self.random, self.kind, self.now_ms = random.Random(seed), kind, 1_000_000
        self.numbers = iter(range(10_000))
        self.replicas = [Replica(self) for _ in range(3)]
        self.backups, self.restores = [], 0


class Replica:
    def __init__(self, world):
        self.world, self.record = world, EMPTY
        self.heard, self.deleted, self.replaced = set(), set(), set()
        self.restart()

    def restart(self):
        def wall_ms():
            return self.world.now_ms

        self.maker = RecordMaker(
            Minter(self.world.random),
            HybridClock(wall_ms),
            wall_ms=wall_ms,
            before_fields=lambda: None,
            may_hold_hints=lambda: False,
        )
        self.maker.stores_marks = True

    def write(self, context, value, expires_ms=0, write_id=b"", **options):
        self.world.now_ms += 10
        write_id = write_id or self.world.random.randbytes(16)
        write = Write(context, value, write_id, False, expires_ms, **options)
        stored = encode_record(self.record) if self.record.siblings else None
        self.record = decode_record(self.maker.after(0, b"k", stored, write, None).encoded)

    def add(self, *, expires=False):
        expires_ms = self.world.now_ms + TTL_MS if expires else 0
        self.write(b"", encode_change(self.next_event()), expires_ms, data_type=self.world.kind)

    def next_event(self):
        number = next(self.world.numbers)
        self.heard.add(number)
        if self.world.kind == "set":
            return Operation(added={"": (b"%d" % number,)})
        name = f"field {number % 2}" if self.world.kind == "map" else ""
        return Operation(amounts={name: 4 ** (number % EVENTS)})

    def import_row(self):
        self.deleted |= self.heard
        state = encode_state(TypeState().changed(self.next_event(), actor=1, now=1))
        fields = {TYPE_FIELD: self.world.kind.encode()}
        self.write(self.record.context(), state, fields=fields, is_restore=True)

    def delete(self, reader=None):
        """Delete the versions that a client has read from ``reader``."""
        reader = reader or self
        if reader.record.siblings:
            self.write(reader.record.context(), None)
            self.deleted |= reader.heard | reader.deleted

    def assign(self):
        number = next(self.world.numbers)
        held = HeldValue(self.record, self.world.now_ms)
        state = encode_state(held.assigned(4**number))
        options = {"fields": {TYPE_FIELD: b"counter"}, "replaces_states": True}
        self.write(self.record.context(), state, is_last_alone=True, **options)
        self.replaced |= {*self.heard, number}
        self.heard.add(number)

    def remove_member(self):
        if alive := self.heard - self.deleted:
            number = self.world.random.choice(sorted(alive)) % EVENTS
            change = Operation(removed={"": (b"%d" % number,)})
            self.write(b"", encode_change(change), data_type="set")
            self.deleted |= {each for each in alive if each % EVENTS == number}

    def back_up(self):
        if (values := live_values(self.record, self.world.now_ms)) and not self.is_suspect:
            self.world.backups.append((values, self.counted, set(self.heard)))

    def restore(self, backup):
        """Replace the value. In the model, the saved events happen again under new numbers."""
        (values, numbers, heard), context = backup, self.record.context()
        self.world.restores += 1
        first, *others = [
            Write(
                context,
                each.value,
                restored_write_id(each.timestamp, nonce=100 * self.world.restores + place),
                False,
                0,
                fields=each.value_fields,
            )
            for place, each in enumerate(values)
        ]
        options = {"fields": first.fields, "siblings": tuple(others), "is_restore": True}
        self.write(context, first.value, write_id=first.write_id, **options)
        self.deleted |= self.heard
        self.replaced |= heard  # A later delete may also remove the originals on other replicas.
        self.heard |= {number + EVENTS * self.world.restores for number in numbers}

    def receive(self, other):
        self.record = self.record.merge(other.record)
        self.heard |= other.heard
        self.deleted |= other.deleted
        self.replaced |= other.replaced

    @property
    def state(self):
        return merged_state(live_values(self.record, self.world.now_ms), self.world.kind)

    @property
    def is_suspect(self):
        return merged_resets(self.record.siblings).is_suspect(self.state)

    @property
    def is_right(self):
        alive = self.heard - self.deleted
        least, most = ({each % EVENTS for each in part} for part in (alive - self.replaced, alive))
        return self.counted is not None and least <= self.counted <= most

    @property
    def counted(self):
        """The events in the value, or None if the value is no sum of distinct events."""
        if self.world.kind == "set":
            return set(map(int, self.state.members()))
        total = sum(self.state.amount(name) for name in ("", "field 0", "field 1"))
        numbers = {number for number in range(EVENTS) if total >> 2 * number & 1}
        return numbers if total == sum(4**number for number in numbers) else None


def steps_of(seed, kind, extra=lambda world, one, other: one.add(), extra_weight=1):
    """Yield the replica that each step of a random history has changed."""
    world = World(seed, kind)
    for _ in range(EVENTS):
        one, other = world.random.sample(world.replicas, 2)
        weights = [5, 2, 0.3, extra_weight]
        step = world.random.choices(["add", "delete", "restart", "extra"], weights)[0]
        if step == "extra":
            extra(world, one, other)
        else:
            getattr(one, step)()
        yield one
        while world.random.random() < 0.5:
            one, other = world.random.sample(world.replicas, 2)
            one.receive(other)
            yield one


@pytest.mark.parametrize("kind", ["counter", "set"])
def test_a_counter_or_set_has_exactly_the_additions_that_no_delete_has_seen(kind):
    for seed in range(60):
        for replica in steps_of(seed, kind):
            assert replica.counted == replica.heard - replica.deleted, seed
            assert not replica.is_suspect, seed


def delete_elsewhere(world, one, other):
    one.delete(reader=other)


def as_an_older_release(world, one, other):
    one.maker.stores_marks = False
    one.delete()
    one.maker.stores_marks = True


@pytest.mark.parametrize("kind", ["counter", "set", "map"])
@pytest.mark.parametrize("extra", [delete_elsewhere, as_an_older_release])
def test_no_addition_is_lost_and_deleted_ones_return_only_in_a_suspect_value(kind, extra):
    outcomes = set()
    for seed in range(40):
        for replica in steps_of(seed, kind, extra):
            alive = replica.heard - replica.deleted
            assert replica.counted >= alive, seed
            assert replica.counted == alive or replica.is_suspect, seed
            outcomes.add(replica.counted == alive)
    assert outcomes == {True, False}


def test_an_assignment_never_gives_a_wrong_total_without_a_suspicion():
    for seed in (*range(50), 138, 1056):
        for replica in steps_of(seed, "counter", lambda world, one, other: one.assign()):
            assert replica.is_right or replica.is_suspect, seed


def test_an_expiry_never_makes_a_delete_subtract_too_much():
    for seed in (*range(50), 962, 1717):
        for replica in steps_of(seed, "counter", lambda world, one, other: one.add(expires=True)):
            assert replica.counted is not None or replica.is_suspect, seed


def test_a_delete_without_a_race_ends_the_suspicion():
    one, other, _ = World(0, "map").replicas
    one.add()
    other.receive(one)
    other.delete()
    one.add()
    one.add()
    one.receive(other)
    one.add()
    assert one.is_suspect
    one.delete()
    one.add()
    assert (one.counted, one.is_suspect) == ({4}, False)


def test_a_key_that_is_deleted_again_and_again_keeps_few_resets():
    one, *_ = World(0, "set").replicas
    for _ in range(3 * IDLE_ACTORS_MAX):
        one.restart()
        one.add()
        one.delete()
    assert len(merged_resets(one.record.siblings).actors) == IDLE_ACTORS_MAX + 1


def test_a_tombstone_keeps_neither_members_nor_the_names_of_fields():
    one, *_ = World(0, "map").replicas
    one.add()
    one.delete()
    assert b"field" not in encode_record(one.record)


def added_during_a_delete(kind="counter"):
    """Return a replica that has added 1 and then 4, and one that has deleted only the 1."""
    one, other, _ = World(0, kind).replicas
    one.add()
    other.receive(one)
    other.delete()
    one.add()
    return one, other


def test_a_backup_has_the_corrected_value():
    one, other = added_during_a_delete()
    one.receive(other)
    (saved,) = row_of(b"b\0k", encode_record(one.record)).values
    assert decode_state(bytes_of(saved.value)).amount() == 4


@pytest.mark.parametrize("kind", ["counter", "set", "map"])
def test_no_version_of_a_restored_value_loses_contents_to_an_earlier_delete(kind):
    one, other, _ = World(0, kind).replicas
    one.add(), other.add()
    one.receive(other)
    first, second = one.record.siblings
    one.delete()
    sibling = Write(None, second.value, b"2" * 16, False, 0, fields=second.value_fields)
    options = {"fields": first.value_fields, "siblings": (sibling,), "is_restore": True}
    one.write(one.record.context(), first.value, **options)
    one.add()
    assert (one.counted, one.is_suspect) == ({0, 1, 2}, False)


@pytest.mark.parametrize("kind", ["counter", "set", "map"])
def test_restored_contents_survive_all_earlier_deletes_and_others_return_only_as_suspects(kind):
    for seed in range(30):
        world = World(seed, kind)
        first, *_ = replicas = world.replicas
        first.add()
        (saved,) = first.record.siblings
        first.restart()
        first.add()
        for replica in replicas:
            replica.receive(first)
        first.delete()
        for step in range(16):
            one, other = world.random.sample(replicas, 2)
            if step == 4:
                write_id = restored_write_id(saved.timestamp, nonce=1)
                options = {"write_id": write_id, "fields": saved.value_fields, "is_restore": True}
                first.write(first.record.context(), saved.value, **options)
                first.heard.add("restore")
            one.add() if world.random.random() < 0.5 else one.receive(other)
            if "restore" in one.heard:
                assert 0 in one.counted, seed
                assert 1 not in one.counted or one.is_suspect, seed


def back_up_or_restore(world, one, other):
    if world.kind == "set" and world.random.random() < 0.5:
        one.remove_member()
    elif world.backups:
        one.restore(world.random.choice(world.backups))
    other.back_up()


@pytest.mark.parametrize("kind", ["counter", "set", "map"])
def test_a_restored_value_is_exact_or_suspect_whatever_races_with_the_restore(kind):
    outcomes = set()
    for seed in range(80):
        for replica in steps_of(seed, kind, back_up_or_restore, extra_weight=3):
            assert replica.is_right or replica.is_suspect, seed
            if max(replica.heard, default=0) >= EVENTS:
                outcomes.add((replica.is_right, replica.is_suspect))
    assert outcomes == {(True, False), (True, True), (False, True)}


@pytest.mark.parametrize("kind", ["counter", "set", "map"])
def test_an_imported_value_is_exact_or_suspect_whatever_races_with_the_import(kind):
    for seed in range(40):
        for replica in steps_of(seed, kind, lambda world, one, other: one.import_row()):
            assert replica.is_right or replica.is_suspect, seed


def restored_everywhere(kind="counter"):
    """Return the replicas of a value whose only event, number 0, was deleted and restored."""
    world = World(0, kind)
    first, *others = world.replicas
    first.add(), first.back_up(), first.delete(), first.restore(world.backups[0])
    for other in others:
        other.receive(first)
    return world.replicas


@pytest.mark.parametrize("kind", ["counter", "set", "map"])
def test_concurrent_changes_after_a_restore_are_not_suspect(kind):
    one, other, _ = restored_everywhere(kind)
    one.add(), other.add()
    one.receive(other)
    assert (one.counted, one.is_suspect) == ({0, 1, 2}, False)


def test_two_attempts_of_one_restore_do_not_race():
    world = World(0, "counter")
    one, other, _ = world.replicas
    one.add(), one.back_up(), one.add()
    other.receive(one)
    for replica in (one, other):
        world.restores = 0
        replica.restore(world.backups[0])
    one.receive(other)
    assert (one.counted, one.is_suspect) == ({0}, False)


def test_a_restored_keys_tombstone_that_has_missed_its_purge_does_not_make_a_value_suspect():
    one, other, _ = restored_everywhere()
    one.delete()
    other.record = EMPTY
    other.add()
    other.receive(one)
    assert (other.counted, other.is_suspect) == ({1}, False)


@pytest.mark.parametrize("end", ["delete", "restore", "expiry"])
def test_a_race_with_a_restore_is_suspect_until_the_value_ends(end):
    one, other, _ = restored_everywhere()
    (backup,) = one.world.backups
    one.restore(backup), other.add()
    one.receive(other)
    one.add(expires=True)
    assert one.is_suspect
    if end == "expiry":
        one.world.now_ms += TTL_MS
    else:
        one.delete() if end == "delete" else one.restore(backup)
    one.add()
    assert (one.counted, one.is_suspect) == ({0, 3} if end == "restore" else {3}, False)


def test_the_etag_changes_when_a_tombstone_corrects_the_value():
    one, other = added_during_a_delete()
    before = RiakObject(encode_record(one.record), 0, NO_PROPERTIES).tag
    one.receive(other)
    assert RiakObject(encode_record(one.record), 0, NO_PROPERTIES).tag != before


def test_a_value_is_suspect_if_a_plain_value_has_replaced_the_tombstone():
    one, other = added_during_a_delete()
    other.write(other.record.context(), b"plain")
    one.receive(other)
    assert one.is_suspect


def test_a_repeated_delete_with_an_old_context_does_not_make_a_new_value_suspect():
    one, *_ = World(0, "counter").replicas
    one.add()
    context = one.record.context()
    one.write(context, None)
    one.add()
    one.write(context, None)
    assert (one.counted, one.is_suspect) == ({1}, False)


def test_a_removal_with_an_outdated_context_is_suspect_until_the_map_is_deleted():
    one, *_ = World(0, "map").replicas
    one.add()
    removal = Operation(frozenset({"field 0"}), seen=one.state.seen_times)
    one.add(), one.add()
    one.write(b"", encode_change(removal), data_type="map")
    assert (one.counted, one.is_suspect) == ({0, 1, 2}, True)
    one.delete()
    one.add(), one.add()
    assert not one.is_suspect


def test_a_tombstone_that_has_missed_its_purge_does_not_make_a_new_assignment_suspect():
    one, other, _ = World(0, "counter").replicas
    one.assign()
    one.delete()
    other.assign()
    other.receive(one)
    assert (other.counted, other.is_suspect) == ({1}, False)


def test_an_older_client_gets_the_corrected_value_without_the_resets():
    one, other = added_during_a_delete()
    one.receive(other)
    sent = without_marks(encode_record(one.record))
    assert RESETS_FIELD.encode() not in sent
    assert merged_state(decode_record(sent).siblings, "counter").amount() == 4


def remove_counter(world, one, other):
    """Remove one of the map's two counters, which has the even or the odd additions."""
    parity = world.random.randrange(2)
    one.write(b"", encode_change(Operation(frozenset({f"field {parity}"}))), data_type="map")
    one.deleted |= {number for number in one.heard if number % 2 == parity}


@pytest.mark.parametrize("remembered", [removals.REMOVALS_MAX, 1])
def test_a_counter_that_was_removed_from_a_map_returns_only_in_a_suspect_value(
    remembered, monkeypatch
):
    monkeypatch.setattr(removals, "REMOVALS_MAX", remembered)
    for seed in range(100):
        for replica in steps_of(seed, "map", remove_counter):
            alive = replica.heard - replica.deleted
            assert replica.counted >= alive, seed
            assert replica.counted == alive or replica.is_suspect, seed


def test_a_removal_is_suspect_only_if_it_raced_with_the_same_counter_and_until_it_is_repeated():
    one, other, _ = World(0, "map").replicas
    one.add(), one.add()
    other.receive(one)

    def remove(name):
        other.write(b"", encode_change(Operation(frozenset({name}))), data_type="map")

    remove("field 1")
    one.add()
    other.receive(one)
    assert (other.counted, other.is_suspect) == ({0, 2}, False)
    one.receive(other)
    remove("field 0")
    one.add(), one.add()
    other.receive(one)
    assert (other.counted, other.is_suspect) == ({0, 2, 3, 4}, True)
    remove("field 0")
    other.add(), other.add()
    assert (other.counted, other.is_suspect) == ({3, 5, 6}, False)


@pytest.mark.parametrize("missed", [removals.REMOVALS_MAX, removals.REMOVALS_MAX + 1])
def test_a_change_is_suspect_if_it_has_missed_more_removals_than_a_map_remembers(missed):
    one, other, _ = World(0, "map").replicas
    names = [f"day {number}" for number in range(3 * removals.REMOVALS_MAX)]
    one.write(b"", encode_change(Operation(amounts=dict.fromkeys(names, 1))), data_type="map")
    for left, name in reversed(list(enumerate(names))):
        one.write(b"", encode_change(Operation(frozenset({name}))), data_type="map")
        if left == missed:
            other.receive(one)
    other.add()
    one.receive(other)
    assert one.is_suspect == (missed > removals.REMOVALS_MAX)
