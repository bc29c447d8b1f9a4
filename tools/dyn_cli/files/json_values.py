"""Parses a single JSON document in bounded memory, without altering any of its values.

Decoded JSON can take a hundred times as much memory as its text. Values are therefore kept as
undecoded `Raw` text if possible, and the memory for a large document is estimated before it is
decoded. On invalid input, these functions raise `InvalidRequest` with a message that is suitable
for the file of rejected rows.
"""

from __future__ import annotations

import codecs
import json
import re
from collections import Counter, deque
from collections.abc import Iterator
from decimal import Decimal, InvalidOperation
from typing import Any

import msgspec
from msgspec import Raw

from dyn_cli.files.limits import ADVICE, limits_factor
from dynamo_py.client.values.codecs import codec_named
from dynamo_py.client.values.nesting import JSON_DEPTH_MAX, is_deeper
from dynamo_py.config import KEY_BYTES_MAX
from dynamo_py.errors import InvalidRequest

MEMBERS_MAX = 100_000
"""Maximum number of members in a row, and of siblings of an exported key."""
DECODED_BYTES_MAX = 112 * 1024 * 1024 * limits_factor()
"""Maximum estimated memory that a document may take once it is decoded."""
DIGITS_MAX = 4000
"""Maximum number of characters in a number that is converted, because conversion takes quadratic
time."""
REPEATED = Raw(b"")
"""A placeholder for the value of a member whose name occurs more than once in an object."""
TOO_DEEP = "it is nested too deeply"

STRING = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"'
_SMALL_BYTES = 512 * 1024
"""Documents up to this size cannot exceed `MEMBERS_MAX` or `DECODED_BYTES_MAX`, so they skip those
checks."""
_STRINGS = re.compile(STRING, re.S)
_TOKENS = re.compile(STRING + rb"|[{}\[\],]", re.S)
_DECODED_BYTES = {b",": 40, b":": 100, b"[": 90, b"{": 190, b"e": 70, b"E": 70, b'"': 30}
"""The estimated bytes of decoded objects for each occurrence of these characters in a document. An
``e`` counts because a number with an exponent may need a `Decimal`."""
_WIDE = re.compile(rb"[\xf0-\xf4]|\\u[dD]")
"""Matches a character, such as an emoji, that makes Python store its whole string with four bytes
per character."""
_WIDE_BYTES_MAX = 20 * 1024 * 1024
"""Maximum size of a document with a `_WIDE` character that is decoded. Python's decoder holds the
text twice, so it needs eight times this much memory."""
_ESCAPES = re.compile(rb"(?:\\u[dD][89abAB]..\\u....|\\u....|\\.){1,4096}")
_NOT_FINITE = re.compile(rb"[:,\[]\s*+[-+]?(?:NaN|Infinity)\s*+[,\]}]")
_SURROGATES = re.compile(rb"\\\\|\\u[dD][89abAB]..\\u[dD][c-fC-F]|\\u([dD][89a-fA-F])")
_FLOAT_DIGITS = 17
_decode_object = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_string = msgspec.json.Decoder(str).decode
_decode_raw = msgspec.json.Decoder(Raw).decode


def members_of(text: bytes | Raw) -> dict[str, Raw]:
    """Validate a JSON object, and return its members with their values still undecoded.

    If a name occurs more than once, its value is `REPEATED`.
    """
    is_small = len(text) <= _SMALL_BYTES
    document = bytes(text) if is_small else memoryview(text)  # Never copy a large document.
    _check_utf8(document)
    try:
        if not is_small:
            check_width(_decode_raw(document))
        members = _decode_object(document)
    except RecursionError:
        raise InvalidRequest(TOO_DEEP) from None
    except msgspec.MsgspecError as error:
        raise InvalidRequest(
            f"it is no object of JSON: {_describe_error(document, error)}"
        ) from None
    if is_deeper(document, JSON_DEPTH_MAX):
        raise InvalidRequest(TOO_DEEP)
    # Detect repeated names cheaply. Outside the values, each name accounts for two quotes. Any
    # further quote is either escaped or part of a repeated member.
    quotes = _count(document, b'"')
    if is_small:
        quotes -= b"".join(members.values()).count(b'"')
    else:
        quotes -= sum(_count(memoryview(each), b'"') for each in members.values())
    if quotes != 2 * len(members):
        names = Counter(_decode_string(name) for name in _names(document))
        members.update((name, REPEATED) for name, count in names.items() if count > 1)
    return members


def _pieces(document: memoryview) -> Iterator[bytes]:
    return (bytes(document[at : at + _SMALL_BYTES]) for at in range(0, len(document), _SMALL_BYTES))


def _count(document: bytes | memoryview, byte: bytes) -> int:
    if isinstance(document, bytes):
        return document.count(byte)
    return sum(each.count(byte) for each in _pieces(document))


def _check_utf8(document: bytes | memoryview) -> None:
    """Raise `InvalidRequest` unless ``document`` is UTF-8. A large one is decoded in pieces."""
    try:
        if isinstance(document, bytes):
            document.decode()
        else:
            deque(codecs.iterdecode(_pieces(document), "utf-8"), maxlen=0)  # Keeps nothing.
    except UnicodeDecodeError:
        raise InvalidRequest("it has bytes that are no text in UTF-8") from None


def _describe_error(document: bytes | memoryview, error: msgspec.MsgspecError) -> str:
    """Describe a JSON error without its byte offset, so that the summary can group equal errors."""
    if _NOT_FINITE.search(document):
        return "JSON has neither NaN nor Infinity"
    # The group matches only an escaped surrogate that is not part of a pair.
    if any(escape[1] for escape in _SURROGATES.finditer(document)):
        return "a string has an unpaired surrogate"
    return str(error).partition(" (byte ")[0]


def _outer_tokens(document: bytes | memoryview) -> Iterator[re.Match[bytes]]:
    """Yield the opening bracket, the commas and the strings of the outermost list or object."""
    depth = 0
    for token in _TOKENS.finditer(document):
        first = document[token.start()]
        if first in b"}]":
            depth -= 1
            continue
        if first in b"{[":
            depth += 1
        if depth == 1:
            yield token


def _names(document: bytes | memoryview) -> Iterator[memoryview]:
    """Yield the member names of a valid JSON object, still quoted and escaped."""
    is_name, view = False, memoryview(document)
    for token in _outer_tokens(document):
        if is_name:
            yield view[token.start() : token.end()]
        is_name = document[token.start()] != ord('"')  # A name follows "{" or a comma.


def check_width(text: Raw) -> None:
    """Raise `InvalidRequest` if a valid JSON list or object has too many members, or if its member
    names are too long in total."""
    document = memoryview(text)
    # Counting all commas is cheap. Only if there are many, count those of the outermost level.
    if _count(document, b",") >= MEMBERS_MAX:
        commas = (each for each in _outer_tokens(document) if document[each.start()] == ord(","))
        if any(count >= MEMBERS_MAX for count, _ in enumerate(commas, 1)):
            raise InvalidRequest(f"it has more than {MEMBERS_MAX} members")
    # The names are always decoded, even though the values are not, so they need their own limit.
    names_bytes_max = DECODED_BYTES_MAX // 8
    is_large_object = len(document) > names_bytes_max and document[0] == ord("{")
    if is_large_object and sum(map(len, _names(document))) > names_bytes_max:
        raise InvalidRequest(f"the names of its members exceed {names_bytes_max} bytes")


def first_byte(value: Raw) -> bytes:
    """Return the first byte of a JSON value, which determines its type."""
    return bytes(memoryview(value)[:1])


def text_of(string: Raw) -> bytes:
    """Return the unescaped content of a valid JSON string, as UTF-8."""
    # A long string is never decoded to a `str`, which can take four times the memory. Only its
    # escapes are decoded, and the bytes between them are copied.
    if len(string) <= KEY_BYTES_MAX:
        return _decode_string(string).encode()
    text, start, view = bytearray(), 1, memoryview(string)
    for escapes in _ESCAPES.finditer(view):
        text += view[start : escapes.start()]
        text += _decode_string(b'"%s"' % escapes[0]).encode()
        start = escapes.end()
    text += view[start:-1]
    return bytes(text)


def check_decodable(document: bytes) -> None:
    """Raise `InvalidRequest` if decoding this valid JSON document would take more than
    `DECODED_BYTES_MAX` of memory."""
    if len(document) <= _SMALL_BYTES:
        return

    def cost(start: int, end: int) -> int:
        return sum(document.count(mark, start, end) * each for mark, each in _DECODED_BYTES.items())

    # An escape takes several bytes, but decodes to one character.
    characters = len(document) - document.count(b"\\") // 2 - 4 * document.count(b"\\u00")
    # Subtract the memory for the text. The rest is the budget for the objects, which `cost`
    # estimates from the punctuation.
    budget_bytes = DECODED_BYTES_MAX - characters * (4 if _WIDE.search(document) else 2)
    # This quick estimate is too high, because it also counts the punctuation inside strings. If it
    # exceeds the budget, count again without the strings.
    if cost(0, len(document)) <= budget_bytes:
        return
    start = 0
    for string in _STRINGS.finditer(document):
        budget_bytes -= cost(start, string.start()) + 2 * _DECODED_BYTES[b'"']
        start = string.end()
        if budget_bytes < 0:
            break
    if budget_bytes < 0 or cost(start, len(document)) > budget_bytes:
        raise InvalidRequest(f"it has too many values to be converted ({ADVICE})")


def decoded(document: bytes) -> Any:
    """Decode a valid JSON document to Python objects without losing data.

    Numbers keep their exact value. A repeated member name raises `InvalidRequest`.
    """
    check_decodable(document)
    if len(document) > _WIDE_BYTES_MAX and _WIDE.search(document):
        raise InvalidRequest("it is too large to be converted")
    try:
        return _decode_exactly(document.decode())
    except RecursionError:
        raise InvalidRequest(TOO_DEEP) from None
    except InvalidRequest:
        raise
    except ValueError, InvalidOperation:
        raise InvalidRequest("it has a number that is too large to be converted") from None


def cbor_of(document: bytes) -> bytes:
    """Convert a valid JSON document to CBOR. A number that a float cannot represent exactly becomes
    a CBOR decimal fraction."""
    return codec_named("cbor").encode(decoded(document))


def repeated_name(name: str) -> InvalidRequest:
    """Return the error for an object in which ``name`` occurs more than once."""
    return InvalidRequest(f"the name {name[:40]!r} occurs more than once in one object")


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) < len(pairs):
        raise repeated_name(Counter(name for name, _ in pairs).most_common(1)[0][0])
    return members


def _fraction(text: str) -> float | Decimal:
    """Parse a non-integer JSON number. Return a float if the float prints with the same digits as
    ``text``, and an exact `Decimal` otherwise."""
    number = float(text)
    if repr(number) == text:
        return number
    if len(text) > DIGITS_MAX:
        raise ValueError(text[:40])
    exact = Decimal(text)
    significant_digits = len(bytes(exact.as_tuple().digits).rstrip(b"\0")) or 1
    if significant_digits > _FLOAT_DIGITS:
        return exact
    # The float is good enough if it gives the same number again when it is printed, either in its
    # shortest form or with as many digits as ``text``.
    shortest = Decimal(repr(number))
    with_same_digits = Decimal(f"{number:.{significant_digits - 1}e}")
    return number if exact in (shortest, with_same_digits) else exact


_decode_exactly = json.JSONDecoder(object_pairs_hook=_object, parse_float=_fraction).decode
