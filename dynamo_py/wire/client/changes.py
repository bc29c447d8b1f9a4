"""The change feed.

Each node keeps a *change log* for each of its partitions, which lists the keys that it has stored
and when. A *reader* is a client that follows these changes. It repeats `ReadChanges` with the
position from each reply, and need not interpret that position.

The nodes read their logs in *sweeps*. A sweep returns the changes of one period of time, visits all
partitions in order, and can take several pages. If a sweep cannot read a partition, that partition
*waits* for a later sweep. If a node does not answer, the sweep *skips* it, and a later sweep
catches up on its log. docs/design/change-feed.md explains the design.

All times in a position are timestamps of the change logs. A set of partitions is a little-endian
bitmap.
"""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import (
    RECENT_NODE,
    AboutKeys,
    Counter,
    Delivery,
    Done,
    Message,
    NodeId,
    Request,
    Span,
    message,
    request,
)
from dynamo_py.wire.rights import read_of, write_of

PAGE_KEYS_MAX: Final = 500
"""Maximum number of changes in a page."""
PAGE_BYTES_MAX: Final = 1024 * 1024
"""Total size of records at which a page ends. A page always has room for one record."""
WAIT_MS_MAX: Final = 5000
"""Maximum time for which a node holds an `AwaitChanges` or `FollowChanges` request."""
BACKLOG_TIMES_MAX: Final = 16
"""Maximum number of different times from which the partitions of a `Backlog` resume."""

Stamp = Annotated[int, Meta(ge=0, le=2**62)]
Bitmap = Annotated[bytes, Meta(max_length=2048)]
PartitionsByTime = Annotated[tuple[tuple[Stamp, Bitmap], ...], Meta(max_length=BACKLOG_TIMES_MAX)]


class SweepOffset(NamedTuple):
    """The place up to which a sweep of the change feed has returned its changes.

    A sweep visits the partitions in order, and returns the changed keys of each partition in key
    order. If a partition has too many changes to sort at once, the sweep splits them by time into
    several periods. ``floor`` and ``ceiling`` are then the start and the end of the current period.
    """

    partition: Counter = 0
    """The current partition. All lower partitions are done."""
    floor: Stamp = 0
    """The time up to which all changes of the current partition have been returned, or 0."""
    ceiling: Stamp = 0
    """The end of the current period, or 0 if the partition's remaining changes are read in one
    period."""
    key: bytes = b""
    """The last routing key that has been returned for the period from ``floor`` to ``ceiling``."""


class Backlog(NamedTuple):
    """The logs and partitions that a sweep could not read. It is normally empty.

    Only nodes interpret it. A partition is *waiting* if a sweep had to postpone it. The last three
    fields let a later sweep notice that a node has lost data which the reader has already received.
    docs/design/change-feed.md explains how.
    """

    nodes: Annotated[tuple[tuple[NodeId, Stamp], ...], Meta(max_length=4096)] = ()
    """Each node that did not answer, with the time up to which its log has been read."""
    partitions: PartitionsByTime = ()
    """The partitions that are waiting because no majority of their replicas answered. Each pair has
    a time, and the partitions whose changes have been read up to that time."""
    unscanned: Bitmap = b""
    """The partitions whose existing keys have not been listed yet."""
    promises: Annotated[tuple[tuple[NodeId, Stamp], ...], Meta(max_length=4096)] = ()
    """Pairs of a node and a time at which it answered the reader, or 0. If the node later claims
    that it was not running at that time, its data directory has been rolled back. If a node has
    several pairs, only the last pair holds a time. Its earlier pairs carry other data, because
    older nodes ignore them but would reject a new field. Their numbers encode the set of partitions
    for which the node answered the reader's last read. An id that starts with 15 bytes 0xFF is no
    node, but marks a reader whose first scan has skipped a node."""
    unwitnessed: Bitmap = b""
    """The waiting partitions that have no *witness*: none of the nodes that offered a long enough
    log took part in the reader's last read of the partition. Only a witness can show that the
    writes which the reader has received still exist."""
    last_read: PartitionsByTime = ()
    """Pairs of a time and the waiting partitions that were last read, at least in part, by the
    sweep of that time."""


class FeedPosition(NamedTuple):
    """A reader's position in the feed.

    The nodes read the feed in sweeps. Each sweep passes over all partitions, and returns the
    changes between the times ``since`` and ``until``.
    """

    since: Stamp = 0
    """The time up to which all changes have been read, except in the logs and partitions that
    ``backlog`` lists. It is 0 for a new feed."""
    until: Stamp = 0
    """The time up to which the current sweep reads, or 0 between two sweeps."""
    offset: SweepOffset = SweepOffset()
    """The progress of the current sweep."""
    backlog: Backlog = Backlog()
    """The logs and partitions that earlier sweeps could not read, and that this sweep has to catch
    up on."""
    next_backlog: Backlog = Backlog()
    """The logs and partitions that this sweep could not read so far. It becomes the ``backlog`` of
    the next sweep."""
    region: str = ""
    """The id of the region whose logs the times refer to. Other regions reject the position."""


@message(151, since=3, fields_before=(8,) * 6)
class ChangePage(Message, frozen=True):
    """The reply to `ReadChanges` and `FollowChanges`, with one page of changed keys.

    If ``next.until`` is 0, this page is the last of its sweep (one pass over all partitions).
    """

    offsets: list[SweepOffset]
    """One entry for each changed key, with the key's place in the sweep. The entry's ``key`` is the
    routing key."""
    records: list[bytes | None]
    """For each entry of ``offsets``, the key's record, or None if the key has no record. A majority
    of the replicas has stored each of these records."""
    base: FeedPosition
    """A template for resuming in the middle of the page. To resume after a particular change, copy
    this position, and set its ``offset`` to that change's entry in ``offsets``."""
    next: FeedPosition
    """The position that resumes after the whole page."""
    now_ms: Counter
    """The time for deciding which values have expired, in milliseconds since 1970."""
    problem: str = ""
    """The reason why some partitions could not be read and were postponed to the next sweep, or
    empty."""
    expired: list[Counter] = []
    """If the request set ``for_backup``, the partitions that were skipped because their logs do not
    reach back far enough."""
    is_cut: bool = False
    """Whether the page shows the requested ``cut``. If too few replicas still hold that cut, the
    page shows the current records instead."""
    degraded: bool = False
    """Whether the feed may lack a write from before its start. This happens if its first sweep has
    skipped a node, and most other primaries of a partition have since been replaced."""


@request(
    150,
    changes_state=False,
    needs=read_of("prefix"),
    about_keys=AboutKeys("range"),
    since=3,
    delivery=RECENT_NODE,
)
class ReadChanges(Request[ChangePage], frozen=True):
    """Read the next page of changed keys, with their current records.

    It fails with ``CursorExpired`` if the logs no longer reach back to the position.
    """

    prefix: bytes
    """The prefix that the returned routing keys must have. Use the same prefix for all pages."""
    position: FeedPosition = FeedPosition()
    """A position from an earlier `ChangePage`, or the default to start a feed."""
    skips_existing: bool = False
    """Whether a new feed starts at the current time, instead of with all existing keys."""
    limit: Counter = PAGE_KEYS_MAX
    """The maximum number of changes to return. A node limits it to 500."""
    size_bytes: Counter = PAGE_BYTES_MAX
    """The total size of records at which the page ends. A node limits it to 1 MiB."""
    ring: int = 0
    """The `Ring.digest` that the client knows, or 0 if it uses no ring."""
    for_backup: bool = False
    """Whether the reader is an incremental backup. If so, a partition whose log no longer reaches
    back to ``position`` does not fail the request, but is listed in `ChangePage.expired`. A restore
    then does not invalidate the position either."""
    cut: bytes = b""
    """The id of a consistent cut (a snapshot from `TakeCut`) from which to read the records, or
    empty. Take the cut between two sweeps, and send its id with every page of the next sweep. That
    sweep ends with a position just before the time of the cut."""


@request(
    152,
    changes_state=False,
    needs=read_of("prefix"),
    about_keys=AboutKeys("range", is_routed=False),
    since=3,
    delivery=RECENT_NODE,
)
class AwaitChanges(Request[Done], frozen=True):
    """Wait until a key may have changed, or until ``wait_ms`` has passed."""

    prefix: bytes
    """The prefix of the routing keys to watch."""
    since: Stamp
    """The ``since`` of the reader's position."""
    wait_ms: Span
    """The maximum time to wait, in milliseconds. A node limits it to 5,000."""


@request(
    149,
    changes_state=False,
    needs=read_of("prefix"),
    about_keys=AboutKeys("range"),
    since=4,
    delivery=Delivery("meeting_key", "arbiter"),
)
class FollowChanges(Request[ChangePage], frozen=True):
    """Wait for changes, and read their next page.

    This combines `AwaitChanges` and `ReadChanges`, and costs less because the node reads its logs
    once for several waiting readers. Use it once `ReadChanges` has caught up (``next.until`` is 0),
    and keep sending it to the same node.

    The page is empty if the wait ends without a change, which may happen before ``wait_ms`` has
    passed. A node that is shutting down returns the position unchanged.
    """

    prefix: bytes
    """The prefix that the returned routing keys must have."""
    position: FeedPosition
    """The ``next`` position of the previous page."""
    wait_ms: Span
    """The maximum time to wait, in milliseconds. A node limits it to 5,000."""
    limit: Counter = PAGE_KEYS_MAX
    """The maximum number of changes to return. A node limits it to 500."""
    size_bytes: Counter = PAGE_BYTES_MAX
    """The total size of records at which the page ends. A node limits it to 1 MiB."""
    ring: int = 0
    """The `Ring.digest` that the client knows, or 0 if it uses no ring."""

    @property
    def bucket(self) -> bytes:
        """The name of the bucket, whose readers share their sweeps."""
        return self.prefix.partition(SEPARATOR)[0]

    @property
    def meeting_key(self) -> bytes:
        """The routing key at whose arbiter the readers of a bucket meet."""
        return self.bucket + SEPARATOR


@request(
    153, changes_state=True, needs=write_of("prefix"), nodes_ask=True, since=3, delivery=RECENT_NODE
)
class ExpireCursors(Request[Done], frozen=True):
    """Invalidate the existing positions of all feeds that overlap a prefix, as a restore does."""

    prefix: bytes
    """The prefix of the routing keys that are being replaced."""
