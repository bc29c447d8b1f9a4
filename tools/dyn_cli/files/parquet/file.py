"""Reads and writes Parquet with pyarrow.

A file consists of row groups, which are read independently. If a group is damaged, its remaining
rows are rejected one by one, and reading continues with the next group.

A *leaf* is one physical column, of which a nested column has several. The readers yield each row as
a dict of cells, or as a string that says why the row is rejected. Parquet has no lines, so a row's
number serves as both its line and the position at which an import resumes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from itertools import count, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from dyn_cli.files.json.layout import WHOLE_ROW
from dyn_cli.files.limits import ADVICE, limits_factor
from dyn_cli.files.parquet.groups import Leaf, contradiction, dictionary_leaves, leaves_of, parts_of
from dyn_cli.files.rows import Fields, SourceRow
from dyn_cli.files.saved import COLUMNS, UNREADABLE_ROW, Saved, are_exported, from_cells, to_cells
from dyn_cli.files.stream import ROW_BYTES_MAX
from dyn_cli.framework.failures import Refused
from dynamo_py.config import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from dyn_cli.files.parquet.cells import Column, Schema

_BATCH_BYTES = 4 * 1024 * 1024
"""Target size of a batch of rows. A batch that turns out larger is converted one row at a time."""
_PLAIN_ROW_BYTES_MAX = (VALUE_BYTES_MAX + 1024 * 1024) * limits_factor()
"""Maximum size of a row in a file that `export` did not write: one value plus a margin for
its key."""
_BUFFER_BYTES = 64 * 1024
"""Size of the read buffer for each column. Without a buffer, pyarrow loads a whole row group."""
_GROUP_BYTES = 16 * 1024 * 1024
"""Size at which an export ends the current row group and writes it."""
_TEXT_BYTES_MAX = 64 * 1024
"""Maximum length of a row in the file of rejected rows."""
_NAMES_MAX = 5
"""Maximum number of column names in one message to the user."""
_LISTED_ROWS_MAX = 1024 * 1024
"""Maximum number of unreadable rows in a row group that are reported individually."""
_TOO_LARGE = f"the row is too large to be converted in memory ({ADVICE})"
_encode = msgspec.json.Encoder().encode


class ParquetLayout(msgspec.Struct):
    """The command-line options that affect how a Parquet file is read."""

    key: str | None = None
    value: str | None = None
    is_text: bool = False


def _pyarrow() -> Any:
    """Return the pyarrow module; raises `Refused` if it is not installed."""
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError:
        raise Refused("Parquet needs pyarrow: pip install pyarrow") from None
    return pyarrow


def _damage_errors() -> tuple[type[Exception], ...]:
    """Return the exceptions that pyarrow raises for a damaged file."""
    return (
        _pyarrow().ArrowException,
        OSError,
        ValueError,
        ArithmeticError,
        IndexError,
        RecursionError,
    )


def _open(
    path: Path, int96_unit: str = "ns", metadata: Any = None, dictionaries: list[int] | None = None
) -> Any:
    """Open a Parquet file for reading in bounded memory, with checksums verified.

    ``int96_unit`` is the unit of old-style timestamps. ``metadata`` avoids parsing the footer
    again. ``dictionaries`` are the leaves to read in dictionary encoding.
    """
    return _pyarrow().parquet.ParquetFile(
        path,
        metadata=metadata,
        read_dictionary=dictionaries,
        pre_buffer=False,
        buffer_size=_BUFFER_BYTES,
        page_checksum_verification=True,
        coerce_int96_timestamp_unit=int96_unit,
    )


def _schema(file: Any, layout: ParquetLayout) -> Schema:
    from dyn_cli.files.parquet.cells import Schema

    return Schema(file, is_text=layout.is_text)


def columns_of(path: Path, layout: ParquetLayout) -> tuple[list[str], list[str]]:
    """Return the column names, and messages for the user about how the columns are interpreted.

    Raises `Refused` if the file's footer cannot be read.
    """
    try:
        with _open(path) as file:
            schema = _schema(file, layout)
    except _damage_errors() as error:
        raise Refused(f"{path} is no whole Parquet file: {str(error).strip()}") from None
    names = schema.names
    notes = []
    if schema.renamed:
        notes.append(f"duplicate column names renamed to {_listed(schema.renamed)}")
    if schema.index is not None and schema.index_name is None:
        why = "has no name" if schema.index.name is None else "does not match the number of rows"
        notes.append(f"rows without their pandas index, which {why}")
    if schema.has_unreadable_index:
        notes.append("rows without any pandas range index, because pandas' metadata is unreadable")
    if schema.unknown_types:
        notes.append(f"the underlying values of the unknown types {_listed(schema.unknown_types)}")
    key = layout.key or "key"
    # Predict which column becomes the value, as `choose_columns` will choose it.
    guessed_value = "value" if {key, "value"} == set(names) else None
    value = layout.value or guessed_value
    if value in (None, WHOLE_ROW):
        in_json = schema.binary
    else:  # The value column itself is stored unchanged, but any fields inside it become JSON.
        in_json = [each for each in schema.binary if each.startswith((f"{value}.", f"{value}["))]
    if in_json:
        notes.append(
            f"the bytes of {_listed(in_json)} as base64 in JSON (--text reads them as UTF-8,"
            " --value stores one column unchanged)"
        )
    return names, notes


def _listed(names: list[str]) -> str:
    return ", ".join(names[:_NAMES_MAX]) + (", …" if len(names) > _NAMES_MAX else "")


def buckets_of(path: Path) -> set[str]:
    """Return the bucket names that occur in a file that `export` wrote, skipping damaged rows."""
    buckets = set()
    with ExitStack() as files:
        reader = _Reader(files, path, ParquetLayout(), {"bucket"})
        for _, cells in reader.cells(0):
            if isinstance(cells, dict) and isinstance(cells["bucket"], str):
                buckets.add(cells["bucket"])
    return buckets - {""}


def read_rows(
    path: Path, layout: ParquetLayout, begin: int, *, is_exported: bool
) -> Iterator[SourceRow]:
    """Yield the rows of a Parquet file, skipping the first ``begin`` rows."""
    key = layout.key or "key"
    # With --value, read only the key and value columns. None reads all columns.
    wanted = None
    if not is_exported and layout.value not in (None, WHOLE_ROW):
        wanted = {key, *key.split(","), str(layout.value)}
    with ExitStack() as files:
        reader = _Reader(files, path, layout, wanted)
        timestamp_key = key if key in reader.schema.timestamps else ""
        for number, cells in reader.cells(begin):
            if isinstance(cells, str):
                yield SourceRow(number, number, b"", cells)
            elif is_exported:
                yield _exported_row(number, cells)
            else:
                yield _row(number, cells, timestamp_key)
            del cells  # Free a large row before reading the next.


class _Reader:
    """Reads the rows of a Parquet file in batches of bounded size."""

    def __init__(
        self, files: ExitStack, path: Path, layout: ParquetLayout, wanted: set[str] | None
    ) -> None:
        """Open the file. ``wanted`` holds the names or dotted paths of the columns to read, or is
        None to read all columns."""
        self._path, self._layout = path, layout
        self._file = files.enter_context(_open(path))
        self.schema = _schema(self._file, layout)
        # An exported row holds all siblings of a key, so it may be larger than any other row, which
        # becomes a single value.
        is_export = are_exported(self.schema.names)
        self._row_bytes_max = ROW_BYTES_MAX if is_export else _PLAIN_ROW_BYTES_MAX
        self._columns: dict[int, Column] = {
            position: column
            for position, column in enumerate(self.schema.columns)
            # A column is needed if a wanted name is its own, or is a path into it.
            if wanted is None or any(f"{each}.".startswith(f"{column.name}.") for each in wanted)
        }
        # Columns are selected by index, because names may be duplicates or contain dots.
        self._leaves = [leaf for column in self._columns.values() for leaf in column.leaves]
        self._last_schema: tuple[list[int], Schema] = [], self.schema
        """A cache of the physical columns that were last read as dictionaries, and the resulting
        schema."""

    def cells(self, begin: int) -> Iterator[tuple[int, dict[str, Any] | str]]:
        """Skip ``begin`` rows, and then yield each row's number together with either its cells or
        the reason for rejecting it.

        The row counts in a damaged file may be wrong, so each group's count is limited by the
        file's total and by its columns' counts. Any contradiction is reported as one more rejected
        row.
        """
        metadata = self._file.metadata
        rows_before = 0
        claimed_total = 0
        damage = ""
        for index in range(metadata.num_row_groups):
            claimed = metadata.row_group(index).num_rows
            claimed_total += claimed
            row_count = max(0, claimed)
            if metadata.num_rows > 0:  # Some writers leave the file's total at 0.
                row_count = min(row_count, metadata.num_rows)
            leaves: list[Leaf] = []
            try:
                leaves = leaves_of(self._file, index)
            except _damage_errors() as error:
                damage = f"row group {index + 1} cannot be read: {_detail(error)}"
            if (value_count := contradiction(claimed, leaves)) is not None:
                row_count = min(row_count, max(leaf.value_count for leaf in leaves))
                damage = (
                    f"row group {index + 1} claims {claimed} rows, and one of its columns claims"
                    f" {value_count} values"
                )
            if rows_before + row_count > begin:
                skipped = max(0, begin - rows_before)
                rows = self._group_or_reasons(index, leaves, row_count, skipped)
                yield from map(self._indexed, count(rows_before + skipped), rows)
                _pyarrow().default_memory_pool().release_unused()
            rows_before += row_count
        if metadata.num_rows not in (0, claimed_total):
            damage = f"it claims {metadata.num_rows} rows, and its row groups claim {claimed_total}"
        if damage and rows_before >= begin:
            yield rows_before + 1, f"the file is damaged: {damage}"

    def _indexed(
        self, position: int, cells: dict[str, Any] | str
    ) -> tuple[int, dict[str, Any] | str]:
        """Return a row's number (counting from 1) and its cells, with the pandas index added as a
        cell."""
        index, name = self.schema.index, self.schema.index_name
        if index is not None and name is not None and isinstance(cells, dict):
            cells = {name: index.at(position), **cells}
        return position + 1, cells

    def _group_or_reasons(
        self, index: int, leaves: list[Leaf], row_count: int, skipped: int
    ) -> Iterator[dict[str, Any] | str]:
        """Yield the cells of each row in a row group, or the reason why the row cannot be read.

        The first ``skipped`` rows are left out. If more than `_LISTED_ROWS_MAX` rows are
        unreadable, they are reported as one item, because the group's row count may itself be
        corrupt.
        """
        remaining = row_count - skipped
        reason = f"row group {index + 1} is damaged: it ends early"
        if not leaves:
            reason = f"row group {index + 1} is damaged: its columns cannot be found"
        # The size of a group's only row is known, so a huge row is rejected without reading it.
        elif row_count == 1 and self._is_huge(leaves):
            reason = _TOO_LARGE
        else:
            try:
                with ExitStack() as files:
                    for cells in islice(self._group(files, index, leaves, skipped), remaining):
                        remaining -= 1
                        yield cells
            except _damage_errors() as error:
                reason = f"the rest of row group {index + 1} cannot be read: {_detail(error)}"
        if remaining > _LISTED_ROWS_MAX:
            yield f"{reason} (this stands for {remaining} rows)"
            return
        for _ in range(remaining):
            yield reason

    def _is_huge(self, leaves: list[Leaf]) -> bool:
        """Return whether the selected columns of a row group are far larger than the limit for one
        row."""
        return sum(leaves[at].size_bytes for at in self._leaves) > 2 * self._row_bytes_max

    def _group(
        self, files: ExitStack, index: int, leaves: list[Leaf], skipped: int
    ) -> Iterator[dict[str, Any] | str]:
        """Yield the rows of a row group. Its columns may be read in two sets with different batch
        sizes, which are joined here."""
        dictionaries = dictionary_leaves(leaves, self._leaves)

        def opened(unit: str) -> Any:
            return files.enter_context(_open(self._path, unit, self._file.metadata, dictionaries))

        last_dictionaries, schema = self._last_schema
        if dictionaries != last_dictionaries:
            schema = _schema(opened("ns"), self._layout)
            self._last_schema = dictionaries, schema
        # Old-style (INT96) timestamps overflow in nanoseconds, so they are read in both units.
        units = ("ns", "ms") if schema.has_int96 else ("ns",)
        parts = []
        for part in parts_of(self._columns, leaves, schema.dictionary_leaves):
            # Each set of columns opens the file separately, because pyarrow's batch size is a
            # setting of the open file.
            readers = [opened(unit).reader for unit in units]
            columns = [schema.columns[at] for at in part.columns]
            parts.append(self._part(readers, index, columns, part.batch_rows_max, skipped))
        if len(parts) == 1:
            yield from parts[0]
            return
        # Merging into this dict puts the cells in the file's order of columns. A string instead of
        # cells can only mean that the row is too large.
        in_order = dict.fromkeys(column.name for column in self._columns.values())
        for one, other in zip(*parts, strict=False):
            if isinstance(one, str) or isinstance(other, str):
                yield _TOO_LARGE
            else:
                yield {**in_order, **one, **other}

    def _part(
        self, readers: list[Any], index: int, columns: list[Column], rows_max: int, skipped: int
    ) -> Iterator[dict[str, Any] | str]:
        """Yield one set of columns for each row of a group, after the first ``skipped`` rows.

        A second reader, if there is one, reads INT96 timestamps in milliseconds.
        """
        from dyn_cli.files.parquet.cells import COPIES, memory_bytes

        leaves = [leaf for column in columns for leaf in column.leaves]
        streams = [each.iter_batches(1, [index], leaves, use_threads=False) for each in readers]
        # Take the next batch from each reader. With one reader, `coarse` is the same as `batch`.
        while batches := [each for stream in streams for each in islice(stream, 1)]:
            batch, coarse = batches[0], batches[-1]
            size_bytes = sum(map(memory_bytes, batch.columns))
            # The size of the next rows is unknown, so batches start small and grow.
            fitting = _BATCH_BYTES * len(batch) // max(1, size_bytes)
            for reader in readers:
                reader.set_batch_size(max(1, min(4 * len(batch), fitting, rows_max)))
            # Leave out the rows that an earlier run has imported.
            first = min(skipped, len(batch))
            skipped -= first
            if size_bytes <= _BATCH_BYTES:
                if first < len(batch):
                    yield from _converted(columns, batch, coarse)[first:]
                continue
            # The batch is too large to convert at once, so convert its rows one by one.
            for at in range(first, len(batch)):
                row = batch.slice(at, 1)
                if sum(map(memory_bytes, row.columns)) > COPIES * self._row_bytes_max:
                    yield _TOO_LARGE
                else:
                    yield _converted(columns, row, coarse.slice(at, 1))[0]
                del row
            del batches, batch, coarse  # Free them before the next batch is read.
            _pyarrow().default_memory_pool().release_unused()


def _converted(columns: list[Column], batch: Any, coarse: Any) -> list[dict[str, Any]]:
    """Convert a batch to one dict of cells per row.

    ``coarse`` is the same batch, read with INT96 timestamps in milliseconds.
    """
    if not columns:  # Only the pandas index was selected.
        return [{} for _ in range(len(batch))]
    names = [column.name for column in columns]
    arrays = zip(columns, batch.columns, coarse.columns, strict=True)
    cells = [column.convert(*both) for column, *both in arrays]
    return [dict(zip(names, row, strict=True)) for row in zip(*cells, strict=True)]


def _detail(error: Exception) -> str:
    return " ".join(str(error).split())[:200]


def _exported_row(number: int, cells: dict[str, Any]) -> SourceRow:
    """Decode a row of a file that `export` wrote, or return a rejected row with the reason.

    All its cells must be text or null, except that the key may be an integer.
    """
    not_text = [name for name, cell in cells.items() if not isinstance(cell, str | None)]
    try:
        are_others_text = all(name == "key" for name in not_text)
        if not (are_others_text and isinstance(cells["key"], str | int | None)):
            content: Saved | str = f"column {not_text[0]} of an export must have UTF-8 text"
        else:
            return SourceRow(number, number, b"", from_cells(cells))
    except UNREADABLE_ROW as error:
        content = str(error)
    shown = {name: cell[:1000] for name, cell in cells.items() if isinstance(cell, str)}
    return SourceRow(number, number, _encode(shown), content)


def _row(number: int, cells: dict[str, Any], timestamp_key: str) -> SourceRow:
    """Convert the cells of a Parquet row to a row for the import.

    ``timestamp_key`` is the name of the key column if that column holds timestamps, and otherwise
    empty.
    """
    flaws: list[Any] = []
    try:
        document = _encode(cells)
    except TypeError:
        # The row contains a `Flaw`, which marks a cell that JSON cannot represent.
        cells = _without_flaws(cells, flaws)
        document = _encode(cells)
    text = document[:_TEXT_BYTES_MAX]
    for flaw in flaws:
        # A flaw without a value to store in its place rejects the whole row.
        if flaw.substitute is None:
            return SourceRow(number, number, text, flaw.reason)
    if timestamp_key and (moment := cells.get(timestamp_key)):
        # Format a timestamp key as earlier releases did, so that importing the file again replaces
        # the same keys.
        cells[timestamp_key] = moment.replace("T", " ").replace("Z", "+00:00")
    loss = "; ".join(dict.fromkeys(flaw.reason for flaw in flaws))
    return SourceRow(number, number, text, Fields(cells, document), loss)


def _without_flaws(cell: Any, flaws: list[Any]) -> Any:
    """Return ``cell`` with each `Flaw` replaced by its substitute, and append the flaws to
    ``flaws``."""
    from dyn_cli.files.parquet.cells import Flaw

    def replaced(part: Any) -> Any:
        if isinstance(part, Flaw):
            flaws.append(part)
            return part.substitute
        if isinstance(part, dict):
            return {name: replaced(inner) for name, inner in part.items()}
        return [replaced(inner) for inner in part] if isinstance(part, list) else part

    return replaced(cell)


def write_rows(path: Path, rows: Iterable[Saved]) -> None:
    """Write exported keys to a new Parquet file, with the standard export columns."""
    pyarrow = _pyarrow()
    schema = pyarrow.schema([(name, pyarrow.string()) for name in COLUMNS])
    cells = map(to_cells, rows)
    with pyarrow.parquet.ParquetWriter(
        path, schema, compression="zstd", write_page_checksum=True
    ) as writer:
        while group := list(_group(cells)):
            columns = [
                pyarrow.array(column, pyarrow.string()) for column in zip(*group, strict=True)
            ]
            writer.write_table(pyarrow.table(columns, schema=schema))


def _group(cells: Iterator[tuple[str, ...]]) -> Iterator[tuple[str, ...]]:
    """Yield the next rows for one row group: up to 100,000 rows, or about `_GROUP_BYTES`."""
    size_bytes = 0
    for row in islice(cells, 100_000):
        yield row
        size_bytes += sum(map(len, row))
        if size_bytes >= _GROUP_BYTES:
            return
