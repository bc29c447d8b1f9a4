"""Keeps the requests that wait for a key's readers, at the key's coordinator.

`sharing` has the rules. Each waiter is a request in flight, so the server's limit bounds them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import trio

from dynamo_py.causality import decode_outline
from dynamo_py.causality.intents import Intent, stored_readers
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import ConditionFailed, DynamoError
from dynamo_py.requests.coordinator.consensus import StrongRequest
from dynamo_py.requests.coordinator.retries import KeyHeld
from dynamo_py.requests.coordinator.strong_expiry import has_expired
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.requests.strong.register import context_of
from dynamo_py.requests.strong.transactions.sharing import (
    Rank,
    ReaderTurns,
    Role,
    has_room,
    rank_of,
    role_of,
)
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.environment import Clock
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.replica.writes import Write

RECHECK_S, RECHECK_S_MAX = 0.25, 1.0
"""A waiting request reads its held key again, in case this node does not learn of the release.
These reads back off exponentially from `RECHECK_S` to `RECHECK_S_MAX`."""
TICK_S = 0.001
"""Added to the wait for the end of a turn, so that rounding cannot end it early."""
TURN_SHARE = 0.5
"""A writer ignores a readers' turn that would take more than this share of its remaining time."""


class WaitingRequests:
    """Decides which of a node's requests have to wait for readers, and wakes them."""

    def __init__(
        self,
        proposals: Proposals,
        view: Callable[[], ClusterView],
        clock: Clock,
        allow_shared_holds: Callable[[], Awaitable[None]],
    ) -> None:
        self._proposals = proposals
        self._view = view
        self._clock = clock
        self._allow_shared_holds = allow_shared_holds
        self._turns = ReaderTurns()
        self._waiting: dict[tuple[bytes, Role], dict[Signal, Rank]] = {}

    def obstacle(
        self, key: bytes, write: Write | None, newest: bytes | None, left_s: float
    ) -> DynamoError | None:
        """Return `KeyHeld` if a write has to `wait`, its refusal, or None if it can be proposed.

        ``newest`` may be a mere proposal, because the write would be proposed on top of it.
        """
        if write is None:
            return None
        role = role_of(write)
        if role == "reader":
            return self._obstacle_of_reader(key, write, stored_readers(newest))
        if role != "writer":
            return None
        turn_s = self._turns.left_s(key, self._clock.monotonic())
        must_wait = 0 < turn_s < TURN_SHARE * left_s or stored_readers(newest)
        if must_wait and not _is_outdated_step(write, newest):
            return KeyHeld(outcome="not_applied")
        return None

    def _obstacle_of_reader(
        self, key: bytes, write: Write, readers: Sequence[Intent]
    ) -> DynamoError | None:
        if write.write_id in [each.write_id for each in readers]:
            return None  # The hold is a repetition.
        now_s = self._clock.monotonic()
        if (key, "writer") in self._waiting and not self._turns.left_s(key, now_s):
            self._turns.on_refused(key, context_of(write).seen, now_s)
            return ConditionFailed("a write waits for the key", is_held=True)
        ahead = list(self._waiting.get((key, "reader"), {}).values())
        if not has_room(readers, may_share=self._view().members.has_shared_holds):
            ahead = [rank_of(each.write_id) for each in readers]
        is_behind = ahead and min(ahead) < rank_of(write.write_id)
        return KeyHeld(outcome="not_applied") if is_behind else None

    def _must_wait(self, request: StrongRequest, deadline: float) -> bool:
        partition, key, write, _ = request
        newest = self._proposals.newest(partition, key)
        if write is None:
            now_ms = self._clock.wall_ms()
            return bool(newest and stored_readers(newest) and has_expired(newest, now_ms))
        left_s = deadline - self._clock.monotonic()
        return isinstance(self.obstacle(key, write, newest, left_s), KeyHeld)

    async def wait(
        self,
        request: StrongRequest,
        refresh: Callable[[], Awaitable[None]],
        *,
        give_up_s: float,
        deadline: float,
    ) -> bool:
        """Wait while readers obstruct a request, at most until ``give_up_s``.

        Return whether they did. ``refresh`` reads the key from a majority.
        """
        if not self._must_wait(request, deadline):
            return False
        key, write = request.key, request.write
        role, signal = role_of(write), Signal()
        waiting = self._waiting.setdefault((key, role), {})
        waiting[signal] = rank_of(write.write_id if write else b"")
        recheck = Backoff(RECHECK_S, RECHECK_S_MAX)
        try:
            if role == "reader":
                await self._allow_shared_holds()
            with trio.move_on_after(max(0.0, give_up_s - self._clock.monotonic())):
                while self._must_wait(request, deadline):
                    await self._wait_once(request, signal, refresh, recheck)
        finally:
            del waiting[signal]
            if not waiting:
                del self._waiting[key, role]
            self._wake_oldest_reader(key)
        return True

    async def _wait_once(
        self,
        request: StrongRequest,
        signal: Signal,
        refresh: Callable[[], Awaitable[None]],
        recheck: Backoff,
    ) -> None:
        """Wait for the end of the readers' turn, or for a change of the key."""
        partition, key, write, _ = request
        before = self._proposals.newest(partition, key)
        is_writer = role_of(write) == "writer"
        turn_s = self._turns.left_s(key, self._clock.monotonic()) if is_writer else 0.0
        # A put holds no other key, so it cannot be part of a deadlock.
        if is_writer and not turn_s and write is not None and write.step is not None:
            for each in stored_readers(before):
                if rank_of(each.write_id) > rank_of(write.write_id):
                    self._proposals.unfinished.on_obstructing(key, each)
        with trio.move_on_after(turn_s + TICK_S if turn_s else recheck.pause_s):
            await signal.wait()
            return
        # The intents may be in a failed proposal, or another coordinator may have released them.
        if not turn_s and self._proposals.newest(partition, key) == before:
            recheck.double()
            await refresh()

    def on_result(self, key: bytes, write: Write | None, result: object) -> None:
        """Count a reader's result, in order to notice that readers starve."""
        if write is None or role_of(write) != "reader":
            return
        if isinstance(result, ConditionFailed):
            self._turns.on_refused(key, context_of(write).seen, self._clock.monotonic())
        elif not isinstance(result, DynamoError):
            self._turns.on_accepted(key, self._clock.monotonic())

    def wake(self, key: bytes, *, has_readers: bool) -> None:
        """Wake the requests that may be able to follow a new proposal for the key."""
        if not self._waiting:
            return
        self._wake_oldest_reader(key)
        if not has_readers:
            for role in ("writer", "get"):
                for signal in self._waiting.get((key, role), ()):
                    signal.set()

    def _wake_oldest_reader(self, key: bytes) -> None:
        if waiting := self._waiting.get((key, "reader")):
            min(waiting, key=waiting.__getitem__).set()

    def _check(self) -> None:
        self._turns._check()
        assert all(self._waiting.values())


def _is_outdated_step(write: Write, record: bytes | None) -> bool:
    """Return whether a step has read an earlier value, so that waiting would not help it."""
    if write.step is None or record is None:
        return False
    seen = context_of(write).seen
    return bool(seen) and any(each.attempt not in seen for each in decode_outline(record).siblings)
