"""Reading, watching and handing over change logs."""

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
    """If requested, each prefix with the time of its last `ExpireCursors`."""


@node_request(154, changes_state=False, since=3)
class GetLogTime(Request[LogTime], frozen=True):
    """Request the current time of the receiving node's change log."""

    with_restores: bool = False
    """Whether to list the restores too. A node needs them before it replaces another primary."""


class ListingEnd(NamedTuple):
    """The point at which a `ChangedKeys` reply ended early."""

    partition: Counter
    """The first partition that is not listed completely."""
    ceiling: Stamp
    """The time up to which that partition's log was read, or 0 if it was read to the end."""
    key: bytes | None
    """The last listed key of that partition, or None if all keys up to ``ceiling`` are listed."""


@message(157, since=3, fields_before=(9, 9, 9, 9))
class ChangedKeys(Message, frozen=True):
    """The reply to `ListChanges`."""

    keys: list[tuple[Counter, bytes]]
    """Pairs of a partition and a routing key."""
    end: ListingEnd | None
    """The point at which the list ends, or None if it is complete."""
    undecided: list[tuple[Counter, bytes]]
    """The strong keys with a pending proposal, which may already have been chosen."""
    unfit: list[Counter]
    """The partitions whose replica is not in sync, is being handed over, or served no readers at
    the end of the sweep's period."""
    late: list[Counter]
    """The partitions whose log started after the requested time, or is damaged."""
    trimmed: list[Counter]
    """The partitions whose log has been trimmed beyond the requested time, or rolled back."""
    restored: Stamp
    """The time of the last `ExpireCursors` that overlaps the prefix, or 0."""
    without_cut: list[Counter] = []
    """The partitions for which the node has no complete snapshot of the requested cut."""
    absent: list[Counter] = []
    """The partitions whose log was on this node at their ``last_read`` time, but was not read."""
    downtimes: list[tuple[Stamp, Stamp]] = []
    """The periods after the requested times in which the node was not running, each as its start
    and its end. Only the earliest periods are listed."""
    gaps: list[tuple[Counter, Stamp, Stamp]] = []
    """Each partition with the start and end of a period since the requested time in which its log
    served no readers."""
    is_other_ring: bool = False
    """Whether the node has listed nothing, because its ring differs from the request's ``arc``."""


class ListedArc(NamedTuple):
    """All partitions in a range of which the receiving node is a primary."""

    first: Counter
    """The first partition of the range."""
    stop: Counter
    """The partition before which the range ends."""
    ring: int
    """See `GetArc.ring`."""
    since: Stamp
    """The time after which to list the changes."""
    is_unscanned: bool
    """Whether to list all stored keys instead."""


@node_request(156, changes_state=False, since=3, fields_before=(12, 12, 12, 12))
class ListChanges(Request[ChangedKeys], frozen=True):
    """List the keys that the receiving node has stored during a period, by partition and key.

    With its reply, the node promises that its later entries have timestamps after ``until``, even
    if it restarts.
    """

    prefix: bytes
    """The prefix that the listed routing keys must have."""
    partitions: list[tuple[Counter, int, Stamp]]
    """For each partition in ascending order: its number, its placement digest, and the time after
    which to list its changes."""
    unscanned: list[Counter]
    """The partitions for which to list all stored keys instead."""
    oldest: Stamp
    """The earliest time in the reader's position. A log that the node has taken over since the
    reader's last sweep is read from this time, because the reader may have skipped its owner."""
    until: Stamp
    """The end of the period, inclusive."""
    advances: bool
    """Whether ``until`` has just been read from a node's clock. Otherwise it comes from a client,
    and a node whose clock is behind it rejects the request."""
    offset: SweepOffset
    """The point after which to resume."""
    limit: Counter
    """The maximum number of keys to list."""
    cut: bytes = b""
    """The id of a cut whose existing keys and pending proposals to list, or empty."""
    promised: Stamp = 0
    """The ``until`` of the node's last reply to this reader, or 0 if unknown. A node that was down
    at that time, according to its data directory, has been rolled back."""
    ignores_inherited: bool = False
    """Whether to ignore the downtimes of a log's earlier owners. The node's own still count."""
    last_read: list[tuple[Counter, Stamp]] = []
    """Each partition that has been waiting, with the time at which a majority last answered. A node
    that is in the reader's backlog gets this time for all its partitions."""
    arc: ListedArc | None = None
    """The partitions to list. If it is set, ``partitions`` names only the first few of them."""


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
    """The proposals that were pending at the cut, as pairs of a key's index and a record."""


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
    """The time after which the sender's log of this partition is complete."""
    downtimes: tuple[tuple[Stamp, Stamp], ...] = ()
    """The periods in which the log's owner was not running. They reveal a rollback."""
    restores: list[tuple[bytes, Stamp]] = []
    """On the last page, each prefix with the time of its last `ExpireCursors`."""
    gaps: tuple[tuple[Stamp, Stamp], ...] = ()
    """The periods in which the log served no readers. A period that has not ended yet has the end
    2^62."""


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


@message(175, since=4)
class LogsTaken(Message, frozen=True):
    """The reply to `OfferLogs`."""

    partitions: list[Counter]
    """The partitions whose log on the replying primary now covers all that it can."""


@node_request(174, changes_state=True, since=4)
class OfferLogs(Request[LogsTaken], frozen=True):
    """Offer a former primary's change logs to a primary, which copies them in the background.

    The sender keeps each log, and repeats the offer, until the reply names its partition.
    """

    source: bytes
    """The id of the sender."""
    starts: list[tuple[Counter, Stamp]]
    """Each partition, with the time after which the sender's log is complete."""
