"""Reads JSON lines, arrays of objects, and objects that go over several lines."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import BinaryIO

import msgspec
from msgspec import Raw

from dyn_cli.files.rows import Fields, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, from_line
from dyn_cli.files.stream import SAMPLE_BYTES

OBJECT_BYTES_MAX = 64 * 1024 * 1024
"""An object that goes on for so long is not one row."""
_CHUNK_BYTES = 256 * 1024
_LOOKED_AT = 20
_TOKEN = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"|["{}\[\]]', re.S)
"""What the end of an object depends on. A quote by itself begins a text that is not complete."""
_BETWEEN = b" \t\r\n,[]"
_columns = msgspec.json.Decoder(dict[str, Raw]).decode


def columns_of(document: bytes) -> dict[str, Raw]:
    """The columns of a JSON object; raises `msgspec.MsgspecError`."""
    return _columns(document)


def has_lines(sample: bytes) -> bool:
    """Whether each line of a file is an object, as far as its begin shows."""
    lines = [line for line in sample.split(b"\n") if line.strip()]
    if len(lines) == 1 and len(sample) >= SAMPLE_BYTES:  # It is longer than what was read.
        return sample.lstrip().startswith(b"{")
    looked_at = lines[:_LOOKED_AT]
    return sum(map(_is_object, looked_at)) * 2 >= len(looked_at)


def _is_object(text: bytes) -> bool:
    try:
        _columns(text)
    except UNREADABLE_ROW:
        return False
    return True


def read_objects(
    stream: BinaryIO, begin: int, line: int, *, has_lines: bool, is_exported: bool
) -> Iterator[SourceRow]:
    """The objects from a place on, at which ``stream`` stands."""
    documents = _lines(stream, begin, line) if has_lines else _objects(stream, begin, line)
    for end, number, document in documents:
        try:
            document.decode()  # Also the texts in it that nobody looks into.
            if is_exported:
                yield SourceRow(end, number, document, from_line(document))
            else:
                yield SourceRow(end, number, document, Fields(_columns(document), document))
        except UNREADABLE_ROW as error:
            yield SourceRow(end, number, document, f"it is no object of JSON: {error}")


def _lines(stream: BinaryIO, end: int, line: int) -> Iterator[tuple[int, int, bytes]]:
    """Each line with the place after it and its number."""
    while text := stream.readline():
        end += len(text)
        if document := text.strip(b" \t\r\n,"):
            yield end, line, document
        line += 1


def _objects(stream: BinaryIO, place: int, line: int) -> Iterator[tuple[int, int, bytes]]:
    """As `_lines`, for objects wherever they begin and end."""
    text = b""
    """What was read and not yielded; ``place`` and ``line`` are where it begins."""
    begin, depth, looked_at = -1, 0, 0
    # Twice as much each time, since an incomplete text is looked through again.
    while chunk := stream.read(max(_CHUNK_BYTES, len(text))):
        text += chunk
        done = 0
        for token in _TOKEN.finditer(text, looked_at):
            if token[0] == b'"':
                break
            looked_at = token.end()
            if token[0] in (b"{", b"[") and (depth or token[0] == b"{"):
                begin = begin if depth else token.start()
                depth += 1
            elif token[0] in (b"}", b"]") and depth:
                depth -= 1
                if not depth:
                    if between := text[done:begin].strip(_BETWEEN):
                        yield place + begin, line + text.count(b"\n", 0, done), between
                    number = line + text.count(b"\n", 0, begin)
                    yield place + looked_at, number, text[begin:looked_at]
                    done = looked_at
        if len(text) - done > OBJECT_BYTES_MAX:
            break
        line += text.count(b"\n", 0, done)
        place += done
        text, looked_at, begin = text[done:], looked_at - done, begin - done
    if left := text.strip(_BETWEEN):
        yield place + len(text), line, left
