"""The picklable tasks that all engines run: reading a part as a table, and writing a table."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Any

from dynamo_py import sync
from dynamo_py.analysis.cells import cells_of
from dynamo_py.analysis.instances import KeyedRows, instance_of
from dynamo_py.client.bucket import Bucket
from dynamo_py.client.parts.columns import pyarrow
from dynamo_py.client.parts.part import BucketPart, bucket_of
from dynamo_py.client.parts.sources import open_source
from dynamo_py.client.properties import TtlLike, ttl_ms
from dynamo_py.errors import InvalidRequest

AnyBucket = Bucket | sync.Bucket
"""A bucket of the trio, asyncio or synchronous client."""

PARTS = 8
"""Default number of parts in which an engine reads a bucket."""
WRITE_ROWS_MAX = 1000
"""Maximum number of rows that a task converts to Python objects and writes at a time."""


def checked_bucket(bucket: object) -> AnyBucket:
    """Return ``bucket``, or raise `InvalidRequest` if it is something else, such as a name."""
    if not isinstance(bucket, Bucket | sync.Bucket):
        raise InvalidRequest(f"pass the result of store.bucket(), not a {type(bucket).__name__}")
    return bucket


def read_table(part: BucketPart, schema: Any, columns: Sequence[str] | None, key: str) -> Any:
    """Return a whole part as one Arrow table, so that a failed task has delivered nothing."""
    return pyarrow.Table.from_batches(part.batches(schema, columns=columns, key=key))


class TableWriter:
    """Stores each row of an Arrow or pandas table under its key. Writing again is harmless."""

    def __init__(self, bucket: AnyBucket, key: str, value: str | None, ttl: TtlLike) -> None:
        ttl_ms(ttl)  # Reject an invalid TTL before any task starts.
        self._bucket = bucket_of(checked_bucket(bucket).parts(1)[0])
        self._key = key
        self._value = value
        self._ttl = ttl

    def check_columns(self, names: Sequence[object]) -> None:
        """Raise `InvalidRequest` unless a table with these columns can be written."""
        if set(map(type, names)) - {str} or len(set(names)) < len(names):
            raise InvalidRequest(f"columns need distinct strings as names: rename {list(names)}")
        if self._key not in names:
            raise InvalidRequest(f"key: there is no column {self._key!r} among {list(names)}")
        if self._value is not None and self._value not in names:
            raise InvalidRequest(f"value: there is no column {self._value!r} among {list(names)}")

    def write(self, table: Any) -> int:
        """Overwrite the keys of all rows, and return the number of rows."""
        if not len(table):
            return 0
        self.check_columns(_names(table))
        keys = self._keys(table)
        with closing(open_source(self._bucket.source)) as requests:
            bucket: Bucket = self._bucket.on(requests)
            for first in range(0, len(keys), WRITE_ROWS_MAX):
                rows = slice(first, first + WRITE_ROWS_MAX)
                share = table[rows] if isinstance(table, pyarrow.Table) else table.iloc[rows]
                values = self._values(keys[rows], share)
                requests.run(bucket.overwrite_many(values, ttl=self._ttl))
        return len(keys)

    def _keys(self, table: Any) -> list[str | bytes]:
        """Return the key of each row, with integers as text. Rejects duplicates and other types."""
        # The dict serves as a set that keeps the order of the rows.
        keys: dict[str | bytes, None] = {}
        for cell in cells_of(table, self._key):
            key = str(cell) if type(cell) is int else cell
            if not isinstance(key, str | bytes):
                raise InvalidRequest(
                    f"key: column {self._key!r} must have strings, bytes or integers, not {cell!r}"
                )
            if key in keys:
                raise InvalidRequest(f"several rows have the key {key!r}: aggregate them first")
            keys[key] = None
        return list(keys)

    def _values(self, keys: list[str | bytes], table: Any) -> dict[str | bytes, Any]:
        """Return the value to store for each key: one cell, or a dict or model of the row."""
        typed = self._bucket.typed
        if self._value is not None:
            cells = zip(keys, cells_of(table, self._value), strict=True)
            return {key: instance_of(typed, key, cell) if typed else cell for key, cell in cells}
        names = _names(table)
        columns = [cells_of(table, name) for name in names]
        rows = {
            key: dict(zip(names, row, strict=True))
            for key, *row in zip(keys, *columns, strict=True)
        }
        if typed is not None:
            keyed = KeyedRows(typed, self._key)
            return {key: keyed.instance_of(key, row) for key, row in rows.items()}
        # Without a model, the value is a dict of all columns except the key.
        for row in rows.values():
            del row[self._key]
        return rows


def _names(table: Any) -> list[Any]:
    return list(table.column_names if isinstance(table, pyarrow.Table) else table.columns)
