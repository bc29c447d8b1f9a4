"""The requests of clients that wait for new changes in the change feed."""

from __future__ import annotations

from dataclasses import dataclass

from dynamo_py.requests.feed.sharing import SharedSweeps
from dynamo_py.requests.feed.watches import WaitingReaders


@dataclass(frozen=True, kw_only=True, slots=True)
class ChangeReaders:
    """Holds the long polls of the change feed. They wait without a task."""

    waiting: WaitingReaders
    """Holds the `AwaitChanges` requests."""
    following: SharedSweeps
    """Holds the `FollowChanges` requests."""

    @property
    def count(self) -> int:
        """The number of requests that are waiting."""
        return len(self.waiting) + len(self.following)

    def wake_all(self) -> None:
        """End the wait of every request."""
        self.waiting.wake_all()
        self.following.wake_all()

    def _check(self) -> None:
        self.waiting._check()
        self.following._check()
