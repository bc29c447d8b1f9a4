"""A node's change log: decides which changes are logged, and tracks the periods that it covers.

An entry has the time at which *this node* stored the change, not the time of the write. Otherwise a
change that arrives late, as a hint or a repair, would appear behind the readers.

A partition is logged from the moment that its replica is in sync, or is confirmed in an ownership
transfer. Copying a partition to a new primary therefore causes no entries. The log then runs until
other nodes have taken it over, even if this node is no longer a primary. Readers do not ask this
node in that time, so it is a *gap* (`Coverage.gaps`).

Each batch stores its number in the log. If a release without a log has written in between, the
numbers differ at the next start, and the logs of all partitions start again. See
docs/design/change-feed.md.

A *downtime* is a period in which the log's node was not running. A *promise* guarantees to a reader
that all later entries get higher timestamps, and the clock's *floor* includes all promises.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter

from dynamo_py.causality import decode_outline
from dynamo_py.errors import StorageError
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.disk_health import last_data_batch
from dynamo_py.storage.engine import KeyAddress, with_prefix
from dynamo_py.storage.replica.change_log import rows
from dynamo_py.storage.replica.change_log.clock import LogClock
from dynamo_py.storage.replica.change_log.entries import LOADED_ROWS, EntryStore
from dynamo_py.storage.replica.change_log.rows import DOWNTIMES, OPEN, RESTORES, Coverage
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.store import OnCommit, RowStore
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.bitmaps import bitmap_of

RESTORES_MAX = 256
"""Maximum number of prefixes whose last restore is remembered. A reader that misses a restore
still sees all restored keys as changes."""
RESTORED_PREFIX_BYTES_MAX = 512
"""Length to which these prefixes are shortened."""
DOWNTIMES_MAX = 1024
"""Maximum number of restarts that are remembered."""
INHERITED_DOWNTIMES_MAX = 32
"""Maximum number of them that move to another node with each partition's log."""
_UNUSED_ROW = rows.log_row(b"-", None)
"""A change without any effect. The store skips a batch that has no changes of its own."""


class ChangeLog:
    """The change logs of all partitions on one node."""

    def __init__(
        self, store: RowStore, *, hybrid_now: Callable[[], int], wall_ms: Callable[[], int]
    ) -> None:
        """The caller must add the rows from `EntryStore.rows_for_batch` to every later batch."""
        self._store = store
        self.clock = LogClock(hybrid_now, self._record_downtime)
        self.entries = EntryStore(store, self.clock, wall_ms)
        self.on_logged: Subscribers[[Sequence[KeyAddress]]] = Subscribers()
        """Called with the addresses of the keys that have just been logged."""
        self._stored_floor = 0
        """The time up to which the clock's promise is on disk."""
        self.coverage = rows.load_coverage(store, LOADED_ROWS)
        """The coverage of each partition that is being logged. Do not change it directly."""
        self._events: tuple[int, list[tuple[int, int]]] | None = None
        """A cache of the logged partitions: as a bitmap, and sorted by `Coverage.last_event`."""
        self._ever_logged = set(self.coverage)
        self.may_have_readers = bool(self.coverage)
        """False while no cursor can rely on this node's logs, because they have all started in this
        process and were never read. The nodes of a new cluster then have nothing to hand over."""
        restores = dict(rows.scan_rows(store, with_prefix(RESTORES), 1)).get(RESTORES)
        self.restores = rows.decode_restores(restores) if restores else {}
        """The time of the last restore, by prefix. Do not change it directly."""
        downtimes = dict(rows.scan_rows(store, with_prefix(DOWNTIMES), 1)).get(DOWNTIMES)
        self._downtimes = rows.decode_downtimes(downtimes) if downtimes else []
        # If the journal is damaged or has missed a batch, no log is complete any more.
        if not self.entries.load(sequence=last_data_batch(store)):
            self.stop_all()
        # The node's downtime runs from the stored floor to the clock's first timestamp.
        self.clock.stopped_at = self.clock.floor

    def reload(self) -> None:
        """Recover from a failed commit, which may have lost any of the log's latest rows."""
        is_complete = self.entries.load(sequence=None)
        # Store all state again from memory, including the removal of logs that have stopped.
        self.entries.queue(DOWNTIMES, rows.encode(self._downtimes))
        if self.restores:
            self.entries.queue(RESTORES, rows.encode(self.restores))
        for partition in sorted(self._ever_logged):
            self.cover(partition, self.coverage.get(partition))
        if not is_complete:
            self.start_again()

    def start_again(self) -> None:
        """Make all running logs start now, because some of their entries may be lost."""
        self.entries.delete_damaged(sorted(self.coverage))
        for partition, coverage in sorted(self.coverage.items()):
            now = self.clock.now()
            # Keep only a gap that is still open, because readers do not use that log yet.
            left_at = rows.left_at(coverage.gaps)
            self.cover(partition, Coverage(now, gaps=rows.as_gaps([(left_at, OPEN)], now)))

    # --- logging ----------------------------------------------------------------------------------

    def add(self, changes: Sequence[RecordChange]) -> None:
        """Log records that have just been submitted to the store."""
        logged = self.coverage
        addresses = [(each.partition, each.key) for each in changes if each.partition in logged]
        if addresses:
            self.entries.add(addresses)
            self.on_logged(addresses)

    def add_purged(self, changes: Sequence[RecordChange]) -> None:
        """Log the purged records that had an expired value. A delete has already been logged."""
        self.add([change for change in changes if _had_value(change)])

    def flush(self, on_commit: OnCommit) -> None:
        """Write the log's pending rows to disk. Store errors propagate."""
        floor = self.clock.floor

        def on_stored(error: StorageError | None) -> None:
            if error is None:
                self._stored_floor = max(self._stored_floor, floor)
            on_commit(error)

        # This row only causes a batch, to which the store adds the pending rows.
        self._store.submit((_UNUSED_ROW,), on_stored, durable=True)

    async def wait_flushed(self) -> None:
        """Like `flush`, but wait until the rows are on disk."""
        commits = Commits()
        self.flush(commits.add())
        await commits.wait()

    def promise(self, until: int, on_commit: OnCommit) -> None:
        """Call ``on_commit`` once no restart can produce an entry at or before ``until``."""
        self.may_have_readers = True
        self.clock.observe(until)
        # A floor on disk reaches some seconds ahead, so most promises need no commit.
        if until <= self._stored_floor:
            on_commit(None)
        else:
            self.clock.extend_promise()
            self.flush(on_commit)

    def was_down_at(self, timestamp: int) -> bool:
        """Return whether this data directory was not in use at ``timestamp``.

        If a reader got this node's promise at that time, the directory has been rolled back since.
        """
        return bool(self.downtimes_at(timestamp))

    def downtimes_at(self, timestamp: int) -> list[rows.Period]:
        """Return this node's downtimes that contain ``timestamp``."""
        self.clock.now()  # This ends the latest downtime.
        return [(start, end) for start, end in self._downtimes if start < timestamp < end]

    def downtimes_after(self, timestamp: int) -> list[rows.Period]:
        """Return this node's first downtimes that have ended after ``timestamp``."""
        later = [(start, end) for start, end in self._downtimes if end > timestamp]
        return later[:INHERITED_DOWNTIMES_MAX]

    def steady_since(self, time: int) -> int:
        """Return a bitmap of the logs whose `Coverage.last_event` is before ``time``.

        These logs have not started, moved, or had a downtime or a gap since then.
        """
        if self._events is None:
            events = sorted((each.last_event, at) for at, each in self.coverage.items())
            self._events = bitmap_of(self.coverage), events
        logged, events = self._events
        later_events = events[bisect_left(events, (time, 0)) :]
        return logged & ~bitmap_of(partition for _, partition in later_events)

    def start_of(self, coverage: Coverage) -> int:
        """Return the time after which a partition's log is complete and has not been trimmed."""
        return max(coverage.start, self.entries.trimmed)

    def downtimes_of(self, coverage: Coverage) -> tuple[tuple[int, int], ...]:
        """Return the longest periods in which a partition's log had no running owner.

        They are the downtimes of earlier owners, and this node's since it has had the log.
        """
        self.clock.now()  # This ends the latest downtime.
        owned_since = max(coverage.start, coverage.taken_over)
        own = [(start, end) for start, end in self._downtimes if start >= owned_since]
        periods = (*coverage.downtimes, *own)
        kept = [(start, end) for start, end in periods if end > self.entries.trimmed]
        longest_first = sorted(kept, key=lambda period: period[1] - period[0], reverse=True)
        return tuple(longest_first[:INHERITED_DOWNTIMES_MAX])

    def _record_downtime(self, start: int, end: int) -> None:
        self._downtimes = [*self._downtimes, (start, end)][-DOWNTIMES_MAX:]
        self.entries.queue(DOWNTIMES, rows.encode(self._downtimes))

    # --- coverage ---------------------------------------------------------------------------------

    def follow(self, replicas: InSyncReplicas) -> None:
        """Log each partition from the time that it is in sync."""
        for partition in sorted(replicas.voting()):
            self.start(partition)
        replicas.on_in_sync.subscribe(self.start)
        replicas.on_dropped.subscribe(self._on_dropped)

    def _on_dropped(self, partition: int) -> None:
        """Keep the log for this node's successors, with the downtimes that it had as a primary."""
        coverage = self.coverage.get(partition)
        if coverage is not None and self.may_have_readers:
            downtimes = self.downtimes_of(coverage)
            now = self.clock.now()
            # Readers stop asking this node, so a gap opens now.
            gaps = rows.as_gaps([*coverage.gaps, (now, OPEN)], self.start_of(coverage))
            self.cover(partition, Coverage(coverage.start, now, downtimes, gaps))
        else:
            # No reader can rely on this log, so there is nothing to hand over.
            self.stop(partition)

    def adopt(self, partition: int) -> None:
        """Record that this node has become the primary of a partition that it may already log.

        Readers have not asked this node about it, so its downtimes until now reveal no rollback.
        """
        if coverage := self.coverage.get(partition):
            self.cover(partition, coverage._replace(taken_over=self.clock.now()))

    def start(self, partition: int) -> None:
        """Serve the partition's readers from now on, with a new log unless one is running."""
        coverage = self.coverage.get(partition)
        if coverage is None:
            self.cover(partition, Coverage(self.clock.now()))
        elif rows.left_at(coverage.gaps) != OPEN:  # There is an open gap, which ends now.
            gaps = rows.overlaps(coverage.gaps, [(0, self.clock.now())])
            self.cover(partition, coverage._replace(gaps=tuple(gaps)))

    def start_early(self, partition: int) -> None:
        """Log a partition that this node does not serve yet, unless it is already being logged."""
        if partition not in self.coverage:
            now = self.clock.now()
            self.cover(partition, Coverage(now, gaps=((now, OPEN),)))

    def stop(self, partition: int) -> None:
        """Stop logging the partition. Its entries stay until they are trimmed."""
        if partition in self.coverage:
            self.cover(partition, None)

    def stop_all(self) -> None:
        """Stop logging all partitions, because entries may be missing."""
        for partition in list(self.coverage):
            self.stop(partition)

    def cover(self, partition: int, coverage: Coverage | None) -> None:
        """Set or remove the coverage of a partition. It is stored with the next commit."""
        self._events = None
        if coverage is None:
            self.coverage.pop(partition, None)
        else:
            self.coverage[partition] = coverage
            self._ever_logged.add(partition)
            # A log that has moved may have had readers on its previous node.
            self.may_have_readers |= bool(coverage.taken_over)
        self._stored_floor = 0  # The next reader relies on this row, so it has to cause a commit.
        for key, value in rows.coverage_rows(partition, coverage).items():
            self.entries.queue(key, value)

    # --- restores ---------------------------------------------------------------------------------

    def mark_restored(self, prefix: bytes, on_commit: OnCommit) -> None:
        """Record that a backup is being restored to the keys with ``prefix``."""
        self.add_restores([(prefix[:RESTORED_PREFIX_BYTES_MAX], self.clock.now())])
        self.flush(on_commit)

    def add_restores(self, restores: Iterable[tuple[bytes, int]]) -> None:
        """Merge pairs of a prefix and a time into `restores`. The next commit stores them."""
        newer = {prefix: time for prefix, time in restores if time > self.restores.get(prefix, 0)}
        if newer:
            by_time = sorted((self.restores | newer).items(), key=itemgetter(1))
            self.restores = dict(by_time[-RESTORES_MAX:])
            self.entries.queue(RESTORES, rows.encode(self.restores))

    def last_restore(self, prefix: bytes) -> int:
        """Return the time of the last restore that overlaps ``prefix``, or 0."""
        times = (
            timestamp
            for restored, timestamp in self.restores.items()
            if restored.startswith(prefix) or prefix.startswith(restored)
        )
        return max(times, default=0)

    def _check(self) -> None:
        self.clock._check()
        self.entries._check()
        assert self._stored_floor <= self.clock.floor
        assert self.coverage.keys() <= self._ever_logged, "`reload` would not store this coverage"
        for start, taken_over, downtimes, gaps in self.coverage.values():
            assert gaps == rows.as_gaps(gaps, start)
            assert start <= (taken_over or start) <= self.clock.floor
            assert self.may_have_readers or not taken_over
            assert all(first < last <= taken_over for first, last in downtimes)
        assert all(first < last for first, last in self._downtimes)
        assert len(self._downtimes) <= DOWNTIMES_MAX
        assert len(self.restores) <= RESTORES_MAX


def _had_value(change: RecordChange) -> bool:
    assert change.before is not None
    return any(each.value is not None for each in decode_outline(change.before).siblings)
