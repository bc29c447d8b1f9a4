"""Measures the speed of a node's disk, and how quickly it is filling."""

from __future__ import annotations

import shutil
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import trio

from dynamo_py.errors import DynamoError
from dynamo_py.runtime.loop.timers import LoopLag
from dynamo_py.runtime.observability.histogram import BOUNDS_S, Histogram
from dynamo_py.storage.committer import RECENT_COMMITS, Committer
from dynamo_py.storage.disk_health import HUNG_S, PROBE_REMOVAL
from dynamo_py.storage.engine import DiskSpace
from dynamo_py.wire.client.vitals import RECENT_S, STALL_S, DiskVitals

SAMPLES_MAX = 180
"""Number of samples of the free space that are kept. They cover half an hour."""
TREND_PERIODS = 3
TREND_S_MIN = 120.0
"""Minimum time that the samples must cover to show a trend."""
LONG_COMMIT_S = 0.5
"""If a probe's latest commit took this long, it is reported without waiting for the median. On such
a disk, the median would consist of older commits until long after the caller has given up."""
STALLS_MAX = round(RECENT_S / STALL_S)
"""Maximum number of stalls in `RECENT_S`, because only one commit runs at a time."""


class _Stalls(NamedTuple):
    """The number of stalls that have ended between two samples."""

    start_s: float
    end_s: float
    stalls: int


class CommitStalls:
    """Remembers when the histogram of commit ``durations`` has gained stalls."""

    def __init__(self, durations: Histogram, lag: LoopLag, now_s: float) -> None:
        self._durations = durations
        self._lag = lag
        self._sampled_s = now_s
        self._total = 0
        self._found: deque[_Stalls] = deque(maxlen=STALLS_MAX)

    def sample(self, now_s: float) -> None:
        """Record the stalls since the previous sample."""
        total = sum(self._durations.counts[bisect_right(BOUNDS_S, STALL_S) :])
        if total > self._total:
            self._found.append(_Stalls(self._sampled_s, now_s, total - self._total))
        self._sampled_s, self._total = now_s, total

    def recent(self, now_s: float) -> tuple[int, int]:
        """Return the number of stalls in the last `RECENT_S`, and the age of the latest in ms."""
        self.sample(now_s)
        found = [n for n in self._found if now_s - n.end_s < RECENT_S and not self._was_paused(n)]
        age_s = max(0.0, now_s - found[-1].end_s) if found else 0.0
        return sum(each.stalls for each in found), round(age_s * 1000)

    def _was_paused(self, stalls: _Stalls) -> bool:
        """Return whether the process has paused at about that time, which also delays a commit."""
        return any(
            each.longest_s >= STALL_S / 2
            and stalls.start_s - STALL_S <= each.last_s <= stalls.end_s + each.length_s
            for each in self._lag.paused
        )


class DiskMeter:
    """Measures the disk of ``store``, whose files are in ``directory`` if they are real."""

    def __init__(
        self, store: Committer, directory: Path | None, lag: LoopLag, monotonic: Callable[[], float]
    ) -> None:
        self._monotonic = monotonic
        self._stalls = CommitStalls(store.durations, lag, monotonic())
        self._store = store
        self._directory = directory
        self._free: deque[tuple[float, int]] = deque(maxlen=SAMPLES_MAX)
        self._long_commit_s = 0.0

    def sample(self) -> None:
        """Record the free space and the stalls."""
        now_s = self._monotonic()
        self._stalls.sample(now_s)
        self._free.append((now_s, self._space()[1]))

    async def probe(self) -> None:
        """Sync a few commits, because an idle node would not notice a slow or hung disk."""
        store = self._store
        # A failure reaches the report through the store's own state.
        with trio.move_on_after(HUNG_S), suppress(DynamoError):
            # Enough commits to renew the median of recent commits, unless the disk already hangs.
            commits = 0 if store.why_hung else RECENT_COMMITS
            for _ in range(commits):
                took_s = await self._timed_commit()
                # A report may be requested during the probe. Let it show a slow commit at once.
                self._long_commit_s = took_s if took_s >= LONG_COMMIT_S else 0.0
            self._long_commit_s = 0.0  # The median is up to date now.

    async def _timed_commit(self) -> float:
        """Sync a commit, and return the mean duration of the commits that ended meanwhile."""
        durations = self._store.durations
        count = durations.total
        sum_s = durations.sum_s
        self._store.submit([PROBE_REMOVAL], None)  # This changes no data.
        await self._store.drain(durable=True)
        return (durations.sum_s - sum_s) / max(1, durations.total - count)

    def report(self) -> DiskVitals:
        """Return the current measurements."""
        store = self._store
        used_bytes, free_bytes = self._space()
        rate = steady_fall(self._free)
        return DiskVitals(
            round(max(store.recent_commit_s, self._long_commit_s) * 1000),
            round(store.wait_s * 1000),
            used_bytes,
            free_bytes,
            # The seconds until the disk is full, if it is filling.
            round(free_bytes / rate) if rate >= 1 else None,
            # An idle store has not noticed yet if another program has filled the disk.
            store.disk.is_full or store.engine.disk_space() is not DiskSpace.ALL,
            store.disk.why_broken,
            *self._stalls.recent(self._monotonic()),
        )

    def _space(self) -> tuple[int, int]:
        """Return the used and the available bytes as `df` counts them, or zeros if unknown."""
        if self._directory is not None:
            with suppress(OSError):
                usage = shutil.disk_usage(self._directory)
                return max(0, usage.used), max(0, usage.free)
        return 0, 0


def steady_fall(samples: Sequence[tuple[float, int]]) -> float:
    """Return the fall per second of a value, given pairs of a time and the value, or 0.

    The result is the lowest rate of `TREND_PERIODS` periods, so that a single drop is no trend.
    """
    if len(samples) <= TREND_PERIODS or samples[-1][0] - samples[0][0] < TREND_S_MIN:
        return 0.0
    # Pick evenly spaced samples, from the first to the last, as the bounds of the periods.
    ends = [samples[(len(samples) - 1) * i // TREND_PERIODS] for i in range(TREND_PERIODS + 1)]
    rates = (
        (before - after) / max(1.0, end_s - start_s)
        for (start_s, before), (end_s, after) in pairwise(ends)
    )
    return max(0.0, min(rates))
