"""The text form of a position in the change feed."""

from __future__ import annotations

import base64
from binascii import crc32
from contextlib import suppress

import msgspec

from dynamo_py.errors import UNREADABLE, InvalidRequest, cursor_expired
from dynamo_py.wire.client.changes import FeedPosition

NOW = "now"
"""The cursor that starts a feed at the current time."""
_MARKER = "c1"
"""The start of every cursor. It names the format, and keeps it from looking like an option."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[bytes, int, FeedPosition]).decode
"""Decodes the start of the cluster's id, a checksum of the prefix, and the position."""


class CursorCodec:
    """Encodes and decodes the cursors of one prefix in one cluster."""

    def __init__(self, cluster_id: str, prefix: bytes) -> None:
        self._cluster = bytes.fromhex(cluster_id)[:8]
        self._prefix = crc32(prefix)

    def encode(self, position: FeedPosition) -> str:
        """Return a cursor, which contains only letters, digits, ``-`` and ``_``."""
        packed = _encode((self._cluster, self._prefix, position))
        return _MARKER + base64.urlsafe_b64encode(packed + _checksum(packed)).rstrip(b"=").decode()

    def decode(self, cursor: object) -> FeedPosition:
        """Return a cursor's position. Raises `InvalidRequest` or `CursorExpired`."""
        cluster, prefix, position = _unpacked(cursor)
        if cluster != self._cluster:
            raise cursor_expired("it belongs to another cluster")
        if prefix != self._prefix:
            raise InvalidRequest(
                "cursor: it belongs to another feed; pass it with the same bucket and prefix, or"
                " start without a cursor"
            )
        return position


def _checksum(packed: bytes) -> bytes:
    # Without it, a mistyped cursor could name a later time, and silently skip changes.
    return crc32(packed).to_bytes(4, "big")


def _unpacked(cursor: object) -> tuple[bytes, int, FeedPosition]:
    if isinstance(cursor, str) and cursor.strip().startswith(_MARKER):
        text = cursor.strip().removeprefix(_MARKER)
        with suppress(ValueError, *UNREADABLE):
            data = base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
            if data[-4:] == _checksum(data[:-4]):
                return _decode(data[:-4])
    raise InvalidRequest(
        f"cursor: {cursor!r:.60} is not a cursor of a change feed; pass the cursor of an earlier"
        f" change, {NOW!r}, or no cursor to start with all existing keys"
    )
