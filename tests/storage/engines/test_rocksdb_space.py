"""RocksDB releases the space of replaced rows. Each case runs this file on a tmpfs of its own."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from builders import build_committer
from dynamo_py.errors import DiskFull
from dynamo_py.runtime.lifetimes import background
from dynamo_py.storage import checkpoints, disk_health
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import DiskSpace, RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from small_disks import run_on_small_disk

space = pytest.importorskip("dynamo_py.storage.engines.rocksdb.space", exc_type=ImportError)

MB = 2**20
POLL_S = 0.02


@pytest.mark.parametrize(
    ("changes", "has_room", "is_needed"),
    [
        ({"free_bytes": 600 * MB, "replaced_bytes": 9000 * MB}, True, False),
        ({"free_bytes": 600 * MB, "has_uncounted_rows": True}, True, False),
        ({"free_bytes": 600 * MB, "peak_row_bytes": 140 * MB}, True, True),
        ({"disk_bytes": 2**40, "free_bytes": 2**32, "replaced_bytes": 9000 * MB}, True, False),
        ({"replaced_bytes": 60 * MB}, True, True),
        ({"replaced_bytes": 3 * MB}, True, False),
        ({"replaced_bytes": 3 * MB}, False, True),
        ({}, False, False),
        ({"has_uncounted_rows": True}, True, True),
        ({"has_uncounted_rows": True, "free_bytes": 90 * MB}, False, False),
    ],
)
def test_a_fuller_disk_is_compacted_sooner(changes: dict, has_room: bool, is_needed: bool):
    tight = space.SpaceUsage(1000 * MB, 400 * MB, 300 * MB, 100 * MB, 100 * MB, 0, False)
    assert replace(tight, **changes).needs_compacting(has_room=has_room) is is_needed


def megabyte(number: int, value_bytes: int) -> list[RowChange]:
    """Return new values for the keys of one partition."""
    keys = range(MB // value_bytes)
    return [RowChange(Space.RECORDS, number, b"%d" % key, os.urandom(value_bytes)) for key in keys]


@asynccontextmanager
async def running(engine: LoggedEngine) -> AsyncIterator[Committer]:
    with closing(engine):
        async with background() as nursery:
            committer = build_committer(engine, trio.to_thread.run_sync)
            nursery.start_soon(committer.run)
            yield committer


async def write_once_accepted(committer: Committer, changes: list[RowChange]) -> None:
    while True:
        with suppress(DiskFull):
            committer.submit(changes, None)
            return await committer.drain()
        await trio.sleep(POLL_S)


def store_of_replaced_rows() -> LoggedEngine:
    """Return a store with an empty log, whose 4 MB of rows take 24 MB."""
    engine = LoggedEngine("store.rocksdb")
    for _ in range(6):
        for number in range(4):
            engine.apply(megabyte(number, 100_000))
        engine._move_all()
        engine._tables.database._db.flush()
    return engine


def leave_free(size_bytes: int) -> None:
    size_bytes += shutil.disk_usage(".").used
    subprocess.run(["mount", "-o", f"remount,size={size_bytes}", "small", Path.cwd()], check=True)


async def wait_for_room(engine: LoggedEngine) -> None:
    assert engine.disk_space(15 * MB) is not DiskSpace.ALL
    async with running(engine) as committer:
        while engine.disk_space(15 * MB) is not DiskSpace.ALL:  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        await write_once_accepted(committer, megabyte(0, 100_000))


async def stores_share_a_disk() -> None:
    async with AsyncExitStack() as stack:
        stores = {}
        for value_bytes in (500, 5000, 500_000):
            os.mkdir(str(value_bytes))
            engine = LoggedEngine(f"{value_bytes}/store.rocksdb")
            stores[value_bytes] = await stack.enter_async_context(running(engine))
        for step in range(40):
            for value_bytes, committer in stores.items():
                changes = megabyte(step % 4, value_bytes)
                if step % 7 == 6:
                    changes = [RowChange(c.space, c.partition, c.key, None) for c in changes]
                await write_once_accepted(committer, changes)


async def an_idle_store_makes_room() -> None:
    engine = store_of_replaced_rows()
    leave_free(18 * MB)
    assert engine.disk_space() is DiskSpace.ALL
    await wait_for_room(engine)


async def a_store_starts_on_a_full_disk() -> None:
    store_of_replaced_rows().close()
    leave_free(6 * MB)
    await wait_for_room(LoggedEngine("store.rocksdb"))


async def a_compaction_runs_out_of_space() -> None:
    engine = store_of_replaced_rows()
    leave_free(2 * MB)
    engine.reclaim_space()
    engine._tables.database._compaction.join()
    assert engine._tables.database.has_failed_compaction
    assert not engine.should_reclaim_space()
    leave_free(7 * MB)
    await wait_for_room(engine)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "size"),
    [
        (stores_share_a_disk, "48m"),
        (an_idle_store_makes_room, "8g"),
        (a_store_starts_on_a_full_disk, "8g"),
        (a_compaction_runs_out_of_space, "8g"),
    ],
)
def test_replaced_rows_do_not_keep_a_disk_full(tmp_path: Path, case, size: str):
    run_on_small_disk(tmp_path, size, __file__, case.__name__)


if __name__ == "__main__":
    checkpoints.RECLAIM_INTERVAL_S = disk_health.PROBE_INTERVAL_S = POLL_S
    trio.run(globals()[sys.argv[1]])
