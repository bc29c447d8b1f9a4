"""Generates tables, and writes them in random dialects and encodings with random damage.

In each list of random choices, a value is repeated to make it more likely. Row n has the key
``R{n}K``, which occurs nowhere else in the file.
"""

from __future__ import annotations

import gzip
from dataclasses import dataclass
from random import Random

from msgspec import Raw

from dyn_cli.files.csv.records import Quoting
from dyn_cli.files.plans import ImportOptions
from dyn_cli.files.saved import Saved
from dynamo_py.backup.format import data_of

Cell = str | int | float | None

_PIECES = (*"abc xyz", *',;|\t"\n\\', "12", "1.250", "2,5", "12E345", "=", "'", '""', "\\N", "\r\n")
_ENCODINGS = {
    "utf-8": "é😀ł日",
    "utf-8-sig": "é😀ł",
    "utf-16": "é😀日",
    "utf-16-be": "éł",
    "utf-32": "é😀",
    "cp1252": "øü€",  # With é, the bytes of é€€ would be indistinguishable from UTF-8.
    "cp1251": "Жя",
    "cp932": "日表ソ",
}
"""Sample letters for each encoding. In cp932, two of them have a backslash as their second byte."""
_INVALID = "\ue000"
"""A placeholder that is replaced with an invalid UTF-8 byte after the text is encoded."""
_ESCAPES = str.maketrans({"\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r"})
_DAMAGES = ("short", "long", "open quote", "two quotes", "invalid byte", "cut", "cut gzip")
_PHRASES = (
    *("Prices:\napple{0}1\npear{0}2", "def f():\n{0}return 1\n{0}pass", 'say "hi"', "Doe, John"),
    *("Mozilla/5.0 (X11; Linux)", "a;b;c", "a|b", "192.168.100.200", "Köln", "plain"),
    *("„Viel Spaß“", "Grüße, viel Spaß…", "Société ou SOCIÉTÉ\xa0: x", "«\xa0café\xa0»"),
)
"""Realistic cells that could be mistaken for rows, other delimiters, numbers or UTF-8."""


@dataclass(frozen=True)
class Style:
    """The dialect, encoding and header layout in which a table is written."""

    delimiter: str
    quoting: Quoting
    quotes_all: bool
    decimal: str
    line_break: str
    encoding: str
    has_header: bool
    titles: int
    """Number of title lines above the header."""


@dataclass(frozen=True)
class GeneratedTable:
    """A generated file, and the rows that a reader should find in it."""

    data: bytes
    rows: list[dict[str, Cell]]
    damaged: set[str]
    """The keys of the damaged rows. The key of a row occurs nowhere else in the file."""
    damage: str | None
    style: Style
    needed: ImportOptions
    """The minimum options that any reader would need for this file."""
    explicit: ImportOptions
    """A complete set of options, so that the reader does not have to guess."""
    is_ordinary: bool = False
    """Whether reading with only the ``needed`` options must produce exactly these rows."""

    @property
    def suffix(self) -> str:
        return {",": ".csv", ";": ".csv", "\t": ".tsv"}.get(self.style.delimiter, ".txt")


def generate_table(random: Random) -> GeneratedTable:
    """Return a random table in a random style. About half of the tables are damaged."""
    style = _style(random)
    names, rows = _names_and_rows(random, style)
    damage = random.choice(_DAMAGES) if random.random() < 0.5 else None
    lines = [[_written(cell, style) for cell in row.values()] for row in rows]
    damaged = {str(rows[at]["id"]) for at in _damage(random, damage, lines, style)}
    if style.has_header:
        lines.insert(0, [_written(name, style) for name in names])
    data = _file_of(random, lines, style, damage)
    # No reader can guess the key column, or the column names of a file without a header.
    needed = ImportOptions(key="id", columns=None if style.has_header else tuple(names))
    explicit = needed._replace(
        encoding=style.encoding,
        delimiter=style.delimiter,
        quoting=style.quoting,
        decimal=style.decimal,
        header_line=style.titles + 1 if style.has_header else None,
    )
    return GeneratedTable(data, rows, damaged, damage, style, needed, explicit)


def _names_and_rows(random: Random, style: Style) -> tuple[list[str], list[dict[str, Cell]]]:
    """Return random column names and rows. The key is in the first or in the last column."""
    kinds = random.choices(("text", "text", "int", "float"), k=random.randint(1, 5))
    names = [f"name {number}" for number in range(len(kinds))]
    key_at = random.choice((0, 0, len(names)))
    names.insert(key_at, "id")
    rows = []
    for number in range(random.choice((1, 2, 5, 12, 30))):
        cells = [_cell(random, kind, style) for kind in kinds]
        cells.insert(key_at, f"R{number}K")
        rows.append(dict(zip(names, cells, strict=True)))
    return names, rows


def _file_of(random: Random, lines: list[list[str]], style: Style, damage: str | None) -> bytes:
    """Join and encode the written cells, with titles, some blank lines, and sometimes gzip."""
    text = "".join(f"Report {number}{style.line_break}" for number in range(style.titles))
    for line in lines:
        line_breaks = random.choice((1,) * 9 + (2,))
        text += style.delimiter.join(line) + style.line_break * line_breaks
    # A file that was cut off has no final line break, and neither have some intact files.
    if damage == "cut" or random.random() < 0.2:
        text = text.rstrip(style.line_break)
    data = text.encode(style.encoding).replace(_INVALID.encode(), b"\xff")
    if damage == "cut gzip":
        return gzip.compress(data, mtime=0)[: -random.randint(1, 15)]
    if random.random() < 0.1:
        return gzip.compress(data, mtime=0)
    return data


def generate_ordinary_table(random: Random) -> GeneratedTable:
    """Return an intact table as spreadsheets and pandas write it, with misleading content.

    Some tables are pivot tables, whose header has an empty first cell and years as column names.
    The reader calls the unnamed column ``column_1``.
    """
    delimiter = random.choice(",,;\t\t|")
    encoding = random.choice(("utf-8", "cp1252"))
    has_header = delimiter != "," or random.random() < 0.5
    style = Style(
        delimiter,
        quoting="double",
        quotes_all=False,
        decimal=".",
        line_break="\n",
        encoding=encoding,
        has_header=has_header,
        titles=0,
    )
    phrases = [each.format(delimiter) for each in random.sample(_PHRASES, random.randint(1, 3))]
    is_pivot = has_header and random.random() < 0.2
    names = ["column_1", "2019", "2020"] if is_pivot else ["id", "a", "b"][: random.randint(2, 3)]
    rows = []
    for number in range(random.choice((1, 2, 5))):
        row: dict[str, Cell] = {names[0]: f"R{number}K"}
        for name in names[1:]:
            row[name] = number if is_pivot else random.choice(phrases)
        rows.append(row)

    above = _lines_above_header(random, len(names)) if has_header and not is_pivot else []
    if is_pivot:
        header = ["", *names[1:]]
    else:
        # Spreadsheets may write delimiters for unused columns at the end of the header.
        empty_columns = random.choice((0, 0, 30))
        header = names + [""] * empty_columns
    lines = [*above, header] if has_header else []
    lines += [[_written(cell, style) for cell in row.values()] for row in rows]
    text = "".join(f"{delimiter.join(line)}\n" for line in lines)

    needed = ImportOptions(key=names[0], columns=None if has_header else tuple(names))
    explicit = needed._replace(
        encoding=encoding,
        delimiter=delimiter,
        quoting="double",
        decimal=random.choice(".,"),
        header_line=len(above) + 1 if has_header else None,
    )
    data = text.encode(encoding)
    return GeneratedTable(
        data,
        rows,
        damaged=set(),
        damage=None,
        style=style,
        needed=needed,
        explicit=explicit,
        is_ordinary=True,
    )


def _lines_above_header(random: Random, columns: int) -> list[list[str]]:
    """Return no lines, or lines that could be mistaken for the header."""
    column_groups = [["Person"] * columns]
    other_table = [["sku", "qty"], ["A", "1"], ["B", "2"], ["C", "3"], []]
    form = [["Name", "Ann"], ["No", "7"], []]
    return random.choice(([], [], column_groups, other_table, form))


def _style(random: Random) -> Style:
    """Return a random style. Only tab and bar delimiters also get unusual kinds of quoting."""
    delimiter = random.choice(",,;\t\t|")
    quotings: tuple[Quoting, ...] = ("double", "none", "backslash")
    has_header = random.random() < 0.8
    return Style(
        delimiter,
        random.choice(quotings) if delimiter in "\t|" else "double",
        quotes_all=random.random() < 0.2,
        decimal=random.choice(".,") if delimiter == ";" else ".",
        line_break=random.choice(("\n", "\n", "\r\n", "\r")),
        encoding=random.choice(("utf-8",) * 5 + tuple(_ENCODINGS)),
        has_header=has_header,
        titles=random.choice((0, 0, 0, 1, 2)) if has_header else 0,
    )


def _cell(random: Random, kind: str, style: Style) -> Cell:
    """Return a random cell of the kind "int", "float" or "text" that ``style`` can represent."""
    if kind == "int":
        return random.randint(-5000, 5000)
    if kind == "float":
        return random.randint(-99_999, 99_999) / random.choice((10, 1000))
    # Only this style can write a null cell, as ``\N``.
    if style.quoting == "backslash" and random.random() < 0.1:
        return None
    pieces = random.choices((*_PIECES, *_ENCODINGS[style.encoding]), k=random.randint(0, 5))
    pieces.insert(random.randint(0, len(pieces)), "w")  # The cell is never a number.
    text = "".join(pieces)
    if style.quoting == "none":
        # Without quoting, a cell cannot contain delimiters or line breaks, so delete them.
        return text.translate(dict.fromkeys(f"{style.delimiter}\r\n".encode()))
    # If lines end with carriage returns, the reader converts them, even inside cells.
    return text.replace("\r", "") if style.line_break == "\r" else text


def _written(cell: Cell, style: Style) -> str:
    """Return a cell as it appears in the file, quoted or escaped according to ``style``."""
    if cell is None:
        return "\\N"
    text = cell if isinstance(cell, str) else str(cell).replace(".", style.decimal)
    if style.quoting == "backslash":
        return text.translate(_ESCAPES).replace(style.delimiter, f"\\{style.delimiter}")
    needs_quotes = style.quotes_all or any(each in text for each in f'"\r\n{style.delimiter}')
    if style.quoting == "double" and needs_quotes:
        return '"' + text.replace('"', '""') + '"'
    return text


def _damage(random: Random, damage: str | None, lines: list[list[str]], style: Style) -> set[int]:
    """Damage the written cells of some rows, and return the indexes of those rows."""
    at = random.randrange(len(lines))
    cells = lines[at]
    # Leave the key intact. It is the only cell that contains a K.
    column = random.choice([n for n, cell in enumerate(cells) if "K" not in cell])
    match damage:
        case "short":
            del cells[column]
        case "long":
            cells.append("extra")
        case "open quote":
            cells[column] = '"open'
        # A reader may take these stray quotes, and all rows between them, for one cell.
        case "two quotes":
            later = random.randrange(at, len(lines))
            cells[column], lines[later][column] = '"open', 'inches 12"'
            return {at, later}
        case "invalid byte" if style.encoding.startswith("utf-8"):
            cells[column] = f"bad{_INVALID}"
        case "cut":
            at = len(lines) - 1
            last = style.delimiter.join(lines[at])
            lines[at] = [last[: random.randint(1, len(last))]]
        case _:
            return set()
    return {at}


def generate_keys(random: Random) -> list[Saved]:
    """Return keys for an export, with cells that look like formulas, escapes and rows."""

    def text() -> str:
        starts = ("", "", "=", "'=", "'", "-", "+", "@", " =", "\t", "\r", "\uff1d", "\0")
        pieces = (*_PIECES, "\0", "é😀", "\nb,k,text,v,\n", "\n key | a | b\n")
        return random.choice(starts) + "".join(random.choices(pieces, k=random.randint(0, 4)))

    def value() -> Saved:
        # A value is text, bytes that are not UTF-8, JSON or CBOR.
        saved = random.choice(
            (
                Saved(text=text()),
                Saved(text=text()),
                Saved(base64=b"\xf8" + random.randbytes(3)),
                Saved(value=Raw(random.choice((b"-1.50", b'"=1"', b'{"a": [1, "\\""]}')))),
                Saved(cbor=[text()]),
            )
        )
        if random.random() < 0.2:
            # "ct" is the field for the content type.
            saved.expires_ms, saved.fields = random.randrange(2**42), {"ct": text()}
        return saved

    keys = [value() for _ in range(random.randint(1, 8))]
    for saved in keys:
        # A bucket's name cannot be empty or contain NUL. The byte 0xff makes a key that is not
        # text.
        saved.bucket = text().replace("\0", "") or "b"
        saved.key = data_of(text().encode() + random.choice((b"k", b"k", b"\xff")))
        saved.siblings = [value() for _ in range(random.choice((0, 0, 0, 2)))]
    return keys
