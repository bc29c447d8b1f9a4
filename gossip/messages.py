"""The messages between nodes, and their encoding.

    Ping, Ack              "are you there?", "yes"
    PingRequest, Nack      "ping this node for me", "it does not answer me either"
    Gossip                 updates only
    TableSummary, RangeDigests, Digests, States      a push-pull: `gossip.push_pull`

Every message includes the sender's own record, and may carry updates about any member. For example,
a ping can also tell its receiver that it is suspect.

A message is encoded as a MessagePack array that holds a version number and the content. Decoding
validates every field, and raises `GossipError` unless the message matches the schema exactly. Each
type of body is identified by its ``tag`` number, which must never be reused for another type.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from .errors import GossipError
from .members import ACCUSERS_MAX, Address, Member, NodeId, State

VERSION: Final = 1
MESSAGE_BYTES_MAX: Final = 60 * 1024
# These limits ensure that a message is small enough even with the longest node ids.
DIGESTS_PER_MESSAGE_MAX: Final = 1024
RANGES_PER_MESSAGE_MAX: Final = 512

UPDATES_PER_MESSAGE_MAX: Final = 2048
CLUSTER_BYTES_MAX: Final = 64

Sequence = Annotated[int, Meta(ge=0, le=2**62)]
Fingerprint = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class Update(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A member's record as it is sent in a message, with all, some or none of its payloads."""

    member: Member
    accusers: Annotated[tuple[NodeId, ...], Meta(max_length=ACCUSERS_MAX)] = ()
    """The nodes that could not reach the member, if it is suspect."""

    def bytes_max(self) -> int:
        """Return an upper bound on the encoded size of this update."""
        member = self.member
        # The constants are upper bounds on the integer fields and the MessagePack headers.
        size = 48 + len(member.node) + len(member.name.encode()) + len(member.address.encode())
        for payload in member.payloads.values():
            size += 24 + len(payload.data)
        for accuser in self.accusers:
            size += 2 + len(accuser)
        return size


class Ping(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=1):
    """A request for an `Ack`. If ``target`` is not empty, only the node with that id replies."""

    sequence: Sequence
    target: Annotated[bytes, Meta(max_length=32)]


class PingRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=2):
    """A request to ping ``target`` on the sender's behalf, and to reply with `Ack` or `Nack`."""

    sequence: Sequence
    target: NodeId
    address: Address


class Ack(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=3):
    """The reply to a `Ping`, or to a `PingRequest` whose target has responded."""

    sequence: Sequence


class Nack(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=4):
    """The reply to a `PingRequest` whose target has not responded (from Lifeguard)."""

    sequence: Sequence


class Gossip(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=5):
    """An empty body, for a message that only carries updates."""


class TableSummary(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=6):
    """Starts a comparison of member tables. The receiver replies only if its summary differs."""

    summary: Fingerprint


class Digest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The fingerprint of one member's record."""

    node: NodeId
    fingerprint: Fingerprint


class Digests(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=7):
    """The fingerprints of all members known to the sender with ``low < node <= high``.

    An empty ``low`` or ``high`` means that the range is unbounded on that side.
    """

    low: Annotated[bytes, Meta(max_length=32)]
    high: Annotated[bytes, Meta(max_length=32)]
    entries: Annotated[tuple[Digest, ...], Meta(max_length=DIGESTS_PER_MESSAGE_MAX)]


class States(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=8):
    """The last step of a comparison of member tables (a push-pull).

    The message's updates are the records that differ. ``wanted`` lists the nodes whose records the
    receiver should send back.
    """

    wanted: Annotated[tuple[NodeId, ...], Meta(max_length=DIGESTS_PER_MESSAGE_MAX)] = ()


class RangeDigest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The XOR of the member fingerprints in a range of node ids.

    The range ends at ``high``, which is empty for the last range.
    """

    high: Annotated[bytes, Meta(max_length=32)]
    fingerprint: Fingerprint


class RangeDigests(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=9):
    """A summary of the sender's whole member table, as consecutive ranges of node ids.

    The receiver replies with its `Digests` for the ranges that differ from its own table.
    """

    entries: Annotated[tuple[RangeDigest, ...], Meta(max_length=RANGES_PER_MESSAGE_MAX)]


Body = Ping | PingRequest | Ack | Nack | Gossip | TableSummary | Digests | States | RangeDigests


class Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A message from one node to another. The payloads of ``sender`` are its direct payloads."""

    cluster: Annotated[bytes, Meta(max_length=CLUSTER_BYTES_MAX)]
    sender: Member
    body: Body
    updates: Annotated[tuple[Update, ...], Meta(max_length=UPDATES_PER_MESSAGE_MAX)] = ()


class _Outer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    version: int
    content: msgspec.Raw


_ENCODER = msgspec.msgpack.Encoder()
_OUTER_DECODER = msgspec.msgpack.Decoder(_Outer)
_MESSAGE_DECODER = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Encode a message. The result is at most `MESSAGE_BYTES_MAX` bytes long."""
    payload = _ENCODER.encode((VERSION, message))
    assert len(payload) <= MESSAGE_BYTES_MAX, len(payload)
    return payload


def decode(payload: bytes) -> Message:
    """Decode a message. Raises `GossipError` unless ``payload`` is exactly one valid message."""
    if len(payload) > MESSAGE_BYTES_MAX:
        raise GossipError(f"message of {len(payload)} bytes; at most {MESSAGE_BYTES_MAX} allowed")
    try:
        outer = _OUTER_DECODER.decode(payload)
        if outer.version != VERSION:
            raise GossipError(f"message of protocol version {outer.version}; this is {VERSION}")
        message = _MESSAGE_DECODER.decode(outer.content)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise GossipError(f"malformed message: {error}") from error
    # A node never describes itself as suspect or down.
    if message.sender.state not in (State.ALIVE, State.LEFT):
        raise GossipError("malformed message: a sender is alive or has left")
    if isinstance(message.body, RangeDigests) and not _are_complete(message.body):
        raise GossipError("malformed message: ranges must ascend, and only the last one has no end")
    return message


def _are_complete(ranges: RangeDigests) -> bool:
    """Return whether each node id falls in exactly one range, so a reply repeats no digest."""
    # Each range starts where the previous one ends. b"" stands for an open start or end.
    *lows, last_high = [b"", *(entry.high for entry in ranges.entries)]
    is_ascending = all(low < high for low, high in pairwise(lows))
    return bool(lows) and is_ascending and last_high == b""
