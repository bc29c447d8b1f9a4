"""The change feed.

A reader repeats `ReadChanges` with the position from each reply. The nodes read their change logs
in *sweeps*: each sweep visits all partitions in order, and can take several pages. If a sweep
cannot read a partition, that partition *waits* for a later sweep. All times in a position are
timestamps of the nodes' change logs. A set of partitions is a little-endian bitmap.
"""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import (
    AboutKeys,
    Counter,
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
    """The progress of a sweep, which visits the partitions in order."""

    partition: Counter = 0
    """The current partition. All lower partitions are done."""
    floor: Stamp = 0
    """The time up to which all changes of the current partition have been returned, or 0."""
    ceiling: Stamp = 0
    """Normally 0. If the partition has too many changes to sort them all at once, they are read in
    several periods, and this is the end of the current period."""
    key: bytes = b""
    """The last routing key that has been returned for the period from ``floor`` to ``ceiling``."""


class Backlog(NamedTuple):
    """The logs and partitions that a sweep could not read. It is normally empty."""

    nodes: Annotated[tuple[tuple[NodeId, Stamp], ...], Meta(max_length=4096)] = ()
    """Each node that did not answer, with the time up to which its log has been read."""
    partitions: PartitionsByTime = ()
    """The waiting partitions, which had no majority. They are grouped by the time up to which they
    have been read."""
    unscanned: Bitmap = b""
    """The partitions whose existing keys have not been listed yet."""
    promises: Annotated[tuple[tuple[NodeId, Stamp], ...], Meta(max_length=4096)] = ()
    """Each node that has yet to be checked for a rollback, with a time at which it answered, or 0.
    If a node has several entries, only the last is such a time. The earlier entries encode a set of
    partitions: those in whose last read the node took part."""
    unwitnessed: Bitmap = b""
    """The waiting partitions whose only complete logs were on nodes that the reader had skipped."""
    last_read: PartitionsByTime = ()
    """The waiting partitions, grouped by the time of the last sweep that has read any of their
    changes."""


class FeedPosition(NamedTuple):
    """A reader's position in the feed."""

    since: Stamp = 0
    """The time up to which all changes have been read, apart from ``backlog``. 0 starts a feed."""
    until: Stamp = 0
    """The time up to which the current sweep reads, or 0 between two sweeps."""
    offset: SweepOffset = SweepOffset()
    """The progress of the current sweep."""
    backlog: Backlog = Backlog()
    """The work that earlier sweeps have left to this sweep."""
    next_backlog: Backlog = Backlog()
    """The work that this sweep leaves to the next."""
    region: str = ""
    """The id of the region whose logs the times refer to. Other regions reject the position."""


@message(151, since=3)
class ChangePage(Message, frozen=True):
    """A page of the feed. The sweep is complete if ``next.until`` is 0."""

    offsets: list[SweepOffset]
    """One offset per change. Its ``key`` is the routing key that has changed."""
    records: list[bytes | None]
    """The record of each key, which a majority has stored, or None if the key has no record."""
    base: FeedPosition
    """The basis for resuming within the page. To resume after one change, replace this position's
    ``offset`` with that change's entry in ``offsets``."""
    next: FeedPosition
    """The position that resumes after the whole page."""
    now_ms: Counter
    """The time for deciding which values have expired, in milliseconds since 1970."""
    problem: str = ""
    """The reason why some partitions were left to the next sweep, or empty."""
    expired: list[Counter] = []
    """If the request set ``for_backup``, the partitions that were skipped because their logs do not
    reach back far enough."""
    is_cut: bool = False
    """Whether the page shows the requested ``cut``. If too few replicas still hold that cut, the
    page shows the current records instead."""


@request(150, changes_state=False, needs=read_of("prefix"), about_keys=AboutKeys("range"), since=3)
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
    """Whether a backup is reading. If so, a partition whose log does not reach back far enough is
    listed in ``expired`` instead of failing the request, and restores do not invalidate the
    position."""
    cut: bytes = b""
    """The id of a cut to read the records from, or empty. Use it for all pages of a sweep that
    starts after the cut. The sweep then ends with a position just before the cut."""


@request(
    152,
    changes_state=False,
    needs=read_of("prefix"),
    about_keys=AboutKeys("range", is_routed=False),
    since=3,
)
class AwaitChanges(Request[Done], frozen=True):
    """Wait until a key may have changed, or until ``wait_ms`` has passed."""

    prefix: bytes
    """The prefix of the routing keys to watch."""
    since: Stamp
    """The ``since`` of the reader's position."""
    wait_ms: Span
    """The maximum time to wait, in milliseconds. A node limits it to 5,000."""


@request(149, changes_state=False, needs=read_of("prefix"), about_keys=AboutKeys("range"), since=4)
class FollowChanges(Request[ChangePage], frozen=True):
    """Wait for changes and read their next page, in a sweep that other readers share.

    Use it after `ReadChanges` has completed a sweep, and keep sending it to the same node. The page
    is empty if the wait ends without a change, which may happen before ``wait_ms`` has passed. A
    node that is closing returns the position unchanged.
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


@request(153, changes_state=True, needs=write_of("prefix"), nodes_ask=True, since=3)
class ExpireCursors(Request[Done], frozen=True):
    """Invalidate the existing positions of all feeds that overlap a prefix, as a restore does."""

    prefix: bytes
    """The prefix of the routing keys that are being replaced."""
