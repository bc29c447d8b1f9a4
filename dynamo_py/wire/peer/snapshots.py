"""Taking and keeping the snapshots that form a consistent cut.

A *cut* is a consistent snapshot of some keys in the whole cluster, and consists of one snapshot on
each node. The coordinator sends `ProbeSnapshot`, `TakeSnapshot` and `ConfirmSnapshot` to the nodes,
in that order. `ReadUnsettled` and `SettleSnapshot` then resolve the strong keys that were being
written. docs/design/cuts.md explains why the result is consistent.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.client.changes import Stamp
from dynamo_py.wire.messages import Counter, Message, Request, message, node_request


@message(170, since=3, fields_before=(3, 3, 3, 3, 5, 8))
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
    can_settle: bool = False
    """Whether the node supports `SettleSnapshot`."""
    now_ms: Counter = 0
    """The cluster's time according to the node, in milliseconds since 1970."""
    unsettled: tuple[tuple[Counter, bytes], ...] = ()
    """In the reply to `ConfirmSnapshot`, the partition and the routing key of each strong key that
    was being written during the cut."""
    has_strong_keys: bool = False
    """In the reply to a probe with ``seeks_strong_keys``, whether an in-sync replica of the node
    has a strong key or its tombstone."""
    home_term: Counter = 0
    """The version of the latest term of the home region that the node knows to have started."""


@node_request(169, changes_state=False, since=3, fields_before=(1, 1, 1, 1, 2, 4))
class ProbeSnapshot(Request[SnapshotStatus], frozen=True):
    """Ask whether the receiving node could take a snapshot now."""

    user: str
    """The user who wants the cut, or empty for a client without a credential."""
    pauses_commits: bool = False
    """Whether a node of release 0.5 should wait for its running transactions, and delay new ones
    until `TakeSnapshot` arrives. Later releases ignore this field."""
    exact_nonce: bytes = b""
    """The start of the cut's id if the cut is for `OpenSnapshot`, and otherwise empty."""
    is_all_strong: bool = False
    """Whether the cut has only strong keys, so that pending hints do not matter."""
    seeks_strong_keys: bool = False
    """Whether the node should read its replicas, in order to set ``has_strong_keys``."""


@node_request(171, changes_state=True, since=3, fields_before=(3, 3, 3, 3, 3))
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
    holders: tuple[tuple[bytes, ...], ...] = ()
    """The prefixes that each reader of the cut needs. If there are any, the snapshot cannot be read
    before `SettleSnapshot`, and from then on covers only these prefixes."""


@node_request(172, changes_state=True, since=3)
class ConfirmSnapshot(Request[SnapshotStatus], frozen=True):
    """Report that all nodes of a cut have their snapshot, so that the receiver can reply again."""

    cut: bytes
    """The id of the cut."""


@node_request(173, changes_state=True, since=3, fields_before=(3, 3, 3, 3, 3))
class KeepSnapshot(Request[SnapshotStatus], frozen=True):
    """Keep a snapshot for longer, or discard it. A snapshot expires unless it is renewed."""

    cut: bytes
    """The id of the cut."""
    user: str
    """The user who asks. The node ignores the request unless this user owns the cut."""
    keeps: bool
    """True to renew the snapshot, or false to discard it."""
    holder: Counter | None = None
    """The index in `TakeSnapshot.holders` of the reader that has finished, or None for all readers.
    The node discards the snapshot after its last reader."""


class UnsettledState(NamedTuple):
    """The state of a strong key in one node's snapshot."""

    record: bytes | None
    """The key's regular record in the snapshot."""
    proposal: bytes | None
    """The key's pending Paxos proposal in the snapshot."""
    chosen: Counter
    """The highest record number of the key that the node now knows to be chosen."""

    @property
    def size_bytes(self) -> int:
        """The size of both records."""
        return len(self.record or b"") + len(self.proposal or b"")


@message(177, since=5)
class UnsettledStates(Message, frozen=True):
    """The reply to `ReadUnsettled`."""

    states: list[UnsettledState | None]
    """The states of the first keys, up to about 4 MiB. None if the node lacks the snapshot."""


@node_request(176, changes_state=False, since=5)
class ReadUnsettled(Request[UnsettledStates], frozen=True):
    """Read strong keys from a snapshot that has not been settled yet."""

    cut: bytes
    """The id of the cut."""
    keys: list[tuple[Counter, bytes]]
    """Pairs of a partition and a routing key."""
    with_records: bool
    """Whether the sender needs the records and proposals, and not only the chosen numbers."""


@node_request(178, changes_state=True, since=5)
class SettleSnapshot(Request[SnapshotStatus], frozen=True):
    """Replace the proposals and the pending writes in a snapshot with their final records."""

    cut: bytes
    """The id of the cut."""
    records: list[tuple[Counter, bytes, bytes]]
    """Triples of a partition, a routing key and the record that the key has in the cut."""
    bitmap: bytes
    """The partitions that the snapshot keeps, as a little-endian bitmap."""
    is_last: bool
    """Whether the node now has all records, so that the snapshot can be read."""
