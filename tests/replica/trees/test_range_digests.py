"""Narrowing spans finds every differing key, whichever boundaries the replicas have cut."""

from __future__ import annotations

from functools import reduce
from operator import xor

from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.storage.replica.trees.range_digests import RangeDigests, differing_spans, overlapping

numbers = st.sets(st.integers(0, 63))
KEYS = [bytes([number]) for number in range(65)]


def ranges_of(held: set[int], ends: set[int]) -> RangeDigests:
    ranges = RangeDigests()
    ranges.ends = [KEYS[end] for end in sorted(ends)]
    ranges.digests.pop()
    for start, end in zip([-1, *sorted(ends)], [*sorted(ends), 64], strict=True):
        ranges.digests.append(reduce(xor, (1 << n for n in held if start < n <= end), 0))
    return ranges


def keys_in(span) -> set[int]:
    return {n for n, key in enumerate(KEYS) if span[0] < key <= (span[1] or key)}


@given(numbers, numbers, numbers, numbers)
def test_the_narrowest_spans_hold_all_differences_and_each_holds_one(held, changed, ends, uncut):
    mine, theirs = ranges_of(held, ends), ranges_of(held ^ changed, ends ^ uncut)
    spans, found = [(b"", None)], set()
    while spans:
        bounds = mine.divide(span := spans.pop())
        parts = differing_spans(bounds, mine.digests_until(bounds), theirs.digests_until(bounds))
        assert all(keys_in(part) & changed for part in parts)
        if parts == [span]:
            found |= keys_in(span)
        else:
            spans += parts
    assert changed <= found


def test_a_span_whose_own_bound_has_disappeared_counts_as_different():
    assert differing_spans([b"a", b"b", b"c"], [0, 1, 3], [None, 0, 2]) == [(b"a", b"b")]


@given(numbers, numbers)
def test_ranges_overlap_if_they_share_a_key(first, second):
    def every_other(ends):
        keys = [KEYS[end] for end in sorted(ends)]
        return list(zip([b"", *keys], [*keys, None], strict=True))[::2]

    ranges, others = every_other(first), every_other(second)
    covered = set().union(*map(keys_in, others))
    assert overlapping(ranges, others) == [each for each in ranges if keys_in(each) & covered]
