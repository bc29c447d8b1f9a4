"""Syncs by io_uring: carried out, reported when they fail, and finished when the loop ends."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from dynamo_py.runtime.environment import SyncFile
from dynamo_py.runtime.loop.uring import syncing_by_uring


@pytest.fixture
def sync_file() -> Iterator[SyncFile]:
    with syncing_by_uring() as sync_file:
        if sync_file is None:
            pytest.skip("io_uring is missing or forbidden here")
        yield sync_file


@pytest.fixture
def file(tmp_path: Path) -> Iterator[int]:
    file = os.open(tmp_path / "file", os.O_RDWR | os.O_CREAT)
    yield file
    os.close(file)


async def end_of(sync_file: SyncFile, file: int) -> OSError | None:
    """Sync ``file``; returns the error, None without one."""
    results: list[OSError | None] = []
    ended = trio.Event()

    def on_end(error: OSError | None) -> None:
        results.append(error)
        ended.set()

    sync_file(file, on_end)
    await ended.wait()
    (error,) = results
    return error


async def test_syncs_follow_one_another(sync_file: SyncFile, file: int):
    for number in range(200):
        os.pwrite(file, b"%03d" % number * 1000, number * 3000)
        assert await end_of(sync_file, file) is None


def test_each_event_loop_learns_of_its_own_syncs(sync_file: SyncFile, file: int):
    for _ in range(2):
        assert trio.run(end_of, sync_file, file) is None


def test_a_sync_is_finished_if_the_event_loop_breaks(sync_file: SyncFile, file: int):
    results: list[OSError | None] = []

    async def main() -> None:
        os.pwrite(file, bytes(1_000_000), 0)
        sync_file(file, results.append)
        trio.lowlevel.spawn_system_task(fail)
        await trio.sleep_forever()

    async def fail() -> None:
        raise ZeroDivisionError

    with pytest.raises(trio.TrioInternalError):
        trio.run(main)
    assert results == [None]


async def test_an_error_is_that_of_the_operating_system(sync_file: SyncFile, file: int):
    reading, writing = os.pipe()
    error = await end_of(sync_file, writing)  # A pipe cannot be synced.
    assert error is not None
    assert (error.errno, error.strerror) == (errno.EINVAL, "Invalid argument")
    os.close(reading)
    os.close(writing)
    assert await end_of(sync_file, file) is None


async def test_a_sync_that_the_kernel_has_no_room_for_is_retried(
    sync_file: SyncFile, file: int, monkeypatch: pytest.MonkeyPatch
):
    from caio.linux_uring import Context

    is_full = iter([True, True])
    flush = Context.flush

    def flush_if_there_is_room(context: Context) -> int:
        if next(is_full, False):
            raise BlockingIOError
        return flush(context)

    monkeypatch.setattr(Context, "flush", flush_if_there_is_room)
    assert await end_of(sync_file, file) is None
    assert not [*is_full], "two attempts were refused"


async def test_a_sync_for_which_the_kernel_has_no_thread_is_done_here(
    sync_file: SyncFile, file: int, monkeypatch: pytest.MonkeyPatch
):
    class Cancelled(list[int]):
        def append(self, result: int) -> None:
            super().append(-errno.ECANCELED)

    synced: list[int] = []
    monkeypatch.setattr(sync_file, "_results", Cancelled())
    monkeypatch.setattr(os, "fdatasync", synced.append)
    assert await end_of(sync_file, file) is None
    assert synced == [file]


def test_without_the_package_there_is_no_sync_by_io_uring(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delitem(sys.modules, "caio._native", raising=False)
    monkeypatch.setitem(sys.modules, "caio", None)
    with syncing_by_uring() as sync_file:
        assert sync_file is None
