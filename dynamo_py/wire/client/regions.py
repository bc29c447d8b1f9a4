"""Listing, adding, removing and waiting for regions."""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.client.members import Changed
from dynamo_py.wire.messages import (
    LIVE_RECENT_NODE,
    RECENT_NODE,
    AboutKeys,
    Counter,
    Done,
    Message,
    Name,
    Request,
    Span,
    message,
    request,
)
from dynamo_py.wire.rights import ADMIN_ALL, ANY_USER, READ_ALL, Rights, read_of


class Region(NamedTuple):
    """One region of a cluster, as the replying node sees it."""

    name: str
    """The name of the region."""
    state: str
    """``waiting`` if it has nodes but has not been added, ``filling`` while it copies the data,
    ``active``, or ``leaving`` while it is being removed. Only an active region serves clients."""
    nodes: list[str]
    """The names of its nodes."""
    down: list[str] = []
    """The names of the nodes that are down or cannot be reached."""
    replicas: Counter = 0
    """Its number of replicas per key (N)."""
    target_replicas: Counter = 0
    """The N that it is changing to, or `replicas` if it is not changing."""
    is_home: bool = False
    """Whether it is the home region, which decides the requests of strong buckets. While the home
    moves, there is a short time in which no region is the home."""
    is_local: bool = False
    """Whether the replying node belongs to it."""
    lag_seconds: float = 0.0
    """The age of the oldest write from another region that it may be missing. While a link is down,
    this is at least the time since the failure was detected."""
    waiting_for: list[str] = []
    """The reasons why a change of the region has not finished, or why it has not caught up, as
    human-readable lines."""


@message(188, since=3)
class Regions(Message, frozen=True):
    """The reply to `GetRegions`."""

    regions: list[Region]
    """The regions, oldest first."""


@request(187, changes_state=False, needs=READ_ALL, since=3, delivery=RECENT_NODE)
class GetRegions(Request[Regions], frozen=True):
    """Request the list of regions."""

    compare_ms: Span | None = None
    """If this is set, the regions compare their data, to find out whether each region has all
    writes that were acknowledged at least this many milliseconds ago. Until a region has them, its
    ``waiting_for`` has a line that says so."""


class OtherRegion(NamedTuple):
    """Another region, and how far the replying node's region lags behind its writes."""

    name: str
    """The name of the region."""
    replicas: Counter
    """The lower of its current number of replicas and the number that it is changing to."""
    lag_ms: Counter
    """The age of the oldest write from that region that may not have arrived in the replying node's
    region. If that region is unreachable, this is the time since the failure was detected. A node
    never reports more than its own uptime."""
    is_reachable: bool
    """Whether any node of that region is up. It is always true for a new region that is still
    copying the data, because such a region has no writes of its own."""
    has_reported: bool
    """Whether enough nodes of that region have answered to determine the lag. If not, the real lag
    may be higher than ``lag_ms``."""


@message(199, since=4)
class RegionLags(Message, frozen=True):
    """The reply to `GetOtherRegions`."""

    regions: list[OtherRegion]
    """All regions except the replying node's, oldest first."""


def _unfiltered(user: str, rights: Rights, asked: Message, answer: RegionLags) -> RegionLags:
    # A backup of a single bucket needs the lag too, and it reveals nothing about any key.
    return answer


@request(198, changes_state=False, needs=ANY_USER, shows=_unfiltered, since=4, delivery=RECENT_NODE)
class GetOtherRegions(Request[RegionLags], frozen=True):
    """Request how far the replying node's region is behind each other region."""


@request(189, changes_state=True, needs=ADMIN_ALL, since=3, delivery=LIVE_RECENT_NODE)
class AddRegion(Request[Changed], frozen=True):
    """Create a region from the nodes that were started with its name, and are waiting to join.

    The new region then copies the existing data in the background.
    """

    name: Name
    """The name of the region. If it already exists, the request changes nothing."""
    replicas: Counter = 0
    """The region's number of replicas (N), or 0 for the N of the replying node's region."""


@request(190, changes_state=True, needs=ADMIN_ALL, since=3, delivery=LIVE_RECENT_NODE)
class RemoveRegion(Request[Changed], frozen=True):
    """Close a region to clients, and remove it once the other regions have all its data."""

    name: Name
    """The name of the region. If it is already removed, the request changes nothing."""
    force: bool = False
    """Whether to remove it immediately, and give up the writes that no other region has."""


@request(193, changes_state=True, needs=ADMIN_ALL, since=3, delivery=LIVE_RECENT_NODE)
class SetHome(Request[Changed], frozen=True):
    """Start handing the strong buckets over to another region.

    The move has finished once `Region.is_home` is true for that region.
    """

    name: Name
    """The name of the new home. If it already is the home, the request changes nothing."""


@request(
    196,
    changes_state=True,
    needs=read_of("prefix"),
    about_keys=AboutKeys("range", is_routed=False, is_aged=True),
    nodes_ask=True,
    since=4,
    delivery=RECENT_NODE,
)
class ConfirmEverywhere(Request[Done], frozen=True):
    """Wait until a majority in every region has this region's records of some keys.

    Send this if you want to delete a key in every region, but find that it has no value here. An
    earlier delete may then have reached only this region. The node replies immediately unless the
    write quorum is -3 (every region).
    """

    prefix: bytes
    """A routing key, or a prefix of routing keys."""
    is_key: bool
    """True if ``prefix`` is one complete routing key. If it is false, matching keys can be in any
    partition, so the regions compare all their partitions."""
    w: int = 0
    """The caller's write quorum (W), encoded as in `Quorum.answers`. 0 selects the bucket's
    property."""
    attempt: Counter = 0
    """0 for the first attempt. Increase it by one after each attempt that has failed."""
    age_ms: Span = 0
    """The time since the first attempt was sent. The request need not wait for records that were
    written after that attempt."""
