"""A lock has one holder at a time, its tokens rise, and a lease tells the truth."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise

TOKEN_STEP_MAX = 1_000_000
"""A larger step between consecutive tokens comes from a new ballot, not from counting writes."""
JUMPS_MAX = 2
"""A coordinator needs a first ballot, and may need another to include a distant replica."""


@dataclass(frozen=True, slots=True)
class Held:
    """A lease, for the time in which its holder could be sure of it."""

    client: str
    token: int
    since_s: float
    until_s: float
    """When the holder began to release it, or what it had left was over."""
    renewed_s: float | None = None
    """When a renewal last returned without an error."""
    left_after_release_s: float = 0.0
    """The lease's ``left`` once it was released and all its renewals had ended."""

    def __str__(self) -> str:
        return (
            f"{self.client} with token {self.token} from {self.since_s:.3f} to {self.until_s:.3f} s"
        )


def check_locks(lock: str, leases: Iterable[Held]) -> list[str]:
    """Finds leases that began while another one held, and tokens that did not rise. O(n log n)."""
    found = []
    last: Held | None = None
    """Of those that began before, the one that held longest."""
    highest: Held | None = None
    for each in sorted(leases, key=lambda each: (each.since_s, each.token)):
        if last is not None and each.since_s < last.until_s:
            found.append(f"{lock}: two held it: {last}, {each}")
        if highest is not None and each.token <= highest.token:
            found.append(f"{lock}: the token did not rise: {highest}, then {each}")
        last = max(last or each, each, key=lambda lease: lease.until_s)
        highest = max(highest or each, each, key=lambda lease: lease.token)
    return found


def check_leases(lock: str, leases: Sequence[Held]) -> list[str]:
    """Finds renewals that succeeded after a takeover, and released leases with time left. O(n²)."""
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
    """Finds ballots that keep rising, by the consecutive ``tokens`` of a period without faults."""
    jumps = sum(later - earlier > TOKEN_STEP_MAX for earlier, later in pairwise(tokens))
    if jumps <= JUMPS_MAX:
        return []
    return [
        f"{lock}: without a fault, tokens jumped {jumps} times, from {tokens[0]} to {tokens[-1]}"
    ]
