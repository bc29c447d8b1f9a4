"""Reads and writes Parquet, by pyarrow."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec

from dyn_cli.failures import Refused
from dyn_cli.files.rows import Fields, SourceRow
from dyn_cli.files.saved import COLUMNS, UNREADABLE_ROW, Saved, from_cells, to_cells

_ROWS_AT_ONCE = 256
_BYTES_AT_ONCE = 4 * 1024 * 1024
"""So many rows are read at once, or so many bytes, or one row."""
_GROUP_BYTES = 16 * 1024 * 1024
"""Rows are written in groups of so many bytes, and one more value: a reader needs one at a time."""
_encode = msgspec.json.Encoder(decimal_format="number").encode


def _pyarrow() -> Any:
    """The modules for Parquet; raises `Refused` with what to install."""
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError:
        raise Refused('Parquet needs pyarrow: pip install "dynamo-py[parquet]"') from None
    return pyarrow


def columns_of(path: Path) -> list[str]:
    """The columns of a file; raises `Refused` where it is none."""
    pyarrow = _pyarrow()
    try:
        return list(pyarrow.parquet.read_schema(path).names)
    except pyarrow.ArrowInvalid as error:
        raise Refused(f"{path} is no whole Parquet file: {error}") from None


def buckets_of(path: Path) -> set[str]:
    """The buckets of an exported table."""
    with _pyarrow().parquet.ParquetFile(path) as file:
        batches = file.iter_batches(columns=["bucket"])
        return {name for batch in batches for name in batch.column(0).unique().to_pylist() if name}


def read_rows(path: Path, begin: int, *, is_exported: bool) -> Iterator[SourceRow]:
    """The rows after the first ``begin``."""
    pyarrow = _pyarrow()
    with pyarrow.parquet.ParquetFile(path, pre_buffer=False) as file:
        number = 0
        for group in range(file.num_row_groups):
            found = file.metadata.row_group(group)
            if number + found.num_rows <= begin:
                number += found.num_rows
                continue
            at_once = _BYTES_AT_ONCE * found.num_rows // max(1, found.total_byte_size)
            at_once = max(1, min(_ROWS_AT_ONCE, at_once))
            for batch in file.iter_batches(at_once, row_groups=[group], use_threads=False):
                rows = batch.to_pylist()[::-1]
                del batch  # Nothing of a row is kept while others work with it: it may be large.
                while rows:
                    number += 1
                    if number <= begin:
                        rows.pop()
                    else:
                        yield _row(number, rows.pop(), is_exported=is_exported)
            pyarrow.default_memory_pool().release_unused()


def _row(number: int, values: dict[str, Any], *, is_exported: bool) -> SourceRow:
    try:
        if is_exported:
            return SourceRow(number, number, b"", from_cells(values))
        document = _encode(values)
        return SourceRow(number, number, document, Fields(values, document))
    except (*UNREADABLE_ROW, TypeError) as error:
        return SourceRow(number, number, repr(values)[:1000].encode(), str(error))


def write_rows(path: Path, rows: Iterable[Saved]) -> None:
    """Write keys to a new file, in the columns of an exported table."""
    pyarrow = _pyarrow()
    schema = pyarrow.schema([(name, pyarrow.string()) for name in COLUMNS])
    cells = map(to_cells, rows)
    with pyarrow.parquet.ParquetWriter(path, schema, compression="zstd") as writer:
        while group := list(_group(cells)):
            columns = [
                pyarrow.array(column, pyarrow.string()) for column in zip(*group, strict=True)
            ]
            writer.write_table(pyarrow.table(columns, schema=schema))


def _group(cells: Iterator[tuple[str, ...]]) -> Iterator[tuple[str, ...]]:
    size_bytes = 0
    for row in islice(cells, 100_000):
        yield row
        size_bytes += sum(map(len, row))
        if size_bytes >= _GROUP_BYTES:
            return
