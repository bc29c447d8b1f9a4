"""Keys and values of records, the count of inserts, and the contexts that a client remembers."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dyn_cli.bench.records import (
    RECORDS_MAX,
    Contexts,
    Inserted,
    Values,
    in_partition_order,
    key_of,
)

NUMBERS = st.integers(0, RECORDS_MAX - 1)


@given(NUMBERS, NUMBERS)
def test_keys_sort_by_number(one, other):
    assert (key_of(one) < key_of(other)) == (one < other)
    assert len(key_of(one)) == 10


@given(st.integers(1, 100_000))
def test_values_have_the_requested_size(value_bytes):
    values = Values(value_bytes, random.Random(1))
    assert {len(values.draw()) for _ in range(5)} == {value_bytes}


def test_values_differ():
    values = Values(100, random.Random(1))
    assert len({values.draw() for _ in range(100)}) > 95


@given(st.lists(st.integers(0, 30), max_size=60), st.integers(0, 5))
def test_the_count_of_records_stops_at_the_first_insert_in_flight(choices, count):
    inserted = Inserted(count)
    in_flight: list[int] = []
    begun = count
    for choice in choices:
        if in_flight and choice % 2:
            inserted.finish(in_flight.pop(choice % len(in_flight)))
        else:
            assert inserted.next_number() == begun
            in_flight.append(begun)
            begun += 1
        assert inserted.count == min([*in_flight, begun])


@given(st.integers(0, 50), st.integers(0, 300), st.integers(1, 8), st.integers(0, 100))
def test_partition_order_sorts_by_partition_then_key(begin, count, partitions, seed):
    generator = random.Random(seed)
    placed = {number: generator.randrange(partitions) for number in range(begin, begin + count)}
    ordered = list(
        in_partition_order(
            begin, begin + count, partitions=partitions, partition_of=placed.__getitem__
        )
    )
    assert ordered == sorted(placed, key=lambda number: (placed[number], key_of(number)))


STEPS = st.lists(
    st.tuples(st.sampled_from(["get", "remember", "forget"]), st.integers(0, 6)), max_size=60
)


@pytest.mark.slow
@given(st.integers(1, 4), STEPS)
def test_the_most_recently_used_contexts_are_kept(bound, steps):
    contexts = Contexts(bound)
    model: list[tuple[int, bytes]] = []  # The most recently used one is the last.
    for step, (what, number) in enumerate(steps):
        known = dict(model).get(number)
        others = [pair for pair in model if pair[0] != number]
        match what:
            case "get":
                assert contexts.get(number) == known
                model = model if known is None else [*others, (number, known)]
            case "remember":
                contexts.remember(number, b"%d" % step)
                model = [*others, (number, b"%d" % step)][-bound:]
            case _:
                contexts.forget(number)
                model = others
        assert len(contexts) == len(model) <= bound
