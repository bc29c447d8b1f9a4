"""Splits a JSON file into *elements*, which become the rows of an import.

An element is a line of a JSON Lines file, an item of a top-level array, or one of several
consecutive objects. The splitter only matches quotes and brackets, and `json_values` validates each
element afterwards. A misspelled value or a NaN therefore invalidates only its own element, and
needs no error recovery.

If quotes or brackets do not match, the splitter searches for the start of the next element. It must
not mistake an object nested in the broken element for the next element, because that object would
be stored as a row. It uses these rules:

1. In JSON Lines, the next element starts on the next line.
2. If all elements start a line at the same indentation, the next element starts on the next line
   with that indentation.
3. Otherwise, the next element is the next object that is neither the value of a member nor an item
   of a nested list.

Memory use is bounded by `ROW_BYTES_MAX`. The running time is linear, because no byte is scanned
more than `_DEPTH_PAST_NEXT_MAX` times.

A *fault* is the reason why an element is invalid, or "". A *page* is one DynamoDB response, whose
elements are in its member ``Items``. ``at`` is always an offset in the stream, and ``index`` a
position in the buffer.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO, NamedTuple

import msgspec

from dyn_cli.files.json_values import TOO_DEEP, members_of
from dyn_cli.files.stream import EXCERPT_BYTES, ROW_BYTES_MAX, ROW_TOO_LARGE
from dynamo_py.errors import InvalidRequest

CHUNK_BYTES = 256 * 1024
_PEEK_BYTES = 4096
"""Number of bytes to look ahead when matching a pattern between elements."""
_PAGE_HEAD_BYTES = 16 * 1024
_INDENT_MAX = 32
_DEPTH_MAX = 100_000
_DEPTH_PAST_NEXT_MAX = 32
"""Maximum nesting depth at which a scan continues past a line that looks like the start of the next
element. At a greater depth, the current element is considered broken."""

_LINE_STRING = rb'"[^"\\\n]*+(?:\\.[^"\\\n]*+)*+"'
_TO_BRACKET = re.compile(
    rb'(?:[^"{}\[\]]*+%s(?=[ \t\r\n]*+[,:}\]])){0,1024}[^"{}\[\]]*+' % _LINE_STRING
)
"""Matches up to the next bracket, or up to a string that is broken or not completely buffered."""
_IN_STRING = re.compile(rb'[^"\\\n]*+(?:\\.[^"\\\n]*+){0,1024}')
_SWALLOWED_BRACKET = re.compile(rb"[}\]] ?, ?\Z")
"""Matches the end of a string that lacks its closing quote, and has therefore swallowed a closing
bracket and the text up to the next member name."""
_BLANKS = re.compile(rb"[ \t\r\n]*+")
_SEPARATORS = re.compile(rb"(?:[ \t\r\n,\x1e]++|\xef\xbb\xbf){0,1024}")
"""Matches the text between elements. Besides whitespace and commas, this includes the record
separator of RFC 7464 and the byte-order marks of concatenated files."""
_BEFORE_ELEMENT = rb"(?:\}[ \t]?)?(?:,[ \t]?)?"
_IN_LINE = re.compile(rb"[^\n]*+")
_ENDS_LINE = re.compile(rb"[ \t\r,]*+(?:\n|\Z)|[ \t]*+\{")
"""Matches the end of a line or the start of another object, because concatenated files may lack a
line break between their objects."""
_SCALAR = re.compile(rb"(?:%s|[-+.\w]++)(?=[ \t\r]*+(?:[,\]\n]|\Z))" % _LINE_STRING)
_OPENS_ROWS = re.compile(rb"\[\s*+(?:[{\[\]]|\Z)")
_OBJECT = re.compile(rb'[{](?=\s*+"[^"\n]{0,256}+"\s*+:)')
"""Matches the start of an object. It cannot match inside a string, so it finds objects even after a
missing quote."""
_ENDS_ROWS = re.compile(rb"\]\s*+(?:[{\[]|\Z)")
_PAGE_NAMES = "Count ScannedCount ConsumedCapacity LastEvaluatedKey NextToken ResponseMetadata"
_ENDS_ITEMS = re.compile(
    rb'\]\s*+(?:,\s*+"(?:%s)"|\}\s*+(?:\{|\Z))' % _PAGE_NAMES.replace(" ", "|").encode()
)
_OPENS_ITEMS = re.compile(rb'"Items"\s*+:\s*+\[')
_CLOSERS = {ord("{"): ord("}"), ord("["): ord("]")}
_BEFORE_VALUE = {ord("}"): b":", ord("]"): b"[,"}
"""The bytes that may precede a value, keyed by the closing bracket of the enclosing container."""
_QUOTE, _END = ord('"'), -1
_validate = msgspec.json.Decoder(msgspec.Raw).decode

_UNBALANCED = "it is no object of JSON: its quotes or brackets do not match"
CUT_OFF = "the file ends before its closing bracket: it is incomplete, and the rest is missing"
MORE_PAGES = (
    "the scan is incomplete: its last page has a LastEvaluatedKey or NextToken, so the rest of"
    " the table is not in this file"
)


class Shape(msgspec.Struct, frozen=True):
    """The arrangement of the elements (rows) in a JSON file."""

    has_lines: bool = False
    """Whether the file is JSON Lines, with one element per line."""
    indent: int | None = None
    """The indentation of the lines that start an element. None if there is no consistent
    indentation, or if nested objects have it too."""
    has_pages: bool = False
    """Whether the elements are the ``Items`` of one or more responses from DynamoDB."""

    def next_start(self) -> re.Pattern[bytes] | None:
        """Return a pattern whose match ends at the start of the next element or at the end of the
        array.

        Returns None if this shape has no line structure that identifies those positions.
        """
        if self.has_lines:
            return re.compile(rb"(?=\n)")
        if self.indent is None:
            return None
        # An element starts with "{" at exactly this indentation. The array ends with "]" at a
        # smaller indentation or, if elements are not indented, at the end of the input.
        starts = rb"[ \t]{%d}%s(?=\{)" % (self.indent, _BEFORE_ELEMENT)
        ends = rb"[ \t]{0,%d}(?=\])" % (self.indent - 1) if self.indent else rb"(?=\]\s*+\Z)"
        return re.compile(rb"\n(?:%s|%s)" % (starts, ends))


def indent_of(line: bytes) -> int | None:
    """Return the indentation of a line that starts with an object, or None for any other line."""
    found = re.match(rb"([ \t]{0,%d})%s\{" % (_INDENT_MAX, _BEFORE_ELEMENT), line)
    return len(found[1]) if found else None


class Element(NamedTuple):
    """The unparsed text of one row of a JSON file, with its position."""

    end: int | None
    """The offset just after the element. None if this element only reports that the file is
    incomplete."""
    line: int
    text: bytes
    fault: str = ""
    """The reason why the text is not a valid row, or "". If it is set, ``text`` may be an
    excerpt."""


def page_head(text: bytes) -> tuple[int, set[str]] | None:
    """Parse the start of a DynamoDB response, or return None if ``text`` does not start with one.

    Returns the offset at which the items start, and the names of the non-null members before them.
    """
    if opening := _OPENS_ITEMS.search(text, 0, _PAGE_HEAD_BYTES):
        # Close the object with a dummy member, so that the text before the items can be parsed.
        names = _names_in(text[: opening.start()] + b'"":null}')
        if names is not None and names <= {*_PAGE_NAMES.split()}:
            return opening.end(), names
    return None


def _names_in(document: bytes) -> set[str] | None:
    """Return the names of an object's non-null members, or None if it is not a valid object."""
    try:
        return {name for name, value in members_of(document).items() if bytes(value) != b"null"}
    except InvalidRequest:
        return None


class _Window:
    """A sliding buffer over a stream. All positions are offsets in the stream, not in the buffer.

    The buffer keeps all bytes from the last `mark` onwards, unless they exceed `ROW_BYTES_MAX`.
    """

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self.data = bytearray()
        self.base = 0
        """The offset of the first byte of ``data``."""
        self._mark = 0
        # Line breaks have been counted up to the offset `_counted`, which is on line `_line`.
        self._counted, self._line = 0, 1
        self._is_at_end = False
        self._limit: int | None = None
        self._last_dropped = ord(" ")
        """The last non-whitespace byte that has been dropped from the front of ``data``."""

    @property
    def end(self) -> int:
        return self.base + len(self.data)

    def mark(self, at: int) -> int:
        """Allow the bytes before ``at`` to be dropped, and return the line number at ``at``."""
        if at > self._counted:
            self._line += self.data.count(b"\n", self._counted - self.base, at - self.base)
            self._counted = at
        self._mark = at
        return self._line

    def fill(self, at: int) -> bool:
        """Read another chunk for a scan that has reached ``at``. Return False at the end of the
        stream."""
        # Inside `limited`, the stream seems to end at `_limit`.
        if self._is_at_end or (self._limit is not None and self.end >= self._limit):
            return False
        # Keep the current row, which starts at the mark, unless it is too large to store anyway.
        is_row_too_large = at - self._mark > ROW_BYTES_MAX + _PAGE_HEAD_BYTES
        keep_from = at if is_row_too_large else self._mark
        self._drop(keep_from - _PEEK_BYTES)
        chunk = self._stream.read(CHUNK_BYTES)
        self.data += chunk
        self._is_at_end = not chunk
        return bool(chunk)

    @contextmanager
    def limited(self, end: int) -> Iterator[None]:
        """Pretend that the stream ends near ``end``, so that looking ahead cannot drop bytes that
        are still needed."""
        self._limit = end
        try:
            yield
        finally:
            self._limit = None

    def _drop(self, before: int) -> None:
        """Remove the bytes before the offset ``before`` from the buffer, counting their lines."""
        if (count := before - self.base) > 0:
            if before > self._counted:
                self._line += self.data.count(b"\n", self._counted - self.base, count)
                self._counted = before
            self._last_dropped = self.byte_before(before)
            del self.data[:count]
            self.base = before

    def byte(self, at: int) -> int:
        while at >= self.base + len(self.data):
            if not self.fill(at):
                return _END
        return self.data[at - self.base]

    def byte_before(self, at: int) -> int:
        """Return the last non-whitespace byte before ``at``."""
        index = at - self.base
        if index and self.data[index - 1] not in b" \t\r\n":
            return self.data[index - 1]
        # Search backwards in steps of 64 bytes, to avoid copying the whole buffer.
        while index:
            start = max(0, index - 64)
            if text := self.data[start:index].rstrip(b" \t\r\n"):
                return text[-1]
            index = start
        return self._last_dropped

    def match(self, pattern: re.Pattern[bytes], at: int) -> int | None:
        """Match ``pattern`` against up to `_PEEK_BYTES` at ``at``. Return the end of the match, or
        None."""
        self._reach(at, _PEEK_BYTES)
        index = at - self.base
        found = pattern.match(self.data, index, index + _PEEK_BYTES)
        return self.base + found.end() if found else None

    def _reach(self, at: int, count: int) -> None:
        while self.base + len(self.data) < at + count and self.fill(at):
            pass

    def skip(self, pattern: re.Pattern[bytes], at: int) -> int:
        """Skip repeated matches of ``pattern`` from ``at``, and return the offset after them.

        The pattern must also match the empty string.
        """
        # A match stops at the end of the buffer or at the pattern's own limit, so repeat it.
        while True:
            self._reach(at, 4)  # Enough for a whole escape sequence or byte order mark.
            found = pattern.match(self.data, at - self.base)
            assert found is not None
            start, at = at, self.base + found.end()
            if at == start:
                return at

    def search(self, pattern: re.Pattern[bytes], at: int) -> int | None:
        """Return the end of the next match of ``pattern``, or None. The match must be short.

        The bytes that were searched may be dropped from the buffer.
        """
        while True:
            self._reach(at, 2 * _PEEK_BYTES)
            if found := pattern.search(self.data, at - self.base):
                return self.base + found.end()
            if self._is_at_end:
                return None
            # Search the last bytes again with the next chunk, because a match may span both.
            at = self.end - _PEEK_BYTES
            self.mark(at)

    def text(self, start: int, end: int) -> bytes:
        """Return the bytes from ``start`` to ``end``. ``start`` must still be in the buffer."""
        self._reach(start, end - start)
        return bytes(memoryview(self.data)[start - self.base : end - self.base])

    def take(self, start: int, end: int) -> bytes:
        """Like `text`, but drop a large range from the buffer, so that the row is in memory only
        once."""
        text = self.text(start, end)
        if end - start > CHUNK_BYTES:
            self.mark(end)
            self._drop(end - _PEEK_BYTES)
        return text


class Splitter:
    """Splits a JSON stream into elements (rows). The stream must be positioned at its start."""

    def __init__(self, stream: BinaryIO, shape: Shape) -> None:
        self._window = _Window(stream)
        self._shape = shape
        self._next_start = shape.next_start()

    def lines(self, start: int) -> Iterator[Element]:
        """Yield the elements of a JSON Lines file from the offset ``start``, which must be 0 or the
        end of an earlier element."""
        window = self._window
        # Read up to `start` instead of seeking, because the window has to count the lines.
        while window.end < start:
            window.mark(window.end)
            if not window.fill(window.end):
                return
        at = start
        while True:
            window.mark(at)
            at = window.skip(_SEPARATORS, at)
            line, first = window.mark(at), window.byte(at)
            if first == _END:
                return
            if (text := self._whole_line(at)) is not None:
                at += len(text)
                yield Element(at, line, text)
                continue
            excerpt = window.text(at, at + EXCERPT_BYTES)
            end, fault = self._scan(at) if first == ord("{") else (at, _UNBALANCED)
            if fault or window.match(_ENDS_LINE, end) is None:
                # Take the whole line. The start of a huge one has already left the buffer.
                end = window.skip(_IN_LINE, at if at >= window.base else end)
            yield self._element(at, end, line, excerpt)
            at = end

    def _whole_line(self, at: int) -> bytes | None:
        """Return the rest of the line if it is short and a valid object, and None otherwise.

        This fast path avoids scanning the line bracket by bracket.
        """
        data, index = self._window.data, at - self._window.base
        end = data.find(b"\n", index, index + _PEEK_BYTES)
        if end < 0 or data[index] != ord("{"):
            return None
        text = bytes(data[index:end]).rstrip(b" \t\r,")
        try:
            _validate(text)
        except msgspec.DecodeError, RecursionError:
            return None
        return text

    def elements(self) -> Iterator[Element]:
        """Yield the elements of a file that consists of arrays, DynamoDB response pages, or
        consecutive objects.

        Each pass consumes one of these: the start of a page, a bracket of a list of rows, the end
        of a page, or an element. A final element reports a file that is cut off or lacks further
        pages.
        """
        window, has_pages = self._window, self._shape.has_pages
        at = 0
        open_lists = 0
        is_first = True
        is_recovering = False  # Whether the previous element was broken.
        page_names: set[str] = set()
        while True:
            window.mark(at)
            at = window.skip(_SEPARATORS, at)
            line, first = window.mark(at), window.byte(at)
            if first == _END:
                break
            # A broken element may have swallowed the end of its page, so a new page may follow it.
            may_start_page = has_pages and (is_recovering or not open_lists)
            is_plain_list = first == ord("[") and not has_pages
            closes_list = first == ord("]") and open_lists
            if may_start_page and (head := self._page_head(at)):
                head_bytes, page_names = head
                at += head_bytes
                open_lists = 1
            # A list holds rows if it opens the file, is empty, or starts with an object or a list.
            elif is_plain_list and (is_first or window.match(_OPENS_ROWS, at)):
                at += 1
                open_lists += 1
            elif closes_list and not has_pages:
                at += 1
                open_lists -= 1
            elif closes_list:
                tail, names = self._page_tail(at + 1, line)
                assert tail.end is not None
                at = tail.end
                open_lists = 0
                page_names |= names
                if tail.fault:
                    yield tail
            else:
                element, is_closed = self._element_at(at, line, first)
                assert element.end is not None
                at = element.end
                is_recovering = bool(element.fault)
                if is_closed:
                    open_lists = 0
                yield element
                del element  # Free a large row before reading the next.
            is_first = False
        if open_lists:
            yield Element(None, line, b"", CUT_OFF)
        elif page_names & {"LastEvaluatedKey", "NextToken"}:
            yield Element(None, line, b"", MORE_PAGES)

    def _page_head(self, at: int) -> tuple[int, set[str]] | None:
        return page_head(self._window.text(at, at + _PAGE_HEAD_BYTES))

    def _page_tail(self, at: int, line: int) -> tuple[Element, set[str]]:
        """Read the members of a DynamoDB response that follow its items.

        Returns their text as an element, whose ``fault`` reports any problem, and their names.
        """
        window = self._window
        excerpt = window.text(at, at + EXCERPT_BYTES)
        end, fault = self._scan(at, b"}")
        # Always advance by at least one byte, so that the caller makes progress.
        if fault and end == at and window.byte(at) != _END:
            end += 1
        is_short = not fault and end - at <= _PAGE_HEAD_BYTES
        # The text starts with a comma or a closing brace. A dummy member makes it an object.
        names = _names_in(b'{"":null' + window.text(at, end)) if is_short else None
        if names is None:
            fault = "the end of a page is damaged, so the scan may be incomplete"
        elif unknown := names - {*_PAGE_NAMES.split()}:
            fault = f"the member {min(unknown)[:40]!r} next to Items is not stored (see --unwrap)"
        return Element(end, line, excerpt[: end - at], fault), names or set()

    def _element_at(self, at: int, line: int, first: int) -> tuple[Element, bool]:
        """Return the element at ``at``, and whether it includes the file's closing bracket.

        ``first`` is the byte at ``at``. Only a broken element can include that bracket, because it
        extends to the end of the file if no further element is found.
        """
        window = self._window
        if first not in _CLOSERS and (end := window.match(_SCALAR, at)) is not None:
            return Element(end, line, window.text(at, end)), False  # A string, number or word.
        excerpt = window.text(at, at + EXCERPT_BYTES)
        end, fault = self._scan(at) if first in _CLOSERS else (at, _UNBALANCED)
        if not fault:
            return self._element(at, end, line, excerpt), False

        # The element is broken, and extends to the start of the next one.
        if self._next_start is None:
            next_element = self._next_outer_object(max(end, at + 1))
        else:
            # Search from the element's start, unless that has already left the buffer.
            next_element = window.search(self._next_start, at if at >= window.base else end)
        end = window.end if next_element is None else next_element
        if next_element is None:
            fault += ", and no further row was found in the rest of the file"
        is_closed = next_element is None and window.byte_before(end) in b"]}"
        return Element(end, line, excerpt[: end - at].rstrip(b" \t\r\n,"), fault), is_closed

    def _element(self, start: int, end: int, line: int, excerpt: bytes) -> Element:
        if end - start > ROW_BYTES_MAX:
            return Element(end, line, excerpt, ROW_TOO_LARGE)
        return Element(end, line, self._window.take(start, end))

    def _scan(self, start: int, closers: bytes = b"") -> tuple[int, str]:
        """Find the end of the list or object at ``start`` by matching its quotes and brackets.

        Returns the end offset and "", or the offset of an error and its description. ``closers``
        holds the closing brackets of any lists and objects that are already open.
        """
        window, stack = self._window, bytearray(closers)
        data = window.data
        at = searched = start
        while True:
            found = _TO_BRACKET.match(data, at - window.base)
            assert found is not None
            index = found.end()
            at = window.base + index
            is_large = at - start > ROW_BYTES_MAX - 2 * CHUNK_BYTES
            if self._next_start and (is_large or len(stack) > _DEPTH_PAST_NEXT_MAX):
                # If the scan has run past the start of the next element, give up now, while that
                # element is still in the buffer.
                since = max(searched - 2 * _INDENT_MAX, start, window.base) - window.base
                if self._next_start.search(data, since, index + 1):
                    return at, ROW_TOO_LARGE if is_large else _UNBALANCED
                searched = at
            if index == len(data):
                if not window.fill(at):
                    return at, _UNBALANCED
                continue
            byte = data[index]
            if byte == _QUOTE:
                at, is_closed = self._string_end(at + 1)
                if not is_closed:
                    return at, _UNBALANCED
            elif byte in _CLOSERS:
                # An opening bracket is valid only where a value may start.
                if stack and window.byte_before(at) not in _BEFORE_VALUE[stack[-1]]:
                    return at, _UNBALANCED
                if len(stack) == _DEPTH_MAX:
                    return at, TOO_DEEP
                stack.append(_CLOSERS[byte])
                at += 1
            # The byte is a closing bracket, which must match the innermost open one.
            elif byte != stack.pop():
                return at, _UNBALANCED
            elif not stack:
                return at + 1, ""
            else:
                at += 1

    def _string_end(self, at: int) -> tuple[int, bool]:
        """Find the end of the string that contains ``at``.

        Returns the offset after the string and True, or the offset of an error and False. A quote
        ends the string only if JSON punctuation follows it, so unescaped inner quotes are skipped.
        """
        window = self._window
        while True:
            at = window.skip(_IN_STRING, at)
            if window.byte(at) != _QUOTE:
                return at, False
            follower = window.skip(_BLANKS, at + 1)
            if window.byte(follower) in (*b",:}]", _END):
                return follower, True
            quote = at - window.base
            # An inner quote is not plausible at the end of a line, or before so much whitespace
            # that the quote has left the buffer.
            if quote < 0 or window.data.find(b"\n", quote, follower - window.base) >= 0:
                return follower, False
            if window.byte_before(at) == ord("{"):
                # The string's closing quote is missing, and this quote belongs to the next object.
                return window.base + max(window.data.rfind(b"{", 0, quote), 0), False
            # Text such as `}, ` before this quote also shows that the closing quote is missing.
            if _SWALLOWED_BRACKET.search(window.data, max(quote - 8, 0), quote):
                return at, False
            at = follower

    def _next_outer_object(self, at: int) -> int | None:
        """Return the offset of the next object that is not inside another element."""
        window = self._window
        while (found := window.search(_OBJECT, at)) is not None:
            # The match ends just after the opening brace.
            start = at = found - 1
            window.mark(start)
            # After ":" the object is the value of a member, and after "[" an item of a list. After
            # a quote, it is inside a string, or follows a name that lacks its colon. No row starts
            # in any of these places, so skip the object.
            if window.byte_before(start) in b'":[':
                at = max(self._scan(start)[0], found)
            # Otherwise it is a row, unless it is a later item of a nested list.
            elif (at := self._inner_list_end(start)) == start:
                return start
        return None

    def _inner_list_end(self, start: int) -> int:
        """If the object at ``start`` is an item of a nested list, return the end of that list.
        Otherwise, return ``start``.

        This skips items up to the next "]". If the text after that bracket looks like the end of
        the file's own list of rows, the object is a row and not a nested item.
        """
        window, at = self._window, start
        ends_rows = _ENDS_ITEMS if self._shape.has_pages else _ENDS_ROWS
        # Limit the look-ahead, so that the object at ``start`` stays in the buffer.
        with window.limited(start + ROW_BYTES_MAX // 2):
            while (first := window.byte(at)) != ord("]"):
                if first in _CLOSERS:
                    at, fault = self._scan(at)
                    if fault:
                        return start
                elif (end := window.match(_SCALAR, at)) is not None:
                    at = end
                else:
                    return start
                at = window.skip(_SEPARATORS, at)
            return at if window.match(ends_rows, at) is None else start
