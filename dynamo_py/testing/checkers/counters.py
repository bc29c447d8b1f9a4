"""Counters contain every acknowledged increment, and none that nobody tried.

A client that gets no answer does not know whether its increment counted. A counter in a strong
bucket is also linearizable: each increment returns a number of its own, in the order of time.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import accumulate


def check_counters(
    final: Mapping[str, int],
    *,
    acknowledged: Mapping[str, int],
    attempted: Mapping[str, int],
) -> list[str]:
    """Finds counters that are too small or too large in the end. Those that are missing are 0.

    ``acknowledged`` is the least that each must have, ``attempted`` the most.
    """
    found = []
    for name in sorted({*final, *attempted}):
        value, least = final.get(name, 0), acknowledged.get(name, 0)
        if value < least:
            found.append(f"{name} has {value} in the end, and {least} were acknowledged")
        if value > (most := attempted.get(name, 0)):
            found.append(f"{name} has {value} in the end, and only {most} were attempted")
    return found


@dataclass(frozen=True, slots=True)
class Counted:
    """What a client did with a strong counter: it added 1, or looked."""

    client: str
    began_s: float
    ended_s: float
    number: int | None
    """What the counter had afterwards; None if the outcome of an addition is unknown."""
    is_read: bool = False

    def __str__(self) -> str:
        verb = "read" if self.is_read else "got"
        return f"{self.client} {verb} {self.number} from {self.began_s:.3f} to {self.ended_s:.3f} s"


def check_numbers(counter: str, operations: Iterable[Counted]) -> list[str]:
    """Finds histories that are not linearizable, in O(n log n) however many operations overlap.

    Every addition adds 1, so the numbers fix the order of all answered operations, and no search is
    needed. That order must agree with real time, and each number that no client got must come from
    a different addition of unknown outcome. Leave out additions that were not applied.
    """
    operations = sorted(operations, key=lambda each: each.ended_s)
    began_s = sorted(each.began_s for each in operations if not each.is_read)
    answered = [(each.number, each) for each in operations if each.number is not None]
    found = []
    latest: Counted | None = None
    """Of those with smaller numbers, the one that began last."""
    taken: dict[int, Counted] = {}
    for number, each in sorted(answered, key=lambda pair: (pair[0], pair[1].is_read)):
        if not each.is_read and taken.setdefault(number, each) is not each:
            found.append(f"{counter}: {taken[number]}, and so did {each}")
        if latest is not None and latest.began_s >= each.ended_s:
            found.append(f"{counter}: {each}, and later {latest}")
        if (most := bisect_left(began_s, each.ended_s)) < number:
            found.append(f"{counter}: {each}, and only {most} additions had begun")
        if latest is None or each.began_s > latest.began_s:
            latest = each
    return found or [f"{counter}: {line}" for line in _unexplained_numbers(operations)]


def _unexplained_numbers(operations: Sequence[Counted]) -> Iterator[str]:
    """Matches the numbers that no client got with the additions of unknown outcome.

    An addition can have made a number if it began before any operation that saw the number ended,
    and if the number is within its `_highest_number`. So each addition fits an interval of numbers,
    and it is optimal to give each number to the addition whose interval ends first.
    """
    answered = sorted(
        ((each.number, each) for each in operations if each.number is not None),
        key=lambda pair: pair[0],
    )
    taken = {number for number, each in answered if not each.is_read}
    reads = defaultdict[str, list[Counted]](list)
    for _, each in answered:
        if each.is_read:
            reads[each.client].append(each)
    unknown = (each for each in operations if each.number is None)
    waiting = deque(sorted(unknown, key=lambda each: each.began_s))
    # For each answered operation, the earliest end among it and those with higher numbers.
    seen_by_s = list(accumulate((each.ended_s for _, each in reversed(answered)), min))[::-1]
    limits: list[float] = []
    explained = 0
    for (number, each), by_s in zip(answered, seen_by_s, strict=True):
        while waiting and waiting[0].began_s < by_s:
            addition = waiting.popleft()
            heappush(limits, _highest_number(addition, reads[addition.client]))
        for missing in range(explained + 1, number + 1):
            if missing in taken:
                continue
            while limits and limits[0] < missing:
                heappop(limits)
            if not limits:
                yield (
                    f"{each}, but no addition can have made {missing}: one counted twice, or"
                    " although it was not applied, or after its client's next read"
                )
                return
            heappop(limits)
        explained = number


def _highest_number(addition: Counted, reads: Iterable[Counted]) -> float:
    """The highest number that an addition of unknown outcome can have made.

    If a later read by the same client does not include the addition, it is never applied.
    ``reads`` are that client's, sorted by number.
    """
    later = (each.number or 0 for each in reads if each.began_s >= addition.ended_s)
    return next(later, math.inf)
