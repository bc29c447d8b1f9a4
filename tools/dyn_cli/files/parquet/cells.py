"""Converts the columns of a Parquet file to values that JSON can represent.

pyarrow's own conversion of whole rows is not used, because its results depend on whether pandas is
installed, it drops fields with duplicate names, and one unusual cell fails a whole batch.

This module imports pyarrow, which is an optional dependency, so import it only when reading a
Parquet file.

A *converter* turns an Arrow array into a list of cells. It takes the array twice: ``array`` has
old-style INT96 timestamps in nanoseconds, and ``coarse`` has them in milliseconds. Only both
together give the exact time (see `Schema._unwrapped_ns`). For other types, the two are equal. A
*leaf* is one physical column, of which a nested column has several.
"""

from __future__ import annotations

import struct
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from math import isfinite, isnan
from typing import Any, NamedTuple
from uuid import UUID

from msgspec import Raw

from dyn_cli.files.parquet import iso_times
from dyn_cli.files.parquet.pandas_types import period_format, range_index

try:
    import pyarrow
    from pyarrow import types
except ModuleNotFoundError as error:
    raise ImportError("Parquet needs pyarrow: pip install pyarrow") from error

_UNIT_NS = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}
_WRAP = 2**64
_OBJECT_BYTES = 60
"""The approximate memory taken by one Python object and a reference to it."""
COPIES = 3
"""Number of copies of a cell that exist during conversion: as bytes, as text and as JSON."""
_INT96_FIXED_VERSION = 23
"""The first major version of Arrow that writes INT96 timestamps before 1970 correctly. Earlier
versions wrote them with a negative time of day."""
_PLAIN_EXTENSIONS = ("arrow.json", "arrow.uuid")
"""Arrow extension types whose stored values can be used without further conversion."""


class Flaw:
    """A placeholder for a cell, or part of a cell, that JSON cannot represent.

    It is deliberately not JSON-serializable. Encoding a row that contains a flaw therefore fails,
    so rows without flaws never have to be searched for them.
    """

    def __init__(self, reason: str, substitute: str | bytes | None) -> None:
        """``substitute`` is the value to store in place of the cell. If it is None, the row is
        rejected."""
        self.reason = reason
        self.substitute = substitute


class Column(NamedTuple):
    """A top-level column of a file."""

    name: str
    """The column's name, made unique within the file."""
    leaves: list[int]
    """The indexes of the physical (leaf) columns in which this column's data is stored."""
    convert: Callable[[Any, Any], list[Any]]
    """Converts an Arrow array of this column to a list of cells. The second argument is the same
    array, read with INT96 timestamps in milliseconds instead of nanoseconds."""


class Schema:
    """The columns of a Parquet file, with their converters and any peculiarities to report to the
    user."""

    def __init__(self, file: Any, *, is_text: bool) -> None:
        """Inspect the schema of an open pyarrow ``file``.

        If ``is_text`` is true, binary cells are read as UTF-8, and NaN is stored as text without
        being reported as a loss.
        """
        self._is_text = is_text
        self._leaves = [file.schema.column(index) for index in range(len(file.schema))]
        self._leaf_count = 0
        self._durations = _categorical_durations(file.metadata.metadata or {}, len(self._leaves))
        self._has_negative_int96 = _has_negative_int96(file.metadata.created_by or "")
        self.has_int96 = any(leaf.physical_type == "INT96" for leaf in self._leaves)
        self.dictionary_leaves: set[int] = set()
        """The indexes of the physical columns that pyarrow reads as dictionaries."""
        self.binary: list[str] = []
        """The paths of the columns and fields whose cells are bytes."""
        self.renamed: list[str] = []
        """The new paths of the columns and fields that had a duplicate name."""
        self.timestamps: list[str] = []
        """The paths of the columns and fields whose cells are timestamps."""
        self.unknown_types: list[str] = []
        """The path and type name of each column with an unknown extension type. Its cells are
        imported as their underlying storage values."""
        self.columns = self._fields(list(file.schema_arrow), "")
        self.names = [column.name for column in self.columns]
        """The column names, including the name of a pandas index."""
        try:
            self.index = range_index((file.metadata.metadata or {}).get(b"pandas", b"{}"))
            self.has_unreadable_index = False
        except ValueError:
            self.index, self.has_unreadable_index = None, True
        self.index_name = self._add_index(file.metadata)
        """The name of the column that is added for a pandas range index. None if the file has no
        such index, or if the index is unnamed or does not match the number of rows."""

    def _add_index(self, metadata: Any) -> str | None:
        """Add a column for a named pandas range index that matches the rows, and return its
        name."""
        if self.index is None or self.index.name is None:
            return None
        groups = (metadata.row_group(at) for at in range(metadata.num_row_groups))
        if not self.index.fits(sum(max(0, group.num_rows) for group in groups)):
            return None
        # Number the name if a column already has it.
        *_, name = _unique([*self.names, str(self.index.name)])
        if name != str(self.index.name):
            self.renamed.append(name)
        self.names.insert(0, name)
        return name

    def _fields(self, fields: list[Any], prefix: str) -> list[Column]:
        """Return a `Column` for each Arrow field. ``prefix`` is the path of the enclosing
        struct."""
        columns = []
        for field, name in zip(fields, _unique([each.name for each in fields]), strict=True):
            if name != field.name:
                self.renamed.append(prefix + name)
            # `_field` advances `_leaf_count` past the field's physical columns.
            first = self._leaf_count
            convert = self._field(field, prefix + name)
            columns.append(Column(name, list(range(first, self._leaf_count)), convert))
        return columns

    def _field(self, field: Any, path: str) -> Callable[[Any, Any], list[Any]]:
        """Return the function that converts a field's arrays, taking any extension type into
        account."""
        convert = self._converter(field.type, path)
        name, metadata = _extension_of(field)
        if not name or name in _PLAIN_EXTENSIONS:
            return convert
        # These extension types are stored as integers. Each function gives an integer its meaning.
        meanings: dict[str, Callable[[int], object] | None] = {
            "pandas.period": period_format(metadata),
            "arrow.bool8": bool,
        }
        is_integer = types.is_integer(getattr(field.type, "storage_type", field.type))
        if (meaning := meanings.get(name)) is None or not is_integer:
            self.unknown_types.append(f"{path} ({name[:80]})")
            return convert
        return lambda *both: [None if cell is None else meaning(cell) for cell in convert(*both)]

    def _converter(self, kind: Any, path: str) -> Callable[[Any, Any], list[Any]]:
        """Return a function like `Column.convert` for arrays of the Arrow type ``kind``.

        Types must be visited in the order of the schema, because this counts the physical columns.
        """
        if isinstance(kind, pyarrow.BaseExtensionType):
            inner = self._converter(kind.storage_type, path)
            return lambda array, coarse: inner(array.storage, coarse.storage)
        if types.is_dictionary(kind):
            self.dictionary_leaves.add(self._leaf_count)
            inner = self._converter(kind.value_type, path)
            return lambda array, _: _look_up(inner, array)
        if types.is_struct(kind):
            fields = self._fields(list(kind), f"{path}.")
            return lambda array, coarse: _structs(fields, array, coarse)
        if types.is_map(kind):
            # Convert a map to a list of pairs, which preserves non-string and duplicate keys.
            pair = [self._field(each, f"{path}[]") for each in (kind.key_field, kind.item_field)]
            return lambda array, coarse: _lists(lambda *both: _pairs(pair, *both), array, coarse)
        if kind.num_fields:  # Any kind of list.
            inner = self._field(kind.value_field, f"{path}[]")
            return lambda array, coarse: _lists(inner, array, coarse)
        # The type is not nested, so it is the next physical column.
        leaf = self._leaves[self._leaf_count]
        # pyarrow reads a dictionary of durations as integers, so restore its real type.
        if types.is_int64(kind):
            kind = self._durations.get(self._leaf_count, kind)
        self._leaf_count += 1
        if types.is_timestamp(kind):
            self.timestamps.append(path)
            return self._timestamps(kind, is_int96=leaf.physical_type == "INT96")
        stored_as, convert = self._scalar(kind, leaf.logical_type.type, path)
        if convert is None:
            return lambda array, _: array.to_pylist()
        return lambda array, _: [
            None if cell is None else convert(cell) for cell in array.view(stored_as).to_pylist()
        ]

    def _scalar(
        self, kind: Any, logical_type: str, path: str
    ) -> tuple[Any, Callable[[Any], Any] | None]:
        """Return the Arrow type as which to read the cells, and the function that converts each
        cell. The function is None if no conversion is needed."""
        if types.is_floating(kind):
            # A 16-bit float is read as its bits, and decoded by `_half`.
            if kind.bit_width == 16:
                return pyarrow.uint16(), lambda bits: self._number(_half(bits), path)
            return kind, lambda number: number if isfinite(number) else self._number(number, path)
        if types.is_decimal(kind):
            # Write the digits as a JSON number, because a float could round them.
            return kind, lambda number: Raw(format(number, "f").encode())
        if types.is_temporal(kind):
            return _integer_type(kind), _temporal(kind, path)
        if types.is_integer(kind) or types.is_boolean(kind) or types.is_null(kind):
            return kind, None
        if logical_type == "UUID":
            return kind, lambda data: str(UUID(bytes=data))
        if logical_type in ("STRING", "ENUM", "JSON"):
            # Read as bytes, because pyarrow fails on the first cell that is not UTF-8.
            binary = getattr(pyarrow, str(kind).replace("string", "binary"))()
            broken = Flaw(f"column {path} has text that is not UTF-8", None)
            return binary, lambda data: _decoded(data, lambda: broken)
        if self._is_text:
            reason = f"column {path} has bytes that are not UTF-8; JSON has them as base64"
            return kind, lambda data: _decoded(data, lambda: Flaw(reason, data))
        self.binary.append(path)
        return kind, None

    def _number(self, number: float, path: str) -> float | str | Flaw:
        """Return a finite number unchanged. NaN and Infinity become text, or a `Flaw` with that
        text."""
        if isfinite(number):
            return number
        sign = "-" if number < 0 else ""
        text = "NaN" if isnan(number) else f"{sign}Infinity"
        if self._is_text:
            return text
        return Flaw(
            f"column {path} has NaN or Infinity, which JSON has no number for; it is stored as"
            " text (--text accepts this)",
            text,
        )

    def _timestamps(self, kind: Any, *, is_int96: bool) -> Callable[[Any, Any], list[Any]]:
        """Return a converter that formats timestamps of the Arrow type ``kind`` as ISO 8601."""
        zone = iso_times.zone_named(kind.tz) if kind.tz else None
        unit_ns = _UNIT_NS[kind.unit]

        def convert(array: Any, coarse: Any) -> list[str | None]:
            counts = array.view(pyarrow.int64()).to_pylist()
            if is_int96:
                counts = map(self._unwrapped_ns, counts, coarse.view(pyarrow.int64()).to_pylist())
            return [
                None if count is None else iso_times.timestamp_text(count * unit_ns, zone)
                for count in counts
            ]

        return convert

    def _unwrapped_ns(self, wrapped_ns: int | None, coarse_ms: int) -> int | None:
        """Return the exact nanoseconds of an INT96 timestamp, by combining two readings of it.

        pyarrow's reading in nanoseconds silently wraps around outside the years 1677 to 2262, and
        its reading in milliseconds lacks the last digits.
        """
        if wrapped_ns is None:
            return None
        # Each wrap shifts the nanoseconds by 2**64, so the readings' difference counts the wraps.
        difference_ns = coarse_ms * _UNIT_NS["ms"] - wrapped_ns
        wraps = (difference_ns + _WRAP // 2) // _WRAP  # Rounded to the nearest whole number.
        if self._has_negative_int96 and wraps == 1 and wrapped_ns < 0:
            # Old versions of Arrow wrote times before 1970 with a negative time of day. For those,
            # the reading in milliseconds is the wrong one.
            return wrapped_ns
        return wrapped_ns + wraps * _WRAP


def _extension_of(field: Any) -> tuple[str, bytes]:
    """Return the name and parameters of a field's extension type, or empty values if it has none.

    Unless a library has registered the type, pyarrow leaves both in the field's metadata.
    """
    kind, metadata = field.type, field.metadata or {}
    if isinstance(kind, pyarrow.ExtensionType):
        return kind.extension_name, kind.__arrow_ext_serialize__()
    if isinstance(kind, pyarrow.BaseExtensionType):
        return kind.extension_name, b""
    name = metadata.get(b"ARROW:extension:name", b"").decode(errors="replace")
    return name, metadata.get(b"ARROW:extension:metadata", b"")


def _categorical_durations(metadata: dict[bytes, bytes], leaf_count: int) -> dict[int, Any]:
    """Return the type of each physical column that was written as a dictionary of durations.

    pyarrow reads such a column as integers. Only the writer's schema has its type and unit.
    """
    try:
        written = pyarrow.ipc.read_schema(pyarrow.py_buffer(b64decode(metadata[b"ARROW:schema"])))
    except KeyError, ValueError, OSError, pyarrow.ArrowException:
        return {}
    leaves = [leaf for field in written for leaf in _leaf_types(field.type)]
    if len(leaves) != leaf_count:
        return {}
    return {
        at: kind.value_type
        for at, kind in enumerate(leaves)
        if types.is_dictionary(kind) and types.is_duration(kind.value_type)
    }


def _leaf_types(kind: Any) -> list[Any]:
    kind = getattr(kind, "storage_type", kind)
    fields = (kind.field(at) for at in range(kind.num_fields))
    return [leaf for field in fields for leaf in _leaf_types(field.type)] or [kind]


def _has_negative_int96(created_by: str) -> bool:
    """Return whether the file's writer gave INT96 times before 1970 a negative time of day."""
    writer, _, version = created_by.partition(" version ")
    major = version.partition(".")[0]
    return writer.startswith("parquet-cpp") and not (
        major.isdecimal() and int(major) >= _INT96_FIXED_VERSION
    )


def _unique(names: list[str]) -> Iterator[str]:
    """Yield the names, appending ``_2``, ``_3`` and so on to duplicates."""
    taken, counts = set(names), dict.fromkeys(names, 0)
    for name in names:
        counts[name] += 1
        if counts[name] == 1:
            yield name
            continue
        while (numbered := f"{name}_{counts[name]}") in taken:
            counts[name] += 1
        taken.add(numbered)
        yield numbered


def _integer_type(kind: Any) -> Any:
    return pyarrow.int32() if kind.bit_width == 32 else pyarrow.int64()


def _temporal(kind: Any, path: str) -> Callable[[int], str | Flaw]:
    """Return a function that formats a stored date, duration or time of day as ISO 8601."""
    if types.is_date32(kind):
        return iso_times.date_text
    if types.is_date64(kind):
        return lambda count: iso_times.date_text(count * _UNIT_NS["ms"] // iso_times.DAY_NS)
    unit_ns = _UNIT_NS[kind.unit]
    if types.is_duration(kind):
        return lambda count: iso_times.duration_text(count * unit_ns)
    invalid = Flaw(f"column {path} has a time of day outside 00:00 to 24:00", None)
    return lambda count: (
        iso_times.time_text(count * unit_ns)
        if 0 <= count * unit_ns <= iso_times.DAY_NS
        else invalid
    )


def _half(bits: int) -> float:
    """Decode a 16-bit float from its bits."""
    return float(struct.unpack("<e", bits.to_bytes(2, "little"))[0])


def _decoded(data: bytes, flaw: Callable[[], Flaw]) -> str | Flaw:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return flaw()


# --- nested columns -------------------------------------------------------------------------------


def _look_up(convert: Callable[[Any, Any], list[Any]], array: Any) -> list[Any]:
    """Convert a dictionary-encoded array. Each entry that is in use is converted only once, so that
    repeated cells share memory."""
    # With an empty dictionary, all cells are null. The indices cannot be used to show that, because
    # inside a null struct they are arbitrary.
    if not len(array.dictionary):
        return [None] * len(array)
    used = array.indices.unique()
    entries = array.dictionary.take(used)
    cells = dict(zip(used.to_pylist(), convert(entries, entries), strict=True))
    return [cells[index] for index in array.indices.to_pylist()]


def _structs(fields: list[Column], array: Any, coarse: Any) -> list[Any]:
    names = [field.name for field in fields]
    cells = [each.convert(array.field(at), coarse.field(at)) for at, each in enumerate(fields)]
    rows = (dict(zip(names, row, strict=True)) for row in zip(*cells, strict=True))
    return _with_nulls(array, rows)


def _pairs(pair: Iterable[Callable[[Any, Any], list[Any]]], array: Any, coarse: Any) -> list[Any]:
    cells = [convert(array.field(at), coarse.field(at)) for at, convert in enumerate(pair)]
    return [list(each) for each in zip(*cells, strict=True)]


def _lists(convert: Callable[[Any, Any], list[Any]], array: Any, coarse: Any) -> list[Any]:
    """Convert an array of lists: convert all their items at once, and then slice the result."""
    spans = _spans(array)
    # `items` starts with the first item of the first list, so shift the spans by its index.
    first = spans[0][0] if spans else 0
    items = convert(_items(array, spans), _items(coarse, spans))
    return _with_nulls(array, (items[start - first : stop - first] for start, stop in spans))


def _spans(array: Any) -> list[tuple[int, int]]:
    """Return the start and stop index of each list's items in ``array.values``."""
    if types.is_fixed_size_list(array.type):
        size = array.type.list_size
        return [
            (at * size, (at + 1) * size) for at in range(array.offset, array.offset + len(array))
        ]
    offsets = array.offsets.to_pylist()
    if hasattr(array, "sizes"):  # A list view.
        sizes = array.sizes.to_pylist()
        return [(start, start + size) for start, size in zip(offsets, sizes, strict=True)]
    return list(pairwise(offsets))


def _items(array: Any, spans: list[tuple[int, int]]) -> Any:
    return array.values[spans[0][0] : spans[-1][1]] if spans else array.values[:0]


def _with_nulls(array: Any, cells: Iterable[Any]) -> list[Any]:
    if not array.null_count:
        return list(cells)
    are_valid = array.is_valid().to_pylist()
    return [cell if is_valid else None for cell, is_valid in zip(cells, are_valid, strict=True)]


def _expanded_bytes(array: Any) -> int:
    """Return the size that a dictionary-encoded array would have if every cell were a separate
    copy, as it is in JSON."""
    entries = array.dictionary
    if not len(entries):
        return 0
    # For other types of entries, multiply each entry's size by the number of its uses.
    if not (types.is_string(entries.type) or types.is_binary(entries.type)):
        used, counts = array.indices.drop_null().value_counts().flatten()
        pairs = zip(used.to_pylist(), counts.to_pylist(), strict=True)
        return sum(int(entries.slice(at, 1).nbytes) * count for at, count in pairs)
    # Buffer 1 holds the offsets at which the entries start, and each entry stops where the next one
    # starts. Look up both offsets for every cell, so that no text is copied.
    starts, stops = (
        pyarrow.Array.from_buffers(
            pyarrow.int32(), len(entries), [None, entries.buffers()[1]], offset=entries.offset + at
        ).take(array.indices)
        for at in (0, 1)
    )
    return int((stops.sum().as_py() or 0) - (starts.sum().as_py() or 0))


def memory_bytes(array: Any) -> int:
    """Estimate the memory that the cells of an array take once they are converted."""
    kind = array.type
    if isinstance(kind, pyarrow.BaseExtensionType):
        return memory_bytes(array.storage)
    own_bytes = len(array) * _OBJECT_BYTES
    if types.is_dictionary(kind):
        return own_bytes + COPIES * _expanded_bytes(array)
    if types.is_struct(kind):
        fields = (array.field(at) for at in range(kind.num_fields))
        # A struct becomes a dict, which is larger than most objects.
        return 3 * own_bytes + sum(map(memory_bytes, fields))
    # Any kind of list or map.
    if kind.num_fields:
        return own_bytes + memory_bytes(_items(array, _spans(array)))
    return own_bytes + COPIES * int(array.nbytes)
