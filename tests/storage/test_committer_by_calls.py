"""Commits by plain calls: they begin once everything that has arrived was read."""

from __future__ import annotations

import errno
import gc
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
import trio
import trio.testing

from builders import build_committer
from dynamo_py.errors import StorageError, SyncFailed
from dynamo_py.storage import committer as committer_module
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import ALL_KEYS, Durability, RowChange, Space
from dynamo_py.storage.engines import commit_log
from dynamo_py.storage.engines.logged import LoggedEngine


class World:
    """Connections and a disk. The test says when everything was read, and when a sync ends."""

    def __init__(self) -> None:
        self._waiting: list[Callable[[], None]] = []
        self.syncs: list[Callable[[OSError | None], None]] = []
        """The callbacks of the syncs in flight."""
        self.threads = 0
        """How often a thread was needed."""

    def commit_later(self, call: Callable[[], None], /) -> bool:
        self._waiting.append(call)
        return True

    def sync(self, file: int, on_end: Callable[[OSError | None], None], /) -> None:
        self.syncs.append(on_end)

    async def in_thread[T](self, work: Callable[[], T], /) -> T:
        self.threads += 1
        await trio.lowlevel.checkpoint()
        return work()

    def read_all(self) -> None:
        """Everything that has arrived was read."""
        while self._waiting:
            self._waiting.pop(0)()

    def end_sync(self, error: OSError | None = None) -> None:
        """End the only sync in flight."""
        (on_end,) = self.syncs
        self.syncs.clear()
        on_end(error)


def put(key: bytes, value: bytes = b"v") -> RowChange:
    return RowChange(Space.RECORDS, 1, key, value)


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def durability() -> Durability:
    return "commit"


@pytest.fixture
def engine(tmp_path: Path, durability: Durability) -> Iterator[LoggedEngine]:
    with closing(LoggedEngine(tmp_path / "store", durability)) as engine:
        yield engine


@asynccontextmanager
async def running(engine: LoggedEngine, world: World) -> AsyncIterator[Committer]:
    committer = build_committer(engine, world.in_thread, sync_file=world.sync, phases=lambda: world)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(committer.run)
        await trio.testing.wait_all_tasks_blocked()
        yield committer
        await committer.aclose()


async def test_submissions_that_arrive_together_are_committed_together(engine, world):
    outcomes: list[bytes] = []
    async with running(engine, world) as committer:
        committer.submit([put(b"a")], lambda error: outcomes.append(b"a"))
        committer.submit([put(b"b")], lambda error: outcomes.append(b"b"))
        assert not world.syncs, "more may arrive"
        world.read_all()
        committer.submit([put(b"c")], lambda error: outcomes.append(b"c"))
        world.read_all()
        assert engine.get(Space.RECORDS, 1, b"a") is None, "not on disk yet"
        world.end_sync()
        assert outcomes == [b"a", b"b"]
        world.read_all()
        world.end_sync()
        assert outcomes == [b"a", b"b", b"c"]
        assert committer.statistics().commits == 2
        assert not world.threads


async def test_a_callback_may_submit_again(engine, world):
    outcomes: list[str] = []
    async with running(engine, world) as committer:

        def on_first(error: StorageError | None) -> None:
            committer.submit([put(b"b")], lambda error: outcomes.append("second"))

        committer.submit([put(b"a")], on_first)
        for _ in range(2):
            world.read_all()
            world.end_sync()
        assert outcomes == ["second"]


async def test_a_large_batch_is_committed_by_a_thread(engine, world, monkeypatch):
    monkeypatch.setattr(committer_module, "INLINE_BATCH_BYTES_MAX", 1000)
    async with running(engine, world) as committer:
        committer.submit([put(b"a", b"v" * 1000)], lambda error: None)
        world.read_all()
        await committer.drain()
        assert engine.get(Space.RECORDS, 1, b"a") == b"v" * 1000
        assert world.threads == 1


async def test_a_failed_sync_fails_later_submissions_too(engine, world):
    outcomes: list[type] = []
    async with running(engine, world) as committer:
        for key in (b"a", b"b"):
            committer.submit([put(key)], lambda error: outcomes.append(type(error)))
            world.read_all()
        world.end_sync(OSError(errno.EIO, "broken"))
        assert outcomes == [SyncFailed] * 2
        assert committer.get(Space.RECORDS, 1, b"a") is None
        with pytest.raises(SyncFailed):
            committer.submit([put(b"c")], lambda error: None)


async def test_when_cancelled_the_commit_in_flight_ends_and_the_rest_fails(engine, world):
    outcomes: list[type] = []
    committer = build_committer(engine, world.in_thread, sync_file=world.sync, phases=lambda: world)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(committer.run)
        await trio.testing.wait_all_tasks_blocked()
        for key in (b"a", b"b"):
            committer.submit([put(key)], lambda error: outcomes.append(type(error)))
            world.read_all()
        nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            await trio.testing.wait_all_tasks_blocked()
        assert outcomes == []
        world.end_sync()
    assert outcomes == [type(None), StorageError]


async def test_an_exception_of_a_callback_is_raised_by_the_loop(engine, world):
    outcomes: list[str] = []

    def fail(error: StorageError | None) -> None:
        raise ZeroDivisionError

    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
        async with running(engine, world) as committer:
            committer.submit([put(b"a")], fail)
            committer.submit([put(b"b")], lambda error: outcomes.append("other"))
            world.read_all()
            world.end_sync()
            assert outcomes == ["other"]
            await trio.sleep_forever()


async def test_a_failed_checkpoint_is_handled_after_the_commit_in_flight(engine, world):
    outcomes: list[type] = []
    async with running(engine, world) as committer:
        committer.submit([put(b"a")], lambda error: outcomes.append(type(error)))
        world.read_all()
        committer._on_failed_checkpoint(SyncFailed("broken"))
        await trio.testing.wait_all_tasks_blocked()
        committer.submit([put(b"b")], lambda error: outcomes.append(type(error)))
        world.read_all()
        world.end_sync()
        await trio.testing.wait_all_tasks_blocked()
        assert outcomes == [type(None), SyncFailed]


@pytest.mark.parametrize("durability", ["interval"])
async def test_with_durability_interval_the_loop_syncs_in_time(engine, world, autojump_clock):
    outcomes: list[float] = []
    async with running(engine, world) as committer:
        committer.submit([put(b"a")], lambda error: outcomes.append(trio.current_time()))
        world.read_all()
        assert outcomes == [trio.current_time()]
        assert (world.threads, committer._is_unsynced) == (0, True)
        await trio.sleep(committer_module.SYNC_INTERVAL_S + 0.01)
        assert (world.threads, committer._is_unsynced) == (1, False)


async def test_an_unexpected_exception_of_the_engine_ends_the_loop(engine, world):
    outcomes: list[type] = []
    with pytest.RaisesGroup(AssertionError, flatten_subgroups=True):
        async with running(engine, world) as committer:
            committer.submit([put(b"")], lambda error: outcomes.append(type(error)))
            world.read_all()
            await trio.sleep_forever()
    assert outcomes == [StorageError]
    engine.apply([put(b"a")])


async def test_an_exception_before_a_batch_is_written_ends_the_loop(engine, world):
    def fail(number: int) -> RowChange:
        raise ZeroDivisionError

    outcomes: list[type] = []
    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
        async with running(engine, world) as committer:
            committer.number_batches(fail)
            committer.submit([put(b"a")], lambda error: outcomes.append(type(error)))
            world.read_all()
            await trio.sleep_forever()
    assert outcomes == [StorageError]


async def test_an_exception_of_the_last_callback_is_raised_while_closing(engine, world):
    def fail(error: StorageError | None) -> None:
        raise ZeroDivisionError

    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
        async with running(engine, world) as committer, trio.open_nursery() as nursery:
            committer.submit([put(b"a")], fail)
            world.read_all()
            nursery.start_soon(committer.aclose)
            await trio.testing.wait_all_tasks_blocked()
            world.end_sync()


async def test_a_failed_commit_keeps_nothing_of_what_was_submitted(engine, world, monkeypatch):
    """Its error is kept while writes are refused, and would keep megabytes by its traceback."""

    class Callback:
        def __call__(self, error: StorageError | None) -> None:
            assert error is not None

    def write(file: int, content: bytes, at: int) -> None:
        raise OSError(errno.ENOSPC, "full")

    async with running(engine, world) as committer:
        callback = Callback()
        held = weakref.ref(callback)
        gc.disable()
        try:
            with monkeypatch.context() as patched:
                patched.setattr(commit_log, "_write", write)
                committer.submit([put(b"a")], callback)
                world.read_all()
            del callback
            assert committer.disk.is_full
            assert held() is None
        finally:
            gc.enable()


async def test_a_scan_across_partitions_leaves_uncommitted_changes_to_a_scan(engine, world):
    engine.apply([RowChange(Space.RECORDS, at, b"k", b"v") for at in (2, 3, 4)])
    committer = build_committer(engine, world.in_thread)
    committer.submit([put(b"new"), RowChange(Space.RECORDS, 2, b"k", None)], None)
    committer.submit_erasure(Space.RECORDS, 3, b"", 10, lambda error: None)
    found = committer.scan_across([0, 1, 2, 3, 4], ALL_KEYS, 10)
    assert found.rows == {1: None, 2: None, 3: None, 4: [(b"k", b"v")]}
