"""Reads CSV as spreadsheets and people write it, and writes it as RFC 4180 has it.

What a file means is found out once (`find_layout`), by all of its rows: a column has numbers only
if each of its cells is one.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import BinaryIO, NamedTuple
from unicodedata import normalize

import msgspec
from msgspec import Raw

from dyn_cli.failures import Refused
from dyn_cli.files.rows import Fields, SourceRow
from dyn_cli.files.saved import COLUMNS, UNREADABLE_ROW, Saved, are_exported, from_cells, to_cells
from dyn_cli.files.stream import ROW_BYTES_MAX
from dyn_cli.output import counted

DELIMITERS = ",;\t|"
PLAIN_BYTES = 1024 * 1024
"""A longer row without quotes is only split: `csv` takes four bytes for each character."""
_LOOKED_AT = 200
"""So many rows say what separates columns, and which row is the header."""
_CHECKED_AT_ONCE = 512
_NUMBERS = {
    ".": re.compile(r"(?:-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?)?", re.A),
    ",": re.compile(r"(?:-?(?:0|[1-9]\d*)(?:,\d+)?(?:[eE][+-]?\d+)?)?", re.A),
}
"""Numbers as JSON has them, with either decimal mark; or an empty cell."""
_ALMOST_A_NUMBER = re.compile(
    r"[^\w\s]?\s?(?!0\d)(?:\d{1,3}(?:[., '\u2019]\d{3})+|\d+)(?:[.,]\d+)?\s?[^\w\s]?"
)
"""With thousands, a currency, a percent sign, or a minus that is elsewhere or another character."""
_SEPARATOR = re.compile(rb'"?sep=(.)"?[,;\t]*\r?\n', re.I)
"""The first line by which Excel is told what separates columns."""
_encode = msgspec.json.Encoder().encode

csv.field_size_limit(ROW_BYTES_MAX)


class CsvLayout(msgspec.Struct):
    """How the rows of a file are to be read."""

    delimiter: str
    columns: list[str]
    begin: int
    """Where the first row after the header begins."""
    line: int
    """The line of that."""
    header_line: int = 0
    """That of the header, where other rows come before it."""
    has_spaces: bool = False
    """Whether a space follows each delimiter."""
    numbers: list[int] = []
    """The columns that have numbers throughout."""
    decimal: str = "."

    @property
    def is_exported(self) -> bool:
        """Whether the file has the columns that `export` writes."""
        return are_exported(self.columns)


class _Line(NamedTuple):
    """A row before its cells have a meaning."""

    end: int
    line: int
    text: bytes
    cells: list[str]
    fault: str


def _cells_of(
    stream: BinaryIO,
    delimiter: str,
    *,
    has_spaces: bool = False,
    begin: int,
    line: int,
) -> Iterator[_Line]:
    """The rows from a place on. ``stream`` stands there."""
    taken: list[bytes] = []
    again: deque[bytes] = deque()
    plain: list[bytes] = []

    def lines() -> Iterator[str]:
        size_bytes = 0
        while raw := again.popleft() if again else stream.readline():
            size_bytes = size_bytes + len(raw) if taken else len(raw)
            if size_bytes > ROW_BYTES_MAX:
                again.appendleft(raw)
                return
            if len(raw) > PLAIN_BYTES and not (taken or has_spaces or b'"' in raw):
                plain.append(raw)
                return
            taken.append(raw)
            yield raw.decode("utf-8", "surrogateescape")

    while True:
        reader = csv.reader(lines(), delimiter=delimiter, strict=True, skipinitialspace=has_spaces)
        fault = ""
        try:
            for cells in reader:
                begin += sum(map(len, taken))
                yield _Line(begin, line, b"".join(taken), cells, "")
                line += len(taken)
                taken.clear()
            if plain:
                text = plain.pop()
                begin += len(text)
                cells = text.decode("utf-8", "surrogateescape").rstrip("\r\n").split(delimiter)
                yield _Line(begin, line, text, cells, "")
                line += 1
                continue
            if not taken:
                return
        except csv.Error as error:
            fault = str(error)
        if fault.startswith("unexpected end"):
            fault = "a quote is opened and never closed"
        first, *rest = taken
        again.extendleft(reversed(rest))  # They may be rows of their own.
        taken.clear()
        begin += len(first)
        yield _Line(begin, line, first, [], fault)
        line += 1


# --- finding out what a file means ----------------------------------------------------------------


def find_layout(sample: bytes, delimiter: str | None, key: str | None) -> CsvLayout:
    """How to read a file that begins with ``sample``; ``key`` names a column that is wanted.

    Raises `Refused` where there is no row.
    """
    said = _SEPARATOR.match(sample)
    begin = said.end() if said else 0
    if said and delimiter is None:
        delimiter = said[1].decode("latin-1")

    def rows_by(delimiter: str) -> list[_Line]:
        lines = _cells_of(io.BytesIO(sample[begin:]), delimiter, begin=begin, line=1 + bool(begin))
        return list(islice((row for row in lines if any(row.cells)), _LOOKED_AT))

    if delimiter is None:
        delimiter = max(DELIMITERS, key=lambda each: _evenness(rows_by(each)))
    rows = rows_by(delimiter)
    if not rows:
        raise Refused("there is no row in it: nothing was imported")
    header = _header_of(rows, key)
    has_spaces = len(header.cells) > 1 and all(cell[:1] == " " for cell in header.cells[1:])
    cells = header.cells
    if has_spaces:  # Quotes that follow a space mean something, too.
        text = io.BytesIO(header.text)
        cells = next(_cells_of(text, delimiter, has_spaces=True, begin=0, line=0)).cells
    return CsvLayout(
        delimiter,
        _named(cells),
        header.end,
        header.line + header.text.count(b"\n"),
        0 if header is rows[0] else header.line,
        has_spaces=has_spaces,
    )


def _evenness(rows: list[_Line]) -> tuple[int, int]:
    """How many rows have the usual number of cells, if that is several; the earliest counts."""
    width, count = _usual_width(rows) if rows else (0, 0)
    if width < 2:
        return 0, 0
    return count, -next(at for at, row in enumerate(rows) if len(row.cells) == width)


def _usual_width(rows: list[_Line]) -> tuple[int, int]:
    return max(Counter(len(row.cells) for row in rows).items(), key=lambda each: each[::-1])


def _header_of(rows: list[_Line], key: str | None) -> _Line:
    """The first row that has the column ``key``, else the first that looks like no title."""
    for row in rows:
        if key is not None and key in map(str.strip, row.cells):
            return row
    width, _ = _usual_width(rows)
    full = (row for row in rows if sum(map(bool, row.cells)) > width / 2 and len(row.cells) > 1)
    return next(full, rows[0])


def _named(cells: Sequence[str]) -> list[str]:
    """The names of the columns, each another one. Empty ones at the end are no columns."""
    names: list[str] = []
    for number, cell in enumerate(cells, 1):
        name = cell.strip().strip("\ufeff") or f"column_{number}"
        names.append(name if name not in names else f"{name}_{number}")
    while len(names) > 1 and not cells[len(names) - 1].strip():
        names.pop()
    return names


def find_numbers(stream: BinaryIO, layout: CsvLayout, decimal: str | None) -> list[str]:
    """Note in ``layout`` which columns have numbers in all rows. ``stream`` stands at the first.

    Returns which other columns look as if they had numbers, each with the cell that is none.
    """
    patterns = [each for each in (".", ",") if decimal in (None, each)]
    if layout.delimiter == "," and decimal is None:
        patterns = ["."]  # With a comma a cell would have to be in quotes, as thousands are.
    possible = {mark: set(range(len(layout.columns))) for mark in patterns}
    seen: set[int] = set()
    texts: dict[int, str] = {}
    rows = _rows(stream, layout, line=layout.line)
    width = len(layout.columns)
    while block := list(islice(rows, _CHECKED_AT_ONCE)):
        block = [row for row in block if len(row.cells) == width]
        by_column = list(zip(*(row.cells for row in block), strict=True))
        before = set().union(*possible.values()) if by_column else set()
        for mark, columns in possible.items():
            match = _NUMBERS[mark].fullmatch
            for at in [at for at in columns if by_column and not all(map(match, by_column[at]))]:
                columns.remove(at)
        left = set().union(*possible.values())
        for at in before - left:
            if (row := _surprising_text(by_column[at], patterns, had_numbers=at in seen)) >= 0:
                texts[at] = f"since line {block[row].line} has {by_column[at][row].strip()[:40]}"
        seen.update(at for at in left - seen if by_column and any(by_column[at]))
        if not left:
            break
    with_comma = possible.get(",", set()) - possible.get(".", set())
    layout.decimal = "," if with_comma & seen else "."
    layout.numbers = sorted(possible.get(layout.decimal, set()) & seen)
    for at in set().union(*possible.values()) & seen - set(layout.numbers):
        texts[at] = "since it has decimal points"
    return [f"{layout.columns[at]} as text, {why}" for at, why in sorted(texts.items())]


def _surprising_text(cells: Sequence[str], marks: list[str], *, had_numbers: bool) -> int:
    """The first cell that keeps a column from being numbers; -1 where nobody expects any."""
    are_numbers = max(
        ([bool(_NUMBERS[mark].fullmatch(c)) for c in cells] for mark in marks), key=sum
    )
    first = are_numbers.index(False)
    text = normalize("NFKC", cells[first]).strip()
    if text.isdecimal() and text[0] == "0":
        return -1  # As in postal codes.
    filled = sum(map(bool, cells))
    is_rare = 2 * are_numbers.count(False) <= filled
    return first if had_numbers or is_rare or _ALMOST_A_NUMBER.fullmatch(text) else -1


# --- reading --------------------------------------------------------------------------------------


def _rows(stream: BinaryIO, layout: CsvLayout, begin: int = 0, line: int = 0) -> Iterator[_Line]:
    """The rows that are not blank, without cells beyond the last column if these are empty."""
    width = len(layout.columns)
    for row in _cells_of(
        stream, layout.delimiter, has_spaces=layout.has_spaces, begin=begin, line=line
    ):
        cells = row.cells
        if len(cells) > width and not any(cells[width:]):
            del cells[width:]
        if (
            b"\0" in row.text and not layout.is_exported
        ):  # Programs with columns of a fixed width leave them.
            cells[:] = [cell.rstrip("\0") for cell in cells]
        if row.fault or any(map(str.strip, cells)):
            yield row


def read_rows(
    stream: BinaryIO, layout: CsvLayout, begin: int, line: int, *, is_exported: bool
) -> Iterator[SourceRow]:
    """The rows from a place on, at which ``stream`` stands."""
    columns, numbers = layout.columns, layout.numbers
    for end, number, text, cells, fault in _rows(stream, layout, begin, line):
        if not fault and len(cells) != len(columns):
            fault = f"it has {counted(len(cells), 'cell')}, and the header has {len(columns)}"
        if fault:
            yield SourceRow(end, number, text, fault)
            continue
        try:
            if is_exported:
                yield SourceRow(
                    end, number, text, from_cells(dict(zip(columns, cells, strict=True)))
                )
                continue
            values: dict[str, Raw | str | None] = dict(zip(columns, cells, strict=True))
            for at in numbers:
                cell = cells[at]
                values[columns[at]] = Raw(cell.replace(",", ".").encode()) if cell else None
            yield SourceRow(end, number, text, Fields(values, _encode(values)))
        except UnicodeEncodeError:
            yield SourceRow(end, number, text, "it has bytes that are no text in UTF-8")
        except UNREADABLE_ROW as error:
            yield SourceRow(end, number, text, str(error))


# --- writing --------------------------------------------------------------------------------------


def header() -> bytes:
    """The first line of an exported file."""
    return _line(COLUMNS)


def row_of(saved: Saved) -> bytes:
    """A key as a row."""
    return _line(to_cells(saved))


def _line(cells: Sequence[str]) -> bytes:
    text = io.StringIO()
    csv.writer(text).writerow(cells)
    return text.getvalue().encode()
