"""Strong buckets: what a majority of a partition's primaries promises and decides.

A primary coordinates all changes of a partition's strong keys under a *ballot*, once a majority of
the primaries has promised that to it. It proposes records as `ReplicaPut` with a ``ballot``, and
reads copies by `ReplicaGet` with a ``ballot``. A replica that has promised another ballot answers
`OtherBallot`.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.messages import Counter, Done, Message, NodeId, Request, message, node_request
from dynamo_py.wire.peer.anti_entropy import PartitionPlacement


@message(119, since=2)
class OtherBallot(Message, frozen=True):
    """The answer to a request under a ballot that the node has not promised, or cannot promise.

    Nothing was done.
    """

    ballot: Counter
    """The one that it has promised."""


@message(121, since=2, fields_before=(4, 4, 4))
class Promised(Message, frozen=True):
    """The answer to `AskPromise`."""

    ballot: Counter
    """The highest ballot that the node has promised."""
    complete: bool
    """Whether its copy may vote."""
    proposals: list[tuple[bytes, bytes]]
    """Keys and records that it has accepted, and of which it does not know whether they were
    chosen."""
    next_start: bytes | None
    """Where the next page begins; None: that was all."""
    retry_floor: Counter = 0
    """The highest that the node knows of; see `Confirm`."""


@node_request(120, since=2, fields_before=(5, 5, 5))
class AskPromise(Request[Promised], frozen=True):
    """Ask to accept nothing any more in a partition's strong buckets under a lower ballot.

    Answered with `OtherBallot` unless it is higher than all that the node has heard of. The answer
    comes once the promise is on disk. With a ``ballot`` of 0 nothing is promised: a new copy takes
    over what another one has promised and accepted.
    """

    partition: Counter
    placement_digest: int
    """As in `ReplicaPut`; 0: any."""
    ballot: Counter
    node: NodeId
    """The node that is to coordinate."""
    start: bytes = b""
    """Only the proposals of later keys are wanted."""
    is_established: bool = False
    """A majority has promised this ballot already. Then it is refused only for a higher one, and is
    promised also by a copy that may not vote."""


@message(124, since=2, fields_before=(1, 1, 1))
class Ballots(Message, frozen=True):
    """The answer to `GetBallots`."""

    ballots: list[Counter | None]
    """In the order asked, 0 where none was promised; None: the node knows another placement."""
    retry_floor: Counter = 0
    """As in `Promised`."""


@node_request(123, since=2)
class GetBallots(Request[Ballots], frozen=True):
    """Ask for the highest ballots that a node has promised for some partitions."""

    asked: list[PartitionPlacement]


class ChosenRecord(NamedTuple):
    """A proposal that a majority has accepted."""

    partition: Counter
    key: bytes
    number: Counter


@node_request(122, since=2)
class Chosen(Request[Done], frozen=True):
    """These proposals were chosen: they become copies. Sent without waiting for an answer."""

    records: list[ChosenRecord]
