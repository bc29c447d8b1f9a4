"""Neighbourhoods.

In a large cluster, only a few nodes, its *neighbourhood*, hold a partition's records, so a
tombstone collection need not ask every member. The *roster* is a table with one *listing* per
member, which names the partitions whose records that member may have.

A node may store and send a partition's records only while it is *admitted* to the partition. To be
admitted, it adds the partition to its listing, and shares its roster with *sponsors*: nodes that
are already admitted. docs/design/neighbourhoods.md explains the design.

In these messages, a set of partitions is encoded as ranges, each with its first and its last
partition as big-endian 16-bit numbers.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.client.values import Put, Stored
from dynamo_py.wire.messages import (
    Counter,
    Done,
    Message,
    NodeId,
    Request,
    StrongSequence,
    message,
    node_request,
)
from dynamo_py.wire.peer.replicas import ReplicaAcks, ReplicaPut


class RosterListing(NamedTuple):
    """One member's entry in the roster. Only that member changes it, until it is removed."""

    node: NodeId
    """The id of the member."""
    version: Counter
    """The version of this entry. In a merge, the higher version wins. Version 0 marks a placeholder
    that lists all partitions. Any node may add a placeholder for a member that joined before the
    cluster had a roster, because such a member may have records of any partition."""
    partitions: bytes
    """The partitions of which the member may have records."""
    withdrawn_at: Counter
    """The number of batches that the member's store had committed when the member last removed a
    partition from this entry. A data directory with fewer batches may still have records of that
    partition. A merge keeps the higher number."""


class RosterDelta(NamedTuple):
    """A whole roster, as its difference from an earlier roster."""

    digest: Counter
    """A hash of the whole roster."""
    base: Counter
    """The digest of the earlier roster, or 0 for the empty roster. The receiver ignores the delta
    unless it knows that it has already merged that earlier roster."""
    listings: list[RosterListing]
    """The members' entries that differ from the earlier roster."""


@message(235, since=4)
class RosterShared(Message, frozen=True):
    """The reply to `ShareRoster`."""

    is_stored: bool
    """Whether the node has the sender's roster on disk. If not, the sender must send its roster
    again as a delta from another ``base``."""
    roster: RosterDelta
    """The node's own roster."""
    admitted: bytes
    """The requested partitions whose records the node is allowed to store. For these partitions, it
    counts as a sponsor of the sender."""
    is_starting: bool
    """Whether the node has yet to rule out that its directory was rolled back."""
    watermarks: list[tuple[NodeId, Counter]]
    """Pairs of a node's id and its watermark (see `AskWatermark`), for the sender and for each
    member whose listing has a requested partition."""
    progress: Counter
    """The number of committed batches that the sender has last reported to this node by gossip. The
    sender uses it to detect a rollback of its data directory."""
    retry_floor: StrongSequence
    """The highest *retry floor* that the node knows: the sequence number up to which the stored
    results of strong writes may have been purged. See `Confirm.retry_floor`."""
    is_cleared: bool = False
    """Whether the other regions have checked that this node's data directory was not rolled back.
    Only then may the node send records to them."""
    members: Counter = 0
    """A hash of the node's list of members. The sender counts the reply as a confirmation of
    `ShareRoster.removed` only if its own list has the same hash."""


@node_request(234, changes_state=True, since=4)
class ShareRoster(Request[RosterShared], frozen=True):
    """Exchange rosters, which list the partitions that each member may have records of.

    The receiver merges the sender's roster into its own, and replies when the result is on disk.
    """

    node: NodeId
    """The id of the sender."""
    roster: RosterDelta
    """The sender's roster."""
    included: list[Counter]
    """The digests of some earlier rosters that the sender has already merged. To keep the reply
    short, the receiver can send only its differences from one of these rosters."""
    partitions: bytes
    """The partitions for which the sender needs sponsors. It needs them to be admitted, and also at
    startup, to check whether its data directory was rolled back. The reply says to which of these
    partitions the receiver is admitted."""
    removed: list[NodeId]
    """The ids of removed members whose removal the receiver should confirm. The request fails
    unless the receiver has stored all of these removals on disk."""


@message(236, since=4)
class LinkChallenge(Message, frozen=True):
    """A reply that rejects a request with records, until the sender has sent a `LinkEcho`.

    After a change of the roster, a node cannot tell whether a request was sent before that change
    and then delayed. Such a request could bring back a value whose tombstone has been purged since.

    The request had no effect. The sender should send `LinkEcho`, and then repeat the request.
    """

    number: Counter
    """The number to echo."""


@node_request(237, changes_state=False, since=4)
class LinkEcho(Request[Done], frozen=True):
    """Answer a `LinkChallenge`, so that the receiver accepts records on this connection again.

    A connection keeps its messages in order, so the echo proves that all later messages were sent
    after the challenge.
    """

    number: Counter
    """The ``number`` from the `LinkChallenge`."""


@node_request(238, changes_state=True, since=4)
class OfferRecords(Request[ReplicaAcks], frozen=True):
    """Ask a primary to fetch some keys from the other primaries, as a read repair.

    A node outside a partition's neighbourhood may read its records, but may not send them for
    storing, because a tombstone collection does not wait for that node. So the primary never stores
    the offered records. It reads the keys from the other primaries instead, and the request fails
    unless it then has every write in the offered records.
    """

    puts: list[ReplicaPut]
    """The records that the sender has read."""


@node_request(239, changes_state=True, since=4)
class StandIn(Request[Stored], frozen=True):
    """Ask a fallback to coordinate a put, because no primary has answered the sender.

    The sender is outside the partition's neighbourhood, so it may not store the write itself.
    """

    put: Put
    """The client's request."""
    unanswered: list[NodeId]
    """The ids of the primaries that have not answered. Primaries that certainly have not applied
    the put come first."""
