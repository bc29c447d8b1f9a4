"""MessagePack with one large value in it, which is not copied.

msgspec copies each value that it encodes or decodes. For 16 MiB that takes 4 ms, and 20 where the
memory is new, for which an event loop would stand still each time. So a large value stays an object
of its own, and what is around it is encoded and decoded without it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, final

import msgspec

from dynamo_py.config import LARGE_VALUE_BYTES

_LARGE_HEAD = 0xC6
"""Begins a byte string whose length takes four bytes."""
_HEAD_BYTES = 5
_EMPTY = b"\xc4\x00"

T = TypeVar("T")


@final
class Segments(msgspec.Struct, frozen=True, gc=False):
    """Encoded bytes in three segments, of which the middle one is a large value."""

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
    """What ``encode`` would return for ``with_value(value)``, in which ``value`` is large."""
    head = msgspec.Raw(bytes((_LARGE_HEAD,)) + len(value).to_bytes(4, "big"))
    envelope = encode(with_value(head))
    if len(envelope) >= LARGE_VALUE_BYTES:  # It may have another large value, and that be found.
        return Segments(encode(with_value(value)), b"", b"")
    found = find_large(envelope)
    assert found is not None, "the head was encoded as it is"
    begin, _ = found
    return Segments(envelope[:begin], value, envelope[begin:])


def decode_around(decode: Callable[[bytes], T], segments: Segments) -> T:
    """What ``decode`` would return for all of it, but with no bytes in place of the large value."""
    return decode(segments.before[:-_HEAD_BYTES] + _EMPTY + segments.after)


def without_large(data: bytes, start: int = 0) -> bytes:
    """``data``, encoded from ``start`` on, with no bytes in place of its first large value."""
    found = find_large(data, start)
    if found is None:
        return data
    begin, size_bytes = found
    return data[: begin - _HEAD_BYTES] + _EMPTY + data[begin + size_bytes :]


def find_large(
    data: bytes | bytearray, start: int = 0, item: int | None = None
) -> tuple[int, int] | None:
    """Where the content of the first large byte string begins, and its size.

    None if there is none, or its head is not there yet. Everything counts as an item that has a
    head of its own, an array as well as what is in it. With ``item``, from 0, only that one may be
    the large one.
    """
    at, end, count = start, len(data), 0
    while at < end and (item is None or count <= item):
        kind = data[at]
        if kind == _LARGE_HEAD:
            begin = at + _HEAD_BYTES
            if begin > end:
                return None
            size_bytes = int.from_bytes(data[at + 1 : begin], "big")
            if size_bytes >= LARGE_VALUE_BYTES:
                return (begin, size_bytes) if item in (None, count) else None
            at = begin + size_bytes
        elif 0xA0 <= kind < 0xC0:  # A short text.
            at += 1 + (kind & 0x1F)
        elif 0xC0 <= kind < 0xE0:
            fixed_bytes, length_bytes = _SIZES[kind - 0xC0]
            at += fixed_bytes + int.from_bytes(data[at + 1 : at + 1 + length_bytes], "big")
        else:  # A small number, or the head of a short array or map.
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
    (2, 1), (3, 2), (5, 4),          # texts
    (3, 0), (5, 0), (3, 0), (5, 0),  # the heads of arrays and maps
)
# fmt: on
"""For the kinds from 0xC0 on: the size without the content, and of the length at its beginning."""
