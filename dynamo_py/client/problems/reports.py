"""Counts a client's problems, and decides when to report them. No I/O.

A client without a background thread cannot send a report later, because it may never run again. So
no timer is used. The first problem of an interval is sent immediately, and another report follows
whenever the number of problems has grown by half. A burst of 10,000 problems takes 22 reports, and
at most a third of it waits for the client's next request or for its close.

Threads may share the table. It has no lock, which a signal handler or a fork could find held. A
race can therefore lose a count, but never raises an error.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Coroutine
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar
from weakref import ref

from dynamo_py.errors import DynamoError, Locked, LockLost, SomeFailed
from dynamo_py.wire.client.activity import PAST_STEP_S
from dynamo_py.wire.client.vitals import (
    REPORTED_ERRORS,
    REPORTED_PROBLEMS_MAX,
    ReportedProblem,
    ReportProblems,
)
from dynamo_py.wire.failures import public_name
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.locks import LOCK_PREFIX

UNSENT_S_MAX = 60.0
"""Time after the latest problem at which unsent problems are dropped, because a node would take
them for new ones."""
SCOPE_BYTES_MAX = 300
"""A lock with a longer routing key is reported without its name."""

P = ParamSpec("P")
T = TypeVar("T")

OnFailure = Callable[[DynamoError], None]
"""Receives the error that a call is about to raise to the application."""
Offer = Callable[[ReportProblems], bool]
"""Sends a report if that needs no waiting, and returns whether it has."""


class ProblemReports:
    """The problems that one client has not reported yet."""

    def __init__(self, monotonic: Callable[[], float], offer: Offer) -> None:
        self._monotonic = monotonic
        self._offer = offer
        self._unsent: dict[tuple[str, str, bytes, bytes], tuple[int, float]] = {}
        """The count and the longest duration, by kind, operation, scope and node."""
        self._latest_s = -math.inf
        self._interval_ends_s = -math.inf
        self._counted = self._offered = 0
        """The number of problems in this interval, now and at the time of its latest report."""
        self._latest_error: ref[DynamoError] | None = None
        self.due_s = math.inf
        """The time from which the client's next request should call `send`."""

    def failed(self, operation: str, scope: bytes, error: DynamoError) -> None:
        """Count a failed call, unless its error is normal or only a node can have raised it."""
        if self._latest_error is not None and error is self._latest_error():
            return  # A call within this call has raised it.
        self._latest_error = ref(error)
        if isinstance(error, SomeFailed):
            error = next(iter(error.errors.values()))
        if isinstance(error, Locked | LockLost) and operation != "lock":
            return  # The lease has decided whether it counts.
        if (kind := public_name(type(error))) in REPORTED_ERRORS:
            self.count(kind, operation, scope)

    def count(
        self,
        kind: str,
        operation: str,
        scope: bytes = b"",
        node: bytes = b"",
        *,
        times: int = 1,
        took_s: float = 0.0,
    ) -> None:
        """Count a problem, and send a report if one is due. See `ReportedProblem`.

        ``scope`` is a routing key or a prefix. Only the name of its bucket or lock is reported.
        """
        now_s = self._monotonic()
        if now_s - self._latest_s > UNSENT_S_MAX:
            self.clear()
        if now_s >= self._interval_ends_s:
            self._interval_ends_s = now_s + PAST_STEP_S
            self._counted = self._offered = 0
        self._latest_s, self.due_s = now_s, self._interval_ends_s
        if not scope.startswith(LOCK_PREFIX):
            scope = scope[: scope.find(SEPARATOR) + 1]
        elif len(scope) > SCOPE_BYTES_MAX:
            scope = LOCK_PREFIX
        unsent, source = self._unsent, (kind, operation, scope, node)
        if source in unsent or len(unsent) < REPORTED_PROBLEMS_MAX:
            before, longest_s = unsent.get(source, (0, 0.0))
            unsent[source] = before + times, max(longest_s, took_s)
        self._counted += times
        if 2 * self._counted >= 3 * self._offered:
            self._offered = self._counted
            self.send()

    def send(self, offer: Offer | None = None) -> None:
        """Report the unsent problems, if there are any. Keep them if no node is connected.

        ``offer`` replaces the usual way to send the report.
        """
        unsent, now_s = self._unsent, self._monotonic()
        self.clear()
        problems = [
            ReportedProblem(*source, count, round(longest_s * 1000))
            for source, (count, longest_s) in unsent.copy().items()
        ]
        is_recent = now_s - self._latest_s <= UNSENT_S_MAX
        if problems and is_recent and not (offer or self._offer)(ReportProblems(problems)):
            self._unsent, self.due_s = unsent, now_s + PAST_STEP_S

    def clear(self) -> None:
        """Forget the unsent problems."""
        self._unsent, self.due_s = {}, math.inf


def reported[S](
    operation: str, report: Callable[[S, str, DynamoError], None]
) -> Callable[
    [Callable[Concatenate[S, P], Awaitable[T]]], Callable[Concatenate[S, P], Coroutine[Any, Any, T]]
]:
    """Return a decorator that passes the errors of a public method to the method ``report``."""

    def decorate(
        method: Callable[Concatenate[S, P], Awaitable[T]],
    ) -> Callable[Concatenate[S, P], Coroutine[Any, Any, T]]:
        @wraps(method)
        async def call(self: S, /, *arguments: P.args, **named: P.kwargs) -> T:
            try:
                return await method(self, *arguments, **named)
            except DynamoError as error:
                report(self, operation, error)
                raise

        return call

    return decorate
