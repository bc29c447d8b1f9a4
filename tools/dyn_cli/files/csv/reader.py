"""Reads the rows of a CSV file whose layout is known."""

from __future__ import annotations

import codecs
import io
import re
from bisect import bisect_left
from collections.abc import Iterator
from json.encoder import encode_basestring
from typing import BinaryIO

import msgspec
from msgspec import Raw

from dyn_cli.files.csv.layout import CsvLayout
from dyn_cli.files.csv.numbers import as_json
from dyn_cli.files.csv.records import CsvRecord, RecordReader
from dyn_cli.files.rows import Fields, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, from_cells
from dyn_cli.files.stream import ROW_BYTES_MAX
from dyn_cli.framework.output import counted
from dynamo_py.config import VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest

NULL = b"\\N"
"""The marker for a missing value in a file with backslash escapes."""
_PIECE_BYTES = 256 * 1024
"""Rows larger than this are converted in pieces of this size, to limit memory use."""
_ESCAPE = re.compile(rb"\\(?:([0-7]{1,3})|x([0-9a-fA-F]{1,2})|(.))", re.S)
_ESCAPED = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t", b"v": b"\v"}
_encode = msgspec.json.Encoder().encode
_members = msgspec.json.Decoder(dict[str, Raw]).decode


def read_rows(
    stream: BinaryIO, layout: CsvLayout, begin: int, line: int, *, is_exported: bool
) -> Iterator[SourceRow]:
    """Yield the rows of ``stream``, which must be positioned at the offset ``begin``.

    ``line`` is the line number at that offset.
    """

    def row_of(record: CsvRecord) -> SourceRow:
        content = record.fault or _content(record.cells, layout, is_exported=is_exported)
        return SourceRow(record.end, record.line, record.text, content)

    # Unlike a loop, `map` keeps no reference to a large record while it reads the next one.
    return map(row_of, complete_records(stream, layout, begin, line, is_exported=is_exported))


def complete_records(
    stream: BinaryIO, layout: CsvLayout, begin: int, line: int, *, is_exported: bool
) -> Iterator[CsvRecord]:
    """Yield the non-blank records, after checking their number of cells against the header.

    Each record either has ``fault`` set or has one cell per column, except that it may omit unnamed
    columns at the end.
    """
    width = len(layout.columns)
    widths = range(layout.cells_min, width + 1)
    # In a file that `export` wrote, NUL bytes are part of the values.
    keeps_nul = layout.is_exported

    def completed(record: CsvRecord) -> CsvRecord | None:
        cells = record.cells
        if record.fault:
            return record
        if record.has(b"\0") and not keeps_nul and any(c.endswith(b"\0") for c in cells):
            # Programs with fixed-width columns pad cells with NUL bytes.
            cells = [cell.rstrip(b"\0") for cell in cells]
            record = record._replace(cells=cells, was_padded=True)
        if not any(map(bytes.strip, cells)):
            return None
        # Surplus cells are tolerated if they are empty, as after a trailing delimiter.
        if len(cells) < layout.cells_min or (len(cells) > width and any(cells[width:])):
            fault = f"it has {counted(len(cells), 'cell')}, and the header has {width}"
            return record._replace(cells=[], fault=fault)
        del cells[width:]
        return record

    reader = RecordReader(
        stream, layout.dialect, begin, line, widths=widths, is_exported=is_exported
    )
    return filter(None, map(completed, reader))


def _content(cells: list[bytes], layout: CsvLayout, *, is_exported: bool) -> Saved | Fields | str:
    """Parse a row's cells. If the row is invalid, return the reason as a string."""
    try:
        if is_exported:
            return from_cells(dict(zip(layout.columns, cells, strict=False)))
        return _fields(cells, layout)
    except UnicodeDecodeError:
        return "it has bytes that are no text in UTF-8: name its encoding with --encoding"
    except UNREADABLE_ROW as error:
        return str(error)


def _fields(cells: list[bytes], layout: CsvLayout) -> Fields:
    """Convert a row's cells to a JSON object, in which numeric columns are numbers or null."""
    nulls = []
    if layout.dialect.quoting == "backslash":
        nulls = [at for at, cell in enumerate(cells) if cell == NULL]
        cells[:] = [_unescaped(cell) if b"\\" in cell else cell for cell in cells]
    names, numbers = layout.columns, layout.numbers
    if len(cells) < len(names):  # The row omits unnamed columns at its end.
        names = names[: len(cells)]
        numbers = numbers[: bisect_left(numbers, len(cells))]
    # The cells that do not become strings, by index.
    typed = {at: Raw(as_json(cells[at], layout.decimal)) if cells[at] else None for at in numbers}
    typed.update(dict.fromkeys(nulls, None))
    if sum(map(len, cells)) > _PIECE_BYTES:
        document = _large_document(cells, typed, names)
        return Fields(_members(document), document)
    values: dict[str, Raw | str | None]
    values = dict(zip(names, map(bytes.decode, cells), strict=True))
    for at, value in typed.items():
        values[names[at]] = value
    return Fields(values, _encode(values))


def _unescaped(cell: bytes) -> bytes:
    """Decode the escapes of PostgreSQL's text format."""
    plain, at = bytearray(), 0  # `re.sub` would keep an object for each escape.
    for escape in _ESCAPE.finditer(cell):
        octal, hexadecimal, letter = escape.groups()
        plain += cell[at : escape.start()]
        if letter:
            plain += _ESCAPED.get(letter, letter)
        else:
            plain.append(int(octal, 8) & 0xFF if octal else int(hexadecimal, 16))
        at = escape.end()
    plain += cell[at:]
    return bytes(plain)


def _large_document(cells: list[bytes], typed: dict[int, Raw | None], names: list[str]) -> bytes:
    """Encode a large row as a JSON object, without ever decoding a whole cell to `str`.

    To save memory, each item of ``cells`` is cleared once it has been written.
    """
    document = io.BytesIO()
    for at, name in enumerate(names):
        cell, cells[at] = cells[at], b""
        document.write(b"%b%b:" % (b"," if at else b"{", _encode(name)))
        if at in typed:
            document.write(_encode(typed[at]))
            continue
        if len(cell) > VALUE_BYTES_MAX:
            raise InvalidRequest(
                f"a value has at most {VALUE_BYTES_MAX} bytes; this one has {len(cell)}"
            )
        pieces = (cell[start : start + _PIECE_BYTES] for start in range(0, len(cell), _PIECE_BYTES))
        document.write(b'"')
        for piece in codecs.iterdecode(pieces, "utf-8"):
            # Escape the piece for JSON, and drop the quotes that this adds around it.
            document.write(encode_basestring(piece)[1:-1].encode())
            if document.tell() > ROW_BYTES_MAX:
                raise InvalidRequest(f"as JSON, the row is larger than {ROW_BYTES_MAX} bytes")
        document.write(b'"')
    document.write(b"}")
    return document.getvalue()
