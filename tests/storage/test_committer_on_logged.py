"""The committer on the default engine: with real threads, and in a process that is killed."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
import trio
import trio.testing

from builders import build_committer
from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.commit_log import CommitLog
from dynamo_py.storage.engines.logged import LoggedEngine

WRITER = """
import os, sys, threading, trio
from dynamo_py.runtime.environment import by_thread
from dynamo_py.runtime.loop.uring import syncing_by_uring
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.runtime.loop.event_loop import current_phases
from dynamo_py.storage.engines.logged import LoggedEngine

async def main(sync_file):
    engine = LoggedEngine(sys.argv[1])
    committer = Committer(
        engine, trio.to_thread.run_sync, reads=None, sync_file=sync_file, phases=current_phases,
        on_failure=lambda error: None, is_delete=lambda change: False,
    )
    numbers = iter(range(20_000))

    def checkpoint_forever():
        while True:
            engine.checkpoint(64)

    threading.Thread(target=checkpoint_forever, daemon=True).start()

    async def put_all():
        for number in numbers:
            key = b"%06d" % number
            done = trio.Event()
            def on_commit(error):
                assert error is None, error
                os.write(1, key + b"\\n")
                done.set()
            change = RowChange(Space.RECORDS, number % 64, key, key * (number % 40 + 1))
            committer.submit([change], on_commit)
            await done.wait()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(committer.run)
        for _ in range(64):
            nursery.start_soon(put_all)

with globals()[sys.argv[2]]() as sync_file:
    trio.run(main, sync_file)
"""


@pytest.mark.slow
@pytest.mark.parametrize("writing", ["by_thread", "syncing_by_uring"])
@pytest.mark.parametrize("name", ["store", "store.rocksdb"])
def test_whatever_was_committed_before_a_sigkill_is_there_afterwards(
    tmp_path: Path, writing: str, name: str
):
    if name != "store":
        pytest.importorskip("rocksdict")
    path = tmp_path / name
    writer = subprocess.Popen(
        [sys.executable, "-c", WRITER, str(path), writing], stdout=subprocess.PIPE
    )
    with writer:
        assert writer.stdout is not None
        # The pipe holds some 10,000 lines more, so that the writer cannot have finished.
        acknowledged = [writer.stdout.readline() for _ in range(5_000)]
        writer.kill()
        acknowledged += writer.stdout.readlines()
    keys = [line.strip() for line in acknowledged if line.endswith(b"\n")]
    assert 5_000 <= len(keys) < 20_000, "killed in the middle"
    with closing(LoggedEngine(path)) as engine:
        for key in keys:
            number = int(key)
            stored = engine.get(Space.RECORDS, number % 64, key)
            assert stored == key * (number % 40 + 1)
        while engine.checkpoint():
            pass
        engine._check()
        # A batch is atomic and in order: what is there beyond is what was still in flight.
        assert len(keys) <= engine.stats().records <= len(keys) + 64


async def test_reads_see_each_write_from_its_submission_on(tmp_path: Path):
    with closing(LoggedEngine(tmp_path / "store")) as engine:
        committer = build_committer(engine, trio.to_thread.run_sync)

        async def count_up(partition: int) -> None:
            for number in range(1, 26):
                done = trio.Event()

                def on_commit(error: StorageError | None, done: trio.Event = done) -> None:
                    assert error is None
                    done.set()

                value = b"%d" % number
                committer.submit([RowChange(Space.RECORDS, partition, b"k", value)], on_commit)
                while not done.is_set():
                    assert committer.get(Space.RECORDS, partition, b"k") == value
                    assert committer.scan(Space.RECORDS, partition, b"", 5).rows == ((b"k", value),)
                    await trio.lowlevel.checkpoint()
                assert engine.get(Space.RECORDS, partition, b"k") == value

        async with trio.open_nursery() as nursery:
            nursery.start_soon(committer.run)
            async with trio.open_nursery() as writers:
                for partition in range(8):
                    writers.start_soon(count_up, partition)
            await committer.aclose()


async def test_a_checkpoint_that_begins_during_a_commit_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    sync_has_begun, checkpoint_has_begun = trio.Event(), threading.Event()
    end_sync: list[Callable[[OSError | None], None]] = []
    prepare_segment = CommitLog.prepare_segment

    def sync(file: int, on_end: Callable[[OSError | None], None], /) -> None:
        end_sync.append(on_end)
        sync_has_begun.set()

    def note_and_prepare(log: CommitLog) -> None:
        checkpoint_has_begun.set()
        prepare_segment(log)

    monkeypatch.setattr(CommitLog, "prepare_segment", note_and_prepare)
    with closing(LoggedEngine(tmp_path / "store")) as engine:
        committer = build_committer(engine, trio.to_thread.run_sync, sync_file=sync)
        engine.apply([RowChange(Space.RECORDS, 1, b"before", b"1")])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(committer.run)
            nursery.start_soon(committer.drain)
            committer.submit([RowChange(Space.RECORDS, 1, b"k", b"2")], lambda error: None)
            await sync_has_begun.wait()
            assert engine.get(Space.RECORDS, 1, b"k") is None, "not on disk yet"
            async with trio.open_nursery() as checkpointing:
                checkpointing.start_soon(trio.to_thread.run_sync, lambda: engine.checkpoint())
                await trio.to_thread.run_sync(checkpoint_has_begun.wait)
                end_sync.pop()(None)
            await committer.aclose()
        while engine.checkpoint():
            pass
        engine.apply([RowChange(Space.RECORDS, 1, b"after", b"3")])
    with closing(LoggedEngine(tmp_path / "store")) as engine:
        found = [engine.get(Space.RECORDS, 1, key) for key in (b"before", b"k", b"after")]
        assert found == [b"1", b"2", b"3"]
