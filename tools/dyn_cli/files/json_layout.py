"""Finds out how a JSON file holds its rows."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import BinaryIO

import msgspec

from dyn_cli.failures import Refused
from dyn_cli.files import json_file
from dyn_cli.files.rows import Fields, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, from_line
from dyn_cli.files.stream import Encoding, open_text

LOOKED_AT = 20
"""One of so many objects says which columns there are."""


class JsonLayout(msgspec.Struct):
    """How a JSON file holds its rows."""

    columns: list[str]
    is_exported: bool
    has_lines: bool
    """Whether each line has one object."""
    advice: str
    """What to do where one object has all rows."""


def read_json_rows(
    stream: BinaryIO, layout: JsonLayout, end: int, line: int, *, is_exported: bool
) -> Iterator[SourceRow]:
    """Yield the rows of ``stream``, which is at the offset ``end`` and in this ``line``."""
    return json_file.read_objects(
        stream, end, line, has_lines=layout.has_lines, is_exported=is_exported
    )


def find_json_layout(
    path: Path, sample: bytes, encoding: Encoding, guesses: list[str]
) -> JsonLayout:
    """Return the layout of a file that begins with ``sample``; add any guess to ``guesses``."""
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
    return JsonLayout(columns, is_exported, has_lines, advice)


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
