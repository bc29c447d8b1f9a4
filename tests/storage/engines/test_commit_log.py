"""The commit log: recovery, torn ends, segments, full and failing disks."""

from __future__ import annotations

import errno
import os
import resource
from collections.abc import Sequence
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest

from dynamo_py.errors import DiskFull, StorageError, SyncFailed
from dynamo_py.storage.engine import DamagedStore, RowChange, Space
from dynamo_py.storage.engines import commit_log as commit_log_module
from dynamo_py.storage.engines.commit_log import AHEAD_BYTES, CommitLog


def batch(number: int) -> list[RowChange]:
    return [RowChange(Space.RECORDS, number % 7, b"k%d" % number, bytes(number)), removal(number)]


def removal(number: int) -> RowChange:
    return RowChange(Space.HINTS, -1, b"%d" % number, None)


def found(store: Path, after: int = 0) -> list[int]:
    """The numbers of the batches that recovery finds, with their content checked."""
    with closing(CommitLog(store, is_synced=True)) as log:
        numbers = []
        for sequence, changes, *_ in log.recover(after):
            assert changes == batch(sequence)
            numbers.append(sequence)
        return numbers


def opened(store: Path, after: int = 0, *, is_synced: bool = True) -> CommitLog:
    log = CommitLog(store, is_synced=is_synced)
    for _ in log.recover(after):
        pass
    return log


def add(log: CommitLog, number: int, changes: list[RowChange]) -> None:
    unsynced = log.append(number, changes)
    if unsynced is not None:
        try:
            commit_log_module.sync_data(unsynced)
        except OSError as error:
            raise log.take_back(error) from error


def write(log: CommitLog, numbers: range) -> None:
    for number in numbers:
        add(log, number, batch(number))


@pytest.fixture
def store(tmp_path: Path) -> Path:
    return tmp_path / "a store [1]"


def test_recovery_finds_all_batches_after_a_number(store: Path):
    assert found(store) == []
    with closing(opened(store)) as log:
        write(log, range(1, 30))
        assert found(store) == list(range(1, 30))
    for _ in range(3):
        assert found(store) == list(range(1, 30))
    assert found(store, after=20) == list(range(21, 30))


def test_recovery_reads_all_segments_in_order(store: Path):
    with closing(opened(store)) as log:
        write(log, range(1, 10))
        log.begin_segment()
        write(log, range(10, 20))
    with closing(opened(store)) as log:
        write(log, range(20, 30))
    assert found(store) == list(range(1, 30))


def test_segments_whose_batches_are_in_the_tables_are_used_again(store: Path):
    with closing(opened(store)) as log:
        for begin in range(1, 100, 10):
            write(log, range(begin, begin + 10))
            log.prepare_segment()
            log.begin_segment()
            assert log.size_bytes > 0
            log.drop_full()
            assert log.size_bytes == 0
        write(log, range(101, 105))
        sizes = sorted(path.stat().st_size for path in store.parent.iterdir())
        assert sizes == [0, AHEAD_BYTES]
    assert found(store, after=100) == [101, 102, 103, 104]


@pytest.mark.slow
def test_recovery_ends_before_a_torn_batch_whatever_was_torn(store: Path):
    with closing(opened(store)) as log:
        write(log, range(1, 4))
        whole = log.size_bytes
        write(log, range(4, 5))
        end = log.size_bytes
    (path,) = (path for path in store.parent.iterdir() if path.stat().st_size)
    content = path.read_bytes()
    for cut in range(whole, end):
        path.write_bytes(content[:cut])
        assert found(store) == [1, 2, 3]
        path.write_bytes(content[:cut] + bytes([content[cut] ^ 0xFF]) + content[cut + 1 :])
        assert found(store) == [1, 2, 3]


def segment_that_begins_with(store: Path, sequence: int) -> Path:
    (found,) = (
        path
        for path in store.parent.iterdir()
        if path.read_bytes()[:8] == sequence.to_bytes(8, "little")
    )
    return found


def test_a_lost_segment_is_reported_and_those_behind_it_are_read(
    store: Path, caplog: pytest.LogCaptureFixture
):
    with closing(opened(store, is_synced=False)) as log:
        write(log, range(1, 4))
        log.begin_segment()
        write(log, range(4, 9))
    os.truncate(segment_that_begins_with(store, 1), 0)
    with pytest.raises(DamagedStore, match="goes on at 4"):
        found(store)
    assert found(store, after=1) == list(range(4, 9))
    assert "batches_lost=2" in caplog.text


@pytest.mark.slow
def test_a_damaged_batch_is_reported_and_those_behind_it_are_read(
    store: Path, caplog: pytest.LogCaptureFixture
):
    ends = [0]
    with closing(opened(store)) as log:
        for number in range(1, 8):
            write(log, range(number, number + 1))
            ends.append(log.size_bytes)
    path = segment_that_begins_with(store, 1)
    content = path.read_bytes()
    for at in range(ends[3], ends[4]):
        path.write_bytes(content[:at] + bytes([content[at] ^ 4]) + content[at + 1 :])
        caplog.clear()
        assert found(store) == [1, 2, 3, 5, 6, 7]
        assert f"file={str(path)!r} batches_lost=1 after_batch=3" in caplog.text
    path.write_bytes(content[: ends[2] + 9] + bytes(ends[5] - ends[2]) + content[ends[5] + 9 :])
    assert found(store) == [1, 2, 7], "a whole page may be lost"
    assert found(store, after=6) == [7]
    caplog.clear()
    assert found(store, after=7) == []
    assert not caplog.text, "all of it is in the tables"


def test_numbers_that_were_given_again_count_in_the_later_segment(
    store: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    """Earlier versions gave up what lies behind a damaged batch, and left it in the segment."""
    with closing(opened(store)) as log:
        write(log, range(1, 6))
        at = log.size_bytes
        write(log, range(6, 10))
    path = segment_that_begins_with(store, 1)
    content = path.read_bytes()
    path.write_bytes(content[:at] + bytes(16) + content[at + 16 :])
    with closing(opened(tmp_path / "later", after=5)) as log:
        write(log, range(6, 9))
    later = segment_that_begins_with(tmp_path / "later", 6)
    later.rename(store.with_name(f"{store.name}.log.7"))
    assert found(store) == list(range(1, 9))
    assert not caplog.text


def test_what_looks_like_a_batch_within_a_value_is_never_read(
    store: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    with closing(opened(tmp_path / "other")) as log:
        write(log, range(3, 9))
        value = segment_that_begins_with(tmp_path / "other", 3).read_bytes()[: log.size_bytes]
    with closing(opened(store)) as log:
        add(log, 1, [RowChange(Space.RECORDS, 0, b"k", value)])
        for _ in range(2):  # The second time, the first segment is written over.
            log.prepare_segment()
            log.begin_segment()
            log.drop_full()
        write(log, range(2, 3))
    assert found(store, after=1) == [2]
    assert not caplog.text


def test_recovery_rewrites_what_it_has_found(store: Path, monkeypatch: pytest.MonkeyPatch):
    with closing(opened(store)) as log:
        write(log, range(1, 9))
        size_bytes = log.size_bytes
    written: list[tuple[Path, int | None]] = []
    monkeypatch.setattr(commit_log_module, "rewrite", lambda *arguments: written.append(arguments))
    with closing(opened(store)):
        assert written == [(segment_that_begins_with(store, 1), size_bytes)]


def test_a_batch_that_does_not_fit_on_the_disk_is_not_in_the_log(
    store: Path, monkeypatch: pytest.MonkeyPatch
):
    room = 200_000

    def pwritev(file: int, parts: Sequence[bytes], at: int) -> int:
        content = b"".join(parts)
        if at + len(content) <= room:
            return written(file, parts, at)
        if at < room:
            return written(file, (content[: room - at],), at)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    written = os.pwritev
    with closing(opened(store)) as log:
        write(log, range(1, 3))
        monkeypatch.setattr(os, "pwritev", pwritev)
        big = [RowChange(Space.RECORDS, 1, b"big", bytes(300_000))]
        with pytest.raises(DiskFull, match="free some space"):
            add(log, 3, big)
        write(log, range(3, 5))
        monkeypatch.undo()
        write(log, range(5, 7))
    assert found(store) == [1, 2, 3, 4, 5, 6]


def test_a_failed_sync_says_to_restart_the_node(store: Path, monkeypatch: pytest.MonkeyPatch):
    def fail(file: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with closing(opened(store)) as log:
        write(log, range(1, 3))
        monkeypatch.setattr(commit_log_module, "sync_data", fail)
        with pytest.raises(SyncFailed, match="restart the node"):
            write(log, range(3, 4))
        with pytest.raises(SyncFailed):
            log.sync()
    assert found(store) in ([1, 2], [1, 2, 3])


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc")
def test_a_commit_does_not_read_the_times_of_its_file(store: Path, monkeypatch: pytest.MonkeyPatch):
    """Reading them would make each sync write the inode too."""
    with closing(opened(store)) as log, monkeypatch.context() as patched:
        patched.delattr(os, "fstat")
        write(log, range(1, 3))
    assert found(store) == [1, 2]


@pytest.mark.parametrize("has_proc", [True, False])
def test_a_log_whose_files_were_removed_is_an_error(
    store: Path, monkeypatch: pytest.MonkeyPatch, has_proc: bool
):
    def no_such_link(path: str) -> str:
        raise FileNotFoundError(path)

    if not has_proc:
        monkeypatch.setattr(os, "readlink", no_such_link)
    with closing(opened(store)) as log:
        write(log, range(1, 2))
        for path in store.parent.iterdir():
            path.unlink()
        with pytest.raises(StorageError, match="is gone"):
            write(log, range(2, 3))


def test_a_long_segment_is_filled_with_zeros_in_pieces(
    store: Path, monkeypatch: pytest.MonkeyPatch
):
    lengths = []
    sync = os.fsync

    def noted(file: int) -> None:
        lengths.append(os.fstat(file).st_size)
        sync(file)

    with closing(opened(store)) as log:
        for sequence in range(1, 41):
            add(log, sequence, [RowChange(Space.RECORDS, 0, b"k", bytes(AHEAD_BYTES // 8))])
        monkeypatch.setattr(os, "fsync", noted)
        log.prepare_segment()
        assert lengths[-1] >= 5 * AHEAD_BYTES
        assert all(after - before <= AHEAD_BYTES for before, after in pairwise((0, *lengths)))


def test_a_segment_gets_few_zeros_after_one_of_large_values(store: Path):
    with closing(opened(store)) as log:
        add(log, 1, [RowChange(Space.RECORDS, 0, b"k", bytes(20 * AHEAD_BYTES))])
        log.prepare_segment()
        sizes = sorted(path.stat().st_size for path in store.parent.iterdir())
        assert AHEAD_BYTES == sizes[-2] < 20 * AHEAD_BYTES < sizes[-1]


def test_neither_a_commit_nor_a_new_segment_needs_a_file_descriptor(store: Path):
    with closing(opened(store)) as log:
        write(log, range(1, 2))
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        # All numbers below those in use may be taken by then.
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, hard))
        try:
            write(log, range(2, 3))
            log.begin_segment()
            write(log, range(3, 4))
            log.drop_full()
            log.prepare_segment()
            log.begin_segment()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert found(store, after=2) == [3]
