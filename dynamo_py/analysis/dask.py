"""Reads a bucket as a Dask DataFrame, and writes results back. Needs the extra ``dask``."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date, time
from decimal import Decimal
from typing import Any

try:
    import dask.dataframe
    import pandas
    from dask.dataframe.extensions import make_scalar
except ImportError as error:
    raise ImportError("this module needs Dask: pip install 'dask[dataframe]'") from error

from dynamo_py.analysis.tasks import PARTS, AnyBucket, TableWriter, checked_bucket, read_table
from dynamo_py.client.bucket import Key
from dynamo_py.client.parts.part import PART_S, SAMPLE_KEYS, BucketPart, schema_of
from dynamo_py.client.parts.tables import VALUE
from dynamo_py.client.properties import TtlLike
from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.loop.real_clock import clock_and_random

__all__ = ["read_bucket", "write_bucket"]

# Dask cannot plan a reduction such as ``frame.price.sum()`` without an example of its result.
make_scalar.register((Decimal, date, time), lambda example: example)


def read_bucket(
    bucket: AnyBucket,
    parts: int = PARTS,
    *,
    prefix: Key = "",
    columns: Sequence[str] | None = None,
    types: dict[str, Any] | None = None,
    key: str = "key",
    sample: int | None = SAMPLE_KEYS,
    timeout: float = PART_S,
) -> Any:
    """Return a lazy ``dask.dataframe.DataFrame`` with one row for each key of ``bucket``.

    This call reads only a sample of the keys, to infer the schema. The bucket is divided into
    ``parts`` parts, which workers read when you compute a result. See `Bucket.parts` for ``prefix``
    and ``timeout``, and `BucketPart.schema` for other arguments.
    """
    shares = checked_bucket(bucket).parts(parts, prefix, timeout=timeout)
    schema = schema_of(shares[0], columns, types, key, sample, is_for_engine=True)
    # ``meta`` is an empty frame that tells Dask the columns. Dask need not check each part against
    # it, because all parts are read with the same schema.
    return dask.dataframe.from_map(
        _read,
        [_Read(part, schema, columns, key) for part in shares],
        meta=_frame(schema.empty_table()),
        label="read-bucket",
        enforce_metadata=False,
    )


def write_bucket(
    frame: Any,
    bucket: AnyBucket,
    *,
    key: str = "key",
    value: str | None = None,
    ttl: TtlLike = None,
) -> int:
    """Compute a Dask DataFrame or Series, store its rows, and return the number of rows.

    ``key`` names the column or index with the keys, which must be unique. Each key gets a dict of
    the other columns as its value. If you name a column as ``value``, the key gets only the cell in
    that column. Rows are stored as by `Bucket.overwrite_many`, so a retried task is harmless. After
    an error, some rows may be stored.
    """
    if isinstance(frame, dask.dataframe.Series):
        frame = frame.to_frame(VALUE if frame.name is None else frame.name)
    if not isinstance(frame, dask.dataframe.DataFrame):
        raise InvalidRequest("frame: pass a Dask DataFrame or Series, without calling compute()")
    task = _Write(TableWriter(bucket, key, value, ttl))
    # Check the columns on an empty frame, so that a mistake fails before any task runs.
    empty = dask.dataframe.utils.make_meta(frame)
    task.writer.check_columns(list(_with_index(empty).columns))
    return int(frame.map_partitions(task, meta=("rows", "int64")).sum().compute())


class _Task:
    """Gives a task a random name.

    By default, Dask names a task after a hash of its arguments. That would publish a hash of the
    password, and would answer a new read of a bucket with the cached rows of an earlier read.
    """

    def __init__(self) -> None:
        self._token = clock_and_random().random.randbytes(16).hex()

    def __dask_tokenize__(self) -> str:
        return self._token


class _Read(_Task):
    def __init__(
        self, part: BucketPart, schema: Any, columns: Sequence[str] | None, key: str
    ) -> None:
        super().__init__()
        self.arguments = part, schema, columns, key


def _read(task: _Read) -> Any:
    return _frame(read_table(*task.arguments))


class _Write(_Task):
    __name__ = "write-bucket"

    def __init__(self, writer: TableWriter) -> None:
        super().__init__()
        self.writer = writer

    def __call__(self, frame: Any) -> Any:
        return pandas.Series([self.writer.write(_with_index(frame))], name="rows")


def _frame(table: Any) -> Any:
    """Keep the Arrow types, because NumPy turns integers into floats if one of them is missing."""
    return table.to_pandas(types_mapper=pandas.ArrowDtype)


def _with_index(frame: Any) -> Any:
    """Turn the named levels of the index, such as the groups of a group-by, into columns."""
    for name in set(frame.index.names) & set(frame.columns):
        if _differs(frame.index.get_level_values(name), frame[name]):
            raise InvalidRequest(
                f"the index and a different column are both called {name!r}: rename the column"
            )
    levels = [name for name in frame.index.names if name is not None and name not in frame.columns]
    return frame.reset_index(levels) if levels else frame


def _differs(level: Any, column: Any) -> bool:
    return not level.astype(object).equals(pandas.Index(column, dtype=object))
