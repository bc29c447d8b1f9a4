"""Taking and keeping the snapshots that form a consistent cut.

A *cut* is a consistent snapshot of some keys in the whole cluster, and consists of one snapshot on
each node. The coordinator sends `ProbeSnapshot`, `TakeSnapshot` and `ConfirmSnapshot` to the nodes,
in that order. docs/design/cuts.md explains why the result is consistent.
"""

from __future__ import annotations

from dynamo_py.wire.client.changes import Stamp
from dynamo_py.wire.messages import Counter, Message, Request, message, node_request


@message(170, since=3, fields_before=(3, 3, 3, 3))
class SnapshotStatus(Message, frozen=True):
    """The reply to all requests about snapshots.

    After `TakeSnapshot`, a node holds back its replies about keys, but it still sends this reply.
    """

    partitions: list[Counter]
    """The partitions for which the node's snapshot counts towards a majority. In the reply to
    `ProbeSnapshot`, the partitions for which it would count."""
    log_time: Stamp
    """The current time of the node's change log."""
    refusal: str
    """The limit that prevents the node from taking a snapshot, or empty."""
    has_transactions: bool = False
    """Whether the node knows that the cluster has run a transaction."""
    bitmap: bytes = b""
    """The same partitions as a little-endian bitmap. Once all members have level 4, nodes send it
    instead of ``partitions``."""


@node_request(169, changes_state=False, since=3, fields_before=(1, 1, 1, 1))
class ProbeSnapshot(Request[SnapshotStatus], frozen=True):
    """Ask whether the receiving node could take a snapshot now."""

    user: str
    """The user who wants the cut, or empty for a client without a credential."""
    pauses_commits: bool = False
    """Whether the node should wait for its running transactions, and delay new ones until
    `TakeSnapshot` arrives. This keeps the cut from containing only a part of a transaction."""


@node_request(171, changes_state=True, since=3)
class TakeSnapshot(Request[SnapshotStatus], frozen=True):
    """Take a snapshot, and delay all replies about keys until `ConfirmSnapshot` arrives.

    After half a second without a confirmation, the node discards the snapshot and sends the
    replies.
    """

    cut: bytes
    """The id of the cut."""
    user: str
    """The user who owns the cut."""
    prefixes: tuple[bytes, ...]
    """The prefixes of the routing keys that the snapshot covers."""


@node_request(172, changes_state=True, since=3)
class ConfirmSnapshot(Request[SnapshotStatus], frozen=True):
    """Report that all nodes of a cut have their snapshot, so that the receiver can reply again."""

    cut: bytes
    """The id of the cut."""


@node_request(173, changes_state=True, since=3)
class KeepSnapshot(Request[SnapshotStatus], frozen=True):
    """Keep a snapshot for longer, or discard it. A snapshot expires unless it is renewed."""

    cut: bytes
    """The id of the cut."""
    user: str
    """The user who asks. The node ignores the request unless this user owns the cut."""
    keeps: bool
    """True to renew the snapshot, or false to discard it."""
