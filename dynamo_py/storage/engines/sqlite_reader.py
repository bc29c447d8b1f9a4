"""The event loop's connection to the SQLite file. It reuses its snapshot between reads.

Starting and ending a read transaction takes SQLite longer than finding a row, because it locks and
unlocks a shared file each time. The snapshot is therefore kept until the writer commits something
newer. An open snapshot would block a SQLite checkpoint, so during a checkpoint each read uses its
own short snapshot.

Threads: only the writer thread calls `SnapshotReader.invalidate` and
`SnapshotReader.without_snapshot`. Any thread may read.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeAlias

from dynamo_py.storage.engines.sqlite_blobs import open_large_value
from dynamo_py.storage.engines.sqlite_file import open_reader, translated_in_use
from dynamo_py.storage.engines.sqlite_rows import LARGE_VALUE, record_checksum

Row: TypeAlias = tuple[Any, ...]


class SnapshotReader:
    """Reads the SQLite file. Each read sees everything that was committed before the read."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection = open_reader(path)
        self._cursor = self._connection.cursor()
        # Held for each read. The writer thread takes it only to end a kept snapshot.
        self._lock = threading.Lock()
        self._is_current = False
        self._may_keep = True
        self.met_stray = threading.Event()
        """Set when a query calls the SQL function ``stray``."""
        self._connection.create_function("stray", 0, self.met_stray.set)
        self._connection.create_function("record_checksum", 3, record_checksum)

    def row(
        self, statement: str, parameters: Sequence[object], *, has_value: bool = False
    ) -> Row | None:
        """Execute a query, and return its only row, or None.

        With ``has_value``, an integer in the first column is the id of a large value, and is
        replaced with that value.
        """
        # This inlines `_snapshot` to save time, because it is the most frequent call.
        with self._lock:
            try:
                if not self._is_current:
                    self._renew()
                found: Row | None = self._cursor.execute(statement, parameters).fetchone()
                if has_value and found is not None and type(found[0]) is int:
                    found = (self._large(found[0]), *found[1:])
                # During a checkpoint, end the snapshot at once, because it would block SQLite.
                if not self._may_keep:
                    self._end()
            except (sqlite3.Error, MemoryError) as error:
                self._is_current = False
                raise translated_in_use(error, self._path) from error
        return found

    def rows(self, statement: str, parameters: Sequence[object]) -> list[Row]:
        """Execute a query, and return all of its rows."""
        with self._lock:  # Like `row`, this inlines `_snapshot`.
            try:
                if not self._is_current:
                    self._renew()
                found = self._cursor.execute(statement, parameters).fetchall()
                # During a checkpoint, end the snapshot at once, because it would block SQLite.
                if not self._may_keep:
                    self._end()
            except (sqlite3.Error, MemoryError) as error:
                self._is_current = False
                raise translated_in_use(error, self._path) from error
        return found

    def _large(self, value_id: int) -> object:
        """Return the large value with this id, or None. Call this only during a read."""
        found = self._cursor.execute(LARGE_VALUE, (value_id,)).fetchone()
        if found is None:
            return None
        # The query returns NULL in place of a very large value.
        if found[0] is not None:
            return found[0]
        # Read it as a blob, because a query would copy the value two more times.
        with open_large_value(self._connection, value_id, readonly=True) as blob:
            return blob.read()

    def each_row(self, queries: Iterable[tuple[str, Sequence[object]]]) -> list[Row | None]:
        """Execute several queries on one snapshot, and return each query's only row, or None."""
        with self._snapshot():
            execute = self._cursor.execute
            return [execute(statement, parameters).fetchone() for statement, parameters in queries]

    def rows_up_to(
        self, statement: str, parameters: Sequence[object], *, total_max: int
    ) -> list[Row]:
        """Return a query's rows until the sum of their last column reaches ``total_max``."""

        def take(rows: Iterator[Row]) -> list[Row]:
            found = []
            total = 0
            for row in rows:
                found.append(row)
                total += row[-1]
                if total >= total_max:
                    break
            return found

        return self.consume(statement, parameters, take)

    def consume[T](
        self, statement: str, parameters: Sequence[object], take: Callable[[Iterator[Row]], T]
    ) -> T:
        """Pass a query's rows to ``take``, which may stop early, and return its result."""
        with self._lock:  # Like `row`, this inlines `_snapshot`.
            try:
                if not self._is_current:
                    self._renew()
                cursor = self._connection.cursor()
                try:
                    found = take(cursor.execute(statement, parameters))
                finally:
                    cursor.close()  # An unfinished statement would keep its read transaction open.
                if not self._may_keep:
                    self._end()
            except (sqlite3.Error, MemoryError) as error:
                self._is_current = False
                raise translated_in_use(error, self._path) from error
        return found

    def invalidate(self) -> None:
        """Make the next read take a new snapshot. Call this after each commit."""
        self._is_current = False

    @contextmanager
    def without_snapshot(self) -> Iterator[None]:
        """End the current snapshot, and keep none between reads during the ``with`` block."""
        with self._lock:
            self._may_keep = False
            self._end()
        try:
            yield
        finally:
            self._may_keep = True

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    @contextmanager
    def _snapshot(self) -> Iterator[None]:
        """Run the block with the lock, on a snapshot that includes all commits so far."""
        with self._lock:
            try:
                if not self._is_current:
                    self._renew()
                yield
                # During a checkpoint, end the snapshot at once, because it would block SQLite.
                if not self._may_keep:
                    self._end()
            except (sqlite3.Error, MemoryError) as error:
                self._is_current = False
                raise translated_in_use(error, self._path) from error

    def _renew(self) -> None:
        # Set this before taking the snapshot, so that a concurrent commit invalidates it again.
        self._is_current = True
        if self._connection.in_transaction:
            # After a read has met damage, a COMMIT would repeat its error for this unrelated read.
            self._connection.execute("ROLLBACK")
        self._connection.execute("BEGIN")

    def _end(self) -> None:
        self._is_current = False
        if self._connection.in_transaction:
            self._connection.execute("ROLLBACK")
