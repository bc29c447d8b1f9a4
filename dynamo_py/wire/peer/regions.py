"""Replication between regions."""

from __future__ import annotations

from dynamo_py.wire.messages import (
    Counter,
    Done,
    Message,
    NodeId,
    Request,
    RoutingKey,
    Span,
    message,
    node_request,
)
from dynamo_py.wire.peer.membership import Join


@message(181, since=3)
class RegionAcks(Message, frozen=True):
    """The reply to `RegionPuts`."""

    missed: list[Counter]
    """The partitions whose records are not known to be on a majority of the region's primaries."""


@node_request(180, changes_state=True, since=3)
class RegionPuts(Request[RegionAcks], frozen=True):
    """Merge records from another region, and pass the results on to the other local primaries."""

    source: NodeId
    """The id of the sender. The request is rejected unless the receiver knows it as a member."""
    rows: list[tuple[Counter, RoutingKey, bytes]]
    """The partition, the routing key and the encoded form of each record."""


@node_request(182, changes_state=True, since=3)
class PullPartition(Request[Done], frozen=True):
    """Ask a primary in another region to fetch the records that it lacks from the sender.

    The reply means that the primary has committed everything that the sender had when it asked.
    """

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The digest of the partition's placement in the receiver's region."""
    source: NodeId
    """The id of the sender."""
    only: list[tuple[RoutingKey, Counter]] = []
    """Empty to cover the whole partition. Otherwise, the routing keys to fetch, each with the
    digest of the sender's record. The request and its reply then cover only these records."""


@message(184, since=3)
class Delivered(Message, frozen=True):
    """The reply to `GetDelivered`."""

    placement: int
    """A digest of the placement of all partitions in the replying node's region."""
    partitions: list[Counter]
    """The partitions whose replica on this node is in sync, and whose records have reached a
    majority of the primaries in the requested region."""


@node_request(183, changes_state=False, since=3)
class GetDelivered(Request[Delivered], frozen=True):
    """Ask which of the receiver's replicas have reached a majority in another region.

    The receiver starts to compare the remaining replicas, so repeat the request until none is left.
    """

    region: str
    """The id of the other region."""
    age_ms: Span
    """The minimum age of the records that must have arrived. Records that the receiver has stored
    more recently are ignored."""


STREAM_SUFFIX = "/stream"
"""See `RegionReport.lags_ms`."""


@message(186, since=3)
class RegionReport(Message, frozen=True):
    """The reply to `GetRegionReport`."""

    lags_ms: dict[str, Span]
    """For each other region's id, the age of the oldest write on this node that may not have
    reached that region. The id followed by ``/stream`` has the age of the oldest
    write that is still on its way there, if there is one."""
    waiting: list[Join]
    """The `Join` requests that this node has received from nodes of a new region, which wait for
    `AddRegion`."""
    blocked: dict[str, str]
    """For each region that this node is adding or removing, the reason that it has not finished."""


@node_request(185, changes_state=False, since=3)
class GetRegionReport(Request[RegionReport], frozen=True):
    """Request the receiving node's contribution to the list of regions."""
