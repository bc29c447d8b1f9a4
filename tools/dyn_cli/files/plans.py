"""Detects the format, encoding and layout of a file to import, and reads its rows accordingly."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from dyn_cli.files.csv import reader as csv_file
from dyn_cli.files.csv.layout import CsvLayout, CsvOptions, find_layout
from dyn_cli.files.csv.records import Quoting
from dyn_cli.files.csv.survey import survey
from dyn_cli.files.json.layout import JsonLayout, find_json_layout, read_json_rows
from dyn_cli.files.parquet import file as parquet_file
from dyn_cli.files.rows import SourceRow
from dyn_cli.files.saved import Saved, are_exported
from dyn_cli.files.stream import (
    PARQUET,
    SAMPLE_BYTES,
    DamagedFile,
    Encoding,
    find_encoding,
    first_bytes,
    open_text,
)
from dyn_cli.framework.failures import Refused

Format = Literal["jsonl", "csv", "parquet"]
BUCKETS_MAX = 10_000
"""Maximum number of buckets in an exported file for which the user's write permission is checked
before the import starts."""
_BY_SUFFIX: dict[str, Format] = {
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "jsonl"),
    **dict.fromkeys((".csv", ".tsv", ".tab", ".txt"), "csv"),
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
}


class ImportOptions(NamedTuple):
    """The user's command-line options for reading a file. None means "detect automatically"."""

    format: Format | None = None
    key: str | None = None
    value: str | None = None
    encoding: str | None = None
    delimiter: str | None = None
    decimal: str | None = None
    is_text: bool = False
    """Whether ``--text`` is set, which reads CSV numbers, and Parquet binary columns and NaN, as
    strings."""
    unwrap: Literal["mongodb", "dynamodb", "none"] | None = None
    """The database whose type annotations are removed from JSON rows."""
    columns: tuple[str, ...] | None = None
    """The column names for a CSV file that has no header."""
    header_line: int | None = None
    quoting: Quoting | None = None


class ReadingPlan(msgspec.Struct):
    """Everything that is needed to read a file's rows: its format, encoding and layout."""

    format: Format
    columns: list[str]
    """The column names in the header or, for JSON, the member names in the first rows."""
    is_exported: bool
    encoding: Encoding = msgspec.field(default_factory=lambda: Encoding("utf-8"))
    layout: CsvLayout | None = None
    json: JsonLayout | None = None
    parquet: parquet_file.ParquetLayout = msgspec.field(default_factory=parquet_file.ParquetLayout)


def format_of(path: Path) -> Format | None:
    """Return the format that a file's extension implies, or None for an unknown extension."""
    return _BY_SUFFIX.get(_suffix(path))


def delimiter_of(path: Path) -> str | None:
    """Return the delimiter that a file's name suggests."""
    return {".csv": ",", ".tsv": "\t", ".tab": "\t"}.get(_suffix(path))


def _suffix(path: Path) -> str:
    suffixes = path.suffixes
    if suffixes[-1:] == [".gz"]:
        suffixes.pop()
    return suffixes[-1].lower() if suffixes else ""


def find_plan(path: Path, options: ImportOptions) -> tuple[ReadingPlan, list[str]]:
    """Determine how to read a file.

    Returns the plan, and a description of each guess to show to the user. Raises `Refused` if the
    file cannot be read.
    """
    sample = first_bytes(path)
    # Parquet's magic bytes take precedence over --format and the extension.
    is_parquet = sample.startswith(PARQUET)
    file_format = "parquet" if is_parquet else (options.format or format_of(path))
    has_csv_options = options.columns or options.header_line
    if has_csv_options and file_format not in ("csv", None):
        raise Refused(
            f"--columns and --header-line are for CSV, but {path} is read as {file_format}"
        )
    if file_format == "parquet":
        if not is_parquet:
            raise Refused(f"{path} is no Parquet file: say what it is by --format jsonl or csv")
        format_options = parquet_file.ParquetLayout(options.key, options.value, options.is_text)
        columns, notes = parquet_file.columns_of(path, format_options)
        return ReadingPlan("parquet", columns, are_exported(columns), parquet=format_options), notes
    guesses = []
    encoding = find_encoding(path, sample, options.encoding)
    if encoding.name != "utf-8" and not options.encoding:
        guesses.append(f"text in {_shown(encoding.name)} (--encoding)")
    with open_text(path, encoding) as stream:
        sample = stream.read(SAMPLE_BYTES)
    if file_format is None and has_csv_options:
        file_format = "csv"
    elif file_format is None:
        file_format = "jsonl" if sample.lstrip()[:1] in (b"{", b"[") else "csv"
        guesses.append(f"the format {file_format} (--format)")
    if file_format == "csv":
        return _plan_csv(path, encoding, options, guesses), guesses
    return _plan_json(path, sample, encoding, options, guesses), guesses


def _plan_json(
    path: Path, sample: bytes, encoding: Encoding, options: ImportOptions, guesses: list[str]
) -> ReadingPlan:
    """Return the plan for a JSON file. ``has_old_breaks`` means that lines seem to end in CR."""
    if encoding.has_old_breaks and b"\n" in first_bytes(path):
        # The file has line feeds, so a carriage return before the first of them may just be
        # whitespace inside a JSON value.
        encoding = msgspec.structs.replace(encoding, has_old_breaks=False)
        with open_text(path, encoding) as stream:
            sample = stream.read(SAMPLE_BYTES)
    layout = find_json_layout(path, sample, encoding, options.unwrap, guesses)
    return ReadingPlan("jsonl", layout.columns, layout.is_exported, encoding, json=layout)


def _shown(encoding: str) -> str:
    return {"cp1252": "Windows-1252"}.get(encoding, encoding.upper().removesuffix("-LE"))


def _plan_csv(
    path: Path, encoding: Encoding, options: ImportOptions, guesses: list[str]
) -> ReadingPlan:
    """Return the plan for a CSV file.

    Unless `export` wrote the file, this reads all of it, to find its quoting and numeric columns.
    """
    format_options = CsvOptions(
        options.key or "key",
        options.delimiter,
        options.quoting,
        options.decimal,
        options.is_text,
        options.columns,
        options.header_line,
        delimiter_of(path),
    )
    with open_text(path, encoding) as stream:
        layout = find_layout(stream, format_options, guesses)
    if not layout.is_exported:
        layout = survey(
            partial(open_text, path, encoding, layout.begin), layout, format_options, guesses
        )
    return ReadingPlan("csv", layout.columns, layout.is_exported, encoding, layout)


def read_plan(path: Path, plan: ReadingPlan, end: int, line: int) -> Iterator[SourceRow]:
    """Yield the rows of a file after the offset ``end``. ``line`` is the line number at that
    offset."""
    if plan.format == "parquet":
        yield from parquet_file.read_rows(path, plan.parquet, end, is_exported=plan.is_exported)
        return
    try:
        for row in _text_rows(path, plan, end, line):
            line = row.line
            yield row
            del row  # Free a large row before reading the next.
    except DamagedFile as error:  # The file was readable during planning, so it has changed.
        yield SourceRow(None, line, b"", f"the rest of the file cannot be read: {error}")


def _text_rows(path: Path, plan: ReadingPlan, end: int, line: int) -> Iterator[SourceRow]:
    """Yield the rows of a JSON or CSV file after the offset ``end``, which is 0 for all rows."""
    if plan.json is not None:
        with open_text(path, plan.encoding) as stream:
            yield from read_json_rows(stream, plan.json, end, is_exported=plan.is_exported)
        return
    assert plan.layout is not None, "a text file is either CSV or JSON"
    if not end:
        end, line = plan.layout.begin, plan.layout.line
    with open_text(path, plan.encoding, end) as stream:
        yield from csv_file.read_rows(stream, plan.layout, end, line, is_exported=plan.is_exported)


def _bucket_of(row: SourceRow) -> str:
    return row.content.bucket if isinstance(row.content, Saved) else ""


class FileSource(NamedTuple):
    """A file as a source of rows for an import."""

    path: Path
    plan: ReadingPlan

    def buckets(self) -> set[str]:
        """Return the buckets that the rows name. Only a file that `export` wrote names any."""
        if not self.plan.is_exported:
            return set()
        if self.plan.format == "parquet":
            return parquet_file.buckets_of(self.path)
        buckets: set[str] = set()
        for bucket in filter(None, map(_bucket_of, self.rows(end=0, line=1))):
            buckets.add(bucket)
            if len(buckets) >= BUCKETS_MAX:
                break
        return buckets

    def rows(self, end: int, line: int) -> Iterator[SourceRow]:
        """See `read_plan`."""
        return read_plan(self.path, self.plan, end, line)
