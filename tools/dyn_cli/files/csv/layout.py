"""Detects the delimiter and the header of a CSV file from its first rows.

A *title* is a line above the header, such as a report's name, that is not part of the table. A
*label* is a title with the shape "label, value", such as ``Customer,Acme``. A cell counts as *data*
if it is unlikely to be a column name: a number, a date, an email address, NULL or a UUID.

The string ``key`` is the name of the key column, from ``--key``. Finding that name in a row is the
main evidence that the row is the header. A row's ``fault`` is set if it cannot be split into
cells.
"""

from __future__ import annotations

import io
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import BinaryIO, Literal, NamedTuple

import msgspec

from dyn_cli.files.csv.records import CsvRecord, Dialect, Quoting, RecordReader
from dyn_cli.files.saved import are_exported
from dyn_cli.files.stream import SAMPLE_BYTES, read_line
from dyn_cli.framework.failures import Refused
from dyn_cli.framework.output import counted

DELIMITERS = ",;\t|"
HEADER_BYTES_MAX = 1024 * 1024
"""Maximum combined size of the header and any title lines above it."""
NO_HEADER_ADVICE = "If the file has no header, name its columns with --columns A,B,C"
_ROWS_COMPARED = 200
"""Maximum number of rows that are examined to detect the delimiter and the header."""
_SEPARATOR = re.compile(rb'"?sep=([\t !#-~])"?[,;\t]*\r?\n', re.I)
"""Matches a first line such as ``sep=;``, which declares the delimiter for Excel."""
_DATA = re.compile(rb"[-+]?\.?\d[\d.,:/ T+-]*|\S[^\s@]*+@\S+\.\w++|\\N|[0-9a-f-]{32,36}")
"""Matches cells that are data rather than column names: numbers, dates, email addresses, NULL and
UUIDs."""
_LABELS_MAX = 20
"""Maximum number of rows in a block that may be labels, if another header follows the block."""
_LABELS_BETWEEN_MAX = 2
"""Maximum number of rows between a label and the header that repeats it. More may be a table."""
_COMMENT = re.compile(rb"#(?!\d)")
"""Matches the start of a comment line. A ``#`` before a digit is data, such as the order number
``#1001``."""
_TITLE_BYTES_MAX = 100
"""Maximum number of bytes of a skipped title line that are shown to the user."""
_NUMBER = re.compile(rb"[-+]?(?:\d+(?:[.,]\d+)?|\.\d+)")
_TOTAL = re.compile(rb"(?:grand |sub)?totals?|sum|summe|gesamt|average|mean", re.I)
"""Matches the label of a row of totals, which spreadsheets often have above the header."""
_SORT_LABEL = re.compile(rb"\W*(?:sorted|grouped) by\W", re.I)
"""Matches the start of a title that mentions columns, such as ``Sorted by,id``."""
_TITLE_ROWS_MAX = 2
"""Maximum number of lines that are taken for titles although they resemble the table's rows."""
_ALIKE_SHARE_MIN = 0.75
"""Share of the lines above the header that must resemble the table's rows to count as such."""
_UNFIT = (0,)
"""The lowest score of `_fitness`, for a delimiter that produces no table."""
_DELIMITER_NAMES = {"\t": "tabs", ",": "commas"}


class CsvOptions(NamedTuple):
    """The user's choices for a CSV file. None means that the setting is detected."""

    key: str
    delimiter: str | None
    quoting: Quoting | None
    decimal: str | None
    is_text: bool
    columns: Sequence[str] | None
    header_line: int | None
    suffix_delimiter: str | None
    """The delimiter that the file's extension suggests."""

    def key_index(self, columns: Sequence[str]) -> int | None:
        """Return the index of the key column, or None if ``columns`` does not contain it.

        If the key combines several columns, this is the index of the first.
        """
        names = (self.key, *self.key.split(","))
        return next((columns.index(name) for name in names if name in columns), None)


class CsvLayout(msgspec.Struct):
    """Everything that is needed to read the rows of a CSV file: its syntax, columns and column
    types."""

    dialect: Dialect
    columns: list[str]
    cells_min: int
    """Minimum number of cells in a row. Any further columns are unnamed, so a row may omit them."""
    begin: int
    """The offset of the first row after the header."""
    line: int
    """The line number at the offset ``begin``."""
    has_quoted_header: bool = False
    numbers: list[int] = []
    """The indexes of the numeric columns, in which every cell is a number or empty."""
    decimal: str = "."
    skipped: list[tuple[int, str]] = []
    """The line number and an excerpt of each non-blank line that is skipped above a detected
    header."""
    totals: list[tuple[int, str]] = []
    """The line number and the label of the first few rows that look like totals."""

    @property
    def is_exported(self) -> bool:
        """Whether the file has the columns that `export` writes."""
        return are_exported(self.columns[: self.cells_min])


def find_layout(stream: BinaryIO, options: CsvOptions, guesses: list[str]) -> CsvLayout:
    """Detect the layout of the CSV file in ``stream``, and append a description of each guess to
    ``guesses``.

    Raises `Refused` if the header is missing or ambiguous.
    """
    begin, line = 0, 1
    # Skip to --header-line. `begin` is the offset of the line with the number `line`.
    while line < (options.header_line or 1):
        _, size_bytes = read_line(stream, bytes_max=0)
        if not size_bytes:
            break
        begin += size_bytes
        line += 1
    sample = stream.read(HEADER_BYTES_MAX + 1)
    delimiters = options.delimiter or DELIMITERS
    is_cut = len(sample) > HEADER_BYTES_MAX
    # A first line such as "sep=;" declares the delimiter, and is not part of the table.
    if declared := _SEPARATOR.match(sample):
        delimiters = options.delimiter or declared[1].decode()
        sample = sample[declared.end() :]
        begin += declared.end()
        line += 1

    # Parse the sample with each candidate delimiter, and take the one with the best score.
    dialects = [Dialect(each, options.quoting or "double") for each in delimiters]
    rows_by_dialect = {each: _first_rows(sample, each, begin, line) for each in dialects}
    fitness = {each: _fitness(rows_by_dialect[each], each.delimiter, options) for each in dialects}
    dialect = max(dialects, key=fitness.__getitem__)
    fitting = [each for each in dialects if fitness[each] > _UNFIT]
    if options.columns and len(options.columns) > 1 and fitting:
        tied = {
            each: rows_by_dialect[each] for each in dialects if fitness[each] == fitness[dialect]
        }
        dialect = _break_tie(tied, options.columns, options)
    rows = rows_by_dialect[dialect]
    if not rows:
        raise Refused("there is no row in it: nothing was imported")

    if options.columns is not None:
        layout = _without_header(rows, dialect, options.columns, begin, line, guesses)
    else:
        cut_at = begin + len(sample) if is_cut else None
        layout = _with_header(rows, dialect, options, cut_at, guesses)

    # If two delimiters fit and there is no header to confirm the choice, report it as a guess.
    has_rival = options.columns and len(fitting) > 1
    is_own_export = layout.is_exported and dialect.delimiter == options.suffix_delimiter
    is_expected = dialect.delimiter == "," or is_own_export
    if options.delimiter is None and (has_rival or not is_expected):
        name = _DELIMITER_NAMES.get(dialect.delimiter, dialect.delimiter)
        guesses.append(f"columns separated by {name} (--delimiter)")
    return layout


def _first_rows(sample: bytes, dialect: Dialect, begin: int, line: int) -> list[CsvRecord]:
    """Return the first rows of ``sample`` that are not blank."""

    def rows() -> Iterator[CsvRecord]:
        for count, row in enumerate(
            RecordReader(io.BytesIO(sample), dialect, begin, line, widths=None)
        ):
            if row.fault or any(map(bytes.strip, row.cells)):
                yield row
            # Stop after `SAMPLE_BYTES`, but read at least three rows, however large they are.
            if count >= 2 and row.end - begin > SAMPLE_BYTES:
                return

    return list(islice(rows(), _ROWS_COMPARED))


def _fitness(rows: list[CsvRecord], delimiter: str, options: CsvOptions) -> tuple[int, ...]:
    """Score a candidate delimiter by how well the ``rows`` that it produces form a table.

    Scores compare as tuples, and higher is better. With ``--columns``, the score is the number of
    rows with that many cells. Otherwise it starts with 2 if a row names the key column, and with 1
    if the rows at least have several columns. The further items break ties.
    """
    if options.columns is not None:
        # A malformed row has no cells, so its delimiters are counted instead.
        widths = (len(row.cells) or row.text.count(delimiter.encode()) + 1 for row in rows)
        return (sum(width == len(options.columns) for width in widths),)
    width, usual_rows = _usual_width(rows)
    if headers := _possible_headers([row for row in rows if len(row.cells) > 1], options.key):
        header = headers[0]
        # A title line may also contain the key's name between delimiters, so check that this
        # delimiter also splits the row below.
        below = [row for row in rows if row.line > header.line]
        splits_rows = not below or bool(below[0].fault) or len(below[0].cells) > 1
        # After that, prefer the earlier header, and then more rows of the same width.
        return 2, splits_rows, -header.line, usual_rows if width > 1 else 0
    # The file has a single column, or its whole first line is the key's name.
    if width < 2 or _name(rows[0].text) == options.key:
        return _UNFIT
    table_start = next(at for at, row in enumerate(rows) if len(row.cells) == width)
    return 1, usual_rows, -table_start


def _break_tie(
    tied: dict[Dialect, list[CsvRecord]], columns: Sequence[str], options: CsvOptions
) -> Dialect:
    """Choose among delimiters that fit ``--columns`` equally well. Raises `Refused` if the choice
    remains ambiguous."""
    misquoted = {each: _misquoted_rows(rows, each) for each, rows in tied.items()}
    fewest = min(misquoted.values())
    candidates = {each.delimiter: each for each in tied if misquoted[each] == fewest}
    if len(candidates) == 1:
        (dialect,) = candidates.values()
        return dialect
    key_at = options.key_index(columns) or 0
    # Try the likeliest delimiters first. Skip one that leaves a rival delimiter inside the key
    # cells, because that usually means that the rows were split at the wrong character.
    for delimiter in (options.suffix_delimiter, "\t", ";"):
        if delimiter not in candidates:
            continue
        rows = [row.cells for row in tied[candidates[delimiter]]]
        keys = b"".join(cells[key_at] for cells in rows if key_at < len(cells))
        if any(other.encode() in keys for other in candidates if other != delimiter):
            continue
        # A semicolon wins only against commas that are all decimal separators, as in "1,5".
        if delimiter != ";" or ({*candidates} == {",", ";"} and _has_only_decimal_commas(rows)):
            return candidates[delimiter]
    names = " or ".join(_DELIMITER_NAMES.get(each, each) for each in candidates)
    raise Refused(f"the columns may be separated by {names}: choose one with --delimiter")


def _misquoted_rows(rows: list[CsvRecord], dialect: Dialect) -> int:
    """Count the rows with a quote that does not enclose a whole cell."""
    if dialect.quoting != "double":
        return 0
    delimiter = re.escape(dialect.delimiter.encode())
    # A cell is either quoted as a whole, with inner quotes doubled, or has no quote at all.
    cell = rb'(?:(?:"[^"]*+")++|[^"%b]*+)' % delimiter
    well_formed = re.compile(rb"%b(?:%b%b)*+[\r\n]*" % (cell, delimiter, cell))
    return sum(not well_formed.fullmatch(row.text) for row in rows if b'"' in row.text)


def _has_only_decimal_commas(rows: list[list[bytes]]) -> bool:
    return all(_NUMBER.fullmatch(cell) for cells in rows for cell in cells if b"," in cell)


def _usual_width(rows: list[CsvRecord]) -> tuple[int, int]:
    """Return the most common number of cells, and how many rows have it."""
    widths = Counter(len(row.cells) for row in rows if row.cells)
    usual = max(widths, key=lambda width: (widths[width], width), default=0)
    return usual, widths[usual]


# --- the header -----------------------------------------------------------------------------------


def _with_header(
    rows: list[CsvRecord],
    dialect: Dialect,
    options: CsvOptions,
    cut_at: int | None,
    guesses: list[str],
) -> CsvLayout:
    """Return the layout of a file that has a header.

    ``cut_at`` is the offset at which the sample ends, or None if it reaches the end of the file.
    """
    header = rows[0] if options.header_line else _find_header(rows, options.key, guesses)
    # A header that ends exactly where the sample ends has probably been cut off.
    if header.end == cut_at:
        raise Refused(f"the header is larger than {HEADER_BYTES_MAX} bytes. {NO_HEADER_ADVICE}")
    layout = _below_header(header, dialect)
    if not (options.header_line or layout.is_exported):
        guesses += _other_possible_header(rows, header, options.key)
    # No heuristic can always distinguish a short table from title lines, so show the skipped lines
    # to the user.
    layout.skipped = [
        (row.line, row.text[:_TITLE_BYTES_MAX].rstrip().decode(errors="replace"))
        for row in rows
        if row.line < header.line
    ]
    return layout


def _find_header(rows: list[CsvRecord], key: str, guesses: list[str]) -> CsvRecord:
    """Return the header row: the first row that contains the column name ``key`` or, if there is
    none, the first row that is not a title.

    Raises `Refused` if two rows could be the header, if the file seems to have none, or if the
    header is in the middle of its table.
    """
    header = _named_header(rows, key) or _unnamed_header(rows, key)
    data = [cell for cell in header.cells if _DATA.fullmatch(cell.strip())]
    is_like_data = bool(data) and _looks_like_next_row(header, rows)
    # A row that looks like data is accepted only if it really names the key column.
    if is_like_data and (not _has_column(header, key) or _is_position(key, header)):
        raise Refused(
            f"line {header.line} looks like data and not like a header: it has {_name(data[0])}."
            f" {NO_HEADER_ADVICE}. If it is the header, add --header-line {header.line:d}"
        )
    if rows_above := rows.index(header):
        if _has_name(header, key) and _interrupts_table(rows, rows_above, _column_of(header, key)):
            raise Refused(
                f"line {header.line} has the column {key}, but the lines above it look like"
                f" rows. To skip the lines above, add --header-line {header.line:d}."
                f" {NO_HEADER_ADVICE}"
            )
        skipped = counted(rows_above, "title")
        guesses.append(f"the header in line {header.line}, below {skipped} (--header-line)")
    elif is_like_data:
        guesses.append(f"the header in line {header.line}, though it looks like data (--columns)")
    return header


def _named_header(rows: list[CsvRecord], key: str) -> CsvRecord | None:
    """Return the header if it contains the name ``key``. Raises `Refused` if it is ambiguous.

    Returns None if no row with that name can be the header.
    """
    rows_with_key = [row for row in rows if _has_name(row, key)]
    if not rows_with_key:
        return None
    # If the first row with the name is only a label, such as "Key column,id", use the second.
    first = rows_with_key[0]
    if (
        len(rows_with_key) > 1
        and _may_be_label(first, key)
        and _has_other_width(rows, first, rows_with_key[1])
    ):
        return rows_with_key[1]
    width, _ = _usual_width(rows)
    # Ignore rows with a single cell, unless the table has only one column.
    headers = _possible_headers([row for row in rows if len(row.cells) >= min(width, 2)], key)
    if len(headers) > 1:
        raise Refused(
            f"lines {headers[0].line} and {headers[1].line} both have the column {key}: name the"
            " header's line with --header-line"
        )
    if headers:
        return headers[0]
    # Only rows with a single cell have the name. Below other lines, such a row is a header only if
    # the table has one column.
    has_one_column = len(rows[-1].cells) == 1
    return first if first is rows[0] or has_one_column else None


def _unnamed_header(rows: list[CsvRecord], key: str) -> CsvRecord:
    """Return the header if the key is an unnamed column, such as the index of a pivot table.

    This is the first mostly filled row, if ``key`` is one of the names generated for its cells (see
    `_unique`). Otherwise it is the first row that is not a title.
    """
    width, _ = _usual_width(rows)
    if width > 1:
        mostly_filled = (row for row in rows if len(_filled_columns(row)) > width / 2)
        candidate = next(mostly_filled, None)
        if candidate and _has_column(candidate, key):
            return candidate
    return next((row for row in rows if not _is_title(row, width)), rows[0])


def _may_be_label(row: CsvRecord, key: str) -> bool:
    """Return whether the name ``key`` follows another cell, or is beside data such as a number."""
    return _column_of(row, key) > _filled_columns(row)[0] or _has_data(row)


def _has_other_width(rows: list[CsvRecord], label: CsvRecord, header: CsvRecord) -> bool:
    """Return whether the width of ``label`` shows that ``header`` is the table's real header.

    That is so if the table from ``header`` on is wider than ``label``, or has only one column. The
    result is False if several rows lie between the two, because those may be a table of their own,
    which must not be skipped.
    """
    at = rows.index(header)
    label_width = _filled_columns(label)[-1] + 1
    if at - rows.index(label) > _TITLE_ROWS_MAX or header is rows[-1]:
        return False
    is_table_wider = all(
        any(map(bytes.strip, row.cells[label_width:])) for row in rows[at : at + 2]
    )
    return is_table_wider or all(len(row.cells) == 1 for row in rows[at:])


def _interrupts_table(rows: list[CsvRecord], at: int, key_column: int) -> bool:
    """Return whether the lines above ``rows[at]`` are rows of the same table as the lines below.

    This happens if a file was sorted together with its header, or if it has no header and a cell
    equals the key's name. A few lines of text, or of labels with one value, are taken for titles.
    """
    header, above = rows[at], rows[:at]
    width = len(header.cells)
    below = [row for row in rows[at + 1 :] if len(row.cells) == width]
    # There is no table to compare with, or a blank line separates it from the lines above.
    if not below or _follows_blank_line(rows, at):
        return False
    alike = _rows_like(above, header, below, key_column)

    # In a table of two columns, the second cell of a title is the value of its label.
    labels = (cell for row in above for cell in (row.cells[:1] if width == 2 else row.cells))
    is_short_title = at <= _TITLE_ROWS_MAX and not any(map(_DATA.fullmatch, labels))
    # A spreadsheet pads labels and their values to the width of the table.
    are_padded_labels = (
        at <= _LABELS_MAX
        and all(_filled_columns(row) == [0, 1] and not _DATA.match(row.text) for row in alike)
        and all(any(row.cells[2:]) for row in below)
    )
    if is_short_title or are_padded_labels:
        return False
    return len(alike) >= _ALIKE_SHARE_MIN * len(above)


def _rows_like(
    lines: list[CsvRecord], header: CsvRecord, table: list[CsvRecord], key_column: int
) -> list[CsvRecord]:
    """Select the ``lines`` that resemble the rows of ``table``, which are as wide as ``header``.

    A line does if most of its cells are filled, each with a kind of content (`_kind_of`) that its
    column has in the table, and if its key looks like the table's keys. Comments, totals and labels
    that end in a colon never do.
    """
    width = len(header.cells)
    # For each column, the kinds of content that it has in the table.
    kinds = [{_kind_of(row.cells[column]) for row in table} - {"empty"} for column in range(width)]
    used_columns = sum(map(bool, kinds))
    key_shapes = {_shape_of(row.cells[key_column]) for row in table}

    def fits_column(cell: bytes, column: int) -> bool:
        if kinds[column]:
            return _kind_of(cell) in kinds[column]
        return bool(header.cells[column].strip())  # An empty column accepts any cell if named.

    def is_alike(row: CsvRecord) -> bool:
        if len(row.cells) != width or _COMMENT.match(row.text):
            return False
        first_cell = row.cells[0]
        if _TOTAL.fullmatch(first_cell.strip(b" :")) or first_cell.rstrip().endswith(b":"):
            return False
        filled = _filled_columns(row)
        return (
            len(filled) > used_columns / 2
            and all(fits_column(row.cells[column], column) for column in filled)
            and _shape_of(row.cells[key_column]) in key_shapes
        )

    return list(filter(is_alike, lines))


def _kind_of(cell: bytes) -> Literal["empty", "number", "data", "text"]:
    if not (cell := cell.strip()):
        return "empty"
    if _NUMBER.fullmatch(cell):
        return "number"
    return "data" if _DATA.fullmatch(cell) else "text"


def _shape_of(key: bytes) -> tuple[str, bool, bool]:
    """Return a key's kind, whether it has a digit, and whether it has a space or a delimiter."""
    return _kind_of(key), bool(re.search(rb"\d", key)), bool(re.search(rb"[\s,;|]", key.strip()))


def _has_column(header: CsvRecord, key: str) -> bool:
    """Like `_has_name`, but also accept the names that `_unique` generates, such as column_1."""
    names = _unique(list(map(_name, header.cells)))
    return _has_name(header, key) or not {key, *key.split(",")}.isdisjoint(names)


def _is_position(key: str, header: CsvRecord) -> bool:
    """Return whether ``key`` seems to be meant as the position of a column, as in ``--key 1``.

    It is a name if the header numbers its columns, as pandas does by default.
    """
    names = [_name(header.cells[at]) for at in _filled_columns(header)]
    # A header that numbers its columns reads 0, 1, 2, … or 1, 2, 3, …
    numberings = ([str(start + at) for at in range(len(names))] for start in (0, 1))
    return key in map(str, range(len(header.cells) + 1)) and names not in numberings


def _other_possible_header(rows: list[CsvRecord], header: CsvRecord, key: str) -> list[str]:
    """Return a note about the first row below ``header`` that also contains ``key``, if any."""
    for row in rows:
        if row.line > header.line and row.cells != header.cells and _mentions(row, key):
            return [f"line {row.line} as a row, though it contains {key} (--header-line)"]
    return []


def _possible_headers(rows: list[CsvRecord], key: str) -> list[CsvRecord]:
    """Return the rows that could be the header because they contain the column name ``key``.

    This is usually only the first such row. However, that row may be a label or a comment above the
    real header, and a data row may contain the name too. If it is unclear which of two rows is the
    header, both are returned.

    The first row is doubted only on evidence, because any cell of a table may contain the name.
    """
    with_key = [at for at, row in enumerate(rows) if _has_name(row, key)]
    if not with_key:
        return []
    # Rows above the first that has the name do not matter, so count from there.
    rows = rows[with_key[0] :]
    rivals = [at - with_key[0] for at in with_key[1:]]
    first = rows[0]
    # A rival is a later row that also has the name. It matters only if it is unlikely to be data.
    for at in rivals:
        row = rows[at]
        is_label = _is_label_above(first, row)
        if not _contradicts_header(rows, at, key, is_label=is_label):
            continue
        is_comment = bool(_COMMENT.match(first.text)) and not _COMMENT.match(row.text)
        if is_label or (is_comment and not _has_data(row)):
            if _is_header_below_title(rows, at, key, is_comment=is_comment):
                return [row]
            return [first, row]
        # A different row of names after a blank line may start a second table.
        if row.cells != first.cells and _starts_second_block(rows, at):
            return [first, row]

    # Finally, a first row of two cells may be a label and its value. It is ambiguous if a column of
    # data starts only below the next row with the name.
    is_pair = len(_filled_columns(first)) == 2 and not _COMMENT.match(first.text)
    if rivals and is_pair and _may_be_label(first, key):
        at = rivals[0]
        second = rows[at]
        if second.cells != first.cells and _starts_data(rows[1:at], second, rows[at + 1 :]):
            return [first, second]
    return [first]


def _is_label_above(first: CsvRecord, row: CsvRecord) -> bool:
    """Return whether ``first`` has the shape "label, value", and fewer cells than ``row``."""
    filled, row_filled = _filled_columns(first), _filled_columns(row)
    # A header may leave its first columns unnamed, as pandas does for an index.
    names_last_columns = filled == row_filled[-len(filled) :]
    return len(filled) < min(3, len(row_filled)) and not names_last_columns


def _is_header_below_title(rows: list[CsvRecord], at: int, key: str, *, is_comment: bool) -> bool:
    """Return whether ``rows[at]`` is certainly the header.

    ``rows[0]`` also contains ``key``, but looks like a label or, with ``is_comment``, a comment.
    """
    title, row = rows[0], rows[at]
    filled = _filled_columns(title)
    # Some programs start the header itself with "#", as in "#name,id,size".
    may_be_marked_header = (
        is_comment and filled == _filled_columns(row) and not title.text.startswith(b"# ")
    )
    # A spreadsheet pads a label with empty cells, but not the header of a narrow table.
    is_padded = not title.cells[-1].strip()
    may_be_short_header = _name(title.cells[0]) == key and not (is_padded or _has_data(title))
    # A label starts in the first column, whereas a header may leave that column unnamed.
    starts_with_empty_cell = 0 not in filled
    if may_be_marked_header or may_be_short_header or starts_with_empty_cell or _has_data(row):
        return False
    # The row is the header if it starts a new block shortly after the title, or if it directly
    # follows the title and has data below it.
    rows_between = at - 1
    if _follows_blank_line(rows, at):
        return rows_between <= _LABELS_BETWEEN_MAX
    has_data_below = at + 1 < len(rows) and _has_data(rows[at + 1])
    return not rows_between and has_data_below


def _starts_data(above: list[CsvRecord], row: CsvRecord, below: list[CsvRecord]) -> bool:
    """Return whether ``row`` has only text, and a column of numbers or dates starts below it.

    The rows ``above`` must have no data in that column.
    """
    if _has_data(row):
        return False
    return any(
        _is_data_column(below, at) and not any(_is_data_column([each], at) for each in above)
        for at in _filled_columns(row)
    )


def _contradicts_header(rows: list[CsvRecord], at: int, key: str, *, is_label: bool) -> bool:
    """Return whether ``rows[at]`` is unlikely to be a data row below the header ``rows[0]``.

    Both rows contain ``key``. ``is_label`` says whether the first has the shape "label, value".
    """
    first, row = rows[0], rows[at]
    between, below = rows[1:at], rows[at + 1 :]
    width = _filled_columns(first)[-1] + 1

    # A row fits the first row if it has a cell for each of its columns, and no value beyond them.
    def fits(each: CsvRecord) -> bool:
        return bool(each.fault) or _filled_columns(each)[-1] < width <= len(each.cells)

    # The other rows are too wide or too narrow for the first row to be their header.
    if not all(map(fits, between)):
        return True
    if below and not fits(row) and not all(map(fits, below)):
        return True

    # The first row has the name as the value of a label, and ``row`` has it in another column.
    label = first.cells[0]
    key_at, key_at_in_row = _column_of(first, key), _column_of(row, key)
    has_key_moved = key_at != key_at_in_row
    follows_label = key_at > 0 and (is_label or b":" in label)
    if follows_label and has_key_moved and not _has_data(row):
        return True
    # The first row is a comment that repeats the header, as "# id,name" above "id,name".
    if _COMMENT.match(label) and label.endswith(b" " + row.cells[0]):
        return True
    # A header is text even in the columns that have only numbers, dates and similar data.
    data_columns = [each for each in _filled_columns(row) if _is_data_column(below, each)]
    if _has_data(row) or not data_columns:
        return False
    # Text in only one such column is not enough by itself, and needs further evidence.
    if has_key_moved or len(data_columns) > 1:
        return True
    return data_columns == [key_at] and _is_data_column(between, key_at)


def _column_of(row: CsvRecord, key: str) -> int:
    """Return the index of the first cell that has the name ``key``. The row must have one."""
    return next(at for at, cell in enumerate(row.cells) if _is_name(cell, key))


def _is_data_column(rows: list[CsvRecord], at: int) -> bool:
    cells = [cell for row in rows if at < len(row.cells) and (cell := row.cells[at].strip())]
    return bool(cells) and all(map(_DATA.fullmatch, cells))


def _follows_blank_line(rows: list[CsvRecord], at: int) -> bool:
    """Return whether there is a gap in the file between ``rows[at]`` and the previous row."""
    # ``rows`` omits blank lines, so they show only as bytes that belong to neither row.
    return at < len(rows) and rows[at - 1].end + len(rows[at].text) < rows[at].end


def _starts_second_block(rows: list[CsvRecord], at: int) -> bool:
    """Return whether ``rows[at]`` has only names and follows the first blank line near the top.

    A file with a blank line after every row has no blocks.
    """
    if at > _LABELS_MAX or _has_data(rows[at]):
        return False
    return [each for each in range(1, at + 2) if _follows_blank_line(rows, each)] == [at]


def _mentions(row: CsvRecord, key: str) -> bool:
    """Return whether ``row`` has a cell called ``key`` with any delimiter, ignoring case."""
    cells = re.split(f"[{re.escape(DELIMITERS)}]", row.text.decode(errors="replace").casefold())
    return _has_name(row, key) or key.casefold() in (cell.strip().strip('"') for cell in cells)


def _has_data(row: CsvRecord) -> bool:
    return any(_DATA.fullmatch(cell.strip()) for cell in row.cells)


def _is_title(row: CsvRecord, width: int) -> bool:
    """Return whether a row looks like a title: it has too few cells for a table of this ``width``,
    or only its first cell is filled."""
    if row.fault or width < 2:
        return False
    return len(row.cells) <= width / 2 or not any(map(bytes.strip, row.cells[1:]))


def _filled_columns(row: CsvRecord) -> list[int]:
    return [at for at, cell in enumerate(row.cells) if cell.strip()]


def _looks_like_next_row(header: CsvRecord, rows: list[CsvRecord]) -> bool:
    """Return whether ``header`` looks like just another data row: it has data, such as a number or
    a date, in every column in which the next row does."""
    following = next((row.cells for row in rows if row.line > header.line), [])
    return all(
        _DATA.fullmatch(above.strip())
        for above, below in zip(header.cells, following, strict=False)
        if above and _DATA.fullmatch(below.strip())
    )


def _name(cell: bytes) -> str:
    return cell.decode(errors="replace").strip().strip("\ufeff")


def _has_name(row: CsvRecord, name: str) -> bool:
    """Return whether ``row`` contains the name of the key column or, for a key that combines
    several columns, the name of any of them. A title such as ``Sorted by,id`` does not count."""
    return any(_is_name(cell, name) for cell in row.cells) and not _SORT_LABEL.match(row.text)


def _is_name(cell: bytes, name: str) -> bool:
    names = {name, *name.split(",")} - {""}
    # If a space precedes a quoted name, the quotes have not been removed yet.
    return _name(cell) in names or _name(cell).strip('"') in names


def _below_header(header: CsvRecord, dialect: Dialect) -> CsvLayout:
    """Return the layout of the rows below ``header``. Raises `Refused` if it cannot be read."""
    has_spaces = len(header.cells) > 1 and all(cell.startswith(b" ") for cell in header.cells[1:])
    if has_spaces:  # As in "id, name". Split the header again without them.
        dialect = msgspec.structs.replace(dialect, has_spaces=True)
        again = next(iter(RecordReader(io.BytesIO(header.text), dialect, 0, 0, widths=None)))
        header = header._replace(cells=again.cells, fault=again.fault)
    if header.fault:
        raise Refused(
            f"the header in line {header.line} cannot be read: {header.fault}. If the header is in"
            " another line, name that with --header-line"
        )
    try:
        header.text.decode()
    except UnicodeDecodeError:
        raise Refused(
            f"the header in line {header.line} has bytes that are invalid in the file's encoding:"
            " name the encoding with --encoding"
        ) from None
    names = list(map(_name, header.cells))
    return CsvLayout(
        dialect=dialect,
        columns=_unique(names),
        # The number of the last column that has a name.
        cells_min=max((number for number, name in enumerate(names, 1) if name), default=1),
        begin=header.end,
        line=header.line + header.text.count(b"\n"),
        has_quoted_header=dialect.quoting == "double" and _has_quoted_cell(header.text, dialect),
    )


def _has_quoted_cell(text: bytes, dialect: Dialect) -> bool:
    return any(cell.lstrip(b" ")[:1] == b'"' for cell in text.split(dialect.delimiter.encode()))


def _unique(names: list[str]) -> list[str]:
    """Make column names unique, by adding the column's number to empty and duplicate names."""
    taken = set(names)
    seen = {""}  # An empty name is treated like a duplicate.
    unique = []
    for number, name in enumerate(names, 1):
        chosen = name
        if name in seen:
            chosen = f"{name or 'column'}_{number}"
            while chosen in taken:
                chosen += "_"
        seen.add(name)
        taken.add(chosen)
        unique.append(chosen)
    return unique


def _without_header(
    rows: list[CsvRecord],
    dialect: Dialect,
    columns: Sequence[str],
    begin: int,
    line: int,
    guesses: list[str],
) -> CsvLayout:
    """Return the layout of a file whose column names come from ``--columns``. No rows are skipped
    as titles."""
    width, _ = _usual_width(rows)
    # A row fits if it has a cell for each column, and nothing beyond. A malformed row may fit.
    has_fitting_row = any(
        row.fault or (len(row.cells) >= len(columns) and not any(row.cells[len(columns) :]))
        for row in rows
    )
    # Refuse the whole file only if it has more than two rows, and none of them fits.
    if len(rows) > 2 and width and not has_fitting_row:
        raise Refused(
            f"--columns names {counted(len(columns), 'column')}, but the rows have"
            f" {counted(width, 'cell')}: name every column, and check --delimiter"
        )
    first = rows[0]
    if list(map(_name, first.cells)) == list(columns):
        guesses.append(f"the header in line {first.line}, because it repeats --columns")
        return _below_header(first, dialect)
    return CsvLayout(dialect, list(columns), len(columns), begin, line)
