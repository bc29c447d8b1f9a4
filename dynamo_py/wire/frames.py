"""Frames: how messages are cut out of a stream of bytes, and what travels with each.

Bytes in, frames out, without any I/O. A frame is a head of 30 bytes, big-endian, and a body
(docs/PROTOCOL.md):

====== ======= ===========================================================================
offset type    meaning
====== ======= ===========================================================================
0      uint32  how many bytes follow this field
4      uint8   the message's number in the codec table
5      uint8   flags, see below
6      uint32  request id, chosen by the asking side and copied into the reply; 0: no reply
10     uint32  how many milliseconds the asking side will still wait; 0 in replies
14     uint64  unused: sent as 0 and ignored
22     uint64  the sender's hybrid timestamp, 0: none
====== ======= ===========================================================================

==== ======================================================================================
flag meaning
==== ======================================================================================
1    this is a reply
2    the answering node has another ring than the one the request was routed by
4    the body is followed by the moment of sending (uint32)
8    the body is followed by the ids of further requests that this reply answers (uint32
     each), and by their number (uint16)
==== ======================================================================================

The time to wait is a span, since the clocks of two machines differ. The moment of sending is in
milliseconds of the sender's steady clock, modulo 2^32: `dynamo_py.net.links.transit_delay` finds
out from it how long a frame was delayed on its way.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from io import BytesIO
from typing import NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import ProtocolError
from dynamo_py.runtime.large_values import Segments, find_large
from dynamo_py.wire.foreign_protocols import foreign_protocol

HEAD = struct.Struct(">IBBII8xQ")
"""The head of a frame, in the order of the table above."""
HEAD_BYTES = HEAD.size
_LENGTH = struct.Struct(">I")
_LENGTH_BYTES = _LENGTH.size
_HEAD_AFTER_LENGTH = HEAD_BYTES - _LENGTH_BYTES

FRAME_BYTES_MAX = 64 * 1024 * 1024
"""How many bytes may follow the length field. Room for a record with several large siblings."""
HANDSHAKE_BYTES_MAX = 16 * 1024
"""The same until the handshake is done: until then the other side may be anybody."""

LARGE_ITEMS = {10: 2, 86: 6}
"""By the number of a message: which item of its body may be a large value (`find_large`). `Put` and
`ReplicaPuts` bring such a value to a node."""

Body = TypeVar("Body", bytes, bytes | Segments)
"""What arrives in parts is sent in parts."""

REPLY = 1
STALE_RING = 2
_HAS_MOMENT = 4
_HAS_OTHER_IDS = 8
_MOMENT = struct.Struct(">I")
_COUNT = struct.Struct(">H")
_ID_BYTES = 4
OTHER_IDS_MAX = 4096
"""How many requests one reply may answer beside the first."""
_NO_IDS: tuple[int, ...] = ()


class Frame(msgspec.Struct, frozen=True, gc=False):
    """One frame, its body still encoded."""

    number: int
    flags: int
    request_id: int
    wait_ms: int
    timestamp: int
    body: bytes | Segments
    sent_ms: int = 0
    """The moment of sending; 0: unknown."""
    other_ids: tuple[int, ...] = _NO_IDS
    """In a reply: the ids of further requests that it answers."""
    delay_ms: int = 0
    """How long it was delayed on its way. Measured by the receiver; not part of the frame."""


class Skipped(NamedTuple):
    """Requests of which a `FrameDecoder` reads only the head, since they are to be refused."""

    numbers: frozenset[int]
    """Those of the messages to be skipped."""
    wait_ms: int
    """Skipped are requests for whose answer the asking side waits less than this."""
    length_max: int
    """Longer frames are not skipped."""
    ids: list[int]
    """The ids of the requests that were skipped."""


def encode_frame(
    number: int,
    body: Body,
    *,
    flags: int = 0,
    request_id: int = 0,
    wait_ms: int = 0,
    timestamp: int = 0,
    sent_ms: int = 0,
    other_ids: Sequence[int] = (),
) -> Body:
    """The bytes of one frame; raises `ProtocolError` if the other side would refuse its size.

    A frame has a moment of sending, or up to `OTHER_IDS_MAX` ``other_ids``, or neither.
    """
    tail = b""
    if sent_ms:
        flags |= _HAS_MOMENT
        tail = _MOMENT.pack(sent_ms)
    elif other_ids:
        flags |= _HAS_OTHER_IDS
        tail = struct.pack(f">{len(other_ids)}I", *other_ids) + _COUNT.pack(len(other_ids))
    length = _HEAD_AFTER_LENGTH + len(body) + len(tail)
    if length > FRAME_BYTES_MAX:
        raise ProtocolError(f"a message of {len(body)} bytes: at most {FRAME_BYTES_MAX} are sent")
    head = HEAD.pack(length, number, flags, request_id, wait_ms, timestamp)
    if isinstance(body, Segments):
        return Segments(head + body.before, body.value, body.after + tail)
    # Joined in one step, since the body may be large.
    return b"".join((head, body, tail))


class FrameDecoder:
    """Cuts frames out of a stream. Holds the bytes of at most one incomplete frame.

    A large value that arrives in several pieces is put together once, and never copied again.
    """

    def __init__(self, *, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._begun = bytearray()
        """The beginning of a frame whose end has not arrived yet, without `_value`."""
        self._value: BytesIO | None = None
        """The large value of that frame, as far as it has arrived."""
        self._value_begin = self._value_bytes = 0
        """Where in the frame it begins, and its size."""
        self._refusal = ""
        """Why no more frames can be cut out."""

    def feed(self, data: bytes | memoryview, skipped: Skipped | None = None) -> list[Frame]:
        """The frames that ``data`` completes, in order, without those to be ``skipped``.

        Nothing refers to ``data`` afterwards: it may be a buffer that is used again. Raises
        `ProtocolError` at a length that no frame may have, and at every further call: nothing says
        where the next frame begins.
        """
        if self._refusal:
            raise ProtocolError(self._refusal)
        view = memoryview(data)
        begun: list[Frame] = []
        try:
            while self._begun and view:
                # Only this one frame: all others are cut out of where they have arrived.
                lacking = self.lacking_bytes
                if lacking >= LARGE_VALUE_BYTES and self._value is None:
                    self._set_value_apart()
                self._add(view[:lacking])
                if self._value is None:
                    begun, cut = self._cut(memoryview(self._begun), skipped)
                    if cut:
                        self._begun = bytearray()
                elif len(view) >= lacking:
                    begun = [self._take_with_value()]
                view = view[lacking:]
            frames, cut = self._cut(view, skipped)
        except ProtocolError as error:
            self._refusal = error.message
            raise
        if cut < len(view):
            self._begun += view[cut:]
        return begun + frames if begun else frames

    def _set_value_apart(self) -> None:
        """Receive the rest of the begun frame's large value, if it has one, into `_value`."""
        begun = self._begun
        item = LARGE_ITEMS.get(begun[_LENGTH_BYTES]) if len(begun) > HEAD_BYTES else None
        found = None if item is None else find_large(begun, HEAD_BYTES, item)
        if found is not None and sum(found) <= self.pending_bytes + self.lacking_bytes:
            self._value, (self._value_begin, self._value_bytes) = BytesIO(), found
            arrived = begun[self._value_begin :]
            del begun[self._value_begin :]
            self._add(memoryview(arrived))

    def _add(self, data: memoryview) -> None:
        """Add what has arrived of the begun frame."""
        if self._value is not None:
            lacking = self._value_bytes - self._value.tell()
            self._value.write(data[:lacking])
            data = data[lacking:]
        self._begun += data

    def _take_with_value(self) -> Frame:
        """The begun frame, which is whole, and has a large value."""
        assert self._value is not None
        envelope, value, begin = self._begun, self._value, self._value_begin - HEAD_BYTES
        self._begun, self._value = bytearray(), None
        _LENGTH.pack_into(envelope, 0, len(envelope) - _LENGTH_BYTES)
        (frame,), _ = self._cut(memoryview(envelope), None)
        assert isinstance(frame.body, bytes)
        if len(frame.body) < begin:
            raise ProtocolError("a frame is too short for its moment of sending")
        # `BytesIO` gives away its bytes without a copy.
        segments = Segments(frame.body[:begin], value.getvalue(), frame.body[begin:])
        return replace(frame, body=segments)

    @property
    def lacking_bytes(self) -> int:
        """How many bytes the begun frame lacks, or its length field while that is not whole."""
        size_bytes = self.pending_bytes
        if size_bytes < _LENGTH_BYTES:
            return _LENGTH_BYTES - size_bytes
        (length,) = _LENGTH.unpack_from(self._begun)
        return _LENGTH_BYTES + int(length) - size_bytes

    def _cut(self, data: memoryview, skipped: Skipped | None) -> tuple[list[Frame], int]:
        """The whole frames at the beginning of ``data``, and where they end."""
        frames: list[Frame] = []
        start, end = 0, len(data)
        while end - start >= HEAD_BYTES:
            length, number, flags, request_id, wait_ms, timestamp = HEAD.unpack_from(data, start)
            stop = start + _LENGTH_BYTES + length
            if stop > end or length < _HEAD_AFTER_LENGTH or length > self.frame_bytes_max:
                break
            if (
                skipped is not None
                and 0 < wait_ms < skipped.wait_ms
                and number in skipped.numbers
                and length <= skipped.length_max
            ):
                skipped.ids.append(request_id)
                start = stop
                continue
            sent_ms, other_ids, end_of_body = 0, _NO_IDS, stop
            if flags & _HAS_MOMENT:
                end_of_body -= _MOMENT.size
                if end_of_body < start + HEAD_BYTES:
                    raise ProtocolError("a frame is too short for its moment of sending")
                (sent_ms,) = _MOMENT.unpack_from(data, end_of_body)
                flags -= _HAS_MOMENT
            elif flags & _HAS_OTHER_IDS:
                other_ids, end_of_body = _other_ids(data, start + HEAD_BYTES, stop)
                flags -= _HAS_OTHER_IDS
            body = bytes(data[start + HEAD_BYTES : end_of_body])
            frames.append(
                Frame(number, flags, request_id, wait_ms, timestamp, body, sent_ms, other_ids)
            )
            start = stop
        # At once, not when the head is whole: what another protocol sends first may be shorter.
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
        """How many bytes of an incomplete frame it holds."""
        return len(self._begun) + (0 if self._value is None else self._value.tell())


def _other_ids(data: memoryview, begin: int, stop: int) -> tuple[tuple[int, ...], int]:
    """The ids that end at ``stop``, and where the body before them ends."""
    end = stop - _COUNT.size
    if end >= begin:
        (count,) = _COUNT.unpack_from(data, end)
        first = end - count * _ID_BYTES
        if first >= begin:
            return struct.unpack_from(f">{count}I", data, first), first
    raise ProtocolError("a frame is too short for the ids of the requests that it answers")
