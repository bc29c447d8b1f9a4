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
    violations = []
    for name in sorted({*final, *attempted}):
        value = final.get(name, 0)
        least = acknowledged.get(name, 0)
        most = attempted.get(name, 0)
        if value < least:
            violations.append(f"{name} has {value} in the end, and {least} were acknowledged")
        if value > most:
            violations.append(f"{name} has {value} in the end, and only {most} were attempted")
    return violations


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

    For example, if an addition returned 5 before another addition started, the second must return a
    number above 5.
    """
    operations = sorted(operations, key=lambda each: each.ended_s)
    addition_starts_s = sorted(each.began_s for each in operations if not each.is_read)
    answered = [(each.number, each) for each in operations if each.number is not None]
    # The addition that produced a number precedes the reads that returned it.
    answered.sort(key=lambda pair: (pair[0], pair[1].is_read))

    violations = []
    latest: Counted | None = None
    """The operation that started last, among those with smaller numbers."""
    additions: dict[int, Counted] = {}
    for number, operation in answered:
        if not operation.is_read:
            first = additions.setdefault(number, operation)
            if first is not operation:
                violations.append(f"{counter}: {first}, and so did {operation}")
        # ``latest`` precedes this operation by its number, so it must not have started after this
        # operation ended.
        if latest is not None and latest.began_s >= operation.ended_s:
            violations.append(f"{counter}: {operation}, and later {latest}")
        # The counter cannot exceed the number of additions that started before this operation
        # ended.
        started_additions = bisect_left(addition_starts_s, operation.ended_s)
        if started_additions < number:
            violations.append(
                f"{counter}: {operation}, and only {started_additions} additions had begun"
            )
        if latest is None or operation.began_s > latest.began_s:
            latest = operation
    if violations:
        return violations
    return [f"{counter}: {line}" for line in _unexplained_numbers(operations)]


def _unexplained_numbers(operations: Sequence[Counted]) -> Iterator[str]:
    """Yield a violation if a skipped number cannot come from an addition with an unknown outcome.

    A number is skipped if no addition returned it. An addition can have produced the number if it
    started before the end of every operation that saw the number, and if the number does not exceed
    its `_highest_number`. Each addition therefore fits an interval of numbers, and it is optimal to
    assign each number to the addition whose interval ends first.

    For example, if additions returned 1 and 3, an addition without a reply must have produced 2.
    """
    answered = sorted(
        ((each.number, each) for each in operations if each.number is not None),
        key=lambda pair: pair[0],
    )
    returned = {number for number, each in answered if not each.is_read}
    reads_by_client = defaultdict[str, list[Counted]](list)
    for _, operation in answered:
        if operation.is_read:
            reads_by_client[operation.client].append(operation)
    unknown = (each for each in operations if each.number is None)
    not_started = deque(sorted(unknown, key=lambda each: each.began_s))
    # For each operation that got a reply: the earliest end time of that operation and of all
    # operations with higher numbers.
    ends_backwards_s = (each.ended_s for _, each in reversed(answered))
    seen_by_s = list(accumulate(ends_backwards_s, min))[::-1]

    candidates: list[float] = []
    """A heap with the `_highest_number` of each addition that has started and is still unused."""
    # Go through the numbers in ascending order, and use up one candidate for each skipped number.
    explained_up_to = 0
    for (number, operation), seen_s in zip(answered, seen_by_s, strict=True):
        while not_started and not_started[0].began_s < seen_s:
            addition = not_started.popleft()
            heappush(candidates, _highest_number(addition, reads_by_client[addition.client]))
        for skipped in range(explained_up_to + 1, number + 1):
            if skipped in returned:
                continue
            while candidates and candidates[0] < skipped:
                heappop(candidates)  # This addition cannot have produced such a high number.
            if not candidates:
                yield (
                    f"{operation}, but no addition can have made {skipped}: one counted twice, or"
                    " although it was not applied, or after its client's next read"
                )
                return
            heappop(candidates)  # This addition explains the number.
        explained_up_to = number


def _highest_number(addition: Counted, reads: Iterable[Counted]) -> float:
    """Return the highest number that an addition with an unknown outcome can have produced.

    If a later read by the same client does not include the addition, it is never applied. ``reads``
    are that client's reads, sorted by number.
    """
    later = (each.number or 0 for each in reads if each.began_s >= addition.ended_s)
    return next(later, math.inf)
