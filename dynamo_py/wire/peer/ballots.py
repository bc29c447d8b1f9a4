"""Strong buckets: Paxos among the primaries of a partition.

One primary coordinates all writes to the strong buckets in a partition. It first asks the primaries
to promise it a *ballot*, and needs that promise from a majority. It then proposes records with
`ReplicaPut` and reads replicas with `ReplicaGet`, and sets the ``ballot`` field in both. A replica
that has promised a different ballot replies with `OtherBallot`. A proposal is *chosen* once a
majority has accepted it.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.messages import (
    Counter,
    Done,
    Message,
    NodeId,
    Request,
    StrongSequence,
    message,
    node_request,
    only_if,
)
from dynamo_py.wire.peer.anti_entropy import PartitionPlacement
from dynamo_py.wire.region_entries import HomeState


@message(119, since=2)
class OtherBallot(Message, frozen=True):
    """The reply to a request whose ballot the node has not promised, or cannot promise.

    The request had no effect.
    """

    ballot: Counter
    """The ballot that the node has promised instead."""


@message(121, since=2, fields_before=(4, 4, 4, 6, 8))
class Promised(Message, frozen=True):
    """The reply to `AskPromise`."""

    ballot: Counter
    """The highest ballot that the node has promised."""
    complete: bool
    """Whether the node's replica is in sync, and so counts towards a majority."""
    proposals: list[tuple[bytes, bytes]]
    """The proposals that the node has accepted without learning whether they were chosen, as pairs
    of a routing key and a record."""
    next_start: bytes | None
    """The ``start`` to send for the next page of proposals, or None if this is the last page."""
    retry_floor: StrongSequence = 0
    """The highest *retry floor* that the node knows: the sequence number up to which the stored
    results of strong writes may have been purged. See `Confirm.retry_floor`."""
    home: HomeState = HomeState()
    """The node's knowledge of which region is the home of strong buckets. If the sender is taking
    over this node's replica, it must adopt this state together with the promise."""
    holders_digest: Counter = 0
    """A hash of the node's list of members and of its roster (see `ShareRoster`), which together
    say which nodes may hold proposals. A coordinator that searches for proposals uses it to check
    that it has asked all of these nodes. It is 0 if the request named a ballot."""
    is_cleared: bool = False
    """Whether the node belongs to a region other than the current home, and has no proposal in any
    partition."""
    seal: Counter = 0
    """The ballot below which all proposals of the partition are void (see `SealBallot`), or 0."""


@node_request(120, changes_state=only_if("ballot"), since=2, fields_before=(5, 5, 5, 6, 6))
class AskPromise(Request[Promised], frozen=True):
    """Ask a primary to reject all lower ballots in a partition's strong buckets (Paxos prepare).

    The node replies once the promise is on disk. It replies with `OtherBallot` unless the ballot is
    higher than every ballot that it has seen.
    """

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition, or 0 to skip the placement check."""
    ballot: Counter
    """The ballot to promise. With 0, the node promises nothing and only reports its current promise
    and proposals. A new replica uses this to take over the state of another replica."""
    node: NodeId
    """The id of the node that wants to coordinate the partition."""
    start: bytes = b""
    """The routing key after which the page of proposals starts. Empty for the first page."""
    is_established: bool = False
    """Whether a majority has already promised this ballot. If so, the node rejects it only if it
    knows a higher ballot, and promises it even if its replica is not in sync."""
    knows_seals: bool = False
    """Whether the sender honours seals (see `SealBallot`). Otherwise, a node with a seal replaces
    the sender's void proposals and its own before it promises."""


@message(124, since=2, fields_before=(1, 1, 1))
class Ballots(Message, frozen=True):
    """The reply to `GetBallots`."""

    ballots: list[Counter | None]
    """The promised ballot of each partition in request order, or 0 if the node has promised none.
    It is None if the node has a different placement for that partition."""
    retry_floor: StrongSequence = 0
    """The highest *retry floor* that the node knows: the sequence number up to which the stored
    results of strong writes may have been purged. See `Confirm.retry_floor`."""
    home: HomeState = HomeState()
    """The node's knowledge of which region is the home of strong buckets. If the sender is taking
    over this node's replica, it must adopt this state together with the promise."""


@node_request(123, changes_state=False, since=2)
class GetBallots(Request[Ballots], frozen=True):
    """Request the highest ballot that the receiving node has promised in each listed partition."""

    asked: list[PartitionPlacement]
    """The partitions to report."""


@message(249, since=4)
class ArcPromises(Message, frozen=True):
    """The reply to `AskPromises`. It is sent once the promises are committed."""

    highest: Counter
    """The highest ballot that the node has promised in the requested partitions."""
    lacking: bytes
    """A little-endian bitmap of the requested partitions in which the node's replica is not in
    sync, or has not promised the ballot."""
    home: HomeState
    """The home region as the node knows it."""


@node_request(248, changes_state=True, since=4)
class AskPromises(Request[ArcPromises], frozen=True):
    """Raise or read the receiving node's promised ballots in a range of partitions.

    Fencing tokens grow with the ballots, so `GetTokenBound` and `RaiseTokens` use this request to
    read and to raise the tokens. Unlike `AskPromise`, it does not make the sender a coordinator,
    and no node proposes records under the raised ballot.

    A node with a different ring replies `WrongState`.
    """

    first: Counter
    """The first partition of the range."""
    stop: Counter
    """The end of the range, exclusive."""
    ring: int
    """A hash of the sender's whole ring. Two nodes with the same hash agree on the primaries of
    every partition."""
    ballot: Counter
    """The minimum to which the node raises its promises, or 0 to change nothing."""


class ChosenRecord(NamedTuple):
    """A reference to a proposed record that a majority of the primaries has accepted."""

    partition: Counter
    """The partition number."""
    key: bytes
    """The routing key."""
    number: Counter
    """The record's version number. Its upper bits are the ballot, and its lower bits are a counter
    within that ballot."""


@node_request(122, changes_state=True, since=2)
class Chosen(Request[Done], frozen=True):
    """Tell a primary that proposals were chosen, so that it stores them as the keys' records.

    The sender does not wait for a reply.
    """

    records: list[ChosenRecord]
    """The proposals that were chosen."""


SEAL_BEGIN, SEAL_SYNC, SEAL_STORE = range(3)
"""The values of `SealBallot.step`."""


@node_request(214, changes_state=True, since=5)
class SealBallot(Request[Done], frozen=True):
    """Take a step towards a *seal*, which makes a partition's proposals of lower ballots void.

    The request fails unless the node's replica is in sync, and has promised exactly this ballot.
    """

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    ballot: Counter
    """The ballot that the receiver has promised to the sender, encoded as in `ReplicaPut`."""
    step: Counter
    """0 announces an exchange of records, 1 syncs these records to disk, and 2 stores the seal.
    Steps 1 and 2 fail if the node has restarted since step 0, because it may have lost records."""
