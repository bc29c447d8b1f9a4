"""Takes one JSON document apart without changing its values, in bounded memory.

Decoded JSON can take a hundred times the memory of its text. Values therefore stay `Raw` if
possible, and a large document is measured before it is decoded. All functions raise
`InvalidRequest` with a reason that is fit for the file of rejected rows.
"""

from __future__ import annotations

import codecs
import json
import re
from collections import Counter, deque
from collections.abc import Iterator
from decimal import Decimal, InvalidOperation
from itertools import accumulate
from typing import Any

import msgspec
from msgspec import Raw

from dyn_cli.files.limits import ADVICE, limits_factor
from dynamo_py.client.values.codecs import codec_named
from dynamo_py.config import KEY_BYTES_MAX
from dynamo_py.errors import InvalidRequest

MEMBERS_MAX = 100_000
"""Maximum number of members in a row, and of siblings of an exported key."""
DECODED_BYTES_MAX = 112 * 1024 * 1024 * limits_factor()
"""Maximum estimated memory for a document that has to be decoded."""
DIGITS_MAX = 4000
"""Maximum length of a number that is converted, because conversion takes quadratic time."""
REPEATED = Raw(b"")
"""Stands for the value of a name that occurs more than once in an object."""
TOO_DEEP = "it is nested too deeply"

STRING = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"'
_SMALL_BYTES = 512 * 1024
"""Documents up to this size cannot exceed the limits above, so they are not measured."""
_STRINGS = re.compile(STRING, re.S)
_TOKENS = re.compile(STRING + rb"|[{}\[\],]", re.S)
_DECODED_BYTES = {b",": 40, b":": 100, b"[": 90, b"{": 190, b"e": 70, b"E": 70, b'"': 30}
"""Memory that each of these characters stands for. An exponent may need a `Decimal`."""
_WIDE = re.compile(rb"[\xf0-\xf4]|\\u[dD]")
"""A character that makes Python use four bytes for each character of its string."""
_WIDE_BYTES_MAX = 20 * 1024 * 1024
"""Python's decoder holds the text twice, and so needs eight times this for such a document."""
_ESCAPES = re.compile(rb"(?:\\u[dD][89abAB]..\\u....|\\u....|\\.){1,4096}")
_NOT_FINITE = re.compile(rb"[:,\[]\s*+[-+]?(?:NaN|Infinity)\s*+[,\]}]")
_SURROGATES = re.compile(rb"\\\\|\\u[dD][89abAB]..\\u[dD][c-fC-F]|\\u([dD][89a-fA-F])")
_DEPTH_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'[{]}"'))
_FLOAT_DIGITS = 17
_decode_object = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_string = msgspec.json.Decoder(str).decode
_decode_raw = msgspec.json.Decoder(Raw).decode


def members_of(text: bytes | Raw) -> dict[str, Raw]:
    """Validate a JSON object and return its members as written, or as `REPEATED`."""
    is_small = len(text) <= _SMALL_BYTES
    document = bytes(text) if is_small else memoryview(text)  # A large one is never copied.
    _check_utf8(document)
    try:
        if not is_small:
            check_width(_decode_raw(document))
        members = _decode_object(document)
    except RecursionError:
        raise InvalidRequest(TOO_DEEP) from None
    except msgspec.MsgspecError as error:
        raise InvalidRequest(f"it is no object of JSON: {_explained(document, error)}") from None
    # Each name has two quotes. Any further quote is escaped, or belongs to a repeated name.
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
    try:
        if isinstance(document, bytes):
            document.decode()
        else:
            deque(codecs.iterdecode(_pieces(document), "utf-8"), maxlen=0)
    except UnicodeDecodeError:
        raise InvalidRequest("it has bytes that are no text in UTF-8") from None


def _explained(document: bytes | memoryview, error: msgspec.MsgspecError) -> str:
    """Return a reason without a byte offset, so that the summary can group equal reasons."""
    if _NOT_FINITE.search(document):
        return "JSON has neither NaN nor Infinity"
    if any(escape[1] for escape in _SURROGATES.finditer(document)):
        return "a string has an unpaired surrogate"
    return str(error).partition(" (byte ")[0]


def _outer_tokens(document: bytes | memoryview) -> Iterator[re.Match[bytes]]:
    """Yield the opening bracket, the commas and the strings of the outermost list or object."""
    depth = 0
    for token in _TOKENS.finditer(document):
        first = document[token.start()]
        depth += (first in b"{[") - (first in b"}]")
        if depth == 1 and first not in b"}]":
            yield token


def _names(document: bytes | memoryview) -> Iterator[memoryview]:
    """Yield the member names of a valid object as written."""
    is_name, view = False, memoryview(document)
    for token in _outer_tokens(document):
        if is_name:
            yield view[token.start() : token.end()]
        is_name = document[token.start()] != ord('"')


def check_width(text: Raw) -> None:
    """Reject a valid list or object that has too many members, or whose names are too long."""
    document = memoryview(text)
    if _count(document, b",") >= MEMBERS_MAX:
        commas = (each for each in _outer_tokens(document) if document[each.start()] == ord(","))
        if any(count >= MEMBERS_MAX for count, _ in enumerate(commas, 1)):
            raise InvalidRequest(f"it has more than {MEMBERS_MAX} members")
    if len(document) * 8 > DECODED_BYTES_MAX and document[0] == ord("{"):
        names_bytes_max = DECODED_BYTES_MAX // 8
        if sum(map(len, _names(document))) > names_bytes_max:
            raise InvalidRequest(f"the names of its members exceed {names_bytes_max} bytes")


def is_deeper(document: bytes, depth: int) -> bool:
    """Return whether a valid document has more than ``depth`` levels of lists and objects."""
    if len(document) <= 2 * depth or document.count(b"[") + document.count(b"{") <= depth:
        return False
    unescaped = document.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = unescaped.translate(_DEPTH_STEPS, _NOT_STRUCTURE).replace(b'""', b"")
    steps = memoryview(_STRINGS.sub(b"", marks)).cast("b")
    return max(accumulate(steps), default=0) > depth


def first_byte(value: Raw) -> bytes:
    """Return the first byte of a value, which tells its type."""
    return bytes(memoryview(value)[:1])


def text_of(string: Raw) -> bytes:
    """Return the content of a valid JSON string in UTF-8."""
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
    """Reject a valid document that would take more than `DECODED_BYTES_MAX` when decoded."""
    if len(document) <= _SMALL_BYTES:
        return

    def cost(start: int, end: int) -> int:
        return sum(document.count(mark, start, end) * each for mark, each in _DECODED_BYTES.items())

    characters = len(document) - document.count(b"\\") // 2 - 4 * document.count(b"\\u00")
    left = DECODED_BYTES_MAX - characters * (4 if _WIDE.search(document) else 2)
    if cost(0, len(document)) <= left:
        return
    start = 0
    for string in _STRINGS.finditer(document):  # Punctuation inside strings costs nothing.
        left -= cost(start, string.start()) + 2 * _DECODED_BYTES[b'"']
        start = string.end()
        if left < 0:
            break
    if left < 0 or cost(start, len(document)) > left:
        raise InvalidRequest(f"it has too many values to be converted ({ADVICE})")


def decoded(document: bytes) -> Any:
    """Return a valid document as Python objects, with exact numbers and no member lost."""
    check_decodable(document)
    if len(document) > _WIDE_BYTES_MAX and _WIDE.search(document):
        raise InvalidRequest("it is too large to be converted")
    try:
        return _decode_exactly(document.decode())
    except RecursionError:
        raise InvalidRequest(TOO_DEEP) from None
    except InvalidRequest:
        raise
    except (ValueError, InvalidOperation):
        raise InvalidRequest("it has a number that is too large to be converted") from None


def cbor_of(document: bytes) -> bytes:
    """Return a valid document as CBOR. A number that no float can hold is a decimal fraction."""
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
    """Return a float if it prints as ``text`` again, with the same number of digits."""
    number = float(text)
    if repr(number) == text:
        return number
    if len(text) > DIGITS_MAX:
        raise ValueError(text[:40])
    exact = Decimal(text)
    digits = len(bytes(exact.as_tuple().digits).rstrip(b"\0")) or 1
    is_float = digits <= _FLOAT_DIGITS and exact in (
        Decimal(repr(number)),
        Decimal(f"{number:.{digits - 1}e}"),
    )
    return number if is_float else exact


_decode_exactly = json.JSONDecoder(object_pairs_hook=_object, parse_float=_fraction).decode
