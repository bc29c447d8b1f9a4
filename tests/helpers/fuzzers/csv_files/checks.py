"""Property checks for the CSV reader. Each check raises `Violation` if a property fails.

``wishes`` are the import options that a user gives. *Guesses* are the reader's messages about the
options that it has detected itself.

A *plan* is the reader's description of a file: its encoding, dialect and columns. A row's
``content`` is `Fields` for an ordinary row, `Saved` for a row that `dyn-cli export` wrote, and a
string with the reason for a rejected row. A row's ``end`` is the offset at which reading can
resume.
"""

from __future__ import annotations

import csv
import io
import json
import re
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

import msgspec

from dyn_cli.files.csv import export as csv_export
from dyn_cli.files.csv.layout import CsvLayout
from dyn_cli.files.plans import ImportOptions, ReadingPlan, delimiter_of, find_plan, read_plan
from dyn_cli.files.rows import Fields, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, values_of
from dyn_cli.files.stream import open_text
from dyn_cli.framework.failures import Refused
from fuzzers.csv_files.tables import Cell, GeneratedTable
from fuzzers.file_checks import Violation

_RESUMES_MAX = 4
"""Maximum number of positions in each file at which resuming is tested."""
_FORMULA = re.compile(r"[\t\r]|[\s\0]*[-=+@\uff1d]")
"""Matches the start of a cell that a spreadsheet may run as a formula."""
_NEGATIVE = re.compile(r"-[\d.]+")


class Reading(NamedTuple):
    """The result of reading a whole file."""

    plan: ReadingPlan
    guesses: list[str]
    rows: list[SourceRow]

    @property
    def layout(self) -> CsvLayout:
        assert self.plan.layout is not None
        return self.plan.layout

    @property
    def documents(self) -> list[dict[str, Cell]]:
        contents = (row.content for row in self.rows)
        return [json.loads(each.document) for each in contents if isinstance(each, Fields)]

    @property
    def rejected(self) -> list[SourceRow]:
        return [row for row in self.rows if isinstance(row.content, str)]


def _require(condition: object, message: str) -> None:
    if not condition:
        raise Violation(message)


def check_file(path: Path, wishes: ImportOptions, random: Random) -> Reading:
    """Read any small file, and check the properties that need no knowledge of its content.

    Raises `Refused` if the reader refuses the file.
    """
    plan, guesses = find_plan(path, wishes._replace(format="csv"))
    reading = Reading(plan, guesses, list(read_plan(path, plan, end=0, line=1)))
    _check_coverage(path, reading)
    for row in reading.rows:
        if isinstance(row.content, Fields):
            _check_cells(row.text, row.content, reading.layout)
        elif isinstance(row.content, Saved):
            for codec in (None, "json", "cbor"):
                with suppress(*UNREADABLE_ROW):  # Any other error is a crash.
                    values_of(row.content, codec)
    # Resuming after any row must give the remaining rows, even with a plan that was saved as JSON.
    saved_plan = msgspec.json.decode(msgspec.json.encode(plan), type=ReadingPlan)
    for at in random.sample(range(len(reading.rows)), min(_RESUMES_MAX, len(reading.rows))):
        end = reading.rows[at].end
        assert isinstance(end, int)
        again = [
            (row.end, row.text, row.content) for row in read_plan(path, saved_plan, end, line=1)
        ]
        expected = [(row.end, row.text, row.content) for row in reading.rows[at + 1 :]]
        _require(again == expected, f"resuming at offset {end} gives other rows")
    return reading


def _check_coverage(path: Path, reading: Reading) -> None:
    """Check that every byte after the header belongs to exactly one row, or to a blank line."""
    with open_text(path, reading.plan.encoding) as stream:
        text = stream.read()
    # The reader skips lines that have only spaces, NUL bytes, quotes and delimiters.
    blank = b' \t\r\n\v\f\0"' + reading.layout.dialect.delimiter.encode()
    covered_to = reading.layout.begin
    for row in reading.rows:
        assert isinstance(row.end, int)
        start = row.end - len(row.text)
        _require(
            start >= covered_to and text[start : row.end] == row.text,
            f"line {row.line} is misplaced",
        )
        _require(
            not text[covered_to:start].strip(blank), f"text before line {row.line} is in no row"
        )
        _require(row.line == text.count(b"\n", 0, start) + 1, f"line {row.line} is miscounted")
        covered_to = row.end
    _require(not text[covered_to:].strip(blank), "the end of the file is in no row")


def _check_cells(text: bytes, fields: Fields, layout: CsvLayout) -> None:
    """Check that a stored row has the same cells as Python's `csv` module finds in its text."""
    dialect = layout.dialect
    # Keep the numbers as text, so that they can be compared with the cells digit by digit.
    stored = list(json.loads(fields.document, parse_int=str, parse_float=str).values())
    # Python's `csv` module does not decode escapes such as \N, so there is nothing to compare with.
    if dialect.quoting == "backslash":
        return
    reader = csv.reader(
        [text.decode()],
        delimiter=dialect.delimiter,
        skipinitialspace=dialect.has_spaces,
        quoting=csv.QUOTE_MINIMAL if dialect.quoting == "double" else csv.QUOTE_NONE,
    )
    # The reader removes NUL bytes that pad a cell, except in exports, where they are data.
    cells = [cell if layout.is_exported else cell.rstrip("\0") for cell in next(reader)]
    # Write the cells of numeric columns as JSON does: "1.250,5" becomes "1250.5".
    for at in layout.numbers:
        if at < len(cells):
            whole, mark, fraction = cells[at].partition(layout.decimal)
            point = "." if mark else ""
            if mark and whole in ("", "-"):
                whole += "0"
            cells[at] = re.sub("[.,]", "", whole) + point + fraction
    # Missing, null and empty cells all count as equal.
    width = max(len(cells), len(stored))
    expected = cells + [""] * (width - len(cells))
    found = [cell or "" for cell in stored] + [""] * (width - len(stored))
    _require(found == expected, f"{text!r} is stored as {fields.document!r}")


def check_table(path: Path, table: GeneratedTable, random: Random) -> None:
    """Check a generated table twice: with all options given, and with only those that it needs.

    In the second pass, the reader detects the other options itself.
    """
    path.write_bytes(table.data)  # The fuzzer saves this file if a check fails.
    # The reader takes a hint about the delimiter from the file's suffix.
    path = path.with_name(f"table{table.suffix}")
    path.write_bytes(table.data)
    for wishes in (table.explicit, table.needed):
        try:
            reading = check_file(path, wishes, random)
        except Refused as refusal:
            # A truncated gzip file must be refused. Any other refusal must name an option that
            # helps. It is allowed only for a damaged table or during detection, and never for an
            # ordinary table.
            if table.damage != "cut gzip":
                _require("--" in str(refusal), f"the refusal names no option: {refusal}")
                _require(table.damage or wishes is table.needed, f"needless refusal: {refusal}")
                _require(not table.is_ordinary, f"refused: {refusal}")
            continue
        _require(table.damage != "cut gzip", "a truncated file is accepted")
        _check_rows(table, reading, is_explicit=wishes is table.explicit)


def _check_rows(table: GeneratedTable, reading: Reading, *, is_explicit: bool) -> None:
    """Check that each intact row is stored as written, rejected, or covered by a reported guess."""
    documents = reading.documents
    guesses = " ".join(reading.guesses)
    # An intact table must be read exactly if it is ordinary, or if no option had to be guessed.
    if table.is_ordinary or (is_explicit and table.damage is None):
        _require(documents == table.rows and not reading.rejected, "an intact table is changed")
        return
    if not is_explicit and _has_reported_other_style(table, reading):
        return
    by_key = {each.get("id"): each for each in documents}
    for row in table.rows:
        key = str(row["id"])
        if key in table.damaged:
            continue
        # A missing row must have been rejected, or have become part of a cell of another row.
        if key not in by_key:
            is_rejected = any(key.encode() in each.text for each in reading.rejected)
            # Two stray quotes can form a valid cell. Only automatic detection warns about this.
            may_be_in_cell = is_explicit or "--quoting" in guesses or bool(reading.rejected)
            is_in_cell = may_be_in_cell and any(key in str(each) for each in documents)
            _require(table.damage, f"row {key} of an intact table is not stored")
            _require(is_rejected or is_in_cell, f"row {key} is neither stored nor rejected")
            continue
        if reading.rejected and any("\n" in str(cell) for cell in row.values()):
            continue  # A stray quote in an earlier row may have taken the first lines of this one.
        for name, cell in row.items():
            found = by_key[key].get(name)
            # A number may also be stored as its original text, or be changed if a guess names its
            # column.
            is_as_written = found == str(cell).replace(".", table.style.decimal)
            is_reported = not isinstance(cell, str) and name in guesses
            _require(found == cell or is_as_written or is_reported, f"{cell!r} became {found!r}")


def _has_reported_other_style(table: GeneratedTable, reading: Reading) -> bool:
    """Return whether detection chose the wrong style, but named the option that corrects it."""
    guesses, dialect = " ".join(reading.guesses), reading.layout.dialect
    encoding = reading.plan.encoding.name
    return (
        # Compare only the start of the name, so that "utf-16-be" matches "utf-16".
        (not encoding.startswith(table.style.encoding[:6]) and "--encoding" in guesses)
        or (dialect.delimiter != table.style.delimiter and "--delimiter" in guesses)
        or (dialect.quoting != table.style.quoting and "--quoting" in guesses)
    )


def exported(keys: list[Saved], delimiter: str = ",") -> bytes:
    """Return the CSV export of these keys."""
    rows = (csv_export.row_of(saved, delimiter) for saved in keys)
    return csv_export.header(delimiter) + b"".join(rows)


def check_export(path: Path, keys: list[Saved], random: Random) -> None:
    """Check that an export has no spreadsheet formula, and imports unchanged without guesses."""
    delimiter = delimiter_of(path) or ","
    path.write_bytes(data := exported(keys, delimiter))
    for cells in csv.reader(io.StringIO(data.decode(), newline=""), delimiter=delimiter):
        for cell in cells:
            # A negative number starts like a formula, but is harmless.
            _require(not _FORMULA.match(cell) or _NEGATIVE.fullmatch(cell), f"formula: {cell!r}")
    reading = check_file(path, ImportOptions(), random)
    _require(not reading.guesses, f"an export needs guesses: {reading.guesses}")
    _require([row.content for row in reading.rows] == keys, "an export imports differently")
