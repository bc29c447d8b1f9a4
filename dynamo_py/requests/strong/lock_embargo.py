"""Withholds locks after a home region was lost, until the leases that it granted have expired.

The new home may never have seen a lock's last claim, so it does not know that claim's ttl. It
assumes the longest of `TTL_S_MIN`, the requested ttl and the ttl in its copy. Renewals wait too,
because the lost home may have given the lock to another client after the copy was made.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from dynamo_py.causality import decode_record
from dynamo_py.errors import Overloaded
from dynamo_py.wire.locks import decode_claim
from dynamo_py.wire.region_entries import HomeLoss, HomeTerm

TTL_S_MIN = 30.0
"""The shortest ttl that an unseen lease is assumed to have."""
DRIFT = 0.05
"""The fraction by which a node's clock may run faster than a holder's clock."""
RETRY_S = 0.5
"""The pause that a rejected client is asked to make."""


class LockEmbargo:
    """Measures the time since the last takeover from a lost home, on the monotonic clock."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._term = HomeTerm()
        self._since_s = -math.inf

    @property
    def age_s(self) -> float:
        """A lower bound on the seconds since that takeover, or infinity if there was none."""
        return self._monotonic() - self._since_s

    def observe(self, loss: HomeLoss) -> None:
        """Apply the current cluster state."""
        since_s = self._monotonic() - loss.age_s
        # The age is only a lower bound, so keep the earliest estimate for the same takeover.
        self._since_s = min(self._since_s, since_s) if loss.term == self._term else since_s
        self._term = loss.term

    def refusal(self, value: bytes | None, record: bytes | None) -> Overloaded | None:
        """Return an error if it is too early to write ``value`` over a lock's ``record``."""
        # A *claim* is the value with which a client holds a lock. Any other write need not wait.
        claim = decode_claim(value)
        if claim is None:
            return None
        siblings = decode_record(record).siblings if record else ()
        held = filter(None, (decode_claim(each.value) for each in siblings))
        ttl_s = max(TTL_S_MIN, claim.ttl_s, *(each.ttl_s for each in held))
        left_s = ttl_s * (1 + DRIFT) - self.age_s
        if left_s <= 0:
            return None
        return Overloaded(
            "the home region of strong buckets was lost, and a lease that it granted may still be"
            f" running: try again in {left_s:.0f} s",
            retry_after=RETRY_S,
        )

    def _check(self) -> None:
        assert self.age_s >= 0, "a loss is never in the future"
