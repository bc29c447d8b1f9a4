"""Copies the intact rows of a damaged RocksDB store into a new RocksDB store.

A row is *doubtful* if a damaged block may have held a newer version. Doubtful records are copied
only with ``copies_unlisted``, and other doubtful rows never are.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from dynamo_py.storage.engine import SCAN_BYTES_MAX, STEP_ROWS, RowChange, Space
from dynamo_py.storage.engines.rocksdb.damaged import DamagedTables
from dynamo_py.storage.engines.rocksdb.database import synced_path
from dynamo_py.storage.engines.rocksdb.tables import PartSums, RocksTables
from dynamo_py.storage.engines.scrub import WHOLE, StorePart
from dynamo_py.storage.salvage.rows import CopiedRows, RowCount, copy_readable, replay_log


def copy_rocksdb_rows(
    damaged: Path, new: Path, on_progress: Callable[[float], None], *, copies_unlisted: bool
) -> CopiedRows:
    """Like `copy_rows`. The unlisted records are those that a damaged block may have replaced."""
    with ExitStack() as stack:
        source = DamagedTables(lambda: _clone(damaged, new.parent, stack), stack)
        # The head has the batch numbers, and the sums have each partition's totals. Either is None
        # if it is lost.
        head, sums = source.head(), source.sums()
        expected = {} if sums is None else {space: _total(sums, space) for space in Space}
        total = sum(each.rows for each in expected.values())
        tables = stack.enter_context(closing(RocksTables(new)))
        doubts = _copy_tables(source, tables, total, on_progress, copies_unlisted=copies_unlisted)
        copied = {space: RowCount(*tables.total(space)) for space in Space}
        differs = head is None or sums is None or _contents(sums) != _contents(tables.sums)
        # These are the last batch in the tables, and the last batch known to have been on disk.
        stored, closed_at = (head.sequence, head.closed_at) if head else (None, 0)
        sequence, batches, lost = replay_log(damaged, new, tables.apply, stored, closed_at)
        tables.sync(sequence)
        if sums and WHOLE in sums:
            lost += sums[WHOLE].rows  # The batches that earlier starts have found to be lost.
        return CopiedRows(copied, expected, batches, lost, differs, doubts)


def _copy_tables(
    source: DamagedTables,
    target: RocksTables,
    expected_rows: int,
    on_progress: Callable[[float], None],
    *,
    copies_unlisted: bool,
) -> int:
    """Copy the intact rows in steps, and return the number of doubtful records."""
    step: list[RowChange] = []
    doubts = step_bytes = 0
    for count, (row, is_doubtful) in enumerate(source.rows()):
        is_record = row.space is Space.RECORDS
        if is_doubtful and is_record:
            doubts += 1
        if not is_doubtful or (copies_unlisted and is_record):
            step.append(row)
            step_bytes += len(row.value or b"")
        if len(step) >= STEP_ROWS or step_bytes >= SCAN_BYTES_MAX:
            target.apply(step)
            step, step_bytes = [], 0
            on_progress(min(1, count / expected_rows) if expected_rows else 0)
    target.apply(step)
    return doubts


def _clone(store: Path, parent: Path, stack: ExitStack) -> Path:
    """Return a temporary copy of a store. It links to the SST files, which RocksDB never edits."""
    clone = Path(stack.enter_context(TemporaryDirectory(dir=parent)), store.name)
    clone.mkdir()
    for file in store.iterdir() if store.exists() else ():
        if file.suffix == ".sst":
            # Fail now if the file cannot be opened.
            file.open("rb").close()  # A rebuild would take a lack of permission for damage.
            (clone / file.name).symlink_to(file.absolute())
        elif file.suffix == ".log" or file.name.startswith(("CURRENT", "MANIFEST")):
            # These are RocksDB's write-ahead logs and its list of files, which a rebuild changes.
            copy_readable(file, clone / file.name)
    with suppress(FileNotFoundError):
        copy_readable(synced_path(store), synced_path(clone))
    return clone


def _total(sums: Mapping[StorePart, PartSums], space: Space) -> RowCount:
    parts = [each for part, each in sums.items() if part.space == space]
    return RowCount(sum(each.rows for each in parts), sum(each.size_bytes for each in parts))


def _contents(sums: Mapping[StorePart, PartSums]) -> dict[StorePart, tuple[int, ...]]:
    """Return the totals of each part that has rows, without the results of its scrubs."""
    return {
        part: (each.rows, each.checksums, each.size_bytes)
        for part, each in sums.items()
        if each.rows and part != WHOLE
    }
