"""Neighbourhoods.

The *roster* says which members may have records of which partitions. A set of partitions is encoded
as ranges, each with its first and its last partition as big-endian 16-bit numbers.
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
    """The listing with the higher version wins a merge. Version 0 is a placeholder with all
    partitions, which any node may add for a member that joined without a roster."""
    partitions: bytes
    """The partitions of which the member may have records."""
    withdrawn_at: Counter
    """The number of batches that the member's store had committed when the member last withdrew
    from a partition. A merge keeps the maximum."""


class RosterDelta(NamedTuple):
    """A whole roster, as its difference from an earlier roster."""

    digest: Counter
    """A hash of the whole roster."""
    base: Counter
    """The digest of the earlier roster, or 0 for the empty roster. The receiver ignores the delta
    unless its own roster is known to include that roster."""
    listings: list[RosterListing]
    """The listings that have changed since."""


@message(235, since=4)
class RosterShared(Message, frozen=True):
    """The reply to `ShareRoster`."""

    is_stored: bool
    """Whether the node has the sender's roster on disk. If not, the sender must send its roster
    again as a delta from another ``base``."""
    roster: RosterDelta
    """The node's own roster."""
    admitted: bytes
    """The requested partitions to which the node is admitted."""
    is_starting: bool
    """Whether the node has yet to rule out that its directory was rolled back."""
    watermarks: list[tuple[NodeId, Counter]]
    """The watermarks of the sender, and of the members that list a requested partition."""
    progress: Counter
    """The progress that the sender has last reported by gossip."""
    retry_floor: StrongSequence
    """The node's retry floor for strong writes."""
    is_cleared: bool = False
    """Whether the node may send records to other regions, because they have checked it."""
    members: Counter = 0
    """A hash of the node's list of members. The reply confirms a removal only to a sender that has
    the same list."""


@node_request(234, changes_state=True, since=4)
class ShareRoster(Request[RosterShared], frozen=True):
    """Exchange rosters. The node replies when the merged roster is on disk."""

    node: NodeId
    """The id of the sender."""
    roster: RosterDelta
    """The sender's roster."""
    included: list[Counter]
    """The digests of some earlier rosters that the sender's roster includes. The reply can use one
    of them as its ``base``."""
    partitions: bytes
    """The partitions for which the sender needs a sponsor, or is checking for a rollback."""
    removed: list[NodeId]
    """The request fails unless the receiver has the removal of these nodes on disk."""


@message(236, since=4)
class LinkChallenge(Message, frozen=True):
    """The reply to records that may have been sent before a change of the roster.

    The request had no effect. The sender should send `LinkEcho`, and then repeat the request.
    """

    number: Counter
    """The number to echo."""


@node_request(237, changes_state=False, since=4)
class LinkEcho(Request[Done], frozen=True):
    """Show that all later messages on this connection were sent after a `LinkChallenge`."""

    number: Counter
    """The number of the challenge."""


@node_request(238, changes_state=True, since=4)
class OfferRecords(Request[ReplicaAcks], frozen=True):
    """Ask a primary to fetch records from the other primaries.

    This is the read repair of a node that may not send records. The offered records are never
    stored. The request fails unless the primary has all their writes afterwards.
    """

    puts: list[ReplicaPut]
    """The records that the sender has read."""


@node_request(239, changes_state=True, since=4)
class StandIn(Request[Stored], frozen=True):
    """Ask a fallback to coordinate a put, because no primary has answered the sender."""

    put: Put
    """The client's request."""
    unanswered: list[NodeId]
    """The primaries, starting with those that certainly have not applied the put."""
