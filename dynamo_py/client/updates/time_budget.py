"""Decides whether a transaction has time to commit, and explains a timeout. No I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dynamo_py.client.updates import backoff
from dynamo_py.errors import DeadlineExceeded, DynamoError

MEASUREMENT_AGE_S_MAX = 10.0
"""Maximum time for which the duration of a commit predicts the next. A transaction that gives up
measures nothing, so an old estimate could otherwise reject slow functions forever."""


class CommitTimes:
    """The durations of one store's last two commits that did not overlap."""

    def __init__(self) -> None:
        self._last_s = (0.0, 0.0)
        self._ended_s = -math.inf

    def add(self, began_s: float, ended_s: float, took_s: float) -> None:
        """Record a commit. ``took_s`` excludes any time that it has spent in queues."""
        earlier_s, last_s = self._last_s
        if began_s < self._ended_s:  # One stall delays all concurrent commits, but counts once.
            self._last_s = earlier_s, took_s
        else:
            self._last_s, self._ended_s = (last_s, took_s), ended_s

    def recent_s(self, now_s: float) -> tuple[float, float]:
        """Return both durations, or zeros if they are too old."""
        return self._last_s if now_s - self._ended_s <= MEASUREMENT_AGE_S_MAX else (0.0, 0.0)


class TimeBudget:
    """Tracks how one transaction spends its timeout, over all of its attempts."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        left: Callable[[], float],
        timeout_s: float,
        commits: CommitTimes,
    ) -> None:
        self._monotonic = monotonic
        self._left = left
        self._timeout_s = timeout_s
        self._commits = commits
        self._began_s = self._attempt_began_s = monotonic()
        self.conflicts = 0
        self._last_conflict = ""
        self.read_s = 0.0
        """The duration of the fastest read, or 0 if there was none."""
        self._readers: list[None] = []
        self._reading_since_s = 0.0
        self._attempt_reads_s = 0.0
        self._reads_s = 0.0
        """The longest time that any one attempt has waited for reads."""
        self._function_s = 0.0
        """The longest run of the function, without its reads."""
        self._queued_s = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Measure a run of the function, which starts an attempt."""
        self._attempt_began_s, self._attempt_reads_s = self._monotonic(), 0.0
        try:
            yield
        finally:
            own_s = self._monotonic() - self._attempt_began_s - self._attempt_reads_s
            self._function_s = max(self._function_s, own_s)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Measure a wait for reads. The time in which concurrent reads overlap counts once."""
        if not self._readers:
            self._reading_since_s = self._monotonic()
        self._readers.append(None)  # Unlike a counter, a list is thread-safe.
        try:
            yield
        finally:
            self._readers.pop()
            if not self._readers:
                self._attempt_reads_s += self._monotonic() - self._reading_since_s
                self._reads_s = max(self._reads_s, self._attempt_reads_s)

    def note_read(self, took_s: float) -> None:
        """Record a successful read, from which the duration of the commit is estimated."""
        self.read_s = min(self.read_s or took_s, took_s)

    def note_queued(self, took_s: float) -> None:
        """Record a wait for the turn to commit, which does not count as part of the attempt."""
        self._queued_s += took_s
        self._attempt_began_s += took_s

    def note_conflict(self, description: str) -> None:
        """Record that an attempt has ended with a conflict."""
        self.conflicts += 1
        self._last_conflict = description

    def spare_s(self) -> float:
        """Return the time that would be left after a commit. Do not commit unless it is positive.

        A commit that the timeout cuts off has an unknown outcome, which is worse than a failure.
        """
        return self._left() - self._reserve_s(self.read_s)

    def spare_s_max(self) -> float:
        """Return `spare_s` for the case that reads become fast again."""
        return self._left() - self._reserve_s(0.0)

    def _reserve_s(self, read_s: float) -> float:
        commits_s = self._commits.recent_s(self._monotonic())
        return backoff.commit_reserve_s(commits_s, read_s, self._timeout_s)

    def pause_s_max(self, *, commits: bool) -> float:
        """Return the upper bound of the backoff. Raises if no time is left for another attempt."""
        if (self.spare_s_max() if commits else self._left()) <= 0:
            raise self.timed_out()
        spare_s = max(0.0, self.spare_s()) if commits else self._left()
        attempt_s = self._monotonic() - self._attempt_began_s
        return backoff.transaction_pause_s_max(self.conflicts, attempt_s, spare_s, self._timeout_s)

    def timed_out(self, failure: DynamoError | None = None) -> DeadlineExceeded:
        """Return an error that names the largest use of the time, and the request that failed."""
        spent_s = self._monotonic() - self._began_s
        rest_s = spent_s - self._function_s - self._reads_s - self._queued_s
        causes = [
            (self._function_s, "its function took {}"),
            (self._reads_s, "slow reads from the nodes took {}"),
            (self._queued_s, "it waited {} behind earlier transactions that write the same keys"),
            (rest_s if self.conflicts else 0.0, "retries after conflicts took {}"),
        ]
        took_s, cause = max(causes)
        text = "the transaction has too little time left, because "
        text += cause.format(f"{took_s:.2f} s")
        if failure is None and self._left():
            text += f", and a commit may need {self._reserve_s(self.read_s):.2f} s"
        if self.conflicts:
            text += f" (conflict number {self.conflicts}: {self._last_conflict})"
        if failure is not None and took_s == self._reads_s:
            text += f" ({failure.message})"
        return DeadlineExceeded(f"{text}: raise the timeout", outcome="not_applied")
