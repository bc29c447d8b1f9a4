"""Reads a whole CSV file before the import, to determine its quoting style and column types.

Files delimited by tabs or vertical bars often use no quoting, so a quote at the start of a cell is
just text. If such a file does not parse well with quoting, it is read a second time without
quoting.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import BinaryIO

from msgspec.structs import replace

from dyn_cli.files.csv.layout import CsvLayout, CsvOptions
from dyn_cli.files.csv.numbers import NumberFinder
from dyn_cli.files.csv.reader import NULL, complete_records
from dyn_cli.files.csv.records import CsvRecord, Quoting
from dyn_cli.framework.failures import Refused
from dynamo_py.config import KEY_BYTES_MAX

_BLOCK_ROWS = 512
_BLOCK_BYTES = 256 * 1024
"""Rows are examined in blocks of at most `_BLOCK_ROWS` rows or about this many bytes."""
_ALWAYS_QUOTED = ",;"
"""Delimiters that are so common in text that files which use them are assumed to use quoting."""
_ESCAPED_TEXT = rb"[^\\]*+(?:\\(?:[\\Nbfnrtv]|%b)[^\\]*+)*+"
"""A pattern for text in which every backslash starts an escape that PostgreSQL writes. ``%b`` is a
placeholder for the delimiter."""
_KEYS_REMEMBERED = 10_000
"""Maximum number of keys that are remembered in order to detect duplicates."""
_TOTALS_NOTED_MAX = 5
"""Maximum number of rows of totals that are reported."""
_TOTALS_LABEL = re.compile(
    rb"\W{0,4}(?:(?:grand|overall|sub)[ -]?)?"
    rb"(?:tota(?:l|ls|le|al)|sum|summe|gesamt(?:summe|ergebnis)?|zwischensumme|average)"
    rb"(?: general| g\xc3\xa9n\xc3\xa9ral| ?\([^()]{0,30}\))?\W{0,4}",
    re.I,
)
"""Matches the first cell of a row of totals, such as ``Grand Total`` or ``Total (3 rows):``."""
_IDENTIFIER = re.compile(rb"[0-9@]")


@dataclass
class _Keys:
    """Statistics about the keys that result from reading a file with one quoting style."""

    kinds: set[str] = field(default_factory=set)
    hashes: set[int] = field(default_factory=set)
    repeated: int = 0
    empty: int = 0
    is_sorted: bool = True
    last: bytes = b""

    def add(self, key: bytes) -> None:
        """Update the statistics with the next key. An "id" is a key with a digit or an ``@``."""
        if not key.strip():
            self.empty += 1
            return
        if key.isdigit():
            self.kinds.add("number")
        else:
            self.kinds.add("id" if _IDENTIFIER.search(key) else "word")
        # Keys may be sorted as numbers, where shorter means smaller, or as text.
        self.is_sorted &= (len(self.last), self.last) <= (len(key), key) or self.last <= key
        self.last = key[:KEY_BYTES_MAX]
        if hash(key) in self.hashes:
            self.repeated += 1
        elif len(self.hashes) < _KEYS_REMEMBERED:
            self.hashes.add(hash(key))

    def are_plausible_superset_of(self, fewer: _Keys) -> bool:
        """Return whether the additional keys, compared with ``fewer``, look like real keys.

        They do if they add no duplicates, keep a sorted file sorted, and are of the same kinds as
        the others. Plain words are not distinctive enough to count.
        """
        is_alike = self.kinds == fewer.kinds and "word" not in self.kinds
        keeps_order = self.is_sorted or not fewer.is_sorted
        return is_alike and self.repeated <= fewer.repeated and keeps_order


@dataclass
class _Survey:
    """Statistics from reading all rows with one quoting style. A line number of 0 means "no such
    line"."""

    quoting: Quoting
    numbers: NumberFinder
    width: int
    """The number of columns, up to and including the last column that has a name or a value."""
    keys: _Keys = field(default_factory=_Keys)
    rows: int = 0
    broken: int = 0
    """The number of rows that cannot be split into the expected columns."""
    quoted: int = 0
    """The number of rows with well-formed quoted cells."""
    doubled: int = 0
    """The number of rows with a doubled quote inside a quoted cell, which only a real CSV writer
    produces."""
    hiding: int = 0
    """The number of rows with a multi-line quoted cell that looks like separate rows."""
    stray: int = 0
    """The number of rows with a quote that a CSV writer would not have written."""
    hiding_line: int = 0
    """The line number of the first row that counts as ``hiding``."""
    backslash_line: int = 0
    has_null: bool = False
    has_escaped_delimiter: bool = False
    has_other_backslash: bool = False
    """Whether the file has a backslash that does not start a PostgreSQL escape."""
    has_padding: bool = False
    totals: list[tuple[int, str]] = field(default_factory=list)

    @property
    def rejected(self) -> int:
        return self.broken + self.keys.empty


def survey(
    open_rows: Callable[[], BinaryIO], layout: CsvLayout, options: CsvOptions, guesses: list[str]
) -> CsvLayout:
    """Read all rows, and return ``layout`` with the quoting style and numeric columns filled in.

    ``open_rows`` opens the file at its first data row. A description of each guess is appended to
    ``guesses``.
    """

    def read_with(quoting: Quoting) -> _Survey:
        with open_rows() as stream:
            dialect = replace(layout.dialect, quoting=quoting)
            return _read(stream, replace(layout, dialect=dialect), options)

    stats = read_with(layout.dialect.quoting)
    if options.quoting is None:
        # A comma or semicolon as the delimiter, or a quoted header, implies double quotes.
        if not (layout.dialect.delimiter in _ALWAYS_QUOTED or layout.has_quoted_header):
            stats = _choose_quoting(stats, read_with, options, guesses)
        # Tell the user about a quoted cell whose lines may really be separate rows.
        if stats.hiding_line:
            guesses.append(
                f"one quoted cell from line {stats.hiding_line} on, though its lines look like rows"
                " (--quoting)"
            )
    if stats.has_padding:
        guesses.append("cells without the NUL bytes at their end")
    numbers, decimal = ([], ".") if options.is_text else stats.numbers.decide(guesses)
    return replace(
        layout,
        dialect=replace(layout.dialect, quoting=stats.quoting),
        columns=layout.columns[: stats.width],
        numbers=numbers,
        decimal=decimal,
        totals=stats.totals,
    )


def _choose_quoting(
    quoted: _Survey,
    read_with: Callable[[Quoting], _Survey],
    options: CsvOptions,
    guesses: list[str],
) -> _Survey:
    """Choose the quoting style that fits the file best, and return the statistics for that
    style.

    ``quoted`` has the statistics from reading the file with double quotes. The alternatives are
    psql's backslash escapes, and no quoting. ``read_with`` reads the whole file again, so each
    alternative is tried only if there are signs of it.
    """
    # Only a real CSV writer doubles a quote inside a quoted cell.
    is_quoting_proven = quoted.doubled >= max(quoted.stray, 1)
    may_be_escaped = bool(quoted.backslash_line) and not quoted.has_other_backslash
    # Text such as C:\new could be a path or an escaped line break. Assume PostgreSQL output only if
    # the file has no header, or contains \N and has a row without a quoted cell. psql never adds
    # quotes, but some of its cells may have their own.
    looks_like_psql = options.columns or (quoted.has_null and quoted.quoted < quoted.rows)
    has_signs_of_escapes = looks_like_psql or quoted.has_escaped_delimiter
    if may_be_escaped and has_signs_of_escapes and not is_quoting_proven:
        escaped = read_with("backslash")
        # Prefer escapes if they break fewer rows, or as few in a file that looks like psql output.
        is_better = escaped.broken < quoted.broken
        is_as_good = escaped.broken == quoted.broken and escaped.width <= quoted.width
        fits = is_better or (is_as_good and looks_like_psql)
        if fits and not escaped.has_other_backslash:
            guesses.append("backslash escapes and \\N as null, as psql writes them (--quoting)")
            return escaped
    if may_be_escaped or quoted.has_null:
        guesses.append(f"backslashes as text, as in line {quoted.backslash_line} (--quoting)")
    # These rows have a misplaced quote, or a multi-line cell that looks like swallowed rows.
    doubtful_rows = quoted.stray + quoted.hiding
    if not is_quoting_proven and doubtful_rows >= max(quoted.quoted, 1):
        literal = read_with("none")
        # A file without stray quotes is valid quoted CSV, so only its keys can be evidence against
        # quoting.
        if literal.rejected <= quoted.rejected:
            if quoted.stray:
                guesses.append("quotes as text (--quoting)")
                return literal
            if quoted.hiding and literal.keys.are_plausible_superset_of(quoted.keys):
                raise Refused(
                    f"line {quoted.hiding_line} starts either one quoted cell with several lines,"
                    " or rows between two stray quotes: add --quoting double or --quoting none"
                )
    if quoted.quoted:
        guesses.append("cells without the quotes around them (--quoting)")
    return quoted


def _read(stream: BinaryIO, layout: CsvLayout, options: CsvOptions) -> _Survey:
    """Read all rows with the quoting style of ``layout``, and return their statistics."""
    delimiter = layout.dialect.delimiter
    numbers = NumberFinder(layout.columns, options.key, delimiter, options.decimal)
    stats = _Survey(layout.dialect.quoting, numbers, layout.cells_min)
    quoted_cell = re.compile(rb'(?:^|%b) ?"' % re.escape(delimiter.encode()))
    doubled_quote = re.compile(quoted_cell.pattern + rb'[^"]*+""')
    escaped_text = re.compile(_ESCAPED_TEXT % re.escape(delimiter.encode()))
    # The keys are only evidence for choosing the quoting, which these delimiters do not need.
    key_at = None if delimiter in _ALWAYS_QUOTED else options.key_index(layout.columns)
    rows: list[list[bytes]] = []
    lines: list[int] = []
    block_start = layout.begin
    for record in complete_records(stream, layout, layout.begin, layout.line, is_exported=False):
        stats.rows += 1
        if record.has(b"\\"):
            _add_backslashes(stats, record, escaped_text)
            stats.has_escaped_delimiter |= b"\\" + delimiter.encode() in record.text
        if record.hides_rows or record.has(b'"'):
            _add_quotes(stats, record, quoted_cell, doubled_quote)
        if record.fault:
            stats.broken += 1
            continue
        cells = record.cells
        label = cells[0] or next(filter(None, cells))
        if _TOTALS_LABEL.fullmatch(label) and len(stats.totals) < _TOTALS_NOTED_MAX:
            stats.totals.append((record.line, label.decode(errors="replace").strip()))
        if key_at is not None:
            stats.keys.add(cells[key_at] if key_at < len(cells) else b"")
        if record.hides_rows:
            stats.hiding_line = stats.hiding_line or record.line
        if record.was_padded:
            stats.has_padding = True
        # An unnamed column at the end counts only if some row has a value in it.
        if any(cells[stats.width :]):
            stats.width = max(number for number, cell in enumerate(cells, 1) if cell)
        if stats.quoting == "backslash" and NULL in cells:
            cells = [b"" if cell == NULL else cell for cell in cells]
        if not options.is_text:
            rows.append(cells)
            lines.append(record.line)
            if len(rows) >= _BLOCK_ROWS or record.end - block_start >= _BLOCK_BYTES:
                numbers.add(rows, lines)
                rows, lines, block_start = [], [], record.end
        del record, cells, label  # Free a large row before reading the next.
    numbers.add(rows, lines)
    return stats


def _add_quotes(
    stats: _Survey,
    record: CsvRecord,
    quoted_cell: re.Pattern[bytes],
    doubled_quote: re.Pattern[bytes],
) -> None:
    """Count a record that contains a quote as evidence for or against quoting.

    ``quoted_cell`` matches a quote at the start of a cell, and ``doubled_quote`` matches a doubled
    quote inside such a cell. A quote that is anywhere else, or in a malformed record, is *stray*.
    """
    if record.fault or not (record.hides_rows or quoted_cell.search(record.text)):
        stats.stray += 1
        return
    if record.hides_rows:
        stats.hiding += 1
    else:
        stats.quoted += 1
    if b'""' in record.text and doubled_quote.search(record.text):
        stats.doubled += 1


def _add_backslashes(stats: _Survey, record: CsvRecord, escaped_text: re.Pattern[bytes]) -> None:
    """Count a record that contains a backslash as evidence for or against psql's escapes."""
    stats.backslash_line = stats.backslash_line or record.line
    stats.has_null = stats.has_null or NULL in record.cells
    # A large record keeps only the start of its text, so check its cells instead.
    is_excerpt = sum(map(len, record.cells)) > len(record.text)
    if not all(map(escaped_text.fullmatch, record.cells if is_excerpt else [record.text])):
        stats.has_other_backslash = True
