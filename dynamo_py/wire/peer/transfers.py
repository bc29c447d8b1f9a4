"""Ownership transfers: moving a token and its data to another node.

docs/design/ownership-transfer.md describes the order of these messages, and explains why a transfer
is safe.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.messages import Counter, Done, Message, NodeId, Request, message, node_request
from dynamo_py.wire.peer.anti_entropy import PartitionPlacement
from dynamo_py.wire.peer.membership import TableEntry


@message(79)
class CopyProgress(Message, frozen=True):
    """The reply to `CopyPartition`."""

    is_copied: bool
    """Whether the receiver has on disk all data that the giver had when the copying started."""
    problem: str
    """The reason why the copying failed, or empty if it has not failed."""


@node_request(78, changes_state=True)
class CopyPartition(Request[CopyProgress], frozen=True):
    """Ask a future primary of a partition to copy the partition's data.

    The node that is handing over a token (the *giver*) sends this request. The receiver replies
    when it has finished copying, or after a few seconds. The giver repeats the request until the
    reply has ``is_copied`` set. If the requests stop, the receiver abandons the transfer.
    """

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    giver: NodeId
    """The id of the node to copy from."""
    keys: Counter
    """The number of keys in the giver's replica, for progress reports."""
    bytes: Counter
    """The size of the giver's replica, for progress reports."""


@message(81)
class CopyConfirmed(Message, frozen=True):
    """The reply to `ConfirmCopy`. The Merkle trees were equal, and the new replica is on disk."""


@node_request(80, changes_state=True)
class ConfirmCopy(Request[CopyConfirmed], frozen=True):
    """Ask the receiver of a transfer to confirm that its new replica is complete.

    The token's owner sends this after it has started to send every write to the receiver as well.
    The receiver compares its replica with the giver's replica once more before it replies.
    """

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    giver: NodeId
    """The id of the node to compare with."""
    next_placement: int
    """The placement digest that the partition will have after the token has moved. As soon as the
    receiver's own placement has exactly this digest, its new replica counts as in sync. With 0, the
    replica becomes in sync only later."""


@message(220, since=4)
class TransferTurn(Message, frozen=True):
    """The reply to `AskTransferTurn`."""

    is_granted: bool
    """Whether the sender now has the turn. If not, it asks again later."""
    entries: list[TableEntry]
    """The ownership table entries of the tokens that other nodes have moved in the latest turns.
    The sender must merge them before it moves its own tokens."""


@node_request(219, since=4, changes_state=True)
class AskTransferTurn(Request[TransferTurn], frozen=True):
    """Ask for the *turn*: the permission to transfer tokens while a member is down.

    While a member is down, concurrent transfers could leave a partition without a majority. So only
    one token owner has the turn at a time. Among the region's members that are up, the member with
    the lowest id grants it.
    """

    giver: NodeId
    """The sender's id."""


@node_request(221, since=4, changes_state=True)
class TokensMoved(Request[Done], frozen=True):
    """Report which tokens the sender has moved during its turn (see `AskTransferTurn`).

    The sender tells the tokens' new owners first, and then the node that granted the turn.
    """

    giver: NodeId
    """The sender's id."""
    entries: list[TableEntry]
    """The new entries of the ownership table. The list is empty if the transfer has failed."""
    ends_turn: bool
    """Whether the sender gives back a turn that the receiving node has granted."""


@message(207, since=6)
class GiverIdle(Message, frozen=True):
    """The reply to `AskGiverIdle`."""

    is_idle: bool
    """Whether the node has the sender's table and members, and no token to give away now."""
    is_copying: bool = False
    """Whether it has the sender's table and members, and is moving tokens without an obstacle."""


@node_request(206, since=6, changes_state=False)
class AskGiverIdle(Request[GiverIdle], frozen=True):
    """Ask the owner of a token that should move next whether it is idle.

    A node sends this if no token has moved for a few seconds. If the owner is idle, the two nodes
    have planned different moves, and the sender plans again.
    """

    table_digest: int
    """The digest of the sender's ownership table."""
    members_digest: int
    """The digest of the sender's members."""


class PartitionSize(NamedTuple):
    """The size of one node's replica of a partition."""

    partition: Counter
    """The partition number."""
    keys: Counter
    """The number of keys in the replica."""
    bytes: Counter
    """The size of the replica."""


@message(85)
class Sizes(Message, frozen=True):
    """The reply to `GetSizes`."""

    sizes: list[PartitionSize]
    """The sizes of the partitions that the node has finished counting."""


@node_request(84, changes_state=False)
class GetSizes(Request[Sizes], frozen=True):
    """Request the sizes of the partitions that the receiving node is a primary of."""


class PastPlacement(NamedTuple):
    """A placement that a partition has had."""

    entries: tuple[TableEntry, ...]
    """The ownership table entries that determined the primaries, from the partition's token on."""
    primaries: tuple[NodeId, ...]
    """The ids of the primaries."""


class ReplicaHistory(NamedTuple):
    """The recent placements of a partition on one node, without the current placement."""

    since: tuple[TableEntry, ...]
    """The entries of the placement at which the history begins. The node has lost no records of the
    partition since then. Empty if the node is still recovering from its start."""
    counted: list[PastPlacement]
    """The placements in which the node's replica was in sync."""
    seen: list[PastPlacement]
    """The other placements that the node has had, or for which it has confirmed a successor."""
    is_in_sync: bool
    """Whether the node's replica is in sync now."""
    awaited: tuple[NodeId, ...]
    """The nodes that the replica still has to copy, if only a change of the placement keeps it out
    of sync. Otherwise empty."""


@message(213, since=5)
class Histories(Message, frozen=True):
    """The reply to `GetHistories`."""

    histories: list[ReplicaHistory | None]
    """The history of each partition in request order, or None if its placement differs."""


@node_request(212, since=5, changes_state=False)
class GetHistories(Request[Histories], frozen=True):
    """Ask a node in which earlier placements its replicas have counted towards quorums.

    A new primary uses the replies to get in sync although one of the former primaries has failed.
    """

    asked: list[PartitionPlacement]
    """The partitions to report."""


class DisplacedFrom(NamedTuple):
    """The former primaries of a partition that may not know that they have been displaced."""

    partition: Counter
    """The number of the partition."""
    placement_digest: Counter
    """The digest of the partition's placement on the sender."""
    nodes: list[NodeId]
    """The ids of these nodes."""


@message(209, since=5)
class Displaced(Message, frozen=True):
    """The reply to `ShareDisplaced`."""

    nodes: list[list[NodeId] | None]
    """The displaced primaries of each partition in request order. It is None if the node has a
    different placement, or cannot record the sender's nodes because it is handing its replica
    over."""


@node_request(208, since=5, changes_state=True)
class ShareDisplaced(Request[Displaced], frozen=True):
    """Tell a node of displaced primaries, and ask for those that it knows.

    A node sends this to each node that it copies, and to the displaced primaries themselves.
    """

    partitions: list[DisplacedFrom]
    """The partitions to report, with the nodes to record."""


@message(145, since=6)
class Losses(Message, frozen=True):
    """The reply to `AskLosses`."""

    blank: list[Counter]
    """The partitions whose replicas on the node began empty, and have copied only other such
    replicas. They lack all earlier records, even if they are in sync."""
    lost: list[Counter]
    """The partitions of which the node may have lost records, or its note of a successor."""


@node_request(144, since=6, changes_state=False)
class AskLosses(Request[Losses], frozen=True):
    """Ask a node whether it has lost the data of some partitions.

    A node sends this before it copies the receiver, and before it discards a replica.
    """

    partitions: list[Counter]
    """The partitions to report."""
