"""The picklable tasks that all engines run: reading a part as a table, and writing a table."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Any

import msgspec

from dynamo_py import sync
from dynamo_py.client.bucket import Bucket
from dynamo_py.client.parts.columns import pyarrow
from dynamo_py.client.parts.connection import connect_worker
from dynamo_py.client.parts.part import BucketPart, bucket_of
from dynamo_py.client.parts.tables import declared_columns
from dynamo_py.client.properties import TtlLike, ttl_ms
from dynamo_py.client.values.codecs import Codec
from dynamo_py.errors import InvalidRequest, UnreadableValue, naming_key

AnyBucket = Bucket | sync.Bucket
"""A bucket of any of the three clients."""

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
    """Stores each row of an Arrow table under its key. Writing a table again is harmless."""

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
        self.check_columns(table.column_names)
        keys = self._keys(table)
        with closing(connect_worker(self._bucket.contact)) as requests:
            bucket: Bucket = self._bucket.reopen(requests)
            for first in range(0, len(keys), WRITE_ROWS_MAX):
                rows = slice(first, first + WRITE_ROWS_MAX)
                values = dict(zip(keys[rows], self._values(table[rows]), strict=True))
                if (typed := self._bucket.typed) is not None:
                    values = {key: _instance(typed, key, row) for key, row in values.items()}
                requests.run(bucket.overwrite_many(values, ttl=self._ttl))
        return len(keys)

    def _keys(self, table: Any) -> list[str | bytes]:
        keys: dict[str | bytes, None] = {}
        for cell in table[self._key].to_pylist():
            key = str(cell) if type(cell) is int else cell
            if not isinstance(key, str | bytes):
                raise InvalidRequest(
                    f"key: column {self._key!r} must have strings, bytes or integers, not {cell!r}"
                )
            if key in keys:
                raise InvalidRequest(f"several rows have the key {key!r}: aggregate them first")
            keys[key] = None
        return list(keys)

    def _values(self, table: Any) -> list[Any]:
        rows: list[Any] = table.to_pylist(maps_as_pydicts="strict")
        if self._value is not None:
            return [row[self._value] for row in rows]
        typed = self._bucket.typed
        if typed is None or self._key not in declared_columns(typed.model):
            for row in rows:
                del row[self._key]
        return rows


def _instance(typed: Codec, key: str | bytes, row: Any) -> Any:
    """Validate a row with the bucket's model, and reject columns that the model would drop."""
    document = msgspec.json.encode(row, enc_hook=_iso_time)
    try:
        instance = typed.decode(document)
    except UnreadableValue as error:
        raise naming_key(error, key) from None
    stored = typed.encode(instance)
    if typed.keep_unknown is not None and typed.keep_unknown(stored, [document]) != stored:
        raise InvalidRequest(
            f"the row of {key!r} has fields that the bucket's model lacks: drop those columns"
        )
    return instance


def _iso_time(cell: Any) -> Any:
    """Format the timestamps and durations of pandas, which msgspec does not recognize."""
    return cell.isoformat()
