"""The default timeout of a store, which applies to each call that is given none of its own."""

from __future__ import annotations

import sys
from math import inf

from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.printable import excerpt

TIMEOUT_S = 5.0
"""The timeout of most calls, in seconds, if neither the call nor its store has one."""
ATTEMPT_S_MIN = 0.5
ATTEMPT_SHARE = 0.4
"""One attempt may take this fraction of the timeout, or `ATTEMPT_S_MIN` if that is longer. This
leaves time to try another node if the first accepts the request but never replies."""


class Omitted(float):
    """The default of a ``timeout`` parameter. Its value applies only if the store has no timeout.

    None cannot play this role, because it means "no overall limit" to calls such as `update`.
    """


DEFAULT_S = Omitted(TIMEOUT_S)


class Patience(float):
    """A timeout that does not count the time in which the request's link transfers data.

    Calls without an overall limit give it to their requests, which may queue behind each other.
    Arithmetic on it gives a plain number, which is a strict limit.
    """


class DefaultTimeout:
    """The timeout that a store was opened with. All of its buckets and wrappers share one."""

    def __init__(self) -> None:
        self.given_s: float | None = None
        self.call_s = TIMEOUT_S
        """The timeout of an ordinary call, or of one request of a call that has no limit."""

    def set(self, timeout_s: float | None) -> None:
        """Use a result of `checked_timeout`. Call this before the application gets the store."""
        self.given_s = timeout_s
        self.call_s = self.instead_of(TIMEOUT_S)

    def instead_of(self, built_in_s: float) -> float:
        """Return the store's timeout, or ``built_in_s`` if it has none."""
        return self.given_s or built_in_s

    def unless_given(self, timeout: float) -> float:
        """Return a call's own ``timeout``, or the default if the caller has omitted it."""
        return (self.given_s or float(timeout)) if type(timeout) is Omitted else timeout


def checked_timeout(timeout: object) -> float | None:
    """Validate the ``timeout`` argument of `connect` and `open_store`."""
    if timeout is None:
        return None
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout > 0:
        raise InvalidRequest(
            f"timeout: a number of seconds above 0, not {excerpt(timeout)}; math.inf waits for ever"
        )
    return float(timeout) if timeout <= sys.float_info.max else inf
