"""Framing: splitting a byte stream into messages, each with a fixed header.

This module does no I/O. A frame consists of a 30-byte big-endian header and a body (see
docs/reference/client-protocol.md):

====== ======= ===========================================================================
offset type    meaning
====== ======= ===========================================================================
0      uint32  number of bytes that follow this field
4      uint8   message number
5      uint8   flags, see below
6      uint32  request id, chosen by the sender and copied into the reply; 0 for no reply
10     uint32  remaining timeout of the request in milliseconds; in a reply, 0 or the lag
14     uint64  unused: sent as 0 and ignored
22     uint64  the sender's hybrid timestamp, or 0
====== ======= ===========================================================================

==== ======================================================================================
flag meaning
==== ======================================================================================
1    the frame is a reply
2    the request was routed with a ring that differs from the replying node's ring
4    the body is followed by the send time (uint32)
8    the reply also answers other requests: the body is followed by their ids (uint32
     each) and then by the number of ids (uint16)
==== ======================================================================================

The timeout is a duration and not a deadline, because the clocks of two machines differ. The send
time is in milliseconds on the sender's monotonic clock, modulo 2^32.
`dynamo_py.net.links.transit_delay` uses it to measure how long a frame was delayed in transit.

A reply to another node carries the lag of the sender's event loop in place of a timeout (see
`dynamo_py.net.admission`). Releases before 0.7 send 0 there, and ignore the value.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from io import BytesIO
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import ProtocolError
from dynamo_py.runtime.large_values import Segments, find_large
from dynamo_py.wire.foreign_protocols import foreign_protocol

HEAD = struct.Struct(">IBBII8xQ")
"""The layout of the frame header, as in the table above."""
HEAD_BYTES = HEAD.size
_LENGTH = struct.Struct(">I")
_LENGTH_BYTES = _LENGTH.size
_HEAD_AFTER_LENGTH = HEAD_BYTES - _LENGTH_BYTES

FRAME_BYTES_MAX = 64 * 1024 * 1024
"""Maximum size of a frame, excluding its length field. It is large enough for a record with several
large siblings."""
LARGE_FRAME_BYTES_MAX = 512 * 1024 * 1024
"""Replaces `FRAME_BYTES_MAX` from `LEVEL_WITH_LARGE_FRAMES` on, for the frames that nodes send.
Each region limits a key's siblings by itself, so their merged record can exceed that size."""
HANDSHAKE_BYTES_MAX = 16 * 1024
"""Maximum size of a frame during the handshake. It is small because the other side has not been
identified yet."""

LARGE_ITEMS = {10: 2, 86: 6}
"""For each message number that can carry a large value, the index of that value among the
MessagePack items of the body (see `find_large`). The two messages are `Put` and `ReplicaPuts`."""


REPLY = 1
STALE_RING = 2
_HAS_SEND_TIME = 4
_HAS_OTHER_IDS = 8
_SEND_TIME = struct.Struct(">I")
_COUNT = struct.Struct(">H")
_ID_BYTES = 4
OTHER_IDS_MAX = 4096
"""Maximum number of additional requests that a single reply can answer."""
_NO_IDS: tuple[int, ...] = ()


class Frame(msgspec.Struct, frozen=True, gc=False):
    """One received frame. Its header has been parsed, but its body is still encoded."""

    number: int
    flags: int
    request_id: int
    wait_ms: int
    timestamp: int
    body: bytes | Segments
    sent_ms: int = 0
    """The send time on the sender's monotonic clock, or 0 if the frame has none."""
    other_ids: tuple[int, ...] = _NO_IDS
    """For a reply, the ids of the additional requests that it answers."""
    delay_ms: int = 0
    """How long the frame was delayed in transit. The receiver measures this; it is not sent."""
    overdue_ms: int = 0
    """The delay without any tolerance for clock drift, if the sender may have given up, or 0."""


class Skipped(NamedTuple):
    """A filter for requests that will be rejected, so that `FrameDecoder` reads only their header.

    A request is skipped if it meets all three conditions. The decoder appends it to ``found``.
    """

    numbers: frozenset[int]
    """The numbers of the messages that can be skipped."""
    wait_ms: int
    """Only requests whose timeout is shorter than this are skipped."""
    length_max: int
    """Only frames of at most this length are skipped."""
    found: list[tuple[int, int]]
    """The id and the message number of each request that has been skipped."""


def encode_frame[Body: (bytes, bytes | Segments)](
    number: int,
    body: Body,
    *,
    flags: int = 0,
    request_id: int = 0,
    wait_ms: int = 0,
    timestamp: int = 0,
    sent_ms: int = 0,
    other_ids: Sequence[int] = (),
    may_be_large: bool = False,
) -> Body:
    """Encode one frame. Raise `ProtocolError` if it exceeds `FRAME_BYTES_MAX`.

    With ``may_be_large``, the limit is `LARGE_FRAME_BYTES_MAX`.

    A frame can carry either a send time (``sent_ms``) or up to `OTHER_IDS_MAX` ``other_ids``, but
    not both.
    """
    tail = b""
    if sent_ms:
        flags |= _HAS_SEND_TIME
        tail = _SEND_TIME.pack(sent_ms)
    elif other_ids:
        flags |= _HAS_OTHER_IDS
        tail = struct.pack(f">{len(other_ids)}I", *other_ids) + _COUNT.pack(len(other_ids))
    length = _HEAD_AFTER_LENGTH + len(body) + len(tail)
    length_max = LARGE_FRAME_BYTES_MAX if may_be_large else FRAME_BYTES_MAX
    if length > length_max:
        raise ProtocolError(f"a message of {len(body)} bytes: at most {length_max} are sent")
    head = HEAD.pack(length, number, flags, request_id, wait_ms, timestamp)
    if isinstance(body, Segments):
        return Segments(head + body.before, body.value, body.after + tail)
    # A single join copies the body only once, which matters if it is large.
    return b"".join((head, body, tail))


def encode_requests(
    requests: Iterable[tuple[int, bytes]], first_id: int, wait_ms: int, timestamp: int, sent_ms: int
) -> bytes:
    """Encode one frame for each request, with consecutive ids, and return the frames joined.

    Each request consists of a message number and a body. The bodies must be small, because their
    size is not checked.
    """
    tail = _SEND_TIME.pack(sent_ms)
    overhead_bytes = _HEAD_AFTER_LENGTH + len(tail)
    pieces: list[bytes] = []
    for request_id, (number, body) in enumerate(requests, first_id):
        length = overhead_bytes + len(body)
        head = HEAD.pack(length, number, _HAS_SEND_TIME, request_id, wait_ms, timestamp)
        pieces += head, body, tail
    return b"".join(pieces)


def encode_replies(
    replies: Iterable[tuple[int, bytes, int, int]], timestamp: int, lag_ms: int = 0
) -> bytes:
    """Encode one frame for each reply, and return the frames joined together.

    Each reply consists of a message number, a body, flags and a request id. The bodies must be
    small, because their size is not checked.
    """
    pieces: list[bytes] = []
    for number, body, flags, request_id in replies:
        length = _HEAD_AFTER_LENGTH + len(body)
        pieces += HEAD.pack(length, number, flags | REPLY, request_id, lag_ms, timestamp), body
    return b"".join(pieces)


class FrameDecoder:
    """An incremental parser that splits a byte stream into frames.

    It buffers at most one incomplete frame. A large value that arrives in several pieces is
    assembled once in its own buffer, and is not copied again.
    """

    def __init__(self, *, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.partial = bytearray()
        """The bytes received so far of the incomplete frame, excluding `_value`."""
        self._value: BytesIO | None = None
        """The bytes received so far of that frame's large value."""
        self._value_offset = self._value_bytes = 0
        """The offset of the large value within the frame, and its full size."""
        self._error_message = ""
        """The message of the protocol error that ended the stream, or empty if there was none."""

    def feed(self, data: bytes | memoryview, skipped: Skipped | None = None) -> list[Frame]:
        """Add ``data`` to the stream, and return the frames that are now complete, in order.

        Requests that match ``skipped`` are left out. The decoder keeps no reference to ``data``, so
        the caller can reuse the buffer.

        Raises `ProtocolError` if a frame has an invalid length. All later calls raise it too,
        because the start of the next frame is unknown.
        """
        if self._error_message:
            raise ProtocolError(self._error_message)
        view = memoryview(data)
        completed: list[Frame] = []
        try:
            while self.partial and view:
                # Buffer only the rest of this frame. Later frames are parsed directly from `data`.
                missing = self.lacking_bytes
                # A large value gets its own buffer, so that it need not be copied out of the frame.
                if missing >= LARGE_VALUE_BYTES and self._value is None:
                    self._split_off_value()
                self._append(view[:missing])
                if self._value is None:
                    completed, parsed_bytes = self._parse(memoryview(self.partial), skipped)
                    if parsed_bytes:
                        self.partial = bytearray()
                # The frame has a separate large value, and its last byte has arrived.
                elif len(view) >= missing:
                    completed = [self._take_with_value()]
                view = view[missing:]
            frames, parsed_bytes = self._parse(view, skipped)
        except ProtocolError as error:
            self._error_message = error.message
            raise
        if parsed_bytes < len(view):
            self.partial += view[parsed_bytes:]
        return completed + frames if completed else frames

    def _split_off_value(self) -> None:
        """If the incomplete frame has a large value, start collecting that value in `_value`."""
        partial = self.partial
        if len(partial) <= HEAD_BYTES:
            return
        message_number = partial[_LENGTH_BYTES]
        # Only some messages can carry a large value, each at a fixed position among its fields.
        item = LARGE_ITEMS.get(message_number)
        found = None if item is None else find_large(partial, HEAD_BYTES, item)
        if found is None:
            return
        offset, size_bytes = found
        if offset + size_bytes > self.pending_bytes + self.lacking_bytes:
            return  # The value claims to extend beyond its frame.
        self._value = BytesIO()
        self._value_offset = offset
        self._value_bytes = size_bytes
        # Append the bytes from the value's start again, which now puts them into `_value`.
        arrived = partial[offset:]
        del partial[offset:]
        self._append(memoryview(arrived))

    def _append(self, data: memoryview) -> None:
        """Append newly received bytes to the incomplete frame."""
        if self._value is not None:
            # The large value takes the bytes that it still lacks. The rest is the end of the frame.
            missing = self._value_bytes - self._value.tell()
            self._value.write(data[:missing])
            data = data[missing:]
        self.partial += data

    def _take_with_value(self) -> Frame:
        """Return the buffered frame, which is now complete and has a large value, and reset."""
        assert self._value is not None
        # The envelope is the frame without its value. `offset` is the value's place in the body.
        envelope = self.partial
        value = self._value
        offset = self._value_offset - HEAD_BYTES
        self.partial = bytearray()
        self._value = None
        # Correct the length field, so that the frame can be parsed without its value.
        _LENGTH.pack_into(envelope, 0, len(envelope) - _LENGTH_BYTES)
        (frame,), _ = self._parse(memoryview(envelope), None)
        assert isinstance(frame.body, bytes)
        # Parsing has cut a trailer, such as the send time, from the bytes before the value. So the
        # frame's flags announce a trailer that does not follow the value.
        if len(frame.body) < offset:
            raise ProtocolError("a frame is too short for its moment of sending")
        # `BytesIO.getvalue` returns its buffer without copying it.
        segments = Segments(frame.body[:offset], value.getvalue(), frame.body[offset:])
        return replace(frame, body=segments)

    @property
    def lacking_bytes(self) -> int:
        """The number of bytes needed to complete the current frame.

        While the length field itself is incomplete, this is the number of bytes that it still
        needs.
        """
        size_bytes = self.pending_bytes
        if size_bytes < _LENGTH_BYTES:
            return _LENGTH_BYTES - size_bytes
        (length,) = _LENGTH.unpack_from(self.partial)
        return _LENGTH_BYTES + int(length) - size_bytes

    def _parse(self, data: memoryview, skipped: Skipped | None) -> tuple[list[Frame], int]:
        """Return the complete frames at the start of ``data``, and the offset at which they end.

        Small requests with a short timeout that match ``skipped`` are not returned, but added to
        `Skipped.found`.
        """
        frames: list[Frame] = []
        start, end = 0, len(data)
        while end - start >= HEAD_BYTES:
            length, number, flags, request_id, wait_ms, timestamp = HEAD.unpack_from(data, start)
            stop = start + _LENGTH_BYTES + length
            # Stop at an incomplete frame, or at an invalid length, which is reported below.
            if stop > end or length < _HEAD_AFTER_LENGTH or length > self.frame_bytes_max:
                break
            if (
                skipped is not None
                and 0 < wait_ms < skipped.wait_ms
                and number in skipped.numbers
                and length <= skipped.length_max
            ):
                skipped.found.append((request_id, number))
                start = stop
                continue
            # A flag may announce a trailer after the body: the send time, or the ids of further
            # requests that a reply answers. That flag is cleared, because it only concerns framing.
            sent_ms, other_ids, end_of_body = 0, _NO_IDS, stop
            if flags & _HAS_SEND_TIME:
                end_of_body -= _SEND_TIME.size
                if end_of_body < start + HEAD_BYTES:
                    raise ProtocolError("a frame is too short for its moment of sending")
                (sent_ms,) = _SEND_TIME.unpack_from(data, end_of_body)
                flags -= _HAS_SEND_TIME
            elif flags & _HAS_OTHER_IDS:
                other_ids, end_of_body = _parse_other_ids(data, start + HEAD_BYTES, stop)
                flags -= _HAS_OTHER_IDS
            body = data[start + HEAD_BYTES : end_of_body].tobytes()
            frames.append(
                Frame(number, flags, request_id, wait_ms, timestamp, body, sent_ms, other_ids)
            )
            start = stop
        # Check the length without waiting for the full header, because the first message of another
        # protocol may be shorter than a header.
        if end - start >= _LENGTH_BYTES:
            self._check_length(*_LENGTH.unpack_from(data, start))
        return frames, start

    def _check_length(self, length: int) -> None:
        if not _HEAD_AFTER_LENGTH <= length <= self.frame_bytes_max:
            raise foreign_protocol(_LENGTH.pack(length)) or ProtocolError(
                f"a frame of {length} bytes: not this protocol, or too large"
            )

    @property
    def pending_bytes(self) -> int:
        """The number of bytes that are buffered for an incomplete frame."""
        return len(self.partial) + (0 if self._value is None else self._value.tell())


def _parse_other_ids(data: memoryview, offset: int, stop: int) -> tuple[tuple[int, ...], int]:
    """Return the extra request ids that end at ``stop``, and the offset at which the body ends.

    ``offset`` is the start of the body. The last field of the frame is the number of ids.
    """
    end = stop - _COUNT.size
    if end >= offset:
        (count,) = _COUNT.unpack_from(data, end)
        first = end - count * _ID_BYTES
        if first >= offset:
            return struct.unpack_from(f">{count}I", data, first), first
    raise ProtocolError("a frame is too short for the ids of the requests that it answers")
