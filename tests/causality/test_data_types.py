"""Counters, sets and maps: the laws of their merge, and what survives changes made at once."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.causality.data_types import (
    AMOUNT_MAX,
    DEPTH_MAX,
    Operation,
    TypeState,
    decode_state,
    encode_state,
)
from dynamo_py.errors import InvalidRequest, WrongState

NAMES = st.sampled_from(["counter", "set", "register", "flag", "map", "map\0set"])
SETS = st.sampled_from(["set", "map\0set"])
MEMBERS = st.lists(st.sampled_from([b"x", b"y", b"z"]), max_size=2).map(tuple)
CHANGES = st.builds(
    Operation,
    dropped=st.frozensets(NAMES, max_size=1),
    amounts=st.dictionaries(st.just("counter"), st.integers(-5, 5), max_size=1),
    removed=st.dictionaries(SETS, MEMBERS, max_size=1),
    added=st.dictionaries(SETS, MEMBERS, max_size=1),
    values=st.dictionaries(st.just("register"), st.binary(max_size=1), max_size=1),
    flags=st.dictionaries(st.just("flag"), st.booleans(), max_size=1),
    seen=st.none() | st.dictionaries(st.integers(0, 2), st.integers(0, 12)),
)
STEPS = st.lists(st.tuples(st.integers(0, 2), st.one_of(CHANGES, st.integers(0, 2))), max_size=12)


def after(steps) -> list[TypeState]:
    """The states of three actors: a step is a change of one, or its merge with another one."""
    states = [TypeState()] * 3
    for now, (actor, step) in enumerate(steps, 1):
        if isinstance(step, Operation):
            states[actor] = states[actor].changed(step, actor, now)
        else:
            states[actor] = states[actor].merge(states[step])
    return states


@pytest.mark.slow
@given(STEPS)
def test_a_merge_is_commutative_associative_and_idempotent(steps):
    a, b, c = after(steps)
    assert a.merge(b) == b.merge(a)
    assert a.merge(b).merge(c) == a.merge(b.merge(c))
    assert a.merge(b).merge(b) == a.merge(b)
    assert decode_state(encode_state(a)) == a


@pytest.mark.slow
@given(STEPS)
def test_a_counter_has_each_addition_once(steps):
    additions = [
        (actor, Operation(amounts=step.amounts) if isinstance(step, Operation) else step)
        for actor, step in steps
    ]
    a, b, c = after(additions)
    made = [step.amounts.get("counter", 0) for _, step in additions if isinstance(step, Operation)]
    assert a.merge(b).merge(c).amount("counter") == sum(made)


def test_what_is_added_while_it_is_removed_stays():
    both = TypeState().changed(Operation(added={"": (b"x", b"y")}), 1, 1)
    removed = both.changed(Operation(removed={"": (b"x", b"y")}), 1, 2)
    added = both.changed(Operation(added={"": (b"x",)}), 2, 2)
    assert removed.merge(added).members() == {b"x"}


def test_a_field_that_is_dropped_loses_what_was_seen_of_it():
    seen = TypeState().changed(Operation(amounts={"visits": 5}, values={"name": b"Al"}), 1, 1)
    dropped = seen.changed(Operation(frozenset({"visits", "name"})), 2, 2)
    added = seen.changed(Operation(amounts={"others": 1}), 3, 2)
    merged = dropped.merge(added)
    assert (merged.types, merged.amount("others")) == ({"others": {"counter"}}, 1)


def test_of_two_values_of_a_register_the_later_one_counts():
    first = TypeState().changed(Operation(values={"name": b"Al"}), 1, 1)
    second = TypeState().changed(Operation(values={"name": b"Bo"}), 2, 2)
    assert first.merge(second).value("name") == b"Bo"


def test_an_amount_out_of_range_is_refused():
    full = TypeState().changed(Operation(amounts={"": AMOUNT_MAX}), 1, 1)
    with pytest.raises(WrongState, match="between"):
        full.changed(Operation(amounts={"": 1}), 1, 2)


def test_a_field_keeps_its_type_until_it_is_removed():
    counter = TypeState().changed(Operation(amounts={"visits": 1}), 1, 1)
    with pytest.raises(WrongState, match="'visits' is of another type"):
        counter.changed(Operation(values={"visits": b""}), 1, 2)
    change = Operation(frozenset({"visits"}), values={"visits": b""})
    assert counter.changed(change, 1, 2).value("visits") == b""


def test_a_client_removes_only_what_it_has_seen():
    old = TypeState().changed(Operation(added={"": (b"x", b"y")}), 1, 1)
    new = old.changed(Operation(added={"": (b"z",)}), 1, 2).changed(
        Operation(added={"": (b"x",)}), 2, 3
    )
    remove = Operation(removed={"": (b"x", b"y", b"z")}, seen=old.seen_times)
    assert new.changed(remove, 1, 4).members() == {b"x", b"z"}
    assert new.changed(msgspec.structs.replace(remove, seen=None), 1, 4).members() == set()


def test_a_flag_that_is_set_while_it_is_unset_stays_set():
    on = TypeState().changed(Operation(flags={"vip": True}), 1, 1)
    off = on.changed(Operation(flags={"vip": False}, seen=on.seen_times), 2, 2)
    assert (off.is_set("vip"), off.types) == (False, {"vip": {"flag"}})
    again = on.changed(Operation(flags={"vip": True}), 1, 2)
    assert again.merge(off).is_set("vip")
    assert again.changed(Operation(flags={"vip": False}, seen=on.seen_times), 1, 3).is_set("vip")


def test_a_map_in_a_map_goes_with_what_was_seen_of_its_fields():
    first = TypeState().changed(
        Operation(added={"home\0phones": (b"1",)}, amounts={"homes": 1}), 1, 1
    )
    assert first.types == {"home\0phones": {"set"}, "home": {"map"}, "homes": {"counter"}}
    dropped = first.changed(Operation(frozenset({"home"})), 2, 2)
    assert dropped.types == {"homes": {"counter"}}
    second = first.changed(Operation(values={"home\0street": b"Main"}), 1, 2)
    assert dropped.merge(second).types.keys() == {"home", "home\0street", "homes"}


def test_a_field_that_is_a_map_can_be_nothing_else():
    first = TypeState().changed(Operation(amounts={"home\0visits": 1}), 1, 1)
    with pytest.raises(WrongState, match="'home' is of another type"):
        first.changed(Operation(values={"home": b""}), 1, 2)
    with pytest.raises(WrongState, match=r"'home\.visits' is of another type"):
        first.changed(Operation(values={"home\0visits\0today": b""}), 1, 2)


def test_the_depth_of_nested_maps_is_bounded():
    TypeState().changed(Operation(amounts={"\0".join("a" * DEPTH_MAX): 1}), 1, 1)
    with pytest.raises(InvalidRequest, match="at most 15 maps"):
        TypeState().changed(Operation(amounts={"\0".join("a" * (DEPTH_MAX + 1)): 1}), 1, 1)
    with pytest.raises(InvalidRequest, match="name is empty"):
        TypeState().changed(Operation(amounts={"a\0": 1}), 1, 1)
