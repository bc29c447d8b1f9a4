"""Sets of tags, stored as ranges. A cart uses such a set to track the additions that it has seen.

A tag consists of a device name and a counter. Each device numbers its additions from 1, so its tags
form a single range, no matter how many of the additions were removed later. The set is still exact,
because an addition that a version of the cart has not seen yet leaves a gap. A plain version
vector, with one number per device, would treat the gap as seen, and the item would be lost.

Invariants: devices are sorted, and each has at least one range. Ranges are sorted, and neither
overlap nor touch. Sets with the same tags therefore compare equal.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple


class Tag(NamedTuple):
    """The unique id of one addition to a cart. Each device's ``counter`` starts at 1."""

    device: str
    """The name of the device that made the addition."""
    counter: int
    """The number of the addition among those of the device."""


class Range(NamedTuple):
    """The counters from ``first`` to ``last``, inclusive."""

    first: int
    last: int


@dataclass(frozen=True, slots=True)
class TagSet:
    """An immutable set of tags. Create it with `of` or `from_ranges`."""

    ranges: tuple[tuple[str, tuple[Range, ...]], ...] = ()

    @classmethod
    def of(cls, *tags: Tag) -> TagSet:
        """Return the set that contains ``tags``."""
        return cls.from_ranges((tag.device, Range(tag.counter, tag.counter)) for tag in tags)

    @classmethod
    def from_ranges(cls, ranges: Iterable[tuple[str, Range]]) -> TagSet:
        """Return the set of all tags in ``ranges``, which may be in any order. O(n log n)."""
        by_device: dict[str, list[Range]] = {}
        for device, each in ranges:
            by_device.setdefault(device, []).append(each)
        return cls(
            tuple((device, _merge_ranges(by_device[device])) for device in sorted(by_device))
        )

    def __contains__(self, tag: Tag) -> bool:
        return any(
            first <= tag.counter <= last
            for device, ranges in self.ranges
            if device == tag.device
            for first, last in ranges
        )

    def union(self, other: TagSet) -> TagSet:
        """Return the tags that are in either set."""
        if self == other:
            return self
        return TagSet.from_ranges(
            (device, each)
            for tags in (self, other)
            for device, ranges in tags.ranges
            for each in ranges
        )

    def _check(self) -> None:
        devices = [device for device, _ in self.ranges]
        assert devices == sorted(set(devices)), "devices are in order, each once"
        for _, ranges in self.ranges:
            assert ranges, "a device has a range"
            assert all(1 <= first <= last for first, last in ranges), "counters start at 1"
            for before, after in pairwise(ranges):
                assert before.last + 1 < after.first, "ranges are in order and do not touch"


NOTHING = TagSet()


def _merge_ranges(ranges: list[Range]) -> tuple[Range, ...]:
    """Merge overlapping and adjacent ranges, and return them sorted."""
    joined: list[Range] = []
    for each in sorted(ranges):
        if joined and each.first <= joined[-1].last + 1:
            joined[-1] = Range(joined[-1].first, max(joined[-1].last, each.last))
        else:
            joined.append(each)
    return tuple(joined)
