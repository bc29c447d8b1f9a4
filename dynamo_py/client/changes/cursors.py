"""The text form of a position in the change feed.

A position's *backlogs* list the partitions that the feed has yet to catch up on, as bitmaps. With
many partitions, they make up most of a cursor.
"""

from __future__ import annotations

import base64
import zlib
from binascii import crc32
from contextlib import suppress
from functools import lru_cache

import msgspec

from dynamo_py.errors import UNREADABLE, InvalidRequest
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.wire.client.changes import Backlog, FeedPosition
from dynamo_py.wire.limits import cursor_text
from dynamo_py.wire.reasons.advice import cursor_expired

NOW = "now"
"""The cursor that starts a feed at the current time."""
_MARKER = "c1"
"""The start of a cursor. It names the format, and keeps it from looking like an option."""
_COMPRESSED_MARKER = "c2"
"""The start of a cursor whose backlogs are compressed. Release 0.4 cannot read it."""
_OLD_BITMAP_BYTES_MAX = 512
"""Maximum size of a bitmap in release 0.4. Only a cursor with a larger bitmap is compressed."""
_BACKLOGS_BYTES_MAX = 1024 * 1024
"""Maximum size of the backlogs after decompression."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[bytes, int, FeedPosition]).decode
"""Decodes the start of the cluster's id, a checksum of the prefix, and the position."""
_decode_compressed = msgspec.msgpack.Decoder(tuple[bytes, int, FeedPosition, bytes]).decode
_decode_backlogs = msgspec.msgpack.Decoder(tuple[Backlog, Backlog]).decode


class CursorCodec:
    """Encodes and decodes the cursors of one prefix in one cluster."""

    def __init__(self, cluster_id: str, prefix: bytes) -> None:
        self._cluster = bytes.fromhex(cluster_id)[:8]
        self._prefix = crc32(prefix)

    def encode(self, position: FeedPosition) -> str:
        """Return a cursor, which contains only letters, digits, ``-`` and ``_``."""
        marker = _MARKER
        packed = _encode((self._cluster, self._prefix, position))
        # Compress the backlogs only if a bitmap is too large for release 0.4, which cannot read
        # compressed cursors. A short cursor cannot hold such a bitmap, so it skips that check.
        is_long = len(packed) > _OLD_BITMAP_BYTES_MAX
        if is_long and (backlogs := _compressed(position.backlog, position.next_backlog)):
            rest = position._replace(backlog=Backlog(), next_backlog=Backlog())
            marker = _COMPRESSED_MARKER
            packed = _encode((self._cluster, self._prefix, rest, backlogs))
        return marker + base64.urlsafe_b64encode(packed + _checksum(packed)).rstrip(b"=").decode()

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


@lru_cache(maxsize=4)  # All changes of a page have the same backlogs.
def _compressed(*backlogs: Backlog) -> bytes:
    """Return the compressed backlogs, or nothing if release 0.4 can read them as they are."""
    for backlog in backlogs:
        # Collect every bitmap of partitions that the backlog has, to find the largest.
        bitmaps = [backlog.unscanned, backlog.unwitnessed]
        bitmaps += [bitmap for _, bitmap in backlog.partitions + backlog.last_read]
        if max(map(len, bitmaps)) > _OLD_BITMAP_BYTES_MAX:
            return zlib.compress(_encode(backlogs))
    return b""


def _decompressed(packed: bytes) -> tuple[bytes, int, FeedPosition]:
    cluster, prefix, position, compressed = _decode_compressed(packed)
    backlogs = _decode_backlogs(zlib.decompressobj().decompress(compressed, _BACKLOGS_BYTES_MAX))
    return cluster, prefix, position._replace(backlog=backlogs[0], next_backlog=backlogs[1])


def _checksum(packed: bytes) -> bytes:
    # Without it, a mistyped cursor could name a later time, and silently skip changes.
    return crc32(packed).to_bytes(4, "big")


def _unpacked(cursor: object) -> tuple[bytes, int, FeedPosition]:
    """Return the cluster, the prefix checksum and the position, or raise `InvalidRequest`."""
    text = cursor_text(cursor).strip()
    marker, encoded = text[: len(_MARKER)], text[len(_MARKER) :]
    if marker in (_MARKER, _COMPRESSED_MARKER):
        decode = _decode if marker == _MARKER else _decompressed
        # Restore the padding that `encode` has stripped.
        padding = "=" * (-len(encoded) % 4)
        with suppress(ValueError, zlib.error, *UNREADABLE):
            data = base64.b64decode(encoded + padding, b"-_", validate=True)
            packed, checksum = data[:-4], data[-4:]
            if checksum == _checksum(packed):
                return decode(packed)
    raise InvalidRequest(
        f"cursor: {excerpt(cursor)} is not a cursor of a change feed; pass the cursor of an"
        f" earlier change, {NOW!r}, or no cursor to start with all existing keys"
    )
