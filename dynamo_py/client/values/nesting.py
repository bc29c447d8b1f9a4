"""Limits the nesting of JSON.

Python's own limit depends on the size of the stack, so a writer could store a value that readers
and indexes cannot decode.
"""

from __future__ import annotations

import re
from itertools import accumulate

JSON_DEPTH_MAX = 1000

_DEPTH_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'[{]}"'))
_PEELED_LEVELS = 4
_PIECE_BYTES = 512 * 1024
"""Maximum number of bytes of a document that are copied at a time."""
_STRINGS = re.compile(rb'"[^"]*+"')


def is_deeper(document: bytes | memoryview, depth: int) -> bool:
    """Return whether a valid document has more than ``depth`` levels of lists and objects."""
    if len(document) <= 2 * depth:
        return False
    level, unfinished = 0, b""
    for start in range(0, len(document), _PIECE_BYTES):
        piece = unfinished + document[start : start + _PIECE_BYTES]
        if b"\\" in piece:
            piece = piece.replace(b"\\\\", b"").replace(b'\\"', b"")
        # Reduce the piece to its brackets outside strings, as signed bytes: 1 opens and -1 closes.
        # The running sum of these is the depth.
        marks = piece.translate(_DEPTH_STEPS, _NOT_STRUCTURE).replace(b'""', b"")
        outside = _STRINGS.sub(b"", marks) if b'"' in marks else marks
        steps, open_quote, _ = outside.partition(b'"')
        # A string or an escape may continue in the next piece.
        unfinished = open_quote + (b"\\" if piece.endswith(b"\\") else b"")
        # Removing the innermost levels is much faster than the sum, and often leaves little.
        outer = steps
        for _level in range(_PEELED_LEVELS):
            outer = outer.replace(b"\x01\xff", b"")
        opened = outer.count(1)
        may_be_deeper = level + opened + _PEELED_LEVELS > depth
        if may_be_deeper and max(accumulate(memoryview(steps).cast("b"), initial=level)) > depth:
            return True
        level += 2 * opened - len(outer)
    return False
