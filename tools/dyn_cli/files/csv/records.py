"""Splits a CSV stream into records and cells, in linear time and bounded memory.

A quoted cell may contain line breaks, so a stray quote makes the following rows look like part of
one cell. If a multi-line record turns out to be malformed, the reader therefore rejects only its
first line and parses the remaining lines again. It does not do so if those lines look like the text
of a cell rather than like rows.

Cells are bytes, because a `str` can take four times as much memory.

Positions such as ``at``, ``start``, ``stop`` and ``end`` are indexes into the reader's buffer,
which normally begins with the current record. A *fault* is the reason why a record is malformed, or
"" if it is valid.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from itertools import islice
from typing import BinaryIO, Literal, NamedTuple

import msgspec

from dyn_cli.files.stream import EXCERPT_BYTES, ROW_BYTES_MAX, ROW_TOO_LARGE

Quoting = Literal["double", "none", "backslash"]
CELLS_MAX = 65_536
"""Maximum number of cells in a record."""
TEXT_BYTES_MAX = 1024 * 1024
"""Maximum size of a record whose original text is kept in full. A larger record keeps an
excerpt."""
UNCLOSED_QUOTE = "a quote is opened and never closed (--quoting none reads quotes as text)"
_TEXT_AFTER_QUOTE = "a closing quote is followed by text (--quoting none reads quotes as text)"
_CARRIAGE_RETURN = "it has a carriage return outside quotes"
_TOO_MANY_CELLS = f"it has more than {CELLS_MAX} cells"

_CHUNK_BYTES = 64 * 1024
"""Number of bytes read at a time. A line shorter than this cannot exceed `CELLS_MAX` or the field
size limit of the `csv` module."""
_LOOKAHEAD_BYTES = 4
"""The length of the longest token, which is a delimiter that takes four bytes in UTF-8."""
_LINES_COMPARED = 50
"""Number of lines that are examined to decide whether a multi-line cell looks like separate
rows."""
_REREAD_BYTES_FREE = 1024 * 1024
"""Recovery from stray quotes may rescan this many bytes, plus twice the size of the input so far.
The limit keeps the running time linear."""

_IN_QUOTES = re.compile(rb'[^"]*+(?:""[^"]*+)*+')
_IN_QUOTES_AND_LINE = re.compile(rb'[^"\n]*+(?:""[^"\n]*+)*+')
_SPACES = re.compile(rb" *+")
_RETURNS = re.compile(rb"\r*+")
_LINE = re.compile(rb"[^\n]*+")
_FILLED_LINE = re.compile(rb"[^\r\n]++")
_BLANK_LINES = re.compile(rb"[\r\n]*\n")


class Dialect(msgspec.Struct, frozen=True):
    """The syntax of a CSV file."""

    delimiter: str
    quoting: Quoting = "double"
    """The quoting style. ``double`` follows RFC 4180. In the other styles, a quote is an ordinary
    character.

    With ``backslash``, a delimiter or line feed that follows a backslash is part of the cell.
    """
    has_spaces: bool = False
    """Whether a space follows each delimiter."""


class CsvRecord(NamedTuple):
    """A CSV row that has been split into raw cells, before column names and types are applied."""

    end: int
    line: int
    text: bytes
    cells: list[bytes]
    fault: str = ""
    """The reason why the record cannot be split into cells, or "". If it is set, ``cells`` is
    empty."""
    hides_rows: bool = False
    """Whether a multi-line quoted cell looks like separate rows that stray quotes have
    swallowed."""
    was_padded: bool = False
    """Whether NUL bytes were removed from the end of a cell."""

    def has(self, byte: bytes) -> bool:
        """Return whether the record contains ``byte``, even if ``text`` is only an excerpt."""
        is_excerpt = len(self.text) == EXCERPT_BYTES
        return byte in self.text or (is_excerpt and any(byte in cell for cell in self.cells))


class _BufferFull(Exception):
    """The current record exceeds `ROW_BYTES_MAX`."""


class RecordReader:
    """Iterates over the CSV records in a stream."""

    def __init__(
        self,
        stream: BinaryIO,
        dialect: Dialect,
        offset: int,
        line: int,
        *,
        widths: range | None,
        is_exported: bool = False,
    ) -> None:
        """Read from ``stream``, whose current position has the given ``offset`` and ``line``
        number.

        ``widths`` is the range of valid cell counts, or None if it is unknown. If ``is_exported``
        is true, a multi-line cell is never suspected of being separate rows, because exported
        values are arbitrary data.
        """
        self._stream = stream
        self._dialect = dialect
        self._delimiter = dialect.delimiter.encode()
        self._has_escapes = dialect.quoting == "backslash" and dialect.delimiter != "\\"
        escape = rb"|(\\)" if self._has_escapes else b""
        self._cell_end = re.compile(re.escape(self._delimiter) + rb"|\r|\n" + escape)
        self._has_quotes = dialect.quoting == "double"
        self._widths = widths
        self._is_exported = is_exported
        self._buffer = bytearray()
        """The input that has not been consumed yet. It starts at offset ``_offset``, on line
        ``_line``."""
        self._offset, self._line = offset, line
        self._is_skipping = False
        """Whether the current record is too large, so that it is being discarded as it is
        scanned."""
        self._reread_to = offset
        """The offset of the last line that the scan of a malformed record has reached."""
        self._reread_bytes = 2 * offset
        """The number of bytes rescanned during recovery. The initial value cancels the allowance
        for the input before ``offset``, which this reader never scanned."""

    def __iter__(self) -> Iterator[CsvRecord]:
        buffer = self._buffer
        while buffer or self._fill():
            if blank := _BLANK_LINES.match(buffer):
                self._drop(blank.end())
                continue
            # The length of the next line, or 0 if it is long or not completely buffered.
            size = buffer.find(b"\n", 0, _CHUNK_BYTES) + 1
            text = bytes(buffer[:size])
            if size and (cells := self._split_line(text)) is not None:
                del buffer[:size]
                self._offset += size
                self._line += 1
                yield CsvRecord(self._offset, self._line - 1, text, cells)
            else:
                yield self._read_record()

    def _split_line(self, text: bytes) -> list[bytes] | None:
        """Return the cells of a short line if it is a complete and valid record, and None
        otherwise.

        This is the fast path. `_read_record` handles all other cases.
        """
        text = text.rstrip(b"\r\n")
        # A carriage return inside the line, or an escaped delimiter or line break, needs a scan.
        if b"\r" in text:
            return None
        if self._has_escapes and (b"\\" + self._delimiter in text or text.endswith(b"\\")):
            return None
        dialect = self._dialect
        if not (self._has_quotes and b'"' in text):
            cells = text.split(self._delimiter)
            return [cell.lstrip(b" ") for cell in cells] if dialect.has_spaces else cells
        try:
            reader = csv.reader(
                [text.decode()],
                delimiter=dialect.delimiter,
                skipinitialspace=dialect.has_spaces,
                strict=True,
            )
            return list(map(str.encode, next(reader)))
        except csv.Error, UnicodeDecodeError:
            return None

    # --- the general case -------------------------------------------------------------------------

    def _read_record(self) -> CsvRecord:
        """Read the next record, which may be large, malformed or span several lines."""
        try:
            end, spans, fault = self._scan()
            if end > ROW_BYTES_MAX:
                raise _BufferFull
        except _BufferFull:
            return self._skip_record()
        buffer = self._buffer
        # The start of the record's second line, or 0 if no quoted cell spans lines.
        second_line = buffer.find(b"\n", 0, end - 1) + 1 if self._has_quotes else 0
        if second_line:
            are_rows = self._are_rows(second_line, end)
            # Two stray quotes can pair up, and join several rows into one of the wrong width.
            if are_rows and not fault and self._has_wrong_width(spans):
                fault = UNCLOSED_QUOTE
            if fault and (are_rows or fault != UNCLOSED_QUOTE):
                # Blame a stray quote: reject only the first line, and read the others again.
                self._count_reread(end)
                end = second_line
                fault = UNCLOSED_QUOTE
            # The quote is never closed, and the following lines look like the text of its cell.
            elif fault:
                fault = f"{fault}; the row extends to the end of the file"
        with memoryview(buffer) as view:
            cells = [] if fault else [_cell(view, *span) for span in spans]
            text = bytes(view[: end if end <= TEXT_BYTES_MAX else EXCERPT_BYTES])
        hides_rows = bool(second_line and cells) and any(
            self._hides_rows(start, stop, end) for start, stop, _ in spans
        )
        line = self._line
        self._drop(end)
        return CsvRecord(self._offset, line, text, cells, fault, hides_rows)

    def _has_wrong_width(self, spans: list[tuple[int, int, bool]]) -> bool:
        """Return whether a record has too few cells, or a filled cell after the last column."""
        # Without the valid numbers of cells, nothing can be checked.
        if not self._widths:
            return False
        cells_min, cells_max = self._widths[0], self._widths[-1]
        has_extra = any(start < stop for start, stop, _ in spans[cells_max:])
        return has_extra or len(spans) < cells_min

    def _hides_rows(self, start: int, stop: int, end: int) -> bool:
        """Return whether the multi-line cell from ``start`` to ``stop`` looks like separate
        rows."""
        buffer = self._buffer
        second_line = buffer.find(b"\n", start, stop) + 1
        if not second_line:
            return False
        # If no line break follows the cell, its last line ends with the record, at `end`.
        end_of_last_line = buffer.find(b"\n", stop) + 1 or end
        if not self._are_rows(second_line, end_of_last_line):
            return False
        # The second line of an ordinary two-line cell can look like a full row because of the cells
        # that follow it. So require a third line, or a first line that looks like a row too.
        has_third_line = buffer.find(b"\n", second_line, stop) >= 0
        if has_third_line:
            return True
        first_line = buffer.rfind(b"\n", 0, start) + 1
        return self._are_rows(first_line, second_line)

    def _skip_record(self) -> CsvRecord:
        """Discard a record that is too large. If a stray quote made it so large, discard only its
        first line."""
        offset, line, text = self._offset, self._line, bytes(self._buffer[:EXCERPT_BYTES])
        self._count_reread(len(self._buffer))
        # Scan the record again to find its end, this time dropping the input as the scan advances.
        self._is_skipping = True
        end, _, fault = self._scan()
        self._is_skipping = False
        self._drop(end)
        size_bytes = self._offset - offset
        # If the record is small now, the scan has stopped at a stray quote, and its fault applies.
        if size_bytes > ROW_BYTES_MAX and fault == UNCLOSED_QUOTE and self._line > line + 1:
            fault = f"{fault}; the row extends to the end of the file"
        elif size_bytes > ROW_BYTES_MAX:
            fault = ROW_TOO_LARGE
        return CsvRecord(self._offset, line, text[:size_bytes], [], fault)

    def _scan(self) -> tuple[int, list[tuple[int, int, bool]], str]:
        """Scan the next record, and return its end, the span of each cell, and any syntax error.

        A span is a tuple ``(start, stop, is_quoted)``. After a syntax error, the returned end is
        the end of the line that contains the error.
        """
        buffer, at = self._buffer, 0
        spans: list[tuple[int, int, bool]] = []
        fault = _TOO_MANY_CELLS  # It applies unless the loop ends early.
        while len(spans) < CELLS_MAX:
            if self._dialect.has_spaces:
                at = self._advance(_SPACES, at)
            start = at = self._look_ahead(at)
            is_quoted = self._has_quotes and buffer.startswith(b'"', at)
            if is_quoted:
                at = self._closing_quote(at + 1)
                if not buffer.startswith(b'"', at):
                    fault = UNCLOSED_QUOTE
                    break
                spans.append((start + 1, at, True))
                at = self._look_ahead(at + 1)
            else:
                at = self._end_of_plain_cell(at)
                spans.append((start, at, False))
            # Without a delimiter after the cell, the record has to end here.
            if not buffer.startswith(self._delimiter, at):
                at = self._advance(_RETURNS, at)
                if at == len(buffer) or buffer.startswith(b"\n", at):
                    fault = ""
                else:
                    fault = _TEXT_AFTER_QUOTE if is_quoted else _CARRIAGE_RETURN
                break
            at += len(self._delimiter)
        at = self._advance(_LINE, at)
        return min(at + 1, len(buffer)), spans, fault

    def _closing_quote(self, at: int) -> int:
        """Return the position of the closing quote or, if none is found, the position at which the
        search gave up."""
        at = self._advance(_IN_QUOTES_AND_LINE, at)
        if not self._buffer.startswith(b"\n", at):
            return at
        # The cell continues on the next line.
        # Give up if recovery from stray quotes has used up its budget for scanning input again.
        is_rereading = self._offset < self._reread_to
        input_bytes = self._offset + len(self._buffer)
        if is_rereading and self._reread_bytes > _REREAD_BYTES_FREE + 2 * input_bytes:
            return at
        if self._is_skipping:
            # The record is too large. If the next lines look like rows, blame a stray quote.
            at = self._look_ahead(at, _CHUNK_BYTES)
            if self._are_rows(at + 1, len(self._buffer)):
                return at
        return self._advance(_IN_QUOTES, at)

    def _end_of_plain_cell(self, at: int) -> int:
        """Return the position of the delimiter or line break that ends an unquoted cell.

        More input is read as needed. At the end of the input, this is the length of the buffer.
        """
        buffer = self._buffer
        while True:
            found = self._cell_end.search(buffer, at)
            if found is None:
                # Search the last bytes again later, because they may be the start of a delimiter.
                at = self._release(max(at, len(buffer) - _LOOKAHEAD_BYTES))
                if not self._fill():
                    return len(buffer)
            elif found.lastindex:
                # The pattern's only group has matched: a backslash. Skip it, and the byte that it
                # escapes unless that is a carriage return.
                at = self._look_ahead(found.start()) + 1
                if at < len(buffer) and not buffer.startswith(b"\r", at):
                    at += 1
            else:
                return found.start()

    def _are_rows(self, start: int, stop: int) -> bool:
        """Return whether the text from ``start`` to ``stop`` looks like rows: at least half of its
        first lines have enough cells."""
        # Exported values are arbitrary text. If the width is unknown, any line may be a row.
        if self._is_exported:
            return False
        if self._widths is None:
            return True
        lines = islice(_FILLED_LINE.finditer(self._buffer, start, stop), _LINES_COMPARED)
        cell_counts = [self._buffer.count(self._delimiter, *line.span()) + 1 for line in lines]
        wide_enough = sum(count >= self._widths[0] for count in cell_counts)
        return bool(cell_counts) and 2 * wide_enough >= len(cell_counts)

    def _count_reread(self, end: int) -> None:
        """Charge ``end`` bytes to the budget for rescanning, and note how far the scan has come."""
        self._reread_bytes += end
        self._reread_to = self._offset + self._buffer.rfind(b"\n", 0, end - 1) + 1

    # --- the buffer -------------------------------------------------------------------------------

    def _advance(self, pattern: re.Pattern[bytes], at: int) -> int:
        """Return the end of the match of ``pattern`` at ``at``, reading more input as needed."""
        while True:
            match = pattern.match(self._buffer, at)
            assert match is not None, "these patterns also match the empty string"
            at = match.end()
            if at + _LOOKAHEAD_BYTES <= len(self._buffer):
                return at
            at = self._release(at)
            if not self._fill():
                return at

    def _look_ahead(self, at: int, count: int = _LOOKAHEAD_BYTES) -> int:
        """Make sure that ``count`` bytes after ``at`` are buffered, unless the input ends first.

        Returns the new value of ``at``, which changes if the start of the buffer was dropped.
        """
        while at + count > len(self._buffer):
            at = self._release(at)
            if not self._fill():
                break
        return at

    def _release(self, at: int) -> int:
        """If the record is being skipped, drop the input before ``at``. Return the new value of
        ``at``.

        Otherwise the input is kept, and `_BufferFull` is raised once the record is too large.
        """
        if self._is_skipping:
            self._drop(at)
            return 0
        if at > ROW_BYTES_MAX:
            raise _BufferFull
        return at

    def _fill(self) -> bool:
        chunk = self._stream.read(_CHUNK_BYTES)
        self._buffer += chunk
        return bool(chunk)

    def _drop(self, count: int) -> None:
        self._offset += count
        self._line += self._buffer.count(b"\n", 0, count)
        del self._buffer[:count]


def _cell(view: memoryview, start: int, stop: int, is_quoted: bool) -> bytes:
    cell = bytes(view[start:stop])
    return cell.replace(b'""', b'"') if is_quoted else cell
