"""Reading, watching and handing over change logs.

Each node keeps a *change log* for each of its partitions, which lists the keys that it has stored
and when. A client that follows the change feed is a *reader*. The node that serves it collects the
changes of one period from the logs of all primaries, in a *sweep*. docs/design/change-feed.md
explains the design.

A node also records its *downtimes*, the periods in which it was not running. They reveal a
*rollback*: if a node has answered a reader during one of its downtimes, its data directory must
have been replaced by an older copy since.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.client.changes import Stamp, SweepOffset
from dynamo_py.wire.messages import Counter, Done, Message, Request, Span, message, node_request


@message(155, since=3)
class LogTime(Message, frozen=True):
    """The reply to `GetLogTime`."""

    now: Stamp
    """A timestamp that is later than every entry in the node's change log."""
    restores: list[tuple[bytes, Stamp]] = []
    """If ``with_restores`` was set, each restored key prefix with the time of its last
    `ExpireCursors`."""


@node_request(154, changes_state=False, since=3)
class GetLogTime(Request[LogTime], frozen=True):
    """Request the current time of the receiving node's change log."""

    with_restores: bool = False
    """Whether the reply should also list the restores of backups that the node knows of. A node
    needs this list before it replaces another primary, because a restore invalidates older feed
    positions."""


class ListingEnd(NamedTuple):
    """The point at which a `ChangedKeys` reply ended early."""

    partition: Counter
    """The first partition that is not listed completely."""
    ceiling: Stamp
    """The time up to which the node has read the log of ``partition``, or 0 if it has read the
    whole requested period."""
    key: bytes | None
    """The last listed key of that partition, or None if all keys up to ``ceiling`` are listed."""


@message(157, since=3, fields_before=(9, 9, 9, 9, 12, 12))
class ChangedKeys(Message, frozen=True):
    """The reply to `ListChanges`.

    Besides the keys, it names the partitions for which this node's log may be unreliable. The
    sender compares the replies of all primaries, and decides for each partition whether to read it,
    to postpone it, or to fail with `CursorExpired`.
    """

    keys: list[tuple[Counter, bytes]]
    """Pairs of a partition and a routing key."""
    end: ListingEnd | None
    """The point at which the list ends, or None if it is complete."""
    undecided: list[tuple[Counter, bytes]]
    """The keys of strong buckets for which the node has a pending Paxos proposal, each with its
    partition. A majority may already have accepted such a proposal."""
    unfit: list[Counter]
    """The partitions for which this reply does not count. The replica is not in sync or is being
    handed over, or its log was not available to readers at the time ``until``."""
    late: list[Counter]
    """The partitions whose log started after the requested time, or is damaged."""
    trimmed: list[Counter]
    """The partitions whose log has already deleted entries from after the requested time, or has
    been rolled back."""
    restored: Stamp
    """The time of the last `ExpireCursors` that overlaps the prefix, or 0."""
    without_cut: list[Counter] = []
    """The partitions for which the node has no complete snapshot of the requested cut."""
    absent: list[Counter] = []
    """The partitions whose last read (see `ListChanges.last_read`) took place without this node,
    although the node had their log at that time."""
    downtimes: list[tuple[Stamp, Stamp]] = []
    """The periods after the requested times in which the node was not running, each as its start
    and its end. Only the earliest periods are listed."""
    gaps: list[tuple[Counter, Stamp, Stamp]] = []
    """The periods after the requested times in which a log was not available to readers, for
    example because the node was not a primary. Each entry has the partition, the start and the
    end."""
    is_other_ring: bool = False
    """Whether the node has listed nothing, because its ring differs from the request's ``arc``."""
    unmoved: list[Counter] = []
    """The partitions in `ListChanges.last_read` whose log this node has had since before that read.
    If the node took part in the read, so did this log."""
    newcomers: list[Counter] = []
    """The partitions whose readers this node has not served throughout the requested period,
    because it was no primary in sync. Its log may be a copy of another primary's log."""


class ListedArc(NamedTuple):
    """A range of partitions in `ListChanges`. The node lists those of which it is a primary."""

    first: Counter
    """The first partition of the range."""
    stop: Counter
    """The end of the range, exclusive."""
    ring: int
    """A hash of the sender's whole ring. Two nodes with the same hash agree on the primaries of
    every partition."""
    since: Stamp
    """The time after which to list the changes."""
    is_unscanned: bool
    """Whether to list all stored keys, instead of only the keys that have changed after
    ``since``."""


@node_request(156, changes_state=False, since=3, fields_before=(12, 12, 12, 12, 13, 13))
class ListChanges(Request[ChangedKeys], frozen=True):
    """List the keys that the receiving node has stored during a period, by partition and key.

    The node that serves a reader of the change feed sends this to each primary, to collect the
    changes of one sweep. The keys are listed in the order of their partitions, and then in key
    order.

    With its reply, the node promises that its later log entries have timestamps after ``until``,
    even if it restarts.
    """

    prefix: bytes
    """The prefix that the listed routing keys must have."""
    partitions: list[tuple[Counter, int, Stamp]]
    """For each partition in ascending order: its number, its placement digest, and the time after
    which to list its changes."""
    unscanned: list[Counter]
    """The partitions for which to list all stored keys instead of only the changed keys, because
    the reader has not received their existing keys yet."""
    oldest: Stamp
    """The earliest time in the reader's position. If the node has taken a log over from another
    node since the reader's last sweep, it lists that log from this time instead of the time in
    ``partitions``. The earlier owner may not have answered some sweeps, so the reader may still
    lack older entries of that log."""
    until: Stamp
    """The end of the period, inclusive."""
    advances: bool
    """True if ``until`` has just been read from a node's clock, so the receiver advances its own
    clock to it. If this is false, ``until`` comes from a client's position, which could be forged,
    so a node whose clock is behind it rejects the request."""
    offset: SweepOffset
    """The point after which to resume."""
    limit: Counter
    """The maximum number of keys to list."""
    cut: bytes = b""
    """The id of a consistent cut (a snapshot), or empty. If it is set, existing keys and pending
    Paxos proposals are listed from that snapshot."""
    promised: Stamp = 0
    """The ``until`` of the node's last reply to this reader, or 0 if unknown. If the node's data
    directory says that it was not running at that time, the directory has been rolled back."""
    ignores_inherited: bool = False
    """Whether the check for a rollback should ignore the downtimes of the nodes from which this
    node has taken logs over. The node's own downtimes still count. The sender asks again with this
    flag if a suspected rollback may be just an outage of such a node."""
    last_read: list[tuple[Counter, Stamp]] = []
    """The partitions that earlier sweeps had to postpone, each with the time at which a majority
    last answered for it. The node reports in `ChangedKeys.absent` whether it missed that read. If
    the reader is behind on this node's log, the list has all partitions of the node."""
    arc: ListedArc | None = None
    """A compact way to request a whole range of partitions, or None. If it is set, it determines
    the partitions to list, and ``partitions`` names at most the first few of them."""
    replayed: list[Counter] = []
    """The partitions whose log the node lists from its start, if it has taken that log over since
    the reader's last sweep. The log may stem from a node that the reader's first scan skipped."""


@message(159, since=3)
class StoredStates(Message, frozen=True):
    """The reply to `ReadStates`. It is sent once the records are committed."""

    records: list[bytes | None]
    """The record of each key, or None if it has none. The list ends early at ``size_bytes``."""
    damaged: list[Counter]
    """The zero-based indices of the records that failed their checksum."""
    unfit: list[Counter]
    """The partitions whose replica is not in sync, or has no complete snapshot of the cut."""
    proposed: list[tuple[Counter, bytes]] = []
    """If the request named a cut, the Paxos proposals that were pending when the cut was taken.
    Each pair has the key's index in the request, and the proposed record."""


@node_request(158, changes_state=False, since=3)
class ReadStates(Request[StoredStates], frozen=True):
    """Read committed records from the receiving node's replicas, without hints or proposals."""

    keys: list[tuple[Counter, bytes]]
    """Pairs of a partition and a routing key."""
    placements: list[tuple[Counter, int]]
    """Each of these partitions with its placement digest."""
    size_bytes: Counter
    """The total size of records at which the reply ends."""
    cut: bytes = b""
    """The id of a cut to read instead of the current records, or empty."""


@node_request(160, changes_state=False, since=3)
class WatchLog(Request[Done], frozen=True):
    """Wait until the receiving node may have stored a key with a prefix, or until a timeout."""

    prefix: bytes
    """The prefix of the routing keys to watch."""
    since: Stamp
    """The time after which changes count."""
    wait_ms: Span
    """The maximum time to wait, in milliseconds."""


@message(162, since=3, fields_before=(6, 6, 6, 6))
class LogEntries(Message, frozen=True):
    """The reply to `GetLogEntries`."""

    entries: list[tuple[Stamp, bytes]]
    """Pairs of a timestamp and a routing key, in time order."""
    until: Stamp
    """The time up to which the entries are complete."""
    has_more: bool
    """Whether the log has entries after ``until``."""
    start: Stamp
    """The time from which the replying node's log of this partition has every change."""
    downtimes: tuple[tuple[Stamp, Stamp], ...] = ()
    """The periods in which the log's owner was not running, as pairs of a start and an end. A node
    that has answered a reader during such a period must have been rolled back since."""
    restores: list[tuple[bytes, Stamp]] = []
    """On the last page, each key prefix that was restored from a backup, with the time of its last
    `ExpireCursors`."""
    gaps: tuple[tuple[Stamp, Stamp], ...] = ()
    """The periods in which the log was not available to readers, for example because its owner was
    not a primary. A period that has not ended yet has the end 2^62."""


@node_request(161, changes_state=False, since=3)
class GetLogEntries(Request[LogEntries], frozen=True):
    """Request a page of one partition's change log, in order to take it over."""

    partition: Counter
    """The partition number."""
    after: Stamp
    """The ``until`` of the previous page, or 0 for the first page."""


@message(164, since=4)
class LogStarts(Message, frozen=True):
    """The reply to `GetLogStarts`."""

    starts: list[tuple[Counter, Stamp]]
    """Each partition that the node is logging, with the time after which its log is complete."""


@node_request(163, changes_state=False, since=4)
class GetLogStarts(Request[LogStarts], frozen=True):
    """Ask how far back the receiving node's change logs reach, even if it is not their primary."""


@message(148, since=6)
class Downtimes(Message, frozen=True):
    """The reply to `GetDowntimes`. Each entry has a partition, and a downtime's start and end."""

    own: list[tuple[Counter, Stamp, Stamp]]
    """The downtimes of the node itself, whether or not it has the partition's log."""
    inherited: list[tuple[Counter, Stamp, Stamp]]
    """The downtimes that the node's log of the partition has taken over from other logs."""


@node_request(147, changes_state=False, since=6)
class GetDowntimes(Request[Downtimes], frozen=True):
    """Request the downtimes that contain a reader's last reads, to find out whose they are."""

    reads: list[tuple[Counter, Stamp]]
    """Pairs of a partition and the time of its last read."""


@message(175, since=4)
class LogsTaken(Message, frozen=True):
    """The reply to `OfferLogs`."""

    partitions: list[Counter]
    """The offered partitions for which the replying primary needs no more entries, so that the
    sender no longer has to keep their logs for it."""


@node_request(174, changes_state=True, since=4)
class OfferLogs(Request[LogsTaken], frozen=True):
    """Offer a former primary's change logs to a primary, which copies them in the background.

    The sender keeps each log, and repeats the offer, until the reply names its partition.
    """

    source: bytes
    """The id of the sender."""
    starts: list[tuple[Counter, Stamp]]
    """Each partition, with the time after which the sender's log is complete."""
