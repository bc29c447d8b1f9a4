"""Checks that a lock has one holder at a time, that its fencing tokens increase, and that leases
report their state correctly."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise

TOKEN_STEP_MAX = 1_000_000
"""Maximum difference between consecutive fencing tokens that writes alone can explain. A larger
difference comes from a new Paxos ballot."""
JUMPS_MAX = 2
"""Maximum number of fencing token jumps without a fault. A coordinator needs a first ballot, and
may need another to include a distant replica."""


@dataclass(frozen=True, slots=True)
class Held:
    """One lease, and the period during which its holder could rely on it."""

    client: str
    token: int
    since_s: float
    until_s: float
    """The time when the holder started to release the lease, or when the lease ran out."""
    renewed_s: float | None = None
    """The time of the last successful renewal."""
    left_after_release_s: float = 0.0
    """The value of `Lease.left` after the lease was released and all its renewals had ended."""

    def __str__(self) -> str:
        return (
            f"{self.client} with token {self.token} from {self.since_s:.3f} to {self.until_s:.3f} s"
        )


def check_locks(lock: str, leases: Iterable[Held]) -> list[str]:
    """Return violations for overlapping leases and for fencing tokens that did not increase.

    The cost is O(n log n).
    """
    found = []
    last: Held | None = None
    """The lease that ended last, among those that started earlier."""
    highest: Held | None = None
    """The lease with the highest token, among those that started earlier."""
    for lease in sorted(leases, key=lambda each: (each.since_s, each.token)):
        if last is not None and lease.since_s < last.until_s:
            found.append(f"{lock}: two held it: {last}, {lease}")
        if highest is not None and lease.token <= highest.token:
            found.append(f"{lock}: the token did not rise: {highest}, then {lease}")
        if last is None or lease.until_s > last.until_s:
            last = lease
        if highest is None or lease.token > highest.token:
            highest = lease
    return found


def check_leases(lock: str, leases: Sequence[Held]) -> list[str]:
    """Return violations for renewals that succeeded after another client took over the lock, and
    for released leases that still report time left.

    The cost is O(n²).
    """
    found = []
    for each in leases:
        if each.left_after_release_s:
            found.append(f"{lock}: {each} had {each.left_after_release_s:.3f} s left after release")
        if each.renewed_s is not None:
            found += [
                f"{lock}: {each} was renewed at {each.renewed_s:.3f} s, while {other} held it"
                for other in leases
                if other is not each and other.since_s < each.renewed_s < other.until_s
            ]
    return found


def check_tokens_are_steady(lock: str, tokens: Sequence[int]) -> list[str]:
    """Return a violation if the fencing tokens jump too often, which means that the coordinator
    keeps starting new Paxos ballots.

    ``tokens`` are the lock's consecutive fencing tokens from a period without faults.
    """
    jumps = sum(later - earlier > TOKEN_STEP_MAX for earlier, later in pairwise(tokens))
    if jumps <= JUMPS_MAX:
        return []
    return [
        f"{lock}: without a fault, tokens jumped {jumps} times, from {tokens[0]} to {tokens[-1]}"
    ]
