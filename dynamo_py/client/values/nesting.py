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
_STRINGS = re.compile(rb'"[^"]*+"')


def is_deeper(document: bytes, depth: int) -> bool:
    """Return whether a valid document has more than ``depth`` levels of lists and objects."""
    if len(document) <= 2 * depth:
        return False
    if b"\\" in document:
        document = document.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Reduce the document to its brackets outside strings, as signed bytes: 1 opens and -1 closes.
    # The running sum of these is the depth.
    marks = document.translate(_DEPTH_STEPS, _NOT_STRUCTURE).replace(b'""', b"")
    steps = _STRINGS.sub(b"", marks) if b'"' in marks else marks
    # Removing the innermost level a few times is much faster than the sum, and often leaves little.
    outer = steps
    for _ in range(_PEELED_LEVELS):
        outer = outer.replace(b"\x01\xff", b"")
    if len(outer) <= 2 * (depth - _PEELED_LEVELS):
        return False
    return max(accumulate(memoryview(steps).cast("b"))) > depth
