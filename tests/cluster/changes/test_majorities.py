"""The rules for votes after a change of the primaries, against a model that tries every case."""

from __future__ import annotations

from itertools import combinations

import pytest

from dynamo_py.cluster.changes.majorities import is_replacement, must_catch_up

A, B, C, D = (bytes([letter]) for letter in b"abcd")


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ((A, B), (C, B), True),
        ((A, B), (A, B, C), False),
        ((A, B), (B, C, D), False),
        ((A, B), (A, C), False),
        ((A, B), (C, D), False),
        ((A, B, C), (B, D), False),
    ],
)
def test_only_a_single_successor_inherits_the_vote_of_the_giver(before, after, expected):
    assert is_replacement(before, after, giver=A) == expected


@pytest.mark.parametrize("before", range(1, 8))
def test_remaining_primaries_catch_up_whenever_a_majority_of_them_could_miss_a_write(before):
    for after in range(1, before + 2):
        can_miss = after < before and any(
            set(holders).isdisjoint(readers)
            for holders in combinations(range(before), (before + 1) // 2)
            for readers in combinations(range(after), after // 2 + 1)
        )
        assert must_catch_up(before, after) or not can_miss
    assert not must_catch_up(before, before)
    assert not must_catch_up(before, before + 1)
