"""Decides when the engine's log is moved into its tables, and how fast.

Many changes of one row cost the tables as much as one, and neighbouring rows little more than one
of them. So a checkpoint waits until much has gathered, or for a minute. What it writes then holds
up the commits of every process that writes to the same disk: so it takes small steps, with long
rests between them. The more the log grows meanwhile, the shorter the rests and the longer the
steps:

    MiB in the log   begins       a step takes   rest after a step     commits
    up to 16         after 60 s   some 8 ms      10 times as long      go on
    16 to 32         at once      some 8 ms      shorter and shorter   go on
    32 to 48         at once      some 8 ms      none                  go on
    48 to 64         at once      4,096 rows     none                  go on
    64 and more      at once      4,096 rows     none                  wait for the next step

A step syncs twice. Where that alone takes longer than a step is meant to, steps have hardly any
rows, so it is their number and not their time that counts once the log has to become shorter.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from dynamo_py.errors import StorageError
from dynamo_py.runtime.environment import Offload
from dynamo_py.storage.engine import STEP_ROWS, Engine

CHECKPOINT_LOG_BYTES = 16 * 1024 * 1024
"""At this size a checkpoint begins at once. A restart reads about twice as much, as a rule."""

BEHIND_LOG_BYTES = 2 * CHECKPOINT_LOG_BYTES
"""From this size on a checkpoint does not rest."""

HURRY_LOG_BYTES = 3 * CHECKPOINT_LOG_BYTES
"""From this size on its steps are as long as they may be, whatever they hold up."""

LOG_BYTES_MAX = 4 * CHECKPOINT_LOG_BYTES
"""At this size commits wait for the next step. All of the log is in memory, and a restart reads up
to twice as much."""

CHECKPOINT_AFTER_S = 60.0
"""How long a short log waits for a checkpoint."""

STEP_S = 0.008
"""How long a step is meant to take, the disk included."""
STEP_ROWS_MIN, STEP_ROWS_MAX = 64, 4096

REST_FACTOR = 10.0
"""How many times as long as the step the rest after it is, while the log is short."""
IDLE_REST_FACTOR = 1.0
"""The same while nothing is committed."""


class Checkpoints:
    """Checkpoints one engine.

    ``on_failure`` is called with an error; the next checkpoint then waits for a `note`.
    """

    def __init__(
        self, engine: Engine, offload: Offload, *, on_failure: Callable[[StorageError], None]
    ) -> None:
        self._engine = engine
        self._offload = offload
        self._on_failure = on_failure
        self._is_due = trio.Event()
        """Set once the log is not empty."""
        self._is_long = trio.Event()
        """Set once it has `CHECKPOINT_LOG_BYTES`."""
        self._step_rows = STEP_ROWS
        self._stepped = trio.Event()
        self._is_waited_for = trio.Event()
        """Set once a commit waits for the next step."""
        self.count = 0
        """Checkpoints that were completed."""
        self.start_now()  # What an earlier process has left need not wait once more.

    def note(self) -> None:
        """Note that something may have been added to the log."""
        log_bytes = self._engine.log_bytes
        if log_bytes:
            self._is_due.set()
            if log_bytes >= CHECKPOINT_LOG_BYTES:
                self._is_long.set()

    def start_now(self) -> None:
        """Begin the next checkpoint at once, if the log is not empty."""
        self.note()
        if self._engine.log_bytes:
            self._is_long.set()

    @property
    def has_room(self) -> bool:
        """Whether a commit may add to the log."""
        return self._engine.log_bytes < LOG_BYTES_MAX

    async def wait_step(self) -> None:
        """Wait until the next step is done or has failed. It begins without a rest."""
        self.note()
        self._is_waited_for.set()
        await self._stepped.wait()

    async def run(self) -> None:
        """Make checkpoints until cancelled; a step that has begun is waited for."""
        while True:
            await self._is_due.wait()
            with trio.move_on_after(CHECKPOINT_AFTER_S):
                await self._is_long.wait()
            self._is_due, self._is_long = trio.Event(), trio.Event()
            try:
                await self._checkpoint()
            except StorageError as error:
                self._on_failure(error)

    async def _checkpoint(self) -> None:
        sequence = self._engine.sequence
        while True:
            began = trio.current_time()
            if not await self._step():
                break
            took_s = trio.current_time() - began
            log_bytes = self._engine.log_bytes
            if log_bytes >= HURRY_LOG_BYTES:
                self._step_rows = STEP_ROWS_MAX
            elif took_s < STEP_S / 2:
                self._step_rows = min(STEP_ROWS_MAX, self._step_rows * 2)
            elif took_s > 2 * STEP_S:
                self._step_rows = max(STEP_ROWS_MIN, self._step_rows // 2)
            room = (BEHIND_LOG_BYTES - log_bytes) / CHECKPOINT_LOG_BYTES
            self._is_waited_for = trio.Event()
            last, sequence = sequence, self._engine.sequence
            factor = IDLE_REST_FACTOR if sequence == last else REST_FACTOR
            with trio.move_on_after(took_s * factor * min(1.0, max(0.0, room))):
                await self._is_waited_for.wait()
        self.count += 1

    async def _step(self) -> bool:
        """Take one step; returns whether another one follows."""
        try:
            return await self._offload(partial(self._engine.checkpoint, self._step_rows))
        finally:
            self._stepped.set()
            self._stepped = trio.Event()
