"""Moving the home region of strong buckets.

The *home* region decides all requests for strong buckets. Each period in which a region is the home
is a numbered *term*. To take over, a region first *fences* the replicas, so that they stop deciding
requests, and then adopts their state. docs/design/home-region.md explains the design.
"""

from __future__ import annotations

from dynamo_py.wire.messages import (
    Counter,
    Done,
    Message,
    Request,
    RoutingKey,
    Span,
    StrongSequence,
    message,
    node_request,
)
from dynamo_py.wire.region_entries import HomeState


@message(201, since=3, fields_before=(6, 6, 6, 6, 6))
class FencedReplica(Message, frozen=True):
    """The reply to `FenceReplica`, with one page of the state that the new home has to adopt."""

    home: HomeState
    """The node's knowledge of the home region. If the node knows of a later takeover than the
    sender's, the other fields are not set."""
    ballot: Counter = 0
    """The highest ballot that the node has promised in the partition."""
    retry_floor: StrongSequence = 0
    """The highest *retry floor* that the node knows: the sequence number up to which the stored
    results of strong writes may have been purged. See `Confirm.retry_floor`."""
    records: list[tuple[RoutingKey, bytes]] = []
    """The routing keys and the records that may not have reached the new home."""
    proposals: list[tuple[RoutingKey, bytes]] = []
    """The routing keys and the records of the pending proposals."""
    next_start: bytes | None = None
    """The ``start`` to send for the next page, or None if this is the last page."""
    seal: Counter = 0
    """The ballot below which all proposals of the partition are void (see `SealBallot`), or 0."""


@node_request(203, changes_state=True, since=3)
class FenceReplica(Request[FencedReplica], frozen=True):
    """Tell a primary that a region has started to take over as the home of strong buckets.

    The primary stores this *claim* to the home, and is then *fenced*: it stops taking part in
    Paxos. It replies with the state that the new home needs from it.
    """

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The digest of the partition's placement in the receiver's region."""
    home: HomeState
    """The sender's knowledge of the home region. Its latest term is the claim. The sender can also
    send a state without a claim, as a test. The node is then not fenced, but only stores that
    state. Its reply shows that its disk still accepts writes, and would not block the move."""
    regions: list[str]
    """The ids of the regions that are being fenced. The receiver must know the same regions."""
    age_ms: Span | None
    """The reply includes only the records that have changed within this time, because older records
    have already been replicated. If the receiver is in another region than the sender, it rejects
    the request until its older records have indeed reached the sender's region. None if the sender
    needs no records."""
    start: bytes
    """The routing key after which the page starts. Empty for the first page."""


@node_request(202, changes_state=True, since=3)
class AdoptReplica(Request[Done], frozen=True):
    """Make a primary in the new home store the state of a fenced replica."""

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    page: FencedReplica
    """The state to store. It is rejected if the takeover that it belongs to has finished, or if a
    later takeover has started."""
