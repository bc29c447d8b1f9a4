"""Protects a node from stored CBOR values that would take too long to decode or to display.

cbor2 converts some tagged items with other libraries. A decimal of 100 KB takes a second, and the
time grows with the square of its size. A value can also refer to one item many times, so a few
bytes can decode to a huge or cyclic structure.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

import cbor2

BIG_NUMBER_BYTES_MAX = 2048
"""Maximum size of an integer inside a decimal or a fraction that a node converts."""
TEXT_TAGS_BYTES_MAX = 4096
"""Maximum size of a value whose regular expressions and MIME messages a node converts."""

_NUMBER_TAGS = (4, 5, 30)
"""The tags of decimals, big floats and fractions. Each is followed by a pair of integers."""
_TEXT_TAGS = (35, 36)
_UNASSIGNED_TAG = 6
_BYTES, _TEXT, _ARRAY, _TAG = 2, 3, 4, 6
"""Major types of CBOR (RFC 8949)."""
_BIG_NUMBERS = (b"\xc2", b"\xc3")
_SHAREABLE = b"\xd8\x1c"
"""The tag that an encoder with value sharing puts before every array."""
_LONG_TAG = rb"(?:\xd8|\xd9\0|\xda\0{3}|\xdb\0{7})"
_POSSIBLE_TAG = re.compile(rb"[\xc4\xc5][\x80-\xdb]|" + _LONG_TAG + rb"[\x04\x05\x1e\x23\x24]")
_POSSIBLE_REFERENCE = re.compile(_LONG_TAG + rb"[\x19\x1d]")


def without_costly_tags(data: bytes) -> bytes:
    """Return ``data`` with each costly tag replaced by a tag that cbor2 does not convert.

    Such an item then decodes to a `cbor2.CBORTag`, and the rest of the value decodes as usual.
    """
    if not _POSSIBLE_TAG.search(data):
        return data
    changed = bytearray(data)
    for start, end, tag in _tags(data):
        if tag in _NUMBER_TAGS:
            is_costly = not _is_small_pair(data, end)
        else:
            is_costly = tag in _TEXT_TAGS and len(data) > TEXT_TAGS_BYTES_MAX
        if is_costly:
            # The last byte of the head holds the whole number of each of these tags.
            changed[end - 1] = _UNASSIGNED_TAG | (_TAG << 5 if end == start + 1 else 0)
    return bytes(changed)


def _head(data: bytes, at: int) -> tuple[int, int | None, int]:
    """Return an item's major type, its argument (None if indefinite), and the end of its head."""
    major_type, argument = divmod(data[at], 32)
    if argument < 24:
        return major_type, argument, at + 1
    if argument > 27:
        return major_type, None, at + 1
    end = at + 1 + 2 ** (argument - 24)
    return major_type, int.from_bytes(data[at + 1 : end], "big"), end


def _tags(data: bytes) -> Iterator[tuple[int, int, int | None]]:
    """Yield the start, the end and the number of each complete tag."""
    at = 0
    while at < len(data):
        major_type, argument, end = _head(data, at)
        if major_type == _TAG and end <= len(data):
            yield at, end, argument
        at = end + (argument or 0 if major_type in (_BYTES, _TEXT) else 0)


def _is_small_pair(data: bytes, at: int) -> bool:
    """Return whether the item at offset ``at`` is an array of two integers of moderate size."""
    if data.startswith(_SHAREABLE, at):
        at += len(_SHAREABLE)
    if at >= len(data):
        return False
    major_type, length, at = _head(data, at)
    if major_type != _ARRAY or length not in (2, None):
        return False
    for _ in range(2):
        is_big = data[at : at + 1] in _BIG_NUMBERS
        if at + is_big >= len(data):
            return False
        major_type, argument, at = _head(data, at + is_big)
        if is_big:
            if major_type != _BYTES or argument is None or argument > BIG_NUMBER_BYTES_MAX:
                return False
            at += argument
        elif major_type > 1:
            return False
    return True


def may_have_references(data: bytes) -> bool:
    """Return False if ``data`` certainly does not refer back to an earlier string or item."""
    return _POSSIBLE_REFERENCE.search(data) is not None


def check_size(value: Any, size_max: int) -> None:
    """Raise `ValueError` if a decoded value has more than ``size_max`` items and characters."""
    waiting, size = [value], 0
    while waiting:
        each = waiting.pop()
        if isinstance(each, Mapping):
            each = [*each.keys(), *each.values()]
        elif isinstance(each, cbor2.CBORTag):
            each = [each.value]
        if isinstance(each, list | tuple | set | frozenset):
            size += len(each)
            waiting += each
        elif isinstance(each, str | bytes):
            size += len(each)
        if size > size_max:
            raise ValueError("the value is too large to display")
