"""Finds out what a file is, and reads its rows accordingly."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple, get_args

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
FORMATS: tuple[Format, ...] = get_args(Format)
BUCKETS_MAX = 10_000
"""Maximum number of an export's buckets whose rights are checked before the import starts."""
_BY_SUFFIX: dict[str, Format] = {
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "jsonl"),
    **dict.fromkeys((".csv", ".tsv", ".tab", ".txt"), "csv"),
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
}


class Wishes(NamedTuple):
    """What the user has said about a file. None is found out."""

    format: Format | None = None
    key: str | None = None
    value: str | None = None
    encoding: str | None = None
    delimiter: str | None = None
    decimal: str | None = None
    is_text: bool = False
    """Whether all cells of a table are texts."""
    unwrap: Literal["mongodb", "dynamodb", "none"] | None = None
    """The type annotations to remove from JSON."""
    columns: tuple[str, ...] | None = None
    """The names of the columns of a CSV file that has no header."""
    header_line: int | None = None
    quoting: Quoting | None = None


class ReadingPlan(msgspec.Struct):
    """How a file is read."""

    format: Format
    columns: list[str]
    """The columns of the header, or the members of the first rows of JSON."""
    is_exported: bool
    encoding: Encoding = msgspec.field(default_factory=lambda: Encoding("utf-8"))
    layout: CsvLayout | None = None
    json: JsonLayout | None = None
    parquet: parquet_file.ParquetLayout = msgspec.field(default_factory=parquet_file.ParquetLayout)


def format_of(path: Path) -> Format | None:
    """The format that a file's name stands for."""
    return _BY_SUFFIX.get(_suffix(path))


def delimiter_of(path: Path) -> str | None:
    """Return the delimiter that a file's name suggests."""
    return {".csv": ",", ".tsv": "\t", ".tab": "\t"}.get(_suffix(path))


def _suffix(path: Path) -> str:
    suffixes = path.suffixes
    if suffixes[-1:] == [".gz"]:
        suffixes.pop()
    return suffixes[-1].lower() if suffixes else ""


def find_plan(path: Path, wishes: Wishes) -> tuple[ReadingPlan, list[str]]:
    """How to read a file, and what of that is a guess; raises `Refused` where it cannot be read."""
    sample = first_bytes(path)
    is_parquet = sample.startswith(PARQUET)
    name = "parquet" if is_parquet else wishes.format or format_of(path)
    if (wishes.columns or wishes.header_line) and name not in ("csv", None):
        raise Refused(f"--columns and --header-line are for CSV, but {path} is read as {name}")
    if name == "parquet":
        if not is_parquet:
            raise Refused(f"{path} is no Parquet file: say what it is by --format jsonl or csv")
        options = parquet_file.ParquetLayout(wishes.key, wishes.value, wishes.is_text)
        columns, notes = parquet_file.columns_of(path, options)
        return ReadingPlan("parquet", columns, are_exported(columns), parquet=options), notes
    guesses = []
    encoding = find_encoding(path, sample, wishes.encoding)
    if encoding.name != "utf-8" and not wishes.encoding:
        guesses.append(f"text in {_shown(encoding.name)} (--encoding)")
    with open_text(path, encoding) as stream:
        sample = stream.read(SAMPLE_BYTES)
    if name is None and (wishes.columns or wishes.header_line):
        name = "csv"
    elif name is None:
        name = "jsonl" if sample.lstrip()[:1] in (b"{", b"[") else "csv"
        guesses.append(f"the format {name} (--format)")
    if name == "csv":
        plan = _plan_csv(path, encoding, wishes, guesses)
    else:
        if encoding.has_old_breaks and b"\n" in first_bytes(path):
            # In JSON, a carriage return before the first line feed may be white space in a value.
            encoding = msgspec.structs.replace(encoding, has_old_breaks=False)
            with open_text(path, encoding) as stream:
                sample = stream.read(SAMPLE_BYTES)
        layout = find_json_layout(path, sample, encoding, wishes.unwrap, guesses)
        plan = ReadingPlan("jsonl", layout.columns, layout.is_exported, encoding, json=layout)
    return plan, guesses


def _shown(encoding: str) -> str:
    return {"cp1252": "Windows-1252"}.get(encoding, encoding.upper().removesuffix("-LE"))


def _plan_csv(path: Path, encoding: Encoding, wishes: Wishes, guesses: list[str]) -> ReadingPlan:
    options = CsvOptions(
        wishes.key or "key",
        wishes.delimiter,
        wishes.quoting,
        wishes.decimal,
        wishes.is_text,
        wishes.columns,
        wishes.header_line,
        delimiter_of(path),
    )
    with open_text(path, encoding) as stream:
        layout = find_layout(stream, options, guesses)
    if not layout.is_exported:
        layout = survey(partial(open_text, path, encoding, layout.begin), layout, options, guesses)
    return ReadingPlan("csv", layout.columns, layout.is_exported, encoding, layout)


def read_plan(path: Path, plan: ReadingPlan, end: int, line: int) -> Iterator[SourceRow]:
    """Yield the rows of a file after the offset ``end``, which is in this ``line``."""
    if plan.format == "parquet":
        yield from parquet_file.read_rows(path, plan.parquet, end, is_exported=plan.is_exported)
        return
    try:
        for row in _text_rows(path, plan, end, line):
            line = row.line
            yield row
            del row  # It may be large.
    except DamagedFile as error:  # Planning has read the file, so it has changed since then.
        yield SourceRow(None, line, b"", f"the rest of the file cannot be read: {error}")


def _text_rows(path: Path, plan: ReadingPlan, end: int, line: int) -> Iterator[SourceRow]:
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
    """The rows of a file."""

    path: Path
    plan: ReadingPlan

    def buckets(self) -> set[str]:
        """Those of what `export` wrote."""
        if not self.plan.is_exported:
            return set()
        if self.plan.format == "parquet":
            return parquet_file.buckets_of(self.path)
        buckets: set[str] = set()
        for bucket in filter(None, map(_bucket_of, self.rows(0, 1))):
            buckets.add(bucket)
            if len(buckets) >= BUCKETS_MAX:
                break
        return buckets

    def rows(self, end: int, line: int) -> Iterator[SourceRow]:
        """As `read_plan`."""
        return read_plan(self.path, self.plan, end, line)
