"""Workloads draw operations with their shares, and records with their distributions."""

from __future__ import annotations

import math
import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dyn_cli.bench.workloads import (
    THETA,
    WORKLOADS,
    Choice,
    OperationKind,
    Zipfian,
    fnv_64,
    latest,
    mix,
    scrambled_zipfian,
    spread,
    uniform,
    zeta,
)

DRAWS = 20_000
COUNTS = st.integers(1, 5_000)
SEEDS = st.integers(0, 1_000)


def frequencies(chooser, draws: int = DRAWS) -> Counter[int]:
    return Counter(chooser() for _ in range(draws))


def is_near(seen: int, share: float, draws: int = DRAWS) -> bool:
    """Whether the count is within five standard deviations of the expected one."""
    return abs(seen - share * draws) <= 5 * math.sqrt(draws * share * (1 - share)) + 1


@pytest.mark.parametrize("workload", WORKLOADS.values(), ids=str)
def test_operations_are_drawn_with_the_shares_of_the_workload(workload):
    draw = mix(workload, random.Random(1))
    seen = Counter(draw() for _ in range(DRAWS))
    shares = dict(workload.shares)
    assert sum(shares.values()) == pytest.approx(1)
    assert set(seen) == set(shares)
    assert all(is_near(seen[kind], share) for kind, share in shares.items())
    assert all(workload.has(kind) == (kind in shares) for kind in OperationKind)


def test_the_core_workloads_have_the_read_shares_of_ycsb():
    read_first = {
        name: dict(each.shares).get(OperationKind.READ, 0) for name, each in WORKLOADS.items()
    }
    wanted = {"a": 0.5, "b": 0.95, "c": 1.0, "d": 0.95, "e": 0, "f": 0.5, "put": 0, "get": 1.0}
    assert read_first == wanted
    assert WORKLOADS["d"].choice is Choice.LATEST
    assert all(WORKLOADS[name].choice is Choice.ZIPF for name in "abcef")


@given(COUNTS, SEEDS)
def test_every_chosen_record_exists(count, seed):
    generator = random.Random(seed)
    choosers = (
        uniform(count, generator),
        Zipfian(count, generator).choose,
        scrambled_zipfian(count, generator),
        latest(lambda: count, generator),
        spread(uniform(1 + count // 3, generator), chosen=1 + count // 3, count=count),
    )
    for chooser in choosers:
        assert all(0 <= chooser() < count for _ in range(50))


def test_uniform_chooses_all_records_equally_often():
    seen = frequencies(uniform(10, random.Random(1)))
    assert all(is_near(seen[number], 0.1) for number in range(10))


@pytest.mark.parametrize("count", [1, 2, 3, 100, 10_000])
def test_zipfian_frequencies_follow_the_zipfian_distribution(count):
    seen = frequencies(Zipfian(count, random.Random(2)).choose)
    whole = sum(rank**-THETA for rank in range(1, count + 1))
    # Gray's formula is exact for the first two, and an approximation for the others.
    for rank in range(min(2, count)):
        assert is_near(seen[rank], (rank + 1) ** -THETA / whole)
    half = count // 2
    if half:
        share = sum(rank**-THETA for rank in range(1, half + 1)) / whole
        assert abs(sum(seen[rank] for rank in range(half)) / DRAWS - share) < 0.05


def test_the_favourite_of_scrambled_zipfian_is_not_the_first_record():
    seen = frequencies(scrambled_zipfian(1_000, random.Random(3)))
    favourite, often = seen.most_common(1)[0]
    assert favourite == fnv_64(0) % 1_000 != 0
    # Items that are hashed to the same record add to it.
    assert often >= DRAWS / 26.469 * 0.9


@given(st.integers(1, 500), st.lists(st.integers(0, 2_000), max_size=4), SEEDS)
def test_a_grown_zipfian_equals_a_new_one_of_the_same_size(count, steps, seed):
    grown = Zipfian(count, random.Random(seed))
    for step in steps:
        count += step
        grown.grow(count)
    fresh = Zipfian(count, random.Random(seed))
    assert [grown.choose() for _ in range(20)] == [fresh.choose() for _ in range(20)]


def test_latest_prefers_the_newest_record_while_records_are_inserted():
    count = 100
    chooser = latest(lambda: count, random.Random(4))
    assert frequencies(chooser, 2_000).most_common(1)[0][0] == 99
    count = 5_000
    assert frequencies(chooser, 2_000).most_common(1)[0][0] == 4_999


def test_a_sample_is_evenly_spaced():
    chooser = spread(uniform(10, random.Random(5)), chosen=10, count=1_000)
    assert set(frequencies(chooser, 1_000)) == set(range(0, 1_000, 100))


@pytest.mark.parametrize("count", [1, 2, 999, 1_000, 1_001, 5_000, 100_000])
def test_zeta_equals_the_sum_of_its_terms(count):
    assert zeta(count) == pytest.approx(sum(k**-THETA for k in range(1, count + 1)), rel=1e-10)


def test_zeta_and_hash_have_the_values_of_ycsb():
    assert zeta(10_000_000_000) == pytest.approx(26.46902820178302, rel=1e-9)
    # FNV-1a of eight zero bytes, which is above 2**63, so that YCSB takes its absolute value.
    assert fnv_64(0) == (1 << 64) - 0xA8C7F832281A39C5
