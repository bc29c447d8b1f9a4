"""The one connection that reads the SQLite file. It keeps its snapshot from one read to the next.

Beginning and ending a read transaction takes SQLite longer than finding a row, since it locks and
unlocks a shared file each time. So the snapshot is kept until the writer has committed something
newer. A kept snapshot would hold back a checkpoint: during one, each read has a short snapshot of
its own.

Threads: `SnapshotReader.outdate` and `SnapshotReader.let_go` are for the writer thread; any thread
may read.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeAlias

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.storage.engines.sqlite_file import LARGE_TABLE, open_reader, translated_in_use

_LARGE = (
    f"SELECT CASE WHEN length(value) < {LARGE_VALUE_BYTES} THEN value END FROM {LARGE_TABLE}"
    " WHERE id = ?"
)
"""A large value, unless it is very large."""

Row: TypeAlias = tuple[Any, ...]


class SnapshotReader:
    """Each read sees everything that was committed before it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection = open_reader(path)
        self._cursor = self._connection.cursor()
        # Held for each read. The writer thread takes it only to end a kept snapshot.
        self._lock = threading.Lock()
        self._is_current = False
        self._may_keep = True

    def row(
        self, statement: str, parameters: Sequence[object], *, has_value: bool = False
    ) -> Row | None:
        """The statement's only row, or None.

        With ``has_value`` a number in the first column is the id of a large value, which is
        returned in its place.
        """
        # Not by `_snapshot`, whose context would cost time: no other call is made as often.
        with self._lock:
            try:
                if not self._is_current:
                    self._renew()
                found: Row | None = self._cursor.execute(statement, parameters).fetchone()
                if has_value and found is not None and type(found[0]) is int:
                    found = (self._large(found[0]), *found[1:])
                if not self._may_keep:
                    self._end()
            except (sqlite3.Error, MemoryError) as error:
                self._is_current = False
                raise translated_in_use(error, self._path) from error
        return found

    def _large(self, place: int) -> object:
        """The large value with this id, within a read; None if there is none."""
        found = self._cursor.execute(_LARGE, (place,)).fetchone()
        if found is None or found[0] is not None:
            return None if found is None else found[0]
        # A statement copies what it returns twice more.
        with self._connection.blobopen(LARGE_TABLE, "value", place, readonly=True) as blob:
            return blob.read()

    def each_row(self, queries: Iterable[tuple[str, Sequence[object]]]) -> list[Row | None]:
        """As `row`, for many statements with their parameters, all from one snapshot."""
        with self._snapshot():
            execute = self._cursor.execute
            return [execute(statement, parameters).fetchone() for statement, parameters in queries]

    def rows_up_to(
        self, statement: str, parameters: Sequence[object], *, total_max: int
    ) -> list[Row]:
        """Rows until their last columns, which are numbers, add up to ``total_max``."""
        found: list[Row] = []
        total = 0
        with self._snapshot():
            cursor = self._connection.cursor()
            try:
                for row in cursor.execute(statement, parameters):
                    found.append(row)
                    total += row[-1]
                    if total >= total_max:
                        break
            finally:
                cursor.close()  # An unfinished statement would keep its read transaction.
        return found

    def outdate(self) -> None:
        """Something was committed: have the next read take a new snapshot."""
        self._is_current = False

    @contextmanager
    def let_go(self) -> Iterator[None]:
        """Keep no snapshot from one read to the next within this context."""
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
        with self._lock:
            try:
                if not self._is_current:
                    self._renew()
                yield
                if not self._may_keep:
                    self._end()
            except (sqlite3.Error, MemoryError) as error:
                self._is_current = False
                raise translated_in_use(error, self._path) from error

    def _renew(self) -> None:
        # Set before the snapshot is taken: a commit from here on outdates it again.
        self._is_current = True
        if self._connection.in_transaction:
            self._connection.execute("COMMIT")
        self._connection.execute("BEGIN")

    def _end(self) -> None:
        self._is_current = False
        if self._connection.in_transaction:
            self._connection.execute("COMMIT")
