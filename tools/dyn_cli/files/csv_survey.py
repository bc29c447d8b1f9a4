"""Reads a whole CSV file before the import, to decide its quoting and the types of its columns.

Files with tabs or bars often have no quoting, so that a quote at the start of a cell is a part of
the text. If such a file makes little sense with quoting, it is read a second time without.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import BinaryIO

from msgspec.structs import replace

from dyn_cli.files.csv_file import NULL, complete_records
from dyn_cli.files.csv_layout import CsvLayout, CsvOptions
from dyn_cli.files.csv_numbers import NumberFinder
from dyn_cli.files.csv_records import CsvRecord, Quoting

_BLOCK_ROWS = 512
_BLOCK_BYTES = 256 * 1024
"""Rows are examined in blocks of at most `_BLOCK_ROWS` rows, or about this many bytes."""
_ALWAYS_QUOTED = ",;"
"""Delimiters that are so common in text that their files always use quoting."""
_ESCAPED_TEXT = re.compile(rb"[^\\]*+(?:\\[\\Nbfnrtv][^\\]*+)*+")
"""Text in which each backslash starts an escape that PostgreSQL writes."""


@dataclass
class _Survey:
    """The result of reading all rows with one kind of quoting. A line of 0 means none."""

    quoting: Quoting
    numbers: NumberFinder
    width: int
    """The number of columns up to the last one that has a name or a value."""
    broken: int = 0
    """The number of rows that would be rejected."""
    quoted: int = 0
    """The number of rows with well-formed quoted cells."""
    stray: int = 0
    """The number of rows with a quote that a CSV writer would not have written."""
    hiding_line: int = 0
    """The first row with a quoted cell that looks like further rows."""
    backslash_line: int = 0
    has_null: bool = False
    has_other_backslash: bool = False
    """Whether a backslash starts no escape."""
    has_padding: bool = False


def survey(
    open_rows: Callable[[], BinaryIO], layout: CsvLayout, options: CsvOptions, guesses: list[str]
) -> CsvLayout:
    """Complete ``layout``, and add each guess to ``guesses``.

    ``open_rows`` opens the file at its first row.
    """

    def read_with(quoting: Quoting) -> _Survey:
        with open_rows() as stream:
            dialect = replace(layout.dialect, quoting=quoting)
            return _read(stream, replace(layout, dialect=dialect), options)

    found = read_with(layout.dialect.quoting)
    if options.quoting is None:
        if not (layout.dialect.delimiter in _ALWAYS_QUOTED or layout.has_quoted_header):
            found = _choose_quoting(found, read_with, options, guesses)
        if found.hiding_line:
            guesses.append(
                f"one quoted cell from line {found.hiding_line} on, though its lines look like rows"
                " (--quoting)"
            )
    if found.has_padding:
        guesses.append("cells without the NUL bytes at their end")
    numbers, decimal = ([], ".") if options.is_text else found.numbers.decide(guesses)
    return replace(
        layout,
        dialect=replace(layout.dialect, quoting=found.quoting),
        columns=layout.columns[: found.width],
        numbers=numbers,
        decimal=decimal,
    )


def _choose_quoting(
    quoted: _Survey,
    read_with: Callable[[Quoting], _Survey],
    options: CsvOptions,
    guesses: list[str],
) -> _Survey:
    """Return the survey of the quoting that fits best."""
    may_be_escaped = bool(quoted.backslash_line) and not quoted.has_other_backslash
    # Without \N or a missing header, C:\new is as likely as a line break from PostgreSQL.
    if may_be_escaped and (quoted.has_null or options.columns):
        escaped = read_with("backslash")
        if escaped.broken <= quoted.broken and not escaped.has_other_backslash:
            guesses.append("backslash escapes and \\N as null, as psql writes them (--quoting)")
            return escaped
    if may_be_escaped or quoted.has_null:
        guesses.append(f"backslashes as text, as in line {quoted.backslash_line} (--quoting)")
    if quoted.stray and quoted.stray >= quoted.quoted:
        literal = read_with("none")
        if literal.broken <= quoted.broken:
            guesses.append("quotes as text (--quoting)")
            return literal
    if quoted.quoted:
        guesses.append("cells without the quotes around them (--quoting)")
    return quoted


def _read(stream: BinaryIO, layout: CsvLayout, options: CsvOptions) -> _Survey:
    delimiter = layout.dialect.delimiter
    numbers = NumberFinder(layout.columns, options.key, delimiter, options.decimal)
    found = _Survey(layout.dialect.quoting, numbers, layout.cells_min)
    quoted_cell = re.compile(rb'(?:^|%b) ?"' % re.escape(delimiter.encode()))
    rows: list[list[bytes]] = []
    lines: list[int] = []
    block_start = layout.begin
    for record in complete_records(stream, layout, layout.begin, layout.line, is_exported=False):
        if record.has(b"\\"):
            _add_backslashes(found, record)
        if record.hides_rows or record.has(b'"'):
            if record.fault or record.hides_rows or not quoted_cell.search(record.text):
                found.stray += 1
            else:
                found.quoted += 1
        if record.fault:
            found.broken += 1
            continue
        cells = record.cells
        if record.hides_rows:
            found.hiding_line = found.hiding_line or record.line
        if record.was_padded:
            found.has_padding = True
        if any(cells[found.width :]):
            found.width = max(number for number, cell in enumerate(cells, 1) if cell)
        if found.quoting == "backslash" and NULL in cells:
            cells = [b"" if cell == NULL else cell for cell in cells]
        if not options.is_text:
            rows.append(cells)
            lines.append(record.line)
            # Padding a short row to many columns takes memory too.
            size_bytes = max(record.end - block_start, len(rows) * len(cells))
            if len(rows) >= _BLOCK_ROWS or size_bytes >= _BLOCK_BYTES:
                numbers.add(rows, lines)
                rows, lines, block_start = [], [], record.end
        del record, cells  # They may be large.
    numbers.add(rows, lines)
    return found


def _add_backslashes(found: _Survey, record: CsvRecord) -> None:
    found.backslash_line = found.backslash_line or record.line
    found.has_null = found.has_null or NULL in record.cells
    if not all(map(_ESCAPED_TEXT.fullmatch, record.cells or [record.text])):
        found.has_other_backslash = True
