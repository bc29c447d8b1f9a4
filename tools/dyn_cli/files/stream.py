"""Reads a text file as a UTF-8 stream, regardless of its compression, encoding and line breaks.

`open_text` returns a stream whose lines end in ``b"\\n"``. Offsets count bytes in this converted
stream, and a later run can resume at such an offset. Bytes that are invalid in the file's encoding
become invalid UTF-8 in the stream, so that readers reject the affected row instead of storing a
replacement character.
"""

from __future__ import annotations

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from dyn_cli.files.limits import ADVICE, limits_factor
from dyn_cli.framework.failures import Refused
from dyn_cli.framework.output import PROGRAM

ROW_BYTES_MAX = 48 * 1024 * 1024 * limits_factor()
"""Maximum size of a row in UTF-8, including its line break.

A key holds up to 20 MiB of siblings. These take 27 MiB as base64, or up to 40 MiB as JSON in a CSV
cell, where quotes are doubled. A reader must not decode a row of this size into one `str`, because
a single emoji would make the string four times as large.
"""
ROW_TOO_LARGE = f"the row is larger than the limit of {ROW_BYTES_MAX // 1024**2} MiB ({ADVICE})"
"""The reason for rejecting a row that exceeds `ROW_BYTES_MAX`."""
EXCERPT_BYTES = 1024
"""Number of leading bytes that are kept for reporting if a row is too large to keep whole."""
SAMPLE_BYTES = 256 * 1024
"""Number of bytes at the start of a file that are used to detect its format."""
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
_QUOTED = re.compile(rb'"[^"]*"')
_BREAK_BETWEEN_OBJECTS = re.compile(rb"\}[ \t]*+\r\s*+\{")
_TEXT_LINE = re.compile(rb"[^\0\n]{3,}\n[^\0]")
"""Matches a first line that rules out both UTF-16 and UTF-32."""
_NON_ASCII_LINE = re.compile(r"[^\0-\x7f][^\r\n]*")
_INVALID_LINE = re.compile(r"[\udc80-\udcff][^\r\n]*")
_KEEP_INVALID = "dyn-cli-keep-invalid"
"""The name of the codec error handler `_keep_invalid`."""
_SYMBOLS = "\u0192\u2020-\u2022\u02c6\u2030\u2039\u203a\u2122\xa1-\xb6\xb8-\xbf"
_NOT_WESTERN = re.compile(rf"[\xc0-\xff]{{4}}|[^\W\d_][{_SYMBOLS}][^\W\d_]|\xa3[^\W\d_]")
"""Matches signs that text in another code page has been misread as Windows-1252, such as symbols in
the middle of words."""
_AFTER_WORD = rb"[\x85\x8b\x91-\x94\x96\x97\x99\x9b\xa0\xab\xae\xb0\xb2-\xb4\xb9\xbb]"
"""Matches Windows-1252 characters that often follow a word: quotes, dashes, the ellipsis, the
no-break space, trademark signs and superscripts."""
_ACCIDENTAL_UTF_8 = re.compile(
    rb"\xdf[\x80-\xbf]"  # ß plus any symbol, which is an N'Ko letter in UTF-8.
    rb"|(?:(?<![a-z])[\xc8\xc9]|(?<=[A-Z\xc0-\xde])[\xc6-\xcd\xd1-\xde]|(?<=[\xc0-\xde])\xc3)%b"
    rb"|(?<=[A-Z\xc0-\xde]{2})[\xc4\xc5][\x85\x94]"  # Ä and Å also start common UTF-8 letters.
    rb"|(?:\xe0|(?<=[A-Za-z\xc0-\xff])[\xe1\xe3-\xef])%b{2}" % (_AFTER_WORD, _AFTER_WORD)
)
"""Matches Windows-1252 word endings whose bytes happen to form a valid but rare UTF-8 character, as
in ``Spaß…``."""


class Encoding(msgspec.Struct):
    """The character encoding and line break style of a text file."""

    name: str
    """The name of the Python codec."""
    begin: int = 0
    """The length in bytes of the file's byte-order mark, or 0 if it has none."""
    has_old_breaks: bool = False
    """Whether lines end in a bare carriage return, as in classic Mac OS."""


class DamagedFile(Refused):
    """The rest of a file cannot be decompressed or decoded. Any read from its stream may raise
    this."""


def first_bytes(path: Path) -> bytes:
    """Return the first `SAMPLE_BYTES` of a file, after decompression.

    Raises `Refused` if the file is empty or of an unsupported type, and `OSError` if it cannot be
    read.
    """
    with _opened(path) as stream:
        sample = stream.read(SAMPLE_BYTES)
    if not sample:
        raise Refused(f"{path} is empty: nothing was imported")
    for begin, kind in _OTHER_KINDS.items():
        if sample.startswith(begin):
            raise Refused(f"{path} is {kind}")
    return sample


def read_line(stream: BinaryIO, bytes_max: int = ROW_BYTES_MAX) -> tuple[bytes, int]:
    """Return the next line, including its line break, and its size. At the end of the stream,
    return ``(b"", 0)``.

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


# --- finding the encoding -------------------------------------------------------------------------


def find_encoding(path: Path, sample: bytes, named: str | None = None) -> Encoding:
    """Return the encoding of a file that starts with ``sample``. ``named`` is the encoding that the
    user specified, if any.

    This may read the whole file, because a single character can determine the encoding, and because
    damage to a compressed file shows only at its end. Raises `Refused` if the encoding is unclear
    or does not fit the file.
    """
    name, begin = _declared_encoding(path, sample, named)
    if name is None:
        name = _utf_8_or_code_page(path)
    elif _is_compressed(path):
        for _ in _chunks(path):  # This raises `DamagedFile` before anything is imported.
            pass
    try:
        start = codecs.getincrementaldecoder(name)(_KEEP_INVALID).decode(sample[begin:])
    except UnicodeError as error:
        raise Refused(f"{path} is not in {name} (--encoding): {error}") from None
    # Only the ASCII characters matter for finding the style of line breaks.
    return Encoding(name, begin, _has_old_breaks(start.encode("ascii", "replace")))


def _has_old_breaks(text: bytes) -> bool:
    """Return whether the lines of ``text`` end in a bare carriage return, as in classic Mac OS."""
    if text.startswith(b'{"'):  # A carriage return inside a JSON row is not a line break.
        return bool(_BREAK_BETWEEN_OBJECTS.search(text.partition(b"\n")[0]))
    # Ignore quoted cells if possible, because their line breaks may differ from those between rows.
    first_break = _BREAK.search(_QUOTED.sub(b"_", text)) or _BREAK.search(text)
    return first_break is not None and first_break[0] == b"\r"


def _declared_encoding(path: Path, sample: bytes, named: str | None) -> tuple[str | None, int]:
    """Return the encoding and the length of the byte-order mark, based only on ``sample`` and the
    user's choice. The encoding is None if the whole file must be scanned to determine it."""
    if named:
        named = codecs.lookup(named).name.removesuffix("-sig")
    for bom, name in _BOMS:
        if sample.startswith(bom):
            if named and not name.startswith(named):
                raise Refused(
                    f"{path} starts with the byte-order mark of {name.upper()}, so it is not in"
                    f" {named}: leave out --encoding"
                )
            return name, len(bom)
    # Guess the byte order. In big-endian text, an ASCII character starts with a NUL.
    if named in ("utf-16", "utf-32"):
        return named + ("-be" if sample[0] == 0 else "-le"), 0
    nulls = sample.count(0)
    # Text with few NULs is neither UTF-16 nor UTF-32. If ``named`` is None, it stays undecided.
    if named or nulls <= len(sample) // 4 or _TEXT_LINE.match(sample):
        return named, 0
    # In UTF-16 and UTF-32, ASCII characters are padded with NULs, whose positions show the variant.
    if not any(sample[2::4] + sample[3::4]):
        return "utf-32-le", 0
    if not any(sample[0::4] + sample[1::4]):
        return "utf-32-be", 0
    share_at_odd = sample[1::2].count(0) / nulls
    # In UTF-16, nearly all NULs are at odd offsets (little-endian) or at even ones (big-endian).
    if 0.1 < share_at_odd < 0.9:
        raise Refused(
            f"{path} is no text: it has {nulls} NUL bytes at its start. If it is text, name its"
            " encoding with --encoding"
        )
    return "utf-16-le" if share_at_odd > 0.5 else "utf-16-be", 0


def _utf_8_or_code_page(path: Path) -> str:
    """Scan a file without a byte-order mark, and return either "utf-8" or "cp1252".

    Raises `Refused` if the encoding is unclear. A file that has any genuine non-ASCII UTF-8 is
    never read as Windows-1252, because that would garble those characters.
    """
    decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
    lines = invalid_lines = letters = invalid_bytes = 0  # These count only non-ASCII text.
    # Whether the chunks with invalid UTF-8 look like Western European text in Windows-1252.
    is_western = True
    for chunk in _chunks(path):
        text = decoder.decode(chunk, final=not chunk)
        if text.isascii():
            continue
        lines += len(_NON_ASCII_LINE.findall(text))
        letters += len(text) - len(text.encode("ascii", "ignore"))
        # The decoder has turned each byte that is not UTF-8 into a surrogate character.
        if found := len(_INVALID_LINE.findall(text)):
            invalid_lines += found
            invalid_bytes += len(text) - len(text.encode("utf-8", "ignore").decode())
            is_western = is_western and _is_western(chunk)
    valid_lines = lines - invalid_lines
    has_no_valid_letter = letters == invalid_bytes
    # Windows-1252 is a candidate if the invalid bytes fit it, and any valid UTF-8 is accidental.
    if invalid_bytes and is_western and (has_no_valid_letter or not _has_real_utf_8(path)):
        # Windows-1252 text is rarely valid UTF-8 by accident. If such lines dominate the file, they
        # may be real UTF-8 after all.
        if valid_lines <= 3 * invalid_lines:
            return "cp1252"
    # Otherwise, the file is UTF-8 if most of its non-ASCII lines or characters are valid.
    elif valid_lines >= invalid_lines or letters >= 2 * invalid_bytes:
        return "utf-8"  # The readers reject the invalid rows.
    if not is_western:
        raise Refused(
            f"{path} is not in UTF-8, and its code page is not clear: name it, as in --encoding"
            " cp1250 (Central Europe), cp1251 (Cyrillic), cp1253 (Greek), cp932 (Japanese), gbk"
            " (Chinese), cp850 (DOS). --encoding utf-8 rejects only the rows that are not UTF-8"
        )
    raise Refused(
        f"{path} seems to mix UTF-8 with another encoding: --encoding utf-8 rejects the rows that"
        " are not UTF-8, and --encoding cp1252 reads all rows as Windows-1252"
    )


def _has_real_utf_8(path: Path) -> bool:
    """Return whether the file has a non-ASCII UTF-8 character that cannot be explained as
    Windows-1252 text that is valid UTF-8 by accident."""
    decoder = codecs.getincrementaldecoder("utf-8")("ignore")
    with _opened(path) as stream:
        while lines := stream.read(_CHUNK_BYTES) + stream.readline(_CHUNK_BYTES):
            if not decoder.decode(_ACCIDENTAL_UTF_8.sub(b"?", lines)).isascii():
                return True
    return False


def _is_western(chunk: bytes) -> bool:
    try:
        return not _NOT_WESTERN.search(chunk.decode("cp1252"))
    except UnicodeDecodeError:
        return False


def _chunks(path: Path) -> Iterator[bytes]:
    """Yield the decompressed bytes of a file, and finally ``b""``."""
    with _opened(path) as stream:
        while chunk := stream.read(_CHUNK_BYTES):
            yield chunk
    yield b""


# --- opening --------------------------------------------------------------------------------------


def open_text(path: Path, encoding: Encoding, begin: int = 0) -> BinaryIO:
    """Open a file as a UTF-8 stream, positioned at the offset ``begin`` of that stream."""
    stream = _opened(path)
    try:
        _skip(stream, encoding.begin)
        if encoding.name != "utf-8" or encoding.has_old_breaks:
            stream = io.BufferedReader(_Recoded(stream, encoding), SAMPLE_BYTES)
        _skip(stream, begin)
    except BaseException:
        stream.close()
        raise
    return stream


def _skip(stream: BinaryIO, count: int) -> None:
    if stream.seekable():
        stream.seek(count, io.SEEK_CUR)
        return
    while chunk := stream.read(min(count, _CHUNK_BYTES)):
        count -= len(chunk)


def _is_compressed(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(len(_GZIP)) == _GZIP


def _opened(path: Path) -> BinaryIO:
    if _is_compressed(path):
        return io.BufferedReader(_Decompressed(path), SAMPLE_BYTES)
    return path.open("rb")


class _Decompressed(io.RawIOBase):
    """Reads a gzip file, and raises `DamagedFile` for any decompression error."""

    def __init__(self, path: Path) -> None:
        self._file = gzip.GzipFile(path)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            return self._file.readinto1(memoryview(buffer)[:_CHUNK_BYTES])
        except (EOFError, gzip.BadGzipFile, zlib.error) as error:
            raise DamagedFile(f"the compressed file is damaged, or not complete: {error}") from None

    def close(self) -> None:
        self._file.close()
        super().close()


def _keep_invalid(error: UnicodeError) -> tuple[str | bytes, int]:
    """Replace undecodable input with the byte 0xFF, which never occurs in UTF-8."""
    assert isinstance(error, UnicodeDecodeError | UnicodeEncodeError)
    return "\udcff" if isinstance(error, UnicodeDecodeError) else b"\xff", error.end


codecs.register_error(_KEEP_INVALID, _keep_invalid)


class _Recoded(io.RawIOBase):
    """Converts another stream to UTF-8, and its line breaks to line feeds if necessary."""

    def __init__(self, stream: BinaryIO, encoding: Encoding) -> None:
        self._stream = stream
        decoder = codecs.getincrementaldecoder(encoding.name)(_KEEP_INVALID)
        self._decoder = (
            io.IncrementalNewlineDecoder(decoder, translate=True)
            if encoding.has_old_breaks
            else decoder
        )
        self._pending = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._pending:
            chunk = self._stream.read(SAMPLE_BYTES)
            try:
                text = self._decoder.decode(chunk, not chunk)
            except UnicodeError as error:  # Some stateful codecs bypass the error handler.
                raise DamagedFile(f"the file cannot be decoded (--encoding): {error}") from None
            self._pending = text.encode("utf-8", _KEEP_INVALID)
            if not chunk:
                break
        count = min(len(buffer), len(self._pending))
        buffer[:count] = self._pending[:count]
        self._pending = self._pending[count:]
        return count

    def close(self) -> None:
        self._stream.close()
        super().close()
