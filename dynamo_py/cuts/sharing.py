"""Lets the concurrent snapshots of one user share a cut, because each cut pauses all nodes.

A request can use only a cut that starts after its arrival, because an earlier cut may lack a write
that was acknowledged before the request. So requests queue up while a cut is being taken, or while
their user's quota is used up. The first of them then takes the next cut for all.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from typing import Protocol

import trio

from dynamo_py.errors import DynamoError, without_frames
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.cuts import PREFIXES_MAX, TakenCut

HOLDERS_MAX = 256
"""Maximum number of snapshots that share one cut."""


class SharedCuts(Protocol):
    """The part of `dynamo_py.cuts.coordinator.CutCoordinator` that serves snapshots."""

    def quota_wait_s(self, user: str) -> float:
        """Return how long the user's next cut has to wait for quota."""

    async def take_shared(self, user: str, holders: Sequence[tuple[bytes, ...]]) -> list[TakenCut]:
        """Take one cut, and return a reply for each holder's prefixes."""

    def abandon(self, user: str, taken: TakenCut) -> None:
        """Release a snapshot that no client will receive."""


class _Opening:
    """A request that waits for its cut."""

    def __init__(self, user: str, prefixes: tuple[bytes, ...]) -> None:
        self.user = user
        self.prefixes = prefixes
        self.group = user, all(map(is_strong, prefixes))
        """Equal for requests that may share a cut. Hints can prevent a cut of ordinary keys."""
        self.outcome: TakenCut | DynamoError | None = None
        self.waiting = trio.CancelScope()
        """Is cancelled when the request has its outcome."""


class SnapshotQueue:
    """The requests for snapshots at one node. The limit on client requests bounds their number."""

    def __init__(self, cuts: SharedCuts) -> None:
        self._cuts = cuts
        self._lock = trio.StrictFIFOLock()
        self._waiting: dict[_Opening, None] = {}

    async def open(self, user: str, prefixes: tuple[bytes, ...]) -> TakenCut:
        """Return a snapshot from a cut that starts after this call."""
        opening = _Opening(user, prefixes)
        self._waiting[opening] = None
        try:
            with opening.waiting:
                await self._take_in_turn(opening)
        except BaseException:
            if isinstance(opening.outcome, TakenCut):
                self._cuts.abandon(user, opening.outcome)
            raise
        finally:
            del self._waiting[opening]
        assert opening.outcome is not None
        if isinstance(opening.outcome, DynamoError):
            raise copy(opening.outcome)
        return opening.outcome

    async def _take_in_turn(self, opening: _Opening) -> None:
        """Take a cut when it is the turn of ``opening``. Its outcome cancels this call."""
        while True:
            # Wait without the lock, so that one user's lack of quota delays no other user.
            await trio.sleep(self._cuts.quota_wait_s(opening.user))
            async with self._lock:
                if opening.outcome is None and not self._cuts.quota_wait_s(opening.user):
                    await self._take_for(self._sharers_of(opening))

    def _sharers_of(self, first: _Opening) -> list[_Opening]:
        sharers, room = [first], PREFIXES_MAX - len(first.prefixes)
        for each in self._waiting:
            is_eligible = each is not first and each.group == first.group and each.outcome is None
            if is_eligible and len(each.prefixes) <= room and len(sharers) < HOLDERS_MAX:
                sharers.append(each)
                room -= len(each.prefixes)
        return sharers

    async def _take_for(self, sharers: Sequence[_Opening]) -> None:
        user = sharers[0].user
        outcomes: Sequence[TakenCut | DynamoError]
        try:
            outcomes = await self._cuts.take_shared(user, [each.prefixes for each in sharers])
        except DynamoError as error:
            outcomes = [without_frames(error)] * len(sharers)
        for each, outcome in zip(sharers, outcomes, strict=True):
            each.outcome = outcome
            each.waiting.cancel()
            if each not in self._waiting and isinstance(outcome, TakenCut):
                self._cuts.abandon(user, outcome)
