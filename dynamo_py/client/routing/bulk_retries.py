"""Lets a bulk call retry a strong put that has failed, without ever applying the put twice.

A put with the outcome ``"not_applied"`` can be sent again as a new write. A put with an unknown
outcome must keep its write id, so that a node can return the result of the earlier attempt.
"""

from __future__ import annotations

from collections.abc import Hashable

from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.errors import DynamoError, with_final_outcome
from dynamo_py.wire.client.values import Put, Stored, repeated
from dynamo_py.wire.messages import Message


class UnknownPuts:
    """Sends the strong puts of one call, and keeps those whose outcome is unknown."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._puts: dict[Hashable, tuple[Put, float]] = {}
        """For each key as the caller gave it, the put and the time of its first attempt. A routing
        key would be ambiguous, because ``"a"`` and ``b"a"`` share one."""

    async def ask(self, key: Hashable, message: Message, /, *, timeout_s: float) -> Message:
        """Like `Requests.ask`, for the put of ``key`` after `Writes.put` has assigned its id."""
        started_s = self._requests.monotonic()
        try:
            return await self._requests.ask(message, timeout_s=timeout_s)
        except DynamoError as error:
            if error.outcome == "unknown" and isinstance(message, Put):
                self._puts[key] = message, started_s
            raise

    async def finish(self, key: Hashable, timeout_s: float) -> Stored | None:
        """Retry the put of ``key`` if its outcome is unknown, and return the reply.

        Returns None if the put has not been applied and never will be, so that the caller may send
        a new write. The outcome of any error is ``"unknown"``.
        """
        if key not in self._puts:
            return None
        put, started_s = self._puts[key]
        again = repeated(put, 1, self._requests.monotonic() - started_s)
        try:
            return await ask_for(self._requests, again, timeout_s=timeout_s)
        except DynamoError as error:
            final = with_final_outcome(error, has_earlier_attempt=True)
            if final.outcome == "unknown":
                raise final from None
        del self._puts[key]
        return None
