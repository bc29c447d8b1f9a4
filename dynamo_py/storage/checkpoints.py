"""Scheduling of checkpoints, which move rows from the engine's commit log into its tables.

Many changes to the same row cost the tables no more than a single change, and adjacent rows cost
little more than a single row. A checkpoint therefore waits until the log is large, or for a minute.
Its writes delay the commits of every process that uses the same disk, so it works in small steps,
and no faster than the incoming writes require:

    state of the log               step size     pause after a step
    below its target size          about 8 ms    10 times the step, or until it reaches the target
    up to 2 MiB above the target   not reduced   none
    further above the target       doubles       none
    48 MiB and more                4,096 rows    none
    64 MiB and more                4,096 rows    none, and each commit waits for the next step

The target is normally 32 MiB, the size at which a checkpoint starts. If a burst of writes outruns
the checkpoint, the target rises with the log. It then falls only as fast as later writes arrive,
because moving the whole backlog without pauses would slow down all requests for many seconds.

If the disk has little free space, commits wait for a checkpoint at a smaller size
(`Engine.log_bytes_max`). Writes then slow down instead of being rejected.

Each step syncs twice. If those syncs alone take longer than 8 ms, steps that are sized by time
move hardly any rows. That is why steps that fall behind grow, however long they take.

A *run* (many sorted records) and an *erasure* (the removal of a key range) bypass the commit log,
and go straight into the tables. The tables have a write-ahead log of their own.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from dynamo_py.errors import StorageError
from dynamo_py.runtime.environment import Offload
from dynamo_py.storage.engine import STEP_ROWS, Engine

CHECKPOINT_LOG_BYTES = 32 * 1024 * 1024
"""Log size at which a checkpoint starts immediately. A restart reads up to twice this much,
unless the writes have outpaced the checkpoints."""

BEHIND_BYTES_MAX = 2 * 1024 * 1024
"""Maximum amount by which the log may exceed its target size before steps grow and the target
rises."""

URGENT_LOG_BYTES = 48 * 1024 * 1024
"""Log size from which checkpoint steps have the maximum size and no pauses, even if that delays
commits."""

LOG_BYTES_MAX = 64 * 1024 * 1024
"""Log size at which commits wait for the next checkpoint step. The log is limited because all of it
is also in memory, and a restart reads up to twice this much."""

CHECKPOINT_AFTER_S = 60.0
"""Maximum time that a small log waits before a checkpoint starts."""

STEP_S = 0.008
"""Target duration of one checkpoint step, including the time spent waiting for the disk."""
STEP_ROWS_MIN, STEP_ROWS_MAX = 64, 4096

FLUSHED_RUN_BYTES = 1024 * 1024
"""Amount of data in runs after which the tables' own log is written out."""
RUN_OVERHEAD_BYTES = 64 * 1024
"""Approximate size of the pages that any run or erasure changes, in addition to its rows."""

PAUSE_FACTOR = 10.0
"""The longest pause after a step, as a multiple of the step's duration."""
IDLE_PAUSE_FACTOR = 1.0
"""Replaces `PAUSE_FACTOR` while nothing is being committed."""

RECLAIM_INTERVAL_S = 1.0
"""Time between two checks of whether the disk needs the space of replaced rows."""


async def reclaim_space(
    is_needed: Callable[[], bool], reclaim: Callable[[], None], offload: Offload
) -> None:
    """Release the space of replaced rows whenever the disk needs it, until cancelled.

    Checkpoints do that too, but none runs on a node that is idle or rejects writes.
    """
    while True:
        await trio.sleep(RECLAIM_INTERVAL_S)
        with suppress(StorageError):  # If the error lasts, the next checkpoint reports it.
            if is_needed():
                await offload(reclaim)


class Checkpoints:
    """Runs one engine's checkpoints, which move its commit log into its tables.

    If a checkpoint fails, ``on_failure`` is called with the error, and the next checkpoint waits
    until `on_commit` is called.
    """

    def __init__(
        self, engine: Engine, offload: Offload, *, on_failure: Callable[[StorageError], None]
    ) -> None:
        self._engine = engine
        self._offload = offload
        self._on_failure = on_failure
        self._is_due = trio.Event()
        """Set when the log is not empty."""
        self._is_urgent = trio.Event()
        """Set when the log reaches `CHECKPOINT_LOG_BYTES`, or `start_now` is called."""
        self._step_rows = STEP_ROWS
        self._stepped = trio.Event()
        self._resume = trio.Event()
        """Set to end the pause after a step early."""
        self._target_bytes = CHECKPOINT_LOG_BYTES
        """The log size from which a checkpoint does not pause."""
        self._run_bytes = 0
        self._needs_flush = trio.Event()
        self.count = 0
        """Number of completed checkpoints."""
        self.start_now()  # Rows that an earlier process left in the log have waited long enough.

    def on_commit(self) -> None:
        """Check the log's size, and schedule a checkpoint if needed. Call this after a commit."""
        if self._run_bytes >= FLUSHED_RUN_BYTES:
            self._needs_flush.set()
        log_bytes = self._engine.log_bytes
        if log_bytes:
            self._is_due.set()
            if log_bytes >= CHECKPOINT_LOG_BYTES:
                self._is_urgent.set()
            if log_bytes >= self._target_bytes:
                self._resume.set()

    def on_run(self, size_bytes: int) -> None:
        """Count a run or an erasure. A flush waits for the next commit, which needs the tables."""
        self._run_bytes += size_bytes + RUN_OVERHEAD_BYTES

    async def flush_runs(self, flush: Callable[[], None]) -> None:
        """Keep runs from accumulating in the tables' own log, until cancelled."""
        while True:
            await self._needs_flush.wait()
            self._needs_flush, self._run_bytes = trio.Event(), 0
            try:
                await self._offload(flush)
            except StorageError as error:
                self._on_failure(error)

    def start_now(self) -> None:
        """Start the next checkpoint immediately, unless the log is empty."""
        self.on_commit()
        if self._engine.log_bytes:
            self._is_urgent.set()

    @property
    def is_below_limit(self) -> bool:
        """Whether the log is below its size limit, so that a commit may append to it."""
        log_bytes = self._engine.log_bytes
        return log_bytes < LOG_BYTES_MAX and log_bytes < self._engine.log_bytes_max

    async def wait_step(self) -> None:
        """Skip the current pause, and wait until the next step has finished or failed."""
        self.start_now()
        self._resume.set()
        await self._stepped.wait()

    async def run(self) -> None:
        """Run checkpoints until cancelled. Cancellation waits for a running step to finish."""
        while True:
            # Wait until the log has rows, and then until it is large or they have waited a minute.
            await self._is_due.wait()
            with trio.move_on_after(CHECKPOINT_AFTER_S):
                await self._is_urgent.wait()
            self._is_due, self._is_urgent = trio.Event(), trio.Event()
            try:
                await self._checkpoint()
            except StorageError as error:
                self._on_failure(error)

    async def _checkpoint(self) -> None:
        """Run the steps of one checkpoint, and pause between them as the module's table says."""
        sequence = self._engine.sequence
        while True:
            started = trio.current_time()
            if not await self._step():
                break
            took_s = trio.current_time() - started
            self._resize_step(took_s)
            self._move_target()
            # Setting `_resume` ends the pause below. There is no pause while the log is at its
            # target.
            self._resume = trio.Event()
            if self._engine.log_bytes >= self._target_bytes:
                self._resume.set()
            previous_sequence, sequence = sequence, self._engine.sequence
            # The engine's sequence number counts commits, so it stays the same while idle.
            is_idle = sequence == previous_sequence
            factor = IDLE_PAUSE_FACTOR if is_idle else PAUSE_FACTOR
            with trio.move_on_after(took_s * factor):
                await self._resume.wait()
        self.count += 1

    def _resize_step(self, took_s: float) -> None:
        """Choose the size of the next step, given the duration of the last step."""
        log_bytes = self._engine.log_bytes
        # Steps grow if the checkpoint is behind, or if they are quick. Slow steps shrink only while
        # the log is below its target, because smaller steps would fall further behind.
        if log_bytes >= URGENT_LOG_BYTES:
            self._step_rows = STEP_ROWS_MAX
        elif log_bytes > self._target_bytes + BEHIND_BYTES_MAX or took_s < STEP_S / 2:
            self._step_rows = min(STEP_ROWS_MAX, self._step_rows * 2)
        elif log_bytes < self._target_bytes and took_s > 2 * STEP_S:
            self._step_rows = max(STEP_ROWS_MIN, self._step_rows // 2)

    def _move_target(self) -> None:
        """Adjust the log size below which the checkpoint pauses between its steps.

        If the log is smaller than this target, the target falls halfway to it. After a burst of
        writes, the target rises to stay within `BEHIND_BYTES_MAX` of the log. It always stays
        between `CHECKPOINT_LOG_BYTES` and `URGENT_LOG_BYTES`.
        """
        log_bytes = self._engine.log_bytes
        lowered = min(self._target_bytes, (self._target_bytes + log_bytes) // 2)
        target_bytes = max(CHECKPOINT_LOG_BYTES, lowered, log_bytes - BEHIND_BYTES_MAX)
        self._target_bytes = min(URGENT_LOG_BYTES, target_bytes)

    async def _step(self) -> bool:
        """Run one checkpoint step, and return whether more steps are needed."""
        try:
            return await self._offload(partial(self._engine.checkpoint, self._step_rows))
        finally:
            self._stepped.set()
            self._stepped = trio.Event()
