"""Converts the JSON that Python writes to standard JSON, which has no NaN and no infinity."""

from __future__ import annotations

import msgspec

from dynamo_py.errors import UNREADABLE

# JSON never contains these control characters, so they can stand for other text.
_BACKSLASH, _QUOTE, _STRING = b"\0", b"\1", b"\2"


def standard_json(body: bytes) -> bytes:
    """Return ``body`` with ``NaN``, ``Infinity`` and ``-Infinity`` as strings, as in an export.

    All other bytes stay as they are. A body that is not JSON for another reason is not changed.
    """
    if (b"NaN" not in body and b"Infinity" not in body) or _is_standard(body):
        return body
    if any(each in body for each in (_BACKSLASH, _QUOTE, _STRING)):
        return body
    # Without escapes, every second part is outside the strings. A loop over the tokens of a large
    # value would block the node for much longer than these operations on whole texts.
    parts = body.replace(b"\\\\", _BACKSLASH).replace(b'\\"', _QUOTE).split(b'"')
    outside = _STRING.join(parts[::2]).replace(b"NaN", b'"NaN"')
    outside = outside.replace(b"Infinity", b'"Infinity"').replace(b'-"I', b'"-I')
    parts[::2] = outside.split(_STRING)
    quoted = b'"'.join(parts).replace(_QUOTE, b'\\"').replace(_BACKSLASH, b"\\\\")
    return quoted if _is_standard(quoted) else body


def _is_standard(body: bytes) -> bool:
    try:
        msgspec.json.decode(body, type=msgspec.Raw)
    except UNREADABLE:
        return False
    return True
