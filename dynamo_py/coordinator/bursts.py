"""Lets the changes of one counter, set or map that arrive together share their read and write.

Each change needs a quorum read first. In a burst, separate reads would find the replicas at
different stages, and each would merge and repair a record that grows with the number of writers.
A shared read starts after all of its changes have arrived, so it misses no earlier write.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence
from copy import copy

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.batch import OnOutcomes
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.wire.client.values import Put
from dynamo_py.wire.messages import Message

CHANGES_MAX = 64
"""Maximum number of changes in one burst, which the event loop applies without a pause."""
DEADLINE_SHIFT_S_MAX = 0.01
"""Maximum time by which a change's deadline moves, because a burst has a single one."""

StartPuts = Callable[[Sequence[Put], OnOutcomes], Awaitable[None]]
"""Reads a key, and starts these puts to it. Raises a `DynamoError` if none can start."""


class _Burst:
    """The changes that one task starts together."""

    def __init__(self, view: ClusterView, deadline: float) -> None:
        self._view = view
        self._deadline = deadline
        self.puts: list[Put] = []
        self._unanswered: dict[int, AwaitedReply] = {}

    def admits(self, view: ClusterView, deadline: float) -> bool:
        is_in_time = abs(deadline - self._deadline) <= DEADLINE_SHIFT_S_MAX
        return is_in_time and view is self._view and len(self.puts) < CHANGES_MAX

    def add(self, put: Put) -> AwaitedReply:
        reply = self._unanswered[len(self.puts)] = AwaitedReply()
        self.puts.append(put)
        return reply

    def answer(self, numbers: Sequence[int], outcomes: Sequence[Message | DynamoError]) -> None:
        for number, outcome in zip(numbers, outcomes, strict=True):
            if (reply := self._unanswered.pop(number, None)) is not None:
                reply(outcome)

    def fail(self, error: DynamoError) -> None:
        self.answer(list(self._unanswered), [copy(error) for _ in self._unanswered])


class ChangeBursts:
    """Combines the concurrent first attempts of CRDT changes, by key and quorum."""

    def __init__(self) -> None:
        self._collecting: dict[Hashable, _Burst] = {}
        self._reading: set[Hashable] = set()

    async def apply(
        self, view: ClusterView, put: Put, deadline: float, start: StartPuts
    ) -> Message:
        """Return the reply to ``put``, which either ``start`` or another change's task starts."""
        kind = put.key, put.quorum
        burst = self._collecting.get(kind)
        if burst is not None and burst.admits(view, deadline):
            return await burst.add(put).wait()
        burst = _Burst(view, deadline)
        reply = burst.add(put)
        try:
            if kind in self._reading:  # A change of an idle key starts immediately.
                await self._collect(kind, burst)
            self._reading.add(kind)
            await start(burst.puts, burst.answer)
        except DynamoError as error:
            burst.fail(error)
        except BaseException:
            text = "this change was interrupted: read the key to see whether it was made"
            burst.fail(NodeUnavailable(text, outcome="unknown"))
            raise
        finally:
            self._reading.discard(kind)
        return await reply.wait()

    async def _collect(self, kind: Hashable, burst: _Burst) -> None:
        """Let the tasks that are ready to run add their changes to ``burst``."""
        self._collecting[kind] = burst
        try:
            await trio.lowlevel.checkpoint()
        finally:
            if self._collecting.get(kind) is burst:
                del self._collecting[kind]
