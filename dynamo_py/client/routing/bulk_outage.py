"""Ends a bulk call early if the nodes hang, instead of taking a timeout for each window of keys.

1. A key times out, and no key of the call has had a reply lately. The call starts no more keys.
2. The keys in flight end. If any of them gets a reply, the call continues.
3. Otherwise, the call asks several nodes for the ring, because the keys may only be held, or share
   a dead partition. If any node answers, the call continues.
4. Otherwise, the remaining keys fail unsent.

Keys that are in flight together also spend their timeouts together, for example on one failover,
whereas a loop of single calls gives each key a new timeout. A read therefore ends with
`OutageWatch.retry_in_turn`, which runs that loop for the keys that have run out of time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import islice

from dynamo_py.client.routing.bulk_pacing import IN_FLIGHT_MAX
from dynamo_py.client.routing.requests import Countdown, Requests
from dynamo_py.client.timeouts import Patience
from dynamo_py.errors import DeadlineExceeded, DynamoError, NodeUnavailable, QuorumNotMet
from dynamo_py.wire.client.cluster import GetRing

QUIET_SHARE = 0.5
"""The share of a key's timeout for which the call must have had no reply in step 1."""
ASKED_MAX = 8
"""Maximum number of nodes that are asked in step 3."""
PROMPT_SHARE = 0.2
"""The share of a key's timeout within which a node must answer before a call retries keys."""

_OUT_OF_TIME = (DeadlineExceeded, NodeUnavailable, QuorumNotMet)
"""The errors of a key whose coordinator or replicas have not answered in time."""


class _Answered(Exception):
    """Ends the wait for the other nodes in step 3."""


class OutageWatch:
    """Watches the results of the keys of one call."""

    def __init__(self, requests: Requests, left: Countdown) -> None:
        self._requests = requests
        self._left = left
        self._answered_s = requests.monotonic()
        self._is_silent = False
        """Whether no key has had a reply since the pause began."""
        self.is_paused = False
        """Whether the call must leave its unstarted keys to `for_each`."""

    def record(self, results: Iterable[object]) -> None:
        """Record the results or the final errors of keys that have just ended."""
        now_s = self._requests.monotonic()
        if not all(map(_is_unanswered, results)):
            self._answered_s, self._is_silent = now_s, False
        # A call with a deadline ends on time anyway.
        elif not self.is_paused and type(each_s := self._left()) is Patience:
            self.is_paused = self._is_silent = now_s - self._answered_s >= QUIET_SHARE * each_s

    async def for_each[K, R](
        self, keys: Sequence[K], call: Callable[[K], Awaitable[R]]
    ) -> dict[K, R | DynamoError]:
        """Run ``call`` for each key with bounded concurrency. Return each key's result or error."""
        found: dict[K, R | DynamoError] = {}
        waiting = deque(keys)

        async def worker() -> None:
            while waiting and not self.is_paused:
                key = waiting.popleft()
                found[key] = await self._result_of(call, key)
                self.record([found[key]])

        while waiting and await self._resume():
            await self._requests.in_parallel(worker, min(IN_FLIGHT_MAX, len(waiting)))
        if waiting:
            text = "not sent, because earlier keys of the call have timed out and no node answers"
            found |= dict.fromkeys(waiting, NodeUnavailable(text, outcome="not_applied"))
        return {key: found[key] for key in keys}

    async def retry_in_turn[K, R](
        self, found: dict[K, R | DynamoError], call: Callable[[K], Awaitable[R]]
    ) -> None:
        """Repeat ``call`` for one timed-out key of ``found`` at a time, and store its new result.

        ``call`` must be safe to repeat. A key that times out again ends the retries, because a loop
        would have failed too. If other keys have had replies, the retries get one more timeout. A
        call with a deadline retries nothing.
        """
        keys = [key for key, each in found.items() if isinstance(each, _OUT_OF_TIME)]
        if not keys or type(each_s := self._left()) is not Patience:
            return
        # In an outage, a retry would only add a whole timeout to the call.
        if not await self._does_any_node_answer(PROMPT_SHARE * each_s):
            return
        # On a slow link, the first retry can still wait behind the call's own abandoned attempts.
        may_be_behind = len(keys) < len(found)
        for key in keys:
            found[key] = await self._result_of(call, key)
            if may_be_behind and isinstance(found[key], _OUT_OF_TIME):
                may_be_behind = False
                found[key] = await self._result_of(call, key)
            if isinstance(found[key], _OUT_OF_TIME):
                return

    async def _result_of[K, R](self, call: Callable[[K], Awaitable[R]], key: K) -> R | DynamoError:
        try:
            return await call(key)
        except DynamoError as error:
            # A closed store ends the whole call, instead of failing each remaining key.
            if self._requests.is_closed:
                raise
            return error

    async def _resume(self) -> bool:
        """End a pause and return True, unless no node answers."""
        if self._is_silent:
            if not await self._does_any_node_answer(self._left()):
                return False
            self._answered_s = self._requests.monotonic()
        self.is_paused = self._is_silent = False
        return True

    async def _does_any_node_answer(self, timeout_s: float) -> bool:
        requests = self._requests
        coordinators = map(requests.coordinator_of, range(requests.partitions))
        # Healthy nodes may be avoided at the moment, because their requests waited for a hung node.
        known = dict.fromkeys([*coordinators, *requests.addresses])
        addresses = list(islice(filter(None, known), ASKED_MAX))
        if not addresses:  # The node is embedded.
            return True

        async def ask() -> None:
            try:
                await requests.ask_at(addresses.pop(), GetRing(), timeout_s=timeout_s)
            except DynamoError as error:
                if _is_unanswered(error):
                    return
            raise _Answered

        try:
            await requests.in_parallel(ask, len(addresses))
        except _Answered:
            return True
        return False


def _is_unanswered(result: object) -> bool:
    return isinstance(result, (DeadlineExceeded, NodeUnavailable))
