"""Tombstone collection, in the order in which a collector asks.

    InspectKeys  to every member   what is on your disk? watch these keys from now on
    Barrier      to every member   finish the work that has begun; what it sent has arrived
    Confirm      to every member   finish once more; which keys were stored since the inspection?
    Collect      to the holders    drop or trim the copies that are still the same

`dynamo_py.maintenance.tombstones.collector` says why each round is needed. A ``digest`` identifies
a key together with its record. A node's ``boot`` changes when its process restarts or a commit
fails.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.messages import Counter, Done, Message, NodeId, Request, message, node_request


@node_request(62)
class Flush(Request[Done], frozen=True):
    """Answered once everything before it on this connection was handled.

    Anything that the same node has sent on older connections, and that was not handled by then,
    never will be.
    """


class KeyState(NamedTuple):
    """What a member has of a key, committed and on disk."""

    digest: Counter
    """The digest of its copy, as hash trees count it; 0: it has none."""
    is_gone: bool
    """Whether the copy has no live value, by the member's clock."""
    obstacle: str
    """Why the key cannot be collected now; empty: the member has no objection."""


@message(64)
class Inspection(Message, frozen=True):
    """The answer to `InspectKeys`."""

    boot: Counter
    """Changes when the member's process restarts or a commit fails."""
    members: Counter
    sequence: Counter
    """How far its store had come."""
    states: list[KeyState]


@node_request(63)
class InspectKeys(Request[Inspection], frozen=True):
    """Ask a member what is on its disk of some keys, and have it watch them from now on.

    At most 200 keys. Answered after an fsync.
    """

    partition: Counter
    placement_digest: int
    collector: NodeId
    """The asking node; only its newest inspection is watched."""
    number: Counter
    keys: list[bytes]


@node_request(65)
class Barrier(Request[Done], frozen=True):
    """Answered once all earlier work of the member on the partition has ended.

    That is clients' requests, anti-entropy and records sent to others. Every member that left a
    record of it unanswered has answered a `Flush` since.
    """

    partition: Counter


@message(67)
class Confirmed(Message, frozen=True):
    """The answer to `Confirm`."""

    changed: list[Counter]
    """Indices of the keys of which a copy or a hint was stored since the inspection."""


@node_request(66, fields_before=(7, 7, 7))
class Confirm(Request[Confirmed], frozen=True):
    """Ask which keys were stored since the inspection, after another wait for earlier work.

    Answered after an fsync, or with a `WrongState` if the member's ``boot`` or member map has
    changed.
    """

    partition: Counter
    placement_digest: int
    collector: NodeId
    number: Counter
    boot: Counter
    """The asked member's, from its `Inspection`."""
    members: Counter
    """The digest of the member map that all have."""
    sequences: list[tuple[NodeId, Counter]]
    """``sequence`` of each member's `Inspection`: the asked member stores them before it
    answers."""
    retry_floor: Counter = 0
    """The highest sequence number of a strong write whose receipt is about to be removed. The asked
    member stores it before it answers."""


class CollectRow(NamedTuple):
    """One key to collect."""

    key: bytes
    digest: Counter
    is_dropped: bool
    """Whether the whole copy is dropped, rather than trimmed."""


@message(69)
class Collected(Message, frozen=True):
    """The answer to `Collect`."""

    rows: list[Counter]
    """Indices of the rows that were dropped or trimmed."""


@node_request(68)
class Collect(Request[Collected], frozen=True):
    """Drop or trim the copies that still have these digests.

    Answered with a `WrongState` if the member's ``boot`` has changed.
    """

    partition: Counter
    placement_digest: int
    boot: Counter
    """The asked member's, from its `Inspection`."""
    rows: list[CollectRow]
    """At most 200."""


@message(71)
class Watermark(Message, frozen=True):
    """The answer to `AskWatermark`.

    A store that has not come so far may hold values whose tombstones were collected since.
    """

    sequence: Counter
    """The highest that is stored; 0: none."""


@node_request(70)
class AskWatermark(Request[Watermark], frozen=True):
    """Ask how far a node's store had come when it last took part in a tombstone collection."""

    node: NodeId
