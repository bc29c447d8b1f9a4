"""Reads a bucket as a Ray Dataset, and writes a Dataset to a bucket. Needs the extra ``ray``."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

try:
    import ray.data
    from ray.data.block import BlockAccessor, BlockMetadata
except ImportError as error:
    raise ImportError("this module needs Ray Data: pip install 'ray[data]'") from error

from dynamo_py.analysis.tasks import PARTS, AnyBucket, TableWriter, checked_bucket, read_table
from dynamo_py.client.bucket import Key
from dynamo_py.client.parts.part import PART_S, SAMPLE_KEYS, BucketPart, schema_of
from dynamo_py.client.properties import TtlLike
from dynamo_py.errors import InvalidRequest

__all__ = ["read_bucket", "write_bucket"]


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
    """Return a lazy ``ray.data.Dataset`` with one row for each key of ``bucket``.

    This call reads only a sample of the keys, to infer the schema. The bucket is divided into
    ``parts`` parts, which workers read when you consume the dataset. See `Bucket.parts` for
    ``prefix`` and ``timeout``, and `BucketPart.schema` for other arguments.
    """
    shares = checked_bucket(bucket).parts(parts, prefix, timeout=timeout)
    schema = schema_of(shares[0], columns, types, key, sample, is_for_engine=True)
    source = _BucketSource(shares, schema, columns, key)
    return ray.data.read_datasource(source, override_num_blocks=len(shares))


def write_bucket(
    dataset: Any,
    bucket: AnyBucket,
    *,
    key: str = "key",
    value: str | None = None,
    ttl: TtlLike = None,
) -> int:
    """Execute a Ray Dataset, store its rows, and return the number of rows.

    ``key`` names the column with the keys, which must be unique. Each key gets a dict of the other
    columns as its value. If you name a column as ``value``, the key gets only the cell in that
    column. Rows are stored as by `Bucket.overwrite_many`, so a retried task is harmless. After an
    error, some rows may be stored.
    """
    if not isinstance(dataset, ray.data.Dataset):
        raise InvalidRequest(f"dataset: pass a Ray Dataset, not a {type(dataset).__name__}")
    sink = _BucketSink(TableWriter(bucket, key, value, ttl))
    dataset.write_datasink(sink)
    return sink.rows


class _BucketSource(ray.data.Datasource):
    def __init__(
        self, parts: list[BucketPart], schema: Any, columns: Sequence[str] | None, key: str
    ) -> None:
        super().__init__()
        self._parts = parts
        self._layout = schema, columns, key

    def get_name(self) -> str:
        return "Bucket"

    def estimate_inmemory_data_size(self) -> None:
        """Return None, because only a scan of all keys could find the size."""

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: object = None
    ) -> list[Any]:
        return [self._task(part, per_task_row_limit) for part in self._parts]

    def _task(self, part: BucketPart, rows_max: int | None) -> Any:
        schema, columns, key = self._layout

        def read() -> list[Any]:
            return [read_table(part, schema, columns, key)]

        unknown = BlockMetadata(num_rows=None, size_bytes=None, input_files=None, exec_stats=None)
        return ray.data.ReadTask(read, unknown, schema=schema, per_task_row_limit=rows_max)


class _BucketSink(ray.data.Datasink):
    on_write_start = None
    """To call this method, Ray would convert a pandas row to Arrow. That fails for several dtypes,
    such as the result of ``pandas.cut``."""

    def __init__(self, writer: TableWriter) -> None:
        super().__init__()
        self._writer = writer
        self.rows = 0

    def get_name(self) -> str:
        return "Bucket"

    def write(self, blocks: Iterable[Any], ctx: object) -> int:
        return sum(self._writer.write(_table(each)) for each in blocks)

    def on_write_complete(self, write_result: Any) -> None:
        self.rows = int(sum(write_result.write_returns))


def _table(block: Any) -> Any:
    """Return a block as it is, because a conversion from pandas to Arrow could change its cells."""
    accessor = BlockAccessor.for_block(block)
    return accessor.to_pandas() if hasattr(block, "dtypes") else accessor.to_arrow()
