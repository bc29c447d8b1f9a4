"""An `expire` reaches the edits that have not seen it, and no other write."""

from __future__ import annotations

import itertools
import random

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from dynamo_py.causality import (
    EMPTY,
    HybridClock,
    Minter,
    decode_outline,
    decode_record,
    encode_record,
    merge_all,
    timestamp_at,
)
from dynamo_py.causality.codec import without_marks
from dynamo_py.causality.data_types import Operation, encode_change
from dynamo_py.causality.inherited_expiry import (
    ENCODED_BYTES_MAX,
    MERGED_ORIGINS_MAX,
    encoded_inheritance,
)
from dynamo_py.causality.races import has_merge_raced
from dynamo_py.causality.siblings import IF_NOT_EXPIRED, ORIGIN_FIELD, with_field
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import ProtocolError
from dynamo_py.storage.replica.expiry import with_new_expiry
from dynamo_py.storage.replica.writes import RecordMaker, Write

EDITS = {
    "": ("keep", "renew"),
    "set": ("keep", "renew"),
    "counter": ("keep", "first ttl"),
}
EXPIRES = ("expire", "never")
MEMBER = Operation(added={"": (b"m",)})


class Key:
    """Applies calls to the records of one key. Each call that sets a TTL has its own time."""

    def __init__(self, data_type, seed=0):
        self.data_type, self.random, self.now_ms = data_type, random.Random(seed), 1_000_000
        self.maker = RecordMaker(
            Minter(self.random),
            HybridClock(lambda: self.now_ms),
            wall_ms=lambda: self.now_ms,
            before_fields=lambda: None,
            may_hold_hints=lambda: False,
        )
        self.maker.stores_marks = True
        self.model_ms = 0
        """The expiry time if all calls so far had gone to one replica."""

    def after(self, held, call, *, coordinator=None):
        """Apply a call that has read ``held``. The ``coordinator`` may have another record."""
        self.now_ms += 10
        new_ms = self.now_ms + 100 * self.random.randrange(1000, 100_000)
        if call in ("never", "permanent"):
            self.model_ms = 0
        elif call in ("expire", "ttl") or call == ("renew" if self.model_ms else "first ttl"):
            self.model_ms = new_ms
        if call in EXPIRES:
            return with_new_expiry(held, timestamp_at(self.now_ms), self.model_ms, self.now_ms)
        write = Write(held.context(), b"v", self.random.randbytes(16), False, 0)
        if call == "delete":
            write = replace(write, value=None)
        elif self.data_type:
            operation = Operation(amounts={"": 1}) if self.data_type == "counter" else MEMBER
            write = replace(write, value=encode_change(operation), data_type=self.data_type)
            if call not in ("keep", "permanent"):
                write = replace(write, expires_ms=new_ms, has_default_ttl=call == "renew")
        elif call == "renew" and latest_expiry_of(held):
            write = replace(
                write, expires_ms=new_ms, has_default_ttl=True, expiry_seen=IF_NOT_EXPIRED
            )
        elif call in ("keep", "renew"):
            seen = held.expiry_timestamp()
            write = replace(write, expires_ms=latest_expiry_of(held), expiry_seen=seen)
        elif call == "ttl":
            write = replace(write, expires_ms=new_ms)
        if coordinator is not None:
            inherited = encoded_inheritance(held.values(0), latest_expiry_of(held))
            write, held = replace(write, inherited_expiry=inherited), coordinator
        stored = encode_record(held) if held.siblings else None
        return decode_record(self.maker.after(0, b"k", stored, write, None).encoded)


def latest_expiry_of(record):
    times_ms = [each.expires_ms for each in record.values(0)]
    return min(times_ms) and max(times_ms)


def expiry_of(record):
    (expires_ms,) = {each.expires_ms for each in record.values(0)}
    return expires_ms


@pytest.mark.parametrize("data_type", EDITS)
def test_an_outdated_replica_never_changes_the_expiry_time(data_type):
    for seed in range(150):
        key = Key(data_type, seed)
        states = [EMPTY]
        for step in range(8):
            call = key.random.choice((*EDITS[data_type], *EXPIRES, "delete")) if step else "delete"
            held = key.after(states[-1], call)
            if call == "delete":
                held = key.after(held, key.random.choice(("ttl", "permanent")))
            assert expiry_of(held) == key.model_ms, seed
            assert all(held.merge(old) == old.merge(held) == held for old in states), seed
            states.append(held)


@pytest.mark.parametrize("data_type", EDITS)
@pytest.mark.parametrize("start", ["ttl", "permanent"])
def test_an_unseen_expire_counts_as_made_at_its_time(data_type, start):
    for edit, expire, position in itertools.product(EDITS[data_type], EXPIRES, range(3)):
        key = Key(data_type)
        here = there = key.after(EMPTY, start)
        for _ in range(position):
            there = key.after(there, edit)
        here = key.after(here, expire)
        expected_ms = key.model_ms
        for _ in range(2 - position):
            before, there = there, key.after(there, edit)
            # An edit that has set no TTL on its own side counts as made before the `expire`.
            if expiry_of(there) != expiry_of(before):
                expected_ms = key.model_ms
        assert here.merge(there) == there.merge(here)
        assert expiry_of(here.merge(there)) == expected_ms, (edit, expire, position)


@pytest.mark.parametrize("data_type", EDITS)
@pytest.mark.parametrize("expire", EXPIRES)
def test_edits_on_both_sides_get_the_last_expire_in_any_order_of_merges(data_type, expire):
    key = Key(data_type)
    start = key.after(EMPTY, "ttl")
    first = key.after(start, "never")
    edited = key.after(key.after(first, expire), "keep")
    for records in itertools.permutations((start, first, edited, key.after(start, "keep"))):
        assert expiry_of(merge_all(records)) == key.model_ms


@pytest.mark.parametrize("call", ["ttl", "permanent"])
def test_an_expire_does_not_reach_the_updates_of_a_later_value_even_with_a_clock_ahead(call):
    key = Key("")
    start = key.after(EMPTY, "ttl")
    ahead = with_new_expiry(start, timestamp_at(2 * key.now_ms), 3 * key.now_ms, key.now_ms)
    updated = key.after(key.after(ahead, call), "keep")
    assert updated.merge(ahead) == updated


@pytest.mark.parametrize(
    ("data_type", "start", "calls"),
    [
        ("", "ttl", ("never", "expire", "renew")),
        ("set", "ttl", ("never", "expire", "renew")),
        ("counter", "permanent", ("expire", "never", "first ttl")),
    ],
)
def test_a_cancelled_expire_does_not_apply_in_any_order_of_merges(data_type, start, calls):
    key = Key(data_type)
    before = key.after(EMPTY, start)
    cancelled = key.after(before, calls[0])
    latest = key.after(cancelled, calls[1])
    edited = key.after(before, calls[2])
    for order in itertools.permutations((cancelled, latest)):
        assert expiry_of(merge_all((edited, *order))) == key.model_ms
    # The last `expire` may also arrive only as part of another edit.
    expected_ms, other = key.model_ms, key.after(latest, calls[2])
    for order in itertools.permutations((cancelled, other)):
        times_ms = {each.expires_ms for each in merge_all((edited, *order)).siblings}
        assert times_ms <= {expected_ms, expiry_of(other)}


def test_a_coordinator_that_lacks_the_value_passes_on_no_origin():
    key = Key("")
    behind = key.after(EMPTY, "permanent")
    stale = key.after(behind, "expire")
    read = key.after(stale, "permanent")
    write = Write(read.context(), b"v", key.random.randbytes(16), False, 0, expiry_seen=0)
    updated = key.maker.after(0, b"k", encode_record(behind), write, None).record
    assert expiry_of(updated.merge(stale)) == 0


def test_a_coordinator_that_lacks_the_last_expire_passes_on_no_origin():
    key = Key("")
    behind = key.after(EMPTY, "permanent")
    stale = key.after(behind, "expire")
    seen = key.after(stale, "never").expiry_timestamp()
    write = Write(behind.context(), b"v", key.random.randbytes(16), False, 0, expiry_seen=seen)
    updated = key.maker.after(0, b"k", encode_record(behind), write, None).record
    assert expiry_of(updated.merge(stale)) == 0


@pytest.mark.parametrize("edit", EDITS[""])
@pytest.mark.parametrize("start", ["ttl", "permanent"])
@pytest.mark.parametrize("expire", EXPIRES)
def test_an_update_gets_an_unseen_expire_whatever_its_coordinator_lacks(start, edit, expire):
    for lacks in range(1, 6):
        key = Key("")
        states = [EMPTY]
        for call in ("permanent", start, "keep", "expire" if start == "ttl" else "never", "keep"):
            states.append(key.after(states[-1], call))
        updated = key.after(states[-1], edit, coordinator=states[-1 - lacks])
        assert all(updated.merge(old) == updated for old in states), lacks
        assert expiry_of(updated.merge(key.after(states[2], expire))) == key.model_ms, lacks


def test_an_outdated_coordinator_keeps_an_expire_that_only_it_has():
    key = Key("")
    start = key.after(EMPTY, "ttl")
    read = key.after(start, "keep")
    assert expiry_of(key.after(read, "keep", coordinator=key.after(start, "never"))) == 0


@pytest.mark.parametrize(
    "inherited",
    [
        b"\xc1",
        msgpack.encode([[-1, True], [b"id"]]),
        msgpack.encode([[2**64 - 1, True], [b"id"]]),
        msgpack.encode([[1, True], [bytes(ENCODED_BYTES_MAX)]]),
    ],
)
def test_an_invalid_inheritance_is_ignored(inherited):
    key = Key("")
    context = key.after(EMPTY, "ttl").context()
    write = Write(context, b"v", bytes(16), False, 0, expiry_seen=0, inherited_expiry=inherited)
    (sibling,) = key.maker.after(0, b"k", None, write, None).record.siblings
    assert not sibling.is_edit
    assert not sibling.expiry_stamp.timestamp


def merged_in_steps(key, held, puts):
    """Merge ``puts`` into ``held`` with updates, in a random order and in random groups."""
    puts = key.random.sample(puts, len(puts))
    while puts:
        count = key.random.randint(1, 4)
        held, puts = key.after(merge_all((held, *puts[:count])), "keep"), puts[count:]
    return held


@pytest.mark.parametrize(
    "count", [3, MERGED_ORIGINS_MAX, MERGED_ORIGINS_MAX + 1, 3 * MERGED_ORIGINS_MAX]
)
def test_an_unseen_expire_reaches_any_number_of_merges_or_is_reported(count):
    for seed in range(12):
        key = Key("", seed)
        puts = [key.after(EMPTY, "ttl") for _ in range(count)]
        here = merged_in_steps(key, EMPTY, puts)
        some = merged_in_steps(key, EMPTY, key.random.sample(puts, key.random.randint(1, count)))
        every = merged_in_steps(key, EMPTY, puts)
        end_ms = key.now_ms + 1000
        shortened = with_new_expiry(every, timestamp_at(key.now_ms + 1), end_ms, key.now_ms)
        for changed in (key.after(some, "never"), shortened):
            merged = here.merge(changed)
            is_applied = merged.sibling_of(here.siblings[0].write_id).expires_ms == expiry_of(
                changed
            )
            assert is_applied or count > MERGED_ORIGINS_MAX, seed
            assert is_applied or has_merge_raced(here, changed, merged, key.now_ms), seed


@pytest.mark.parametrize("count", [3, MERGED_ORIGINS_MAX - 1, MERGED_ORIGINS_MAX, 40])
def test_an_expire_never_ends_a_put_that_it_has_not_seen(count):
    for seed in range(12):
        key = Key("", seed)
        puts = [key.after(EMPTY, "permanent") for _ in range(count + 1)]
        unseen = puts.pop(key.random.randrange(len(puts)))  # Of any age.
        shared = merged_in_steps(key, EMPTY, puts)
        shortened = key.after(shared, "expire")
        for edited in (key.after(unseen, "keep"), key.after(shared.merge(unseen), "keep")):
            assert edited.siblings[0] in edited.merge(shortened).siblings, seed


def test_an_outdated_coordinator_keeps_the_origins_of_a_merge():
    key = Key("")
    first, second = key.after(EMPTY, "permanent"), key.after(EMPTY, "permanent")
    merged = key.after(first.merge(second), "keep", coordinator=first)
    assert merged.siblings[0].expiry_origin.write_id == merged.siblings[0].write_id
    partly = key.after(first, "expire")
    assert expiry_of(merged.merge(partly)) == 0
    assert has_merge_raced(merged, partly, merged.merge(partly), key.now_ms)
    assert expiry_of(merged.merge(key.after(first.merge(second), "expire"))) == key.model_ms


@pytest.mark.parametrize("order", [(0, 1), (1, 0), (2,)])
def test_a_merge_warns_if_the_expire_of_one_sibling_beats_never_for_another(order):
    key = Key("")
    first, second = key.after(EMPTY, "ttl"), key.after(EMPTY, "ttl")
    held = key.after(first.merge(second), "keep")
    kept = key.after(first, "never")
    renewed = with_new_expiry(second, timestamp_at(key.now_ms + 1), 2**50, key.now_ms)
    has_warned = False
    for incoming in [(kept, renewed, kept.merge(renewed))[place] for place in order]:
        has_warned |= has_merge_raced(held, incoming, held.merge(incoming), key.now_ms)
        held = held.merge(incoming)
    assert has_warned


def test_an_expire_does_not_reach_a_merge_with_an_unrelated_value():
    key = Key("")
    start = key.after(EMPTY, "permanent")
    stale = key.after(start, "expire")
    merged = key.after(start.merge(key.after(EMPTY, "permanent")), "keep")
    assert expiry_of(merged.merge(stale)) == 0


@pytest.mark.parametrize("edit", EDITS[""])
@pytest.mark.parametrize("start", ["ttl", "permanent"])
@pytest.mark.parametrize("expire", EXPIRES)
def test_an_unseen_expire_of_all_siblings_reaches_their_merge(start, edit, expire):
    for seed in range(10):
        key = Key("", seed)
        both = key.after(EMPTY, start).merge(key.after(EMPTY, start))
        merged = key.after(key.after(both, edit), "keep")
        stale = key.after(both, expire)
        for other in (stale, key.after(stale, "keep")):
            assert merged.merge(other) == other.merge(merged)
            assert expiry_of(merged.merge(other)) == key.model_ms


def test_an_unseen_extension_of_either_sibling_reaches_their_merge():
    key = Key("")
    values = key.after(EMPTY, "ttl"), key.after(EMPTY, "ttl")
    merged = key.after(merge_all(values), "keep")
    assert all(expiry_of(merged.merge(key.after(each, "never"))) == 0 for each in values)


@pytest.mark.parametrize("merges", [2, 5, MERGED_ORIGINS_MAX - 1])
def test_an_unseen_extension_reaches_a_series_of_merges(merges):
    key = Key("")
    merged = first = key.after(EMPTY, "ttl")
    for _ in range(merges):
        merged = key.after(merged.merge(key.after(EMPTY, "ttl")), "keep")
    assert expiry_of(merged.merge(key.after(first, "never"))) == 0


def test_an_unseen_expire_of_all_values_reaches_a_merge_in_two_steps():
    key = Key("")
    first, second, third = (key.after(EMPTY, "permanent") for _ in range(3))
    merged = key.after(key.after(first.merge(second), "keep").merge(third), "keep")
    assert expiry_of(merged.merge(key.after(first.merge(second), "expire"))) == 0
    stale = key.after(merge_all((first, second, third)), "expire")
    assert expiry_of(merged.merge(stale)) == key.model_ms


def test_a_value_remembers_a_bounded_number_of_origins():
    key = Key("")
    merged = key.after(EMPTY, "ttl")
    for _ in range(3 * MERGED_ORIGINS_MAX):
        merged = key.after(merged.merge(key.after(EMPTY, "ttl")), "keep")
        assert len(merged.siblings[0].expiry_origin.merged_ids) <= MERGED_ORIGINS_MAX


@pytest.mark.parametrize("merges", range(MERGED_ORIGINS_MAX - 2, MERGED_ORIGINS_MAX + 2))
def test_earlier_merges_do_not_displace_the_values_of_the_latest_merge(merges):
    key = Key("")
    other = key.after(EMPTY, "permanent")
    merged = key.after(EMPTY, "permanent")
    for _ in range(merges):
        merged = key.after(merged.merge(key.after(EMPTY, "permanent")), "keep")
    both = key.after(merged.merge(other), "keep")
    assert expiry_of(both.merge(key.after(merged, "expire"))) == 0
    stale = key.after(merged.merge(other), "expire")
    assert expiry_of(both.merge(stale)) == key.model_ms


def test_a_merge_is_not_changed_by_an_expire_that_it_has_seen():
    for seed in range(10):
        key = Key("", seed)
        cancelled = key.after(key.after(EMPTY, "ttl"), "never")
        latest = key.after(cancelled, "expire")
        merged = key.after(latest.merge(key.after(EMPTY, "ttl")), "keep")
        assert merged.merge(cancelled) == merged.merge(latest) == merged


def test_an_expire_does_not_revive_an_expired_sibling_with_the_same_origin():
    key = Key("")
    start = key.after(EMPTY, "ttl")
    both = key.after(start, "renew").merge(key.after(start, "renew"))
    key.now_ms = min(each.expires_ms for each in both.siblings)
    assert len(key.after(both, "never").merge(both).values(key.now_ms)) == 1


def test_the_outline_of_a_large_updated_value_omits_the_value():
    key = Key("")
    updated = key.after(key.after(EMPTY, "ttl"), "keep")
    large = replace(updated.siblings[0], value=bytes(LARGE_VALUE_BYTES))
    encoded = encode_record(replace(updated, siblings=(large,)))
    assert decode_record(encoded).siblings == (large,)
    assert decode_outline(encoded).siblings == (replace(large, value=b""),)
    # The short name of the field, in a longer form than necessary.
    with pytest.raises(ProtocolError):
        decode_record(encoded.replace(b"\xa7:origin", b"\xd9\x07:origin"))


def test_an_expire_that_has_passed_does_not_remove_a_later_update():
    key = Key("")
    start = key.after(EMPTY, "permanent")
    ended = with_new_expiry(start, timestamp_at(key.now_ms + 1), key.now_ms + 2, key.now_ms)
    updated = key.after(start, "keep")
    assert updated.merge(ended) == updated


def test_an_origin_is_hidden_from_older_clients_and_ignored_if_unreadable():
    key = Key("")
    start = key.after(EMPTY, "ttl")
    updated = key.after(start, "keep")
    (sibling,) = updated.siblings
    assert sibling.expiry_origin == start.siblings[0].expiry_origin
    assert not sibling.value_fields
    assert ORIGIN_FIELD.encode() not in without_marks(encode_record(updated))
    assert with_field(sibling, ORIGIN_FIELD, b"\xc1").expiry_origin.write_id == sibling.write_id
