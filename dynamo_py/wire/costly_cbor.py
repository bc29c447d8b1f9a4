"""Protects a node from stored CBOR values that would take too long to decode or to display.

cbor2 converts some tagged items with other libraries. A decimal of 100 KB takes a second, and the
time grows with the square of its size. A regular expression of 4 KB can take several seconds.

A value can also refer to an earlier item many times, so a few bytes can stand for a huge or cyclic
structure. Decoding a reference is cheap, unless cbor2 has to hash or convert the item, which it
does in the key of a map and inside a tag. Displaying a value expands all of its references.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_right

NUMBER_BYTES_MAX = 2048
"""Maximum size of a decimal or a fraction that a node converts."""
EXPANDED_BYTES_MAX = 256 * 1024
"""Maximum size to which references may expand, in addition to twice the size of the value."""

_NUMBER_TAGS = (4, 5, 30)
"""The tags of decimals, big floats and fractions."""
_TEXT_TAGS = (35, 36)
"""The tags of regular expressions and MIME messages, which a node never converts."""
_STRING_REFERENCE, _SHAREABLE, _REFERENCE, _STRING_NAMESPACE = 25, 28, 29, 256
_WRAPPING_TAGS = (_SHAREABLE, _STRING_NAMESPACE, 55799)
"""The tags that decode to their content without converting it."""
_UNASSIGNED_TAG = 6
_UNSIGNED, _NEGATIVE, _BYTES, _TEXT, _ARRAY, _MAP, _TAG = range(7)
"""Major types of CBOR (RFC 8949)."""
_BREAK = 0xFF
_STRING_COUNTS, _STRING_BYTES_MIN = (24, 256, 65536), (3, 4, 5, 7)
"""A string can be referred to only if it has a minimum size, which grows at these counts."""
_LONG_TAG = rb"(?:\xd8|\xd9\0|\xda\0{3}|\xdb\0{7})"
_SMALL_PAIR = rb"\x82[\0-\x17\x20-\x37][\0-\x1b\x20-\x3b]"
_POSSIBLY_COSTLY = re.compile(
    rb"[\xc4\xc5](?!%b)[\x80-\xdb]|%b[\x04\x05\x19\x1d\x1e\x23\x24]" % (_SMALL_PAIR, _LONG_TAG)
)
_POSSIBLE_REFERENCE = re.compile(_LONG_TAG + rb"[\x19\x1d]")


def without_costly_tags(data: bytes) -> bytes:
    """Return ``data`` with each costly tag replaced by a tag that cbor2 does not convert.

    Such an item then decodes to a `cbor2.CBORTag`, and the rest of the value decodes as usual.
    Malformed data may be cut short.
    """
    return bytes(_CborWalk(data).changed) if _POSSIBLY_COSTLY.search(data) else data


def is_cheap_to_display(data: bytes) -> bool:
    """Return whether ``data`` has no costly tag, and its references expand to a moderate size."""
    if not _POSSIBLY_COSTLY.search(data):
        return True
    walk = _CborWalk(data)
    return walk.changed == data and walk.size_bytes <= walk.expanded_bytes_max


def may_have_references(data: bytes) -> bool:
    """Return False if ``data`` certainly does not refer back to an earlier string or item."""
    return _POSSIBLE_REFERENCE.search(data) is not None


class _CborWalk:
    """A pass over a CBOR value that measures its items and disables its costly tags.

    The size of an item includes the sizes of the items that it refers to.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0
        self._strings: list[float] = []
        """The size of each string that can be referred to in the current namespace."""
        self._shared: list[float] = []
        """The size of each shareable item. An unfinished item counts as infinite, because a
        reference to it would be a cycle."""
        self.expanded_bytes_max = EXPANDED_BYTES_MAX + 2 * len(data)
        self._convertible_bytes: float = self.expanded_bytes_max
        """The remaining size of the referenced items that cbor2 may hash or convert."""
        self.changed = bytearray(data)
        self.size_bytes = math.inf
        try:
            self.size_bytes = self._item(is_converted=False)
        except IndexError, RecursionError:
            del self.changed[self._at :]  # The rest is unchecked, so it must not be decoded.

    def _head(self) -> tuple[int, int | None]:
        """Read an item's major type and its argument, which is None for an indefinite length."""
        # The top three bits of the first byte are the major type, and the low five the argument.
        major_type, argument = divmod(self._data[self._at], 32)
        start = self._at = self._at + 1
        # Values up to 23 are the argument itself. 24 to 27 announce one of 1, 2, 4 or 8 bytes.
        if argument < 24:
            return major_type, argument
        if argument > 27:
            return major_type, None
        self._at += 2 ** (argument - 24)
        return major_type, int.from_bytes(self._data[start : self._at], "big")

    def _item(self, *, is_converted: bool, is_key: bool = False) -> float:
        """Read an item and return its size. ``is_converted`` is true inside a converting tag."""
        start = self._at
        major_type, argument = self._head()
        size: float = self._at - start
        # An integer, a float or a simple value consists only of its head.
        if not _BYTES <= major_type <= _TAG:
            return size
        if major_type == _TAG:
            # Python caches the hash of a string, so a reference to a string is a cheap key.
            is_hashed = is_key and argument != _STRING_REFERENCE
            return size + self._tagged(start, argument, is_converted=is_converted or is_hashed)
        # A byte string or a text of a known length. Later references can name it by its index in
        # `_strings`, but it gets an index only if it is at least as long as such a reference.
        if major_type <= _TEXT and argument is not None:
            self._at += argument
            bytes_min = _STRING_BYTES_MIN[bisect_right(_STRING_COUNTS, len(self._strings))]
            if argument >= bytes_min:
                self._strings.append(argument)
            return size + argument
        # The item is an array, a map, or a string in chunks.
        is_map = major_type == _MAP
        strings_before = len(self._strings)
        items = argument
        if is_map and argument is not None:
            items = 2 * argument  # A key and a value for each entry.
        count = 0
        # Without a count, the items continue until a break byte.
        while (self._data[self._at] != _BREAK) if items is None else (count < items):
            is_next_key = is_map and count % 2 == 0
            # If this container is a map's key, all of its items are hashed with it.
            size += self._item(is_converted=is_converted or is_key, is_key=is_next_key)
            count += 1
        if items is None:
            self._at += 1  # Skip the break.
        if major_type <= _TEXT:  # The chunks of a string cannot be referred to.
            del self._strings[strings_before:]
        return size

    def _tagged(self, start: int, tag: int | None, *, is_converted: bool) -> float:
        """Read the content of the tag at offset ``start``, and return the size of the content."""
        end = self._at
        if tag in (_REFERENCE, _STRING_REFERENCE):
            major_type, number = self._head()
            if major_type != _UNSIGNED or number is None:
                raise IndexError("a reference must be an unsigned integer")
            # A reference is the index of an earlier shareable item or string, and counts as its
            # size.
            size = (self._shared if tag == _REFERENCE else self._strings)[number]
            # A reference costs time only if cbor2 hashes or converts its target. All such
            # references share one budget.
            is_costly = is_converted and size > self._convertible_bytes
            if is_converted and not is_costly:
                self._convertible_bytes -= size
        else:
            outer_strings = self._strings
            number = len(self._shared)
            if tag == _SHAREABLE:
                # Reserve the item's number. Until it ends, a reference to it would be a cycle.
                self._shared.append(math.inf)
            elif tag == _STRING_NAMESPACE:
                # Within a namespace, strings are numbered from 0 again.
                self._strings = []
            size = self._item(is_converted=is_converted or tag not in _WRAPPING_TAGS)
            self._strings = outer_strings
            if tag == _SHAREABLE:
                self._shared[number] = float(size)
            is_costly = tag in _TEXT_TAGS or (tag in _NUMBER_TAGS and size > NUMBER_BYTES_MAX)
        # Overwrite the tag's number with one that has no meaning, so that cbor2 converts nothing.
        if is_costly:
            # The last byte of the head holds the whole number of each of these tags. In a head of
            # one byte, it also holds the major type.
            type_bits = _TAG << 5 if end == start + 1 else 0
            self.changed[end - 1] = type_bits | _UNASSIGNED_TAG
        return size
