"""Replicas: what coordinators ask of them, and hints for their targets.

A ``placement_digest`` is that of the placement by which the asking node has found the partition's
primaries: of these, and of the table entries that decide who they are.
"""

from __future__ import annotations

from typing import Final

from dynamo_py.wire.messages import (
    Counter,
    Done,
    Message,
    NodeId,
    Request,
    RoutingKey,
    message,
    node_request,
)
from dynamo_py.wire.peer.membership import TableEntry


@message(44)
class OtherPlacement(Message, frozen=True):
    """The answer to a request whose ``placement_digest`` is not that of the answering node.

    Nothing was done. The entries are to be merged.
    """

    entries: list[TableEntry]
    """The entries of the tokens that decide the partition's primaries."""


@message(41)
class ReplicaAck(Message, frozen=True):
    """The answer to a `ReplicaPut` that was sent by itself: the record is stored."""

    durable: bool
    complete: bool = True


@node_request(40, fields_before=(7, 7))
class ReplicaPut(Request[ReplicaAck], frozen=True):
    """Merge a record into the copy, or into the hint for another node.

    Sent within `ReplicaPuts`. Earlier releases also send it by itself.
    """

    partition: Counter
    key: RoutingKey
    placement_digest: int
    """The digest of the placement by which the coordinator chose the primaries."""
    record: bytes
    hinted_for: NodeId | None = None
    """The primary that this node stands in for."""
    base: int = 0
    """The digest, as in a hash tree, of the record that this one was made from and descends: a copy
    that equals it is replaced without merging. 0: not known."""
    is_repair: bool = False
    """No request of a client's waits for it."""
    ballot: Counter = 0
    """In a strong bucket, where the record is only proposed, the ballot that the node has promised
    to the sender: its number in 24 bits, then the first 5 bytes of the sender's id."""


@message(43)
class ReplicaRecord(Message, frozen=True):
    """A copy, merged with the node's hint if it keeps one.

    A part of `ReplicaRecords`, and the answer to a `ReplicaGet` that was sent by itself.
    """

    record: bytes | None
    """The copy, merged with what the node holds as a hint; None: neither."""
    complete: bool
    """The copy may vote: it has everything that was ever acknowledged for its partition."""
    hinted_for: list[NodeId]
    """The nodes for which it holds a hint of this key."""


@node_request(42, fields_before=(3, 3))
class ReplicaGet(Request[ReplicaRecord], frozen=True):
    """Ask for a node's own copy. With a ``placement_digest`` of 0 any placement will do.

    Sent within `ReplicaGets`. Earlier releases also send it by itself.
    """

    partition: Counter
    key: bytes
    placement_digest: int
    """As in `ReplicaPut`; 0: any."""
    ballot: Counter = 0
    """As in `ReplicaPut`."""


BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
"""Records of about so many bytes go into one message; the others follow in further ones."""


@message(87)
class ReplicaAcks(Message, frozen=True):
    """The answer to `ReplicaPuts`."""

    durable: bool
    non_voting: list[Counter]
    """The records, by their places from 0 on, that went into copies that may not vote yet."""


@node_request(86)
class ReplicaPuts(Request[ReplicaAcks], frozen=True):
    """One or several `ReplicaPut`.

    Answered when all are stored. After a `Failure` some may be.
    """

    puts: list[ReplicaPut]


@message(89)
class ReplicaRecords(Message, frozen=True):
    """The answer to `ReplicaGets`. The last are missing if all are too large for one message."""

    records: list[ReplicaRecord | None]
    """One for each, in their order; None: that copy is damaged."""


@node_request(88)
class ReplicaGets(Request[ReplicaRecords], frozen=True):
    """One or several `ReplicaGet`."""

    gets: list[ReplicaGet]


@message(46, fields_before=(4, 4))
class Page(Message, frozen=True):
    """The answer to `GetPage`; ``next_start`` is None after the last record."""

    rows: list[tuple[bytes, bytes]]
    next_start: bytes | None
    damaged: list[bytes]
    complete: bool = True
    """Whether this copy may vote; if not, keys may be missing."""
    undecided: list[tuple[bytes, int]] = []
    """The strong keys of this page that have a proposal, and its number: it may be chosen."""


@node_request(45, fields_before=(7, 7))
class GetPage(Request[Page], frozen=True):
    """Ask for records of a partition, in the order of their keys."""

    partition: Counter
    placement_digest: int
    prefix: bytes
    start: bytes
    limit: Counter
    """About how many rows; a node gives at most 500 at once."""
    bare: bool
    """Values may be left out: they are empty then, and tombstones stay tombstones."""
    patient: bool = False
    """The answer may wait for its turn in background work: no client waits for it."""
    low: bytes = b""
    """As in `Scan`, like all that follow."""
    high: bytes = b""
    reverse: bool = False


@node_request(61)
class HandOff(Request[Done], frozen=True):
    """Deliver a hint to its target.

    The answer comes once the record is merged and on disk, whatever the node's durability. Only
    then may the holder drop the hint.
    """

    partition: Counter
    key: RoutingKey
    placement_digest: int
    """The digest of the placement by which the target is a primary."""
    record: bytes
