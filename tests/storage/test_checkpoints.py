"""When checkpoints begin, how long their steps are, and how long they rest."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from dynamo_py.errors import DiskFull, StorageError
from dynamo_py.storage.checkpoints import (
    BEHIND_BYTES_MAX,
    CHECKPOINT_AFTER_S,
    CHECKPOINT_LOG_BYTES,
    IDLE_PAUSE_FACTOR,
    PAUSE_FACTOR,
    STEP_ROWS_MAX,
    STEP_ROWS_MIN,
    STEP_S,
    URGENT_LOG_BYTES,
    Checkpoints,
)
from dynamo_py.storage.engine import STEP_ROWS
from dynamo_py.storage.engines.memory import MemoryEngine


class SteppedEngine(MemoryEngine):
    """An engine whose checkpoints take some steps, which it records with their rows."""

    def __init__(self, log_bytes: int = 0, steps: int = 3) -> None:
        super().__init__()
        self.log_bytes, self.log_bytes_max = log_bytes, float("inf")
        self.steps = self.left = steps
        self.done_s: list[float] = []
        self.rows: list[int] = []
        self.failures: list[StorageError] = []
        self.is_busy = False
        """Whether something is committed during each step."""

    def checkpoint(self, rows: int = STEP_ROWS) -> bool:
        self.rows.append(rows)
        self.done_s.append(trio.current_time())
        self._sequence += self.is_busy
        if self.failures:
            raise self.failures.pop()
        self.left -= 1
        if self.left:
            return True
        self.left, self.log_bytes = self.steps, 0
        return False


class DrainedEngine(SteppedEngine):
    """An engine whose checkpoint never ends, and frees `ROW_BYTES` of the log for each row."""

    ROW_BYTES = 1024

    def checkpoint(self, rows: int = STEP_ROWS) -> bool:
        self.rows.append(rows)
        self._sequence += 1
        self.log_bytes -= rows * self.ROW_BYTES
        return True


@asynccontextmanager
async def running(
    engine: SteppedEngine, failures: list[StorageError] | None = None, *, step_s: float = STEP_S
) -> AsyncIterator[Checkpoints]:
    async def for_a_moment[T](work: Callable[[], T], /) -> T:
        await trio.sleep(step_s)
        return work()

    found = failures if failures is not None else []
    checkpoints = Checkpoints(engine, for_a_moment, on_failure=found.append)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(checkpoints.run)
        await trio.testing.wait_all_tasks_blocked()
        yield checkpoints
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("log_bytes", "begins_s"),
    [(1, CHECKPOINT_AFTER_S), (CHECKPOINT_LOG_BYTES, 0.0)],
)
async def test_a_long_log_is_checkpointed_at_once_and_a_short_one_later(
    autojump_clock: trio.testing.MockClock, log_bytes: int, begins_s: float
):
    engine = SteppedEngine()
    async with running(engine) as checkpoints:
        await trio.sleep(1000)
        assert not engine.done_s, "there is nothing to do"
        engine.log_bytes = log_bytes
        noted_s = trio.current_time()
        checkpoints.on_commit()
        await trio.sleep(1000)
        assert engine.done_s[0] - noted_s == pytest.approx(begins_s + STEP_S)
        assert (len(engine.done_s), checkpoints.count) == (3, 1)


async def test_a_log_that_a_restart_has_found_is_checkpointed_at_once(
    autojump_clock: trio.testing.MockClock,
):
    engine = SteppedEngine(log_bytes=1)
    async with running(engine) as checkpoints:
        await trio.sleep(CHECKPOINT_AFTER_S / 2)
        assert checkpoints.count == 1


@pytest.mark.parametrize(
    ("log_bytes", "is_busy", "rests"),
    [
        (CHECKPOINT_LOG_BYTES - 1, True, PAUSE_FACTOR),
        (URGENT_LOG_BYTES, True, 0),
        (1, False, IDLE_PAUSE_FACTOR),
    ],
)
async def test_the_rest_after_a_step_is_short_if_the_log_is_long_or_nothing_is_committed(
    autojump_clock: trio.testing.MockClock, log_bytes: int, is_busy: bool, rests: float
):
    engine = SteppedEngine(log_bytes)
    engine.is_busy = is_busy
    async with running(engine):
        await trio.sleep(CHECKPOINT_AFTER_S * 2)
    first, second, _ = engine.done_s
    assert second - first == pytest.approx(STEP_S * (1 + rests))


@pytest.mark.parametrize(
    ("log_bytes", "step_s", "rows"),
    [
        (1, STEP_S / 10, STEP_ROWS_MAX),
        (1, STEP_S, STEP_ROWS),
        (1, STEP_S * 4, STEP_ROWS_MIN),
        (URGENT_LOG_BYTES, STEP_S * 4, STEP_ROWS_MAX),
        (URGENT_LOG_BYTES, 1.0, STEP_ROWS_MAX),
    ],
)
async def test_a_step_has_as_many_rows_as_fit_into_its_time(
    autojump_clock: trio.testing.MockClock, log_bytes: int, step_s: float, rows: int
):
    engine = SteppedEngine(log_bytes, steps=10)
    async with running(engine, step_s=step_s):
        await trio.sleep(CHECKPOINT_AFTER_S * 2)
    assert (engine.rows[0], engine.rows[-1]) == (STEP_ROWS, rows)


async def write_steadily(engine: DrainedEngine, rows_per_s: int, seconds: int) -> list[int]:
    """Commit 100 times a second beside slow steps. Return the log's size after each commit."""
    sizes = []
    # trio wakes tasks with equal deadlines in random order, so no step may end exactly at a commit.
    async with running(engine, step_s=3 * STEP_S + 1e-6) as checkpoints:
        for _ in range(100 * seconds):
            await trio.sleep(0.01)
            engine.log_bytes += rows_per_s // 100 * engine.ROW_BYTES
            checkpoints.on_commit()
            sizes.append(engine.log_bytes)
    return sizes


async def test_the_backlog_of_a_burst_is_moved_at_the_pace_of_the_later_writes(
    autojump_clock: trio.testing.MockClock,
):
    engine = DrainedEngine(URGENT_LOG_BYTES - 1024 * 1024)
    sizes = await write_steadily(engine, rows_per_s=600, seconds=5)
    assert engine.rows[-1] == STEP_ROWS_MIN
    moved_per_s = 600 + (sizes[200] - sizes[-1]) / engine.ROW_BYTES / 3
    assert 1.2 * 600 < moved_per_s < 2.2 * 600


@pytest.mark.parametrize("rows_per_s", [600, 5000, 30_000])
async def test_steps_grow_only_as_far_as_needed_to_keep_the_log_level(
    autojump_clock: trio.testing.MockClock, rows_per_s: int
):
    engine = DrainedEngine(CHECKPOINT_LOG_BYTES)
    sizes = await write_steadily(engine, rows_per_s, seconds=5)
    assert max(sizes) < CHECKPOINT_LOG_BYTES + 2 * BEHIND_BYTES_MAX
    needed_rows = max(STEP_ROWS_MIN, rows_per_s * 3 * STEP_S)
    assert max(engine.rows[3:]) <= 4 * needed_rows


async def test_a_commit_that_waits_for_a_step_ends_the_rest(
    autojump_clock: trio.testing.MockClock,
):
    engine = SteppedEngine(1)
    engine.is_busy = True
    async with running(engine) as checkpoints:
        await trio.sleep(2 * STEP_S)
        assert len(engine.done_s) == 1
        await checkpoints.wait_step()
        assert engine.done_s[1] == pytest.approx(engine.done_s[0] + 2 * STEP_S)


async def test_after_a_failure_the_next_checkpoint_waits_for_a_note(
    autojump_clock: trio.testing.MockClock,
):
    engine, failures = SteppedEngine(log_bytes=1), []
    engine.failures = [DiskFull("no room")]
    async with running(engine, failures) as checkpoints:
        await trio.sleep(1000)
        assert (len(failures), len(engine.done_s)) == (1, 1)
        checkpoints.on_commit()
        await trio.sleep(1000)
        assert (len(failures), checkpoints.count) == (1, 1)
