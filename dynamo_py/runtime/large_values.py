"""Encodes and decodes MessagePack that contains one large value, without copying that value.

msgspec copies every value that it encodes or decodes. Copying 16 MiB blocks the event loop for 4
ms, or for 20 ms if the memory is newly allocated. So a large value remains a separate object, and
only the data around it is encoded and decoded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, final

import msgspec

from dynamo_py.config import LARGE_VALUE_BYTES

_LARGE_HEAD = 0xC6
"""The MessagePack type byte of a byte string with a four-byte length (bin 32)."""
_HEAD_BYTES = 5
_EMPTY = b"\xc4\x00"


@final
class Segments(msgspec.Struct, frozen=True, gc=False):
    """An encoded message in three parts: a large value, and the bytes before and after it."""

    before: bytes
    value: bytes
    after: bytes

    def __len__(self) -> int:
        return len(self.before) + len(self.value) + len(self.after)

    def joined(self) -> bytes:
        """Return the segments as one byte string. This copies the large value."""
        return b"".join((self.before, self.value, self.after))


def encode_in_segments(
    encode: Callable[[object], bytes], with_value: Callable[[Any], object], value: bytes
) -> Segments:
    """Return the encoding of ``with_value(value)`` as segments, without copying the large
    ``value``.

    ``with_value`` builds the object that contains the value, and ``encode`` encodes that object.
    """
    # Encode the object with only the value's MessagePack header in place of the value. The value
    # then belongs directly after that header.
    head = msgspec.Raw(bytes((_LARGE_HEAD,)) + len(value).to_bytes(4, "big"))
    envelope = encode(with_value(head))
    if len(envelope) >= LARGE_VALUE_BYTES:  # `find_large` might find a second large value instead.
        return Segments(encode(with_value(value)), b"", b"")
    found = find_large(envelope)
    assert found is not None, "the head was encoded as it is"
    offset, _ = found
    return Segments(envelope[:offset], value, envelope[offset:])


def decode_around[T](decode: Callable[[bytes], T], segments: Segments) -> T:
    """Decode ``segments`` with ``decode``, substituting an empty byte string for the large
    value."""
    return decode(segments.before[:-_HEAD_BYTES] + _EMPTY + segments.after)


def without_large(data: bytes, start: int = 0) -> bytes:
    """Return ``data`` with its first large value replaced by an empty byte string.

    The MessagePack encoding starts at offset ``start``.
    """
    found = find_large(data, start)
    if found is None:
        return data
    offset, size_bytes = found
    return data[: offset - _HEAD_BYTES] + _EMPTY + data[offset + size_bytes :]


def find_large(
    data: bytes | bytearray, start: int = 0, item: int | None = None
) -> tuple[int, int] | None:
    """Return the offset and size of the content of the first large byte string in ``data``.

    Return None if there is no such string, or if its header is still incomplete.

    If ``item`` is given, the string must be the MessagePack item with that index, counted from 0.
    Everything that has its own header counts as an item, so an array and each of its elements are
    separate items.
    """
    # Step from item to item. The first byte of an item gives its type, and so its size.
    at, end, count = start, len(data), 0
    while at < end and (item is None or count <= item):
        kind = data[at]
        if kind == _LARGE_HEAD:
            offset = at + _HEAD_BYTES
            if offset > end:
                return None
            size_bytes = int.from_bytes(data[at + 1 : offset], "big")
            if size_bytes >= LARGE_VALUE_BYTES:
                return (offset, size_bytes) if item in (None, count) else None
            at = offset + size_bytes
        elif 0xA0 <= kind < 0xC0:  # A short string (fixstr).
            # The low five bits hold its length.
            at += 1 + (kind & 0x1F)
        elif 0xC0 <= kind < 0xE0:
            # The types whose sizes are in `_SIZES`.
            fixed_bytes, length_bytes = _SIZES[kind - 0xC0]
            at += fixed_bytes + int.from_bytes(data[at + 1 : at + 1 + length_bytes], "big")
        else:  # A small integer, or the header of a short array or map.
            at += 1
        count += 1
    return None


# fmt: off
_SIZES = (
    (1, 0), (1, 0), (1, 0), (1, 0),  # nil, unused, false, true
    (2, 1), (3, 2), (5, 4),          # bytes
    (3, 1), (4, 2), (6, 4),          # extensions
    (5, 0), (9, 0),                  # floats
    (2, 0), (3, 0), (5, 0), (9, 0),  # unsigned integers
    (2, 0), (3, 0), (5, 0), (9, 0),  # signed integers
    (3, 0), (4, 0), (6, 0), (10, 0), (18, 0),  # extensions of a fixed size
    (2, 1), (3, 2), (5, 4),  # strings
    (3, 0), (5, 0), (3, 0), (5, 0),  # the headers of arrays and maps
)
# fmt: on
"""For each MessagePack type byte from 0xC0 up: the item's size without its variable-length content,
and the size of the field that holds the length of that content."""
