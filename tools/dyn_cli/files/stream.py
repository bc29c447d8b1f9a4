"""The bytes of a text file as people save it: compressed or not, in UTF-8, UTF-16 or a code page.

`open_text` gives all of them as UTF-8 with lines that end in ``b"\\n"``. A place is a number of its
bytes, from which another reader can go on.
"""

from __future__ import annotations

import codecs
import gzip
import io
import re
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from dyn_cli.failures import Refused
from dyn_cli.output import PROGRAM

ROW_BYTES_MAX = 48 * 1024 * 1024
"""Maximum size of a row in UTF-8, including its line break.

A key holds up to 20 MiB of siblings, which take 27 MiB as base64, or up to 40 MiB as JSON whose
quotes are doubled in a CSV cell. A reader must not decode a row of this size into one `str`,
because a single emoji makes that four times as large.
"""
ROW_TOO_LARGE = f"the row is larger than the limit of {ROW_BYTES_MAX // 1024**2} MiB"
"""The reason for rejecting a row that exceeds `ROW_BYTES_MAX`."""
EXCERPT_BYTES = 1024
"""Length of the prefix that stands in for a row that is too large to keep."""
SAMPLE_BYTES = 256 * 1024
"""How much of a file is looked into to find out what it is."""
_CHUNK_BYTES = 1024 * 1024
_BOMS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_GZIP = b"\x1f\x8b"
PARQUET = b"PAR1"
_OTHER_KINDS = {
    b"PK\x03\x04": "a workbook or an archive: save it as CSV, or unpack it",
    b"\xd0\xcf\x11\xe0": "a workbook: save it as CSV",
    b"\x28\xb5\x2f\xfd": "compressed by zstd: unpack it with `zstd -d`",
    b"BZh": "compressed by bzip2: unpack it with `bunzip2`",
    b"\xfd7zXZ": "compressed by xz: unpack it with `unxz`",
    b"SQLite format 3": "an SQLite database: save its tables as CSV, as by `sqlite3 -csv -header`",
    b"%PDF": "a PDF document",
    b"REDIS0": "a snapshot of Redis: start a server on it,"
    f" `redis-server --dir DIRECTORY --dbfilename FILE --port 6399`, and then {PROGRAM} import"
    " redis://127.0.0.1:6399/0",
}
_BREAK = re.compile(rb"\r(?!\n)|\n")
_SYMBOLS = "\u0192\u2020-\u2022\u02c6\u2030\u2039\u203a\u2122\xa1-\xb6\xb8-\xbf"
_NOT_WESTERN = re.compile(rf"[\xc0-\xff]{{4}}|[^\W\d_][{_SYMBOLS}][^\W\d_]|\xa3[^\W\d_]")
"""What texts in other code pages look like when they are read as Windows-1252: symbols in words."""


class Encoding(msgspec.Struct):
    """How the bytes of a file become lines of text."""

    name: str
    """Of the codec, as Python calls it."""
    begin: int = 0
    """How many bytes of a byte-order mark come first."""
    has_old_breaks: bool = False
    """Whether lines end in a carriage return alone."""


def first_bytes(path: Path) -> bytes:
    """The begin of a file, decompressed; raises `Refused` or `OSError` where there is none."""
    with _opened(path) as stream:
        sample = read_some(stream, SAMPLE_BYTES)
    if not sample:
        raise Refused(f"{path} is empty: nothing was imported")
    for begin, kind in _OTHER_KINDS.items():
        if sample.startswith(begin):
            raise Refused(f"{path} is {kind}")
    return sample


def _opened(path: Path) -> BinaryIO:
    stream = path.open("rb")
    if stream.read(len(_GZIP)) == _GZIP:
        stream.close()
        return gzip.open(path)  # type: ignore[return-value]
    stream.seek(0)
    return stream


def read_some(stream: BinaryIO, count: int) -> bytes:
    """Up to ``count`` bytes; raises `Refused` where a compressed file is cut off or damaged."""
    try:
        return stream.read(count)
    except (EOFError, gzip.BadGzipFile, gzip.zlib.error) as error:  # type: ignore[attr-defined]
        raise Refused(f"the compressed file is damaged, or not complete: {error}") from None


def read_line(stream: BinaryIO, bytes_max: int = ROW_BYTES_MAX) -> tuple[bytes, int]:
    """Return the next line with its line break, and its size; ``(b"", 0)`` at the end.

    If the size exceeds ``bytes_max``, the line is skipped in bounded memory, and only its first
    `EXCERPT_BYTES` are returned.
    """
    piece = stream.readline(_CHUNK_BYTES)
    size_bytes = len(piece)
    if size_bytes < _CHUNK_BYTES and size_bytes <= bytes_max:
        return piece, size_bytes
    excerpt = piece[:EXCERPT_BYTES]
    line = io.BytesIO(piece)  # Unlike joining a list, this never holds the line twice.
    line.seek(size_bytes)
    while not piece.endswith(b"\n") and (piece := stream.readline(_CHUNK_BYTES)):
        size_bytes += len(piece)
        if size_bytes <= bytes_max:
            line.write(piece)
        else:
            line.truncate(0)
    return line.getvalue() if size_bytes <= bytes_max else excerpt, size_bytes


def find_encoding(path: Path, sample: bytes) -> Encoding:
    """The encoding of a file; reads all of it, since one letter may tell. Raises `Refused`."""
    first_break = _BREAK.search(sample.replace(b"\0", b""))  # Also in UTF-16.
    has_old_breaks = first_break is not None and first_break[0] == b"\r"
    for bom, name in _BOMS:
        if sample.startswith(bom):
            return Encoding(name, len(bom), has_old_breaks)
    nulls = sample.count(0)
    if nulls > len(sample) // 4:
        share_at_odd = sample[1::2].count(0) / nulls
        if 0.1 < share_at_odd < 0.9:
            raise Refused(f"{path} is no text: it has {nulls} NUL bytes at its begin")
        return Encoding("utf-16-le" if share_at_odd > 0.5 else "utf-16-be", 0, has_old_breaks)
    with _opened(path) as stream:
        decoder = codecs.getincrementaldecoder("utf-8")()
        while chunk := read_some(stream, _CHUNK_BYTES):
            try:
                decoder.decode(chunk)
            except UnicodeDecodeError:
                return Encoding(_code_page(path, chunk), 0, has_old_breaks)
    return Encoding("utf-8", 0, has_old_breaks)


def _code_page(path: Path, chunk: bytes) -> str:
    """The encoding of bytes that are not all UTF-8."""
    valid = broken = 0
    foreign = []
    for line in chunk.split(b"\n")[:-1] or [chunk]:
        if not line.isascii():
            try:
                line.decode()
                valid += 1
            except UnicodeDecodeError:
                broken += 1
                foreign.append(line)
    if valid >= broken:
        return "utf-8"  # Some lines are damaged.
    try:
        text = b"\n".join(foreign).decode("cp1252")
    except UnicodeDecodeError:
        text = ""
    if not text or _NOT_WESTERN.search(text):
        raise Refused(
            f"{path} is not in UTF-8, and its code page is not clear: name it, as in --encoding"
            " cp1250 (Central Europe), cp1251 (Cyrillic), cp1253 (Greek), cp932 (Japanese), gbk"
            " (Chinese), cp850 (DOS)"
        )
    return "cp1252"


def open_text(path: Path, encoding: Encoding, begin: int = 0) -> BinaryIO:
    """The text of a file from the place ``begin`` on, in UTF-8."""
    stream = _opened(path)
    stream.seek(encoding.begin)
    if encoding.name != "utf-8" or encoding.has_old_breaks:
        stream = io.BufferedReader(_Recoded(stream, encoding), SAMPLE_BYTES)
        while begin:
            begin -= len(stream.read(min(begin, _CHUNK_BYTES)))
        return stream
    if begin:
        stream.seek(encoding.begin + begin)
    return stream


class _Recoded(io.RawIOBase):
    """The text of another stream in UTF-8, or with other line breaks."""

    def __init__(self, stream: BinaryIO, encoding: Encoding) -> None:
        self._stream = stream
        # Bytes that are no text stay what they are, but for those of UTF-16.
        errors = "replace" if encoding.name.startswith("utf-") else "surrogateescape"
        self._decode = codecs.getincrementaldecoder(encoding.name)(errors).decode
        self._encoding = encoding
        self._left = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._left:
            chunk = self._stream.read(SAMPLE_BYTES)
            text = self._decode(chunk, final=not chunk)
            if self._encoding.has_old_breaks:
                text = text.replace("\r", "\n")
            self._left = text.encode("utf-8", "surrogateescape")
            if not chunk:
                break
        count = min(len(buffer), len(self._left))
        buffer[:count], self._left = self._left[:count], self._left[count:]
        return count

    def close(self) -> None:
        self._stream.close()
        super().close()
