"""Lets the concurrent snapshots of one user share a cut, because each cut pauses all nodes.

A request can use only a cut that starts after its arrival, because an earlier cut may lack a write
that was acknowledged before the request. So requests queue up while a cut is being taken, or while
their user's quota is used up. One of them, the *leader*, then takes the next cut for all.

Concurrent callers would spend the quota on back-to-back cuts with few sharers. Those cuts also
pause longest, because the nodes are still busy with the previous cut's reads. So a *gap* follows
each cut of such callers, and grows as they use up their burst.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from copy import copy
from typing import Protocol

import trio

from dynamo_py.errors import DeadlineExceeded, DynamoError, Overloaded, without_frames
from dynamo_py.net.admission import RETRY_AFTER_S
from dynamo_py.requests.cuts.gate import PauseAccount, ReplyGate
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.cuts import PREFIXES_MAX, TakenCut

HOLDERS_MIN, HOLDERS_STEP, HOLDERS_MAX = 96, 16, 256
"""The limit on the sharers of a cut, which all read at once. It falls to its minimum if the nodes
are busy, and grows by a step after each full cut."""
BUSY_WAITING_MAX = 128
"""Maximum number of one group's requests that wait for busy nodes. More would only expire."""
GAP_S_MAX = 2.0
"""The gap when the whole burst is used. A request with the default timeout can wait this long."""
BUSY_BURST_SHARE = 0.25
"""The part of the burst that cuts may use without waiting for busy nodes."""
CUT_S = 0.5
"""Maximum time that a request must have left for its cut after waiting for quota."""

_Group = tuple[str, bool]
"""Requests may share a cut if they agree in their user, and in whether all their keys are strong.
Hints can prevent a cut of ordinary keys."""


class SharedCuts(Protocol):
    """The part of `dynamo_py.requests.cuts.coordinator.CutCoordinator` that serves snapshots."""

    async def are_nodes_busy(self) -> bool:
        """Measure whether load would prolong the pause of a cut."""

    async def take_shared(self, user: str, holders: Sequence[tuple[bytes, ...]]) -> list[TakenCut]:
        """Take one cut, and return a reply for each holder's prefixes."""

    def abandon(self, user: str, taken: TakenCut) -> None:
        """Release a snapshot that no client will receive."""


class _Opening:
    """A request that waits for its cut."""

    def __init__(self, user: str, prefixes: tuple[bytes, ...], timeout_s: float) -> None:
        self.user = user
        self.account = PauseAccount(user, is_exact=True)
        self.prefixes = prefixes
        self.group: _Group = user, all(map(is_strong, prefixes))
        self.outcome: TakenCut | DynamoError | None = None
        self.may_lead = Signal()
        self.deadline = trio.current_time() + timeout_s
        self.waiting = trio.CancelScope(deadline=self.deadline)
        """Is also cancelled when the request has its outcome."""

    def end(self, outcome: TakenCut | DynamoError) -> None:
        self.outcome = outcome
        self.waiting.cancel()


class SnapshotQueue:
    """The requests for snapshots at one node. The limit on client requests bounds their number."""

    def __init__(self, cuts: SharedCuts, gate: ReplyGate) -> None:
        self._cuts = cuts
        self._gate = gate
        self._holders_max = HOLDERS_MAX
        self._lock = trio.StrictFIFOLock()
        self._waiting: dict[_Opening, None] = {}
        self._leaders: dict[_Group, _Opening] = {}
        self._gap_ends_s: dict[_Group, float] = {}

    async def open(self, user: str, prefixes: tuple[bytes, ...], timeout_s: float) -> TakenCut:
        """Return a snapshot from a cut that starts after this call."""
        opening = _Opening(user, prefixes, timeout_s)
        is_delayed = opening.group in self._leaders or self._wait_s(opening) > 0
        self._waiting[opening] = None
        try:
            with opening.waiting:
                await self._take_in_turn(opening)
        except BaseException:
            if isinstance(opening.outcome, TakenCut):
                self._cuts.abandon(user, opening.outcome)
            raise
        finally:
            self._leave(opening)
        if isinstance(opening.outcome, TakenCut):
            return opening.outcome
        if opening.outcome is not None:
            raise copy(opening.outcome)
        wait_s = self._wait_s(opening)
        # After a timeout, the client would turn to another node, whose cuts compete with these.
        if is_delayed or wait_s or opening.group in self._leaders:
            raise _too_many(wait_s)
        raise DeadlineExceeded("timed out while the snapshot was taken", outcome="not_applied")

    async def _take_in_turn(self, opening: _Opening) -> None:
        """Wait for a cut or take it. Return early if the wait would be too long."""
        while opening.outcome is None:
            wait_s = self._wait_s(opening)
            # Leave time for the cut itself, because an interrupted cut uses quota too.
            if trio.current_time() + wait_s + min(wait_s, CUT_S) > opening.deadline:
                return
            if self._leaders.setdefault(opening.group, opening) is not opening:
                await opening.may_lead.wait()
                continue
            # Wait without the lock, so that one user's lack of quota delays no other user.
            if wait_s:
                await trio.sleep(wait_s)
                self._choose_leader(opening.group)
                continue
            if not self._is_alone(opening):
                await self._wait_for_busy_nodes(opening)
            async with self._lock:
                if not self._wait_s(opening):
                    await self._take_for(self._sharers_of(opening))
                    self._begin_gap(opening)

    async def _wait_for_busy_nodes(self, leader: _Opening) -> None:
        """Avoid a long pause if quota is in demand, but keep half of the time for the cut."""
        is_crowded = len(self._waiting) > BUSY_WAITING_MAX
        with trio.move_on_at((trio.current_time() + leader.deadline) / 2):
            while is_crowded or self._gate.burst_used(leader.account) > BUSY_BURST_SHARE:
                if not await self._cuts.are_nodes_busy():
                    return
                self._holders_max = HOLDERS_MIN
                for each in self._others(leader)[BUSY_WAITING_MAX:]:
                    each.end(_too_many(0.0))

    def _leave(self, opening: _Opening) -> None:
        del self._waiting[opening]
        if self._leaders.get(opening.group) is opening:
            self._choose_leader(opening.group)

    def _choose_leader(self, group: _Group) -> None:
        """Wake the request with the most time left, because its timeout would end the cut."""
        if unserved := [at for at in self._waiting if at.group == group and at.outcome is None]:
            self._leaders[group] = max(unserved, key=lambda each: each.deadline)
            self._leaders[group].may_lead.set()
        else:
            del self._leaders[group]

    def _wait_s(self, opening: _Opening) -> float:
        quota_s = self._gate.quota_wait_s(opening.account)
        gap_s = self._gap_ends_s.get(opening.group, -math.inf) - trio.current_time()
        return round(max(quota_s, gap_s), 3)

    def _begin_gap(self, leader: _Opening) -> None:
        now_s = trio.current_time()
        self._gap_ends_s = {at: end_s for at, end_s in self._gap_ends_s.items() if end_s > now_s}
        if not self._is_alone(leader):
            used = min(1.0, self._gate.burst_used(leader.account))
            # The square keeps the gaps of a short burst negligible.
            self._gap_ends_s[leader.group] = now_s + GAP_S_MAX * used**2

    def _is_alone(self, leader: _Opening) -> bool:
        """Return whether no other caller is known, so that waiting would gain no sharers."""
        return not any(at is not leader and at.group == leader.group for at in self._waiting)

    def _others(self, leader: _Opening) -> list[_Opening]:
        """Return the group's other unserved requests. Those that may expire in a cut come last."""
        ends_s = trio.current_time() + CUT_S
        group = (at for at in self._waiting if at is not leader and at.group == leader.group)
        unserved = (at for at in group if at.outcome is None)
        return sorted(unserved, key=lambda each: each.deadline < ends_s)

    def _sharers_of(self, first: _Opening) -> list[_Opening]:
        sharers, room = [first], PREFIXES_MAX - len(first.prefixes)
        for each in self._others(first):
            if len(each.prefixes) <= room and len(sharers) < self._holders_max:
                sharers.append(each)
                room -= len(each.prefixes)
        return sharers

    async def _take_for(self, sharers: Sequence[_Opening]) -> None:
        if len(sharers) >= self._holders_max:
            self._holders_max = min(HOLDERS_MAX, self._holders_max + HOLDERS_STEP)
        user = sharers[0].user
        outcomes: list[TakenCut | DynamoError] = []
        try:
            outcomes += await self._cuts.take_shared(user, [each.prefixes for each in sharers])
        except DynamoError as error:
            outcomes += [without_frames(error)] * len(sharers)
        for each, outcome in zip(sharers, outcomes, strict=True):
            each.end(outcome)
            if each not in self._waiting and isinstance(outcome, TakenCut):
                self._cuts.abandon(user, outcome)


def _too_many(wait_s: float) -> Overloaded:
    text = "too many snapshots have been taken recently; try again later"
    return Overloaded(text, retry_after=max(wait_s, RETRY_AFTER_S), outcome="not_applied")
