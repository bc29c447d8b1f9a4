"""Finds out what a file is, and reads its rows accordingly."""

from __future__ import annotations

import difflib
import json
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Literal, NamedTuple, get_args

import msgspec

from dyn_cli.failures import Refused
from dyn_cli.files import csv_file, json_file, parquet_file
from dyn_cli.files.rows import Fields, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, are_exported, from_line
from dyn_cli.files.stream import PARQUET, Encoding, find_encoding, first_bytes, open_text

Format = Literal["jsonl", "csv", "parquet"]
FORMATS: tuple[Format, ...] = get_args(Format)
LOOKED_AT = 20
"""One of so many objects says which columns there are."""
TEXTS_MAX = 5
"""So many columns are named that are text though they look like numbers."""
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


class ReadingPlan(msgspec.Struct):
    """How a file is read."""

    format: Format
    columns: list[str]
    """Those of its first row."""
    is_exported: bool
    encoding: Encoding = msgspec.field(default_factory=lambda: Encoding("utf-8"))
    layout: csv_file.CsvLayout | None = None
    has_lines: bool = True
    """Whether JSON has one object in each line."""
    advice: str = ""
    """What to do where one object has all rows."""


def format_of(path: Path) -> Format | None:
    """The format that a file's name stands for."""
    suffixes = path.suffixes
    if suffixes[-1:] == [".gz"]:
        suffixes.pop()
    return _BY_SUFFIX.get(suffixes[-1].lower()) if suffixes else None


def find_plan(path: Path, wishes: Wishes) -> tuple[ReadingPlan, list[str]]:
    """How to read a file, and what of that is a guess; raises `Refused` where it cannot be read."""
    sample = first_bytes(path)
    is_parquet = sample.startswith(PARQUET)
    name = "parquet" if is_parquet else wishes.format or format_of(path)
    if name == "parquet":
        if not is_parquet:
            raise Refused(f"{path} is no Parquet file: say what it is by --format jsonl or csv")
        columns = parquet_file.columns_of(path)
        return ReadingPlan("parquet", columns, are_exported(columns)), []
    guesses = []
    if wishes.encoding:
        encoding = Encoding(wishes.encoding)
    else:
        encoding = find_encoding(path, sample)
        if encoding.name != "utf-8":
            guesses.append(f"text in {_shown(encoding.name)} (--encoding)")
    with open_text(path, encoding) as stream:
        sample = stream.read(len(sample))
    if name is None:
        name = "jsonl" if sample.lstrip()[:1] in (b"{", b"[") else "csv"
        guesses.append(f"the format {name} (--format)")
    if name == "csv":
        plan = _plan_csv(path, sample, encoding, wishes, guesses)
    else:
        plan = _plan_json(path, sample, encoding)
    return plan, guesses


def _shown(encoding: str) -> str:
    return {"cp1252": "Windows-1252"}.get(encoding, encoding.upper().removesuffix("-LE"))


def _plan_csv(
    path: Path, sample: bytes, encoding: Encoding, wishes: Wishes, guesses: list[str]
) -> ReadingPlan:
    layout = csv_file.find_layout(sample, wishes.delimiter, wishes.key)
    if wishes.delimiter is None and layout.delimiter != ",":
        name = "tabs" if layout.delimiter == "\t" else layout.delimiter
        guesses.append(f"columns separated by {name} (--delimiter)")
    if layout.header_line > 1:
        guesses.append(f"the header in line {layout.header_line}")
    if not (layout.is_exported or wishes.is_text):
        with open_text(path, encoding, layout.begin) as stream:
            texts = csv_file.find_numbers(stream, layout, wishes.decimal)
        if layout.decimal == "," and wishes.decimal is None:
            guesses.append("numbers with decimal commas (--decimal)")
        guesses += texts[:TEXTS_MAX]
        if len(texts) > TEXTS_MAX:
            guesses.append(f"{len(texts) - TEXTS_MAX} further columns as text")
    return ReadingPlan("csv", layout.columns, layout.is_exported, encoding, layout)


def _plan_json(path: Path, sample: bytes, encoding: Encoding) -> ReadingPlan:
    has_lines = json_file.has_lines(sample)
    with open_text(path, encoding) as stream:
        rows = json_file.read_objects(stream, 0, 1, has_lines=has_lines, is_exported=False)
        why = ""
        for first in islice(rows, LOOKED_AT):
            if isinstance(first.content, Fields):
                break
            why = why or f": line {first.line}: {first.content}"
        else:
            raise Refused(f"{path} has no object of JSON{why}")
        is_alone = next(rows, None) is None
    columns = list(json_file.columns_of(first.text))
    try:
        is_exported = bool(from_line(first.text).key)
    except UNREADABLE_ROW:
        is_exported = False
    advice = _advice(path, first.text) if is_alone else ""
    return ReadingPlan("jsonl", columns, is_exported, encoding, has_lines=has_lines, advice=advice)


def _advice(path: Path, document: bytes) -> str:
    """How to get at rows that one object has."""
    for name, member in json_file.columns_of(document).items():
        begin = bytes(member)[:1]
        if begin in (b"[", b"{"):
            rows = f".[{json.dumps(name)}][]" if begin == b"[" else "to_entries[]"
            return (
                f". It is one object: if its rows are in there, `jq -c '{rows}' {path} >"
                " rows.jsonl` writes them one a line"
            )
    return ""


def choose_columns(path: Path, plan: ReadingPlan, wishes: Wishes) -> tuple[str | None, str | None]:
    """The columns of the key and of the value, which is the whole row where there is none.

    Both are None for what `export` wrote. Raises `Refused` for columns that are not there.
    """
    key, value, columns = wishes.key, wishes.value, plan.columns
    if plan.is_exported and key in (None, "key") and value in (None, "value"):
        return None, None
    plan.is_exported = False
    known = ", ".join(columns[:20]) + (", …" if len(columns) > 20 else "")
    if key is None and "key" not in columns:
        raise Refused(f"which column has the key? Say it by --key: {path} has {known}{plan.advice}")
    key = key or "key"
    if value is None and {key, "value"} == set(columns):
        value = "value"
    for option, name in (("--key", key), ("--value", value)):
        if name is not None and name not in columns:
            by_small = {each.lower(): each for each in columns}
            nearest = difflib.get_close_matches(name.lower(), by_small, n=1, cutoff=0.5)
            hint = f": did you mean {by_small[nearest[0]]}?" if nearest else "."
            raise Refused(
                f"{option}: {path} has no column {name}{hint} It has {known}{plan.advice}"
            )
    return key, value


def read_plan(path: Path, plan: ReadingPlan, end: int, line: int) -> Iterator[SourceRow]:
    """The rows of a file from a place on; ``end`` 0 is its begin."""
    if plan.format == "parquet":
        yield from parquet_file.read_rows(path, end, is_exported=plan.is_exported)
        return
    if plan.layout is not None and not end:
        end, line = plan.layout.begin, plan.layout.line
    with open_text(path, plan.encoding, end) as stream:
        if plan.layout is not None:
            yield from csv_file.read_rows(
                stream, plan.layout, end, line, is_exported=plan.is_exported
            )
        else:
            yield from json_file.read_objects(
                stream, end, line, has_lines=plan.has_lines, is_exported=plan.is_exported
            )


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
        contents = (row.content for row in self.rows(0, 1))
        return {each.bucket for each in contents if isinstance(each, Saved) and each.bucket}

    def rows(self, end: int, line: int) -> Iterator[SourceRow]:
        """As `read_plan`."""
        return read_plan(self.path, self.plan, end, line)
