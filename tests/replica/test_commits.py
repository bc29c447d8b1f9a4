"""`Commits.wait` waits for all commits, and raises the first error."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.errors import DiskFull, StorageError
from dynamo_py.storage.replica.commits import Commits


async def test_wait_returns_after_the_last_commit(nursery, autojump_clock):
    commits = Commits()
    ended = trio.Event()
    first, *others = [commits.add() for _ in range(3)]
    first(None)

    async def wait() -> None:
        await commits.wait()
        ended.set()

    nursery.start_soon(wait)
    for on_commit in others:
        await trio.sleep(1)
        assert not ended.is_set()
        on_commit(None)
    with trio.fail_after(1):
        await ended.wait()


async def test_wait_returns_at_once_without_commits():
    await Commits().wait()


async def test_the_first_error_is_raised_after_the_last_commit():
    commits = Commits()
    errors = (None, DiskFull("no room"), StorageError("later"))
    for on_commit, error in [(commits.add(), error) for error in errors]:
        on_commit(error)
    with pytest.raises(DiskFull):
        await commits.wait()
