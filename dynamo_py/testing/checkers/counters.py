"""Checks that counters include every acknowledged increment, and only increments that a client
attempted.

A client that gets no reply does not know whether its increment was applied. A counter in a strong
bucket must also be linearizable: each increment returns a unique number, and the numbers agree with
the real-time order of the increments.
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
    """Return a violation for each counter whose final value is too small or too large.

    ``acknowledged`` holds the minimum value of each counter, and ``attempted`` the maximum. A
    missing counter counts as 0.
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
    """One operation on a strong counter: either an addition of 1 or a read."""

    client: str
    began_s: float
    ended_s: float
    number: int | None
    """The counter's value after the operation, or None if an addition's outcome is unknown."""
    is_read: bool = False

    def __str__(self) -> str:
        verb = "read" if self.is_read else "got"
        return f"{self.client} {verb} {self.number} from {self.began_s:.3f} to {self.ended_s:.3f} s"


def check_numbers(counter: str, operations: Iterable[Counted]) -> list[str]:
    """Return the linearizability violations in the history of one counter.

    Every addition adds 1, so the returned numbers determine the order of all operations that got a
    reply. No search is needed, and the cost is O(n log n) however many operations overlap. The
    order must agree with real time, and each number that no client received must come from a
    different addition with an unknown outcome.

    ``operations`` must not include additions that are known not to have been applied.
    """
    operations = sorted(operations, key=lambda each: each.ended_s)
    began_s = sorted(each.began_s for each in operations if not each.is_read)
    answered = [(each.number, each) for each in operations if each.number is not None]
    found = []
    latest: Counted | None = None
    """The operation that started last, among those with smaller numbers."""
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
    """Yield a violation if a skipped number cannot come from an addition with an unknown outcome.

    A number is skipped if no addition returned it. An addition can have produced the number if it
    started before the end of every operation that saw the number, and if the number does not exceed
    its `_highest_number`. Each addition therefore fits an interval of numbers, and it is optimal to
    assign each number to the addition whose interval ends first.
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
    # For each operation that got a reply: the earliest end time of that operation and of all
    # operations with higher numbers.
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
    """Return the highest number that an addition with an unknown outcome can have produced.

    If a later read by the same client does not include the addition, it is never applied. ``reads``
    are that client's reads, sorted by number.
    """
    later = (each.number or 0 for each in reads if each.began_s >= addition.ended_s)
    return next(later, math.inf)
