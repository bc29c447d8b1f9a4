"""Checks that a value is valid for a bucket's codec, without decoding large values.

Large values are not decoded because the result can take a hundred times as much memory.
"""

from __future__ import annotations

import codecs

import msgspec
from msgspec import Raw

from dynamo_py.client.values.codecs import codec_named
from dynamo_py.config import CBOR_DEPTH_MAX, VALUE_BYTES_MAX
from dynamo_py.errors import UNREADABLE, InvalidRequest
from dynamo_py.wire.costly_cbor import may_have_references

DECODED_BYTES_MAX = 512 * 1024
"""Maximum size of a value that is validated by decoding it. Larger values only get a syntax
check."""
_BYTES, _TEXT, _ARRAY, _MAP, _TAG = range(2, 7)
"""The major types of CBOR (RFC 8949) whose head is followed by content."""
_INDEFINITE, _BREAK = 31, 0xFF
_REFERENCE_TAGS = (25, 29)
"""The CBOR tags that refer back to an earlier string or value."""
_check_json = msgspec.json.Decoder(Raw).decode


def is_readable(data: bytes, codec: str) -> bool:
    """Return whether programs that use ``codec`` can read ``data``."""
    if len(data) > DECODED_BYTES_MAX and codec in ("json", "cbor"):
        # Let an oversized value pass. It is rejected later for its size, which is a more useful
        # reason.
        if len(data) > VALUE_BYTES_MAX:
            return True
        return _is_json(data) if codec == "json" else _is_cbor(data)
    # Decoding back-references can take exponential time, so check only the syntax.
    if codec == "cbor" and may_expand(data):
        return _is_cbor(data)
    try:
        codec_named(codec).decode(data)
    except InvalidRequest:
        return False
    return True


def may_expand(data: bytes) -> bool:
    """Return whether CBOR ``data`` may contain back-references, which can take exponential time to
    expand."""
    return may_have_references(data) and not _is_cbor(data, _REFERENCE_TAGS)


def is_utf_8(data: bytes) -> bool:
    """Return whether ``data`` is valid UTF-8, without building one large `str`."""
    if data.isascii():
        return True
    step = DECODED_BYTES_MAX
    pieces = (data[start : start + step] for start in range(0, len(data), step))
    try:
        for _ in codecs.iterdecode(pieces, "utf-8"):
            pass
    except UnicodeDecodeError:
        return False
    return True


def _is_json(data: bytes) -> bool:
    try:
        # The JSON codec writes and reads NaN and Infinity, which msgspec does not accept.
        _check_json(data.replace(b"NaN", b"0.0").replace(b"Infinity", b"0.000000"))
    except UNREADABLE:
        return False
    return is_utf_8(data)


def _is_cbor(data: bytes, refused_tags: tuple[int, ...] = ()) -> bool:
    """Return whether ``data`` is exactly one CBOR item whose lengths and nesting are consistent,
    and which uses none of the ``refused_tags``."""
    # The number of items remaining in each open container. It is negative for a container of
    # indefinite length, which a break code ends.
    remaining = [1]
    at = 0
    while remaining and at < len(data) and len(remaining) <= CBOR_DEPTH_MAX + 1:
        head = data[at]
        at += 1
        # An item's first byte has its type in the top three bits, and its length or value below.
        major, info = head >> 5, head & 31
        remaining[-1] -= 1
        if head == _BREAK:
            was_indefinite = remaining.pop() < -1  # It began at -1, and has counted this byte.
            if not was_indefinite:
                return False
        elif info == _INDEFINITE and _BYTES <= major <= _MAP:
            remaining.append(-1)
        elif info > 27:  # These codes are reserved or invalid here.
            return False
        else:
            # Below 24, `info` is the argument. Otherwise, the argument has 1, 2, 4 or 8 bytes.
            argument = info
            if info >= 24:
                size = 1 << (info - 24)
                argument = int.from_bytes(data[at : at + size])
                at += size
            if major in (_BYTES, _TEXT):
                if major == _TEXT and not is_utf_8(data[at : at + argument]):
                    return False
                at += argument
            elif major == _ARRAY:
                remaining.append(argument)
            elif major == _MAP:
                remaining.append(2 * argument)
            elif major == _TAG:
                if argument in refused_tags:
                    return False
                remaining.append(1)
        # Close the containers whose items are complete.
        while remaining and not remaining[-1]:
            remaining.pop()
    return not remaining and at == len(data)
