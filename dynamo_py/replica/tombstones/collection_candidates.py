"""The data that tombstone collection may remove from records, and the keys that have such data.

Three kinds of data in a record are needed only while older writes may still arrive:

- A tombstone or an expired value without a live sibling. The whole record is purged.
- Version vector entries of actors that wrote none of the live values. They are trimmed.
- The ids of retired and superseded writes. They are trimmed too.

`dynamo_py.maintenance.tombstones.collector` decides whether older writes may still arrive. Elapsed
time alone never decides that. `trimmed` and the other functions here are pure. A trimmed record has
the same values as before, and its version vector still covers their dots.

`CollectionCandidates` tracks keys as their records are stored, up to a limit. The collector's scan
finds the remaining keys. This module knows nothing about the ring or other nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import msgspec

from dynamo_py.causality import Record, VersionVector
from dynamo_py.causality.attempts import LANE_KEPT_MS, has_lane, repeated_in, timestamp_of
from dynamo_py.causality.hlc import milliseconds, timestamp_at
from dynamo_py.causality.write_ids import original_timestamp_of
from dynamo_py.replica.changes import RecordChange

CANDIDATES_MAX = 50_000
"""Maximum number of tracked candidates. Each takes about 200 bytes in addition to its key."""
UNNEEDED_MAX = 3
"""Maximum number of unneeded version vector entries that a record keeps until its key is idle. With
more, it is trimmed without waiting, because each restart of a node can add an entry, and some keys
are never idle."""
FEW_LANES = 16
"""Number of lanes (series of one client's writes) that a record may always keep until its key is
idle. With more, old lanes are trimmed without waiting, because each client process can add a lane,
and short-lived processes write some keys constantly."""
_SPREAD = 7919  # A prime.
HORIZON_MS = 3_600_000
"""Values that expire further in the future than this are not tracked. A later scan finds them."""


def trimmed(record: Record) -> Record:
    """Return ``record`` without unneeded version vector entries and ids of past writes.

    An actor's entries are either all kept or all removed, so the remaining vector still covers
    every sibling. The most recent write attempts are kept too, so that a late retry of a put is
    still recognized. If there is nothing to trim, ``record`` itself is returned.
    """
    if not is_trimmable(record):
        return record
    vector = record.vector
    live = {sibling.dot.actor for sibling in record.siblings}
    entries = tuple(dot for dot in vector.entries if dot.actor in live)
    cloud = tuple(dot for dot in vector.cloud if dot.actor in live)
    if len(entries) < len(vector.entries) or len(cloud) < len(vector.cloud):
        vector = VersionVector(entries, cloud)
    retired = _remembered_ids(record)
    if is_overgrown(record):  # This trim does not wait, so clients may still retry.
        since = record.timestamp() - timestamp_at(LANE_KEPT_MS)
        recent = [each for each in record.retired if has_lane(each) and timestamp_of(each) > since]
        retired = tuple(sorted((*retired, *recent)))
    return msgspec.structs.replace(record, vector=vector, retired=retired)


def _remembered_ids(record: Record) -> tuple[bytes, ...]:
    """Return the retired ids to keep: writes of which the record remembers several attempts."""
    return tuple(repeated_in(set(record.superseded))) if record.retired else ()


def is_trimmable(record: Record) -> bool:
    """Return whether `trimmed` would remove anything from ``record``."""
    vector, siblings = record.vector, record.siblings
    if len(vector.entries) > len(siblings):
        return True
    if record.retired and record.retired != _remembered_ids(record):
        return True
    live = [sibling.dot[:2] for sibling in siblings]
    return any(dot[:2] not in live for dot in (*vector.entries, *vector.cloud))


def is_overgrown(record: Record) -> bool:
    """Return whether the record has so much obsolete metadata that trimming should not wait.

    This is true if it has many version vector entries that no sibling needs, or many lanes of which
    some are old. Such a record is trimmed even if its key is never idle.
    """
    if len(record.retired) > FEW_LANES:
        oldest = next(filter(has_lane, record.retired), None)
        # Use twice the retention time, so that the next write does not trigger another trim.
        if oldest and record.timestamp() - timestamp_of(oldest) > 2 * timestamp_at(LANE_KEPT_MS):
            return True
    return len(record.vector.entries) > len(record.siblings) + UNNEEDED_MAX


def is_worth_trimming(record: Record) -> bool:
    """Return whether the record should be rewritten only in order to trim it.

    Restored values wait for their next write, unless the record `is_overgrown`. A restore can
    replace every key of a cluster, and trimming them all would cost more than the restore itself.
    """
    is_restored = record.siblings and all(
        original_timestamp_of(sibling.write_id) for sibling in record.siblings
    )
    return is_overgrown(record) if is_restored else is_trimmable(record)


def is_gone_at(record: Record, now_ms: int) -> bool:
    """Return whether all of the record's values are deleted or expired at ``now_ms``."""
    return not any(sibling.is_value_at(now_ms) for sibling in record.siblings)


def gone_from_ms(record: Record) -> int | None:
    """Return the time at which the record's last value expires, or None if it never does.

    This is the wall-clock time from which `is_gone_at` returns True.
    """
    if any(s.value is not None and not s.expires_ms for s in record.siblings):
        return None
    return max((s.expires_ms for s in record.siblings if s.value is not None), default=0)


class Candidate(msgspec.Struct, gc=False):
    """The schedule of a key whose record can eventually be purged or trimmed."""

    due_ms: int
    """The wall-clock time of the next collection attempt."""
    old_ms: int
    """The time from which the record is old enough to be purged. `due_ms` is earlier than this if
    the record `is_overgrown`."""
    blocked_by: str = ""
    """The reason why the last collection attempt was blocked, if it was."""


class CollectionCandidates:
    """The keys on this node that tombstone collection should purge or trim, and when.

    Use it only from the event loop's thread.
    """

    def __init__(
        self,
        *,
        wall_ms: Callable[[], int],
        after_ms: int,
        together_ms: int = 1,
        candidates_max: int = CANDIDATES_MAX,
    ) -> None:
        """``after_ms`` is the minimum age of a record's newest write before it is collected.

        A partition's candidates that become due within the same window of ``together_ms`` are all
        scheduled for the end of that window. Batching pays off, because collecting a hundred keys
        takes no more messages than collecting one key.
        """
        self._wall_ms = wall_ms
        self.after_ms = after_ms
        self._together_ms = max(1, together_ms)
        self._candidates_max = candidates_max
        self._candidates: dict[int, dict[bytes, Candidate]] = {}
        """The candidates, by partition and then by key."""
        self._first_due_ms: dict[int, int] = {}
        """For each partition, a lower bound on the due times of its candidates."""
        self.count = 0
        self.has_overflowed = False
        """Whether a key was skipped because the table was full. The caller resets this flag."""

    def set_age(self, *, after_ms: int, together_ms: int) -> None:
        """Change the constructor's ``after_ms`` and ``together_ms``.

        If they differ from the current values, all candidates are dropped, and a scan has to find
        them again.
        """
        if (after_ms, together_ms) == (self.after_ms, self._together_ms):
            return
        self.after_ms, self._together_ms = after_ms, max(1, together_ms)
        for partition in self.partitions():
            self.drop_all(partition)
        self.has_overflowed = True

    @property
    def is_half_full(self) -> bool:
        """Whether the table of candidates is more than half full."""
        return self.count > self._candidates_max // 2

    def note_changes(self, changes: Iterable[RecordChange]) -> None:
        """Add, reschedule or remove the candidate for each key whose record has changed.

        Takes O(siblings + version vector entries) per change.
        """
        now_ms = self._wall_ms()
        for change in changes:
            record = change.record
            old_ms = None if record is None else self._old_enough_at_ms(record, now_ms)
            if old_ms is not None and record is not None:
                self._schedule(change.partition, change.key, record, old_ms)
            elif self.count:
                self.drop(change.partition, change.key)

    def note(self, partition: int, key: bytes, record: Record | None) -> None:
        """Add, reschedule or remove the candidate for one key, such as a key that a scan found."""
        old_ms = None if record is None else self._old_enough_at_ms(record, self._wall_ms())
        if old_ms is not None and record is not None:
            self._schedule(partition, key, record, old_ms)
        else:
            self.drop(partition, key)

    def _schedule(self, partition: int, key: bytes, record: Record, old_ms: int) -> None:
        """Add or reschedule the candidate for a record that is old enough from ``old_ms`` on."""
        keys = self._candidates.get(partition)
        known = None if keys is None else keys.get(key)
        if known is not None:
            known.old_ms = old_ms
        if is_overgrown(record):
            if known is not None and known.blocked_by:
                return  # Keep the scheduled retry, no matter how often the key is written.
            due_ms = self._wall_ms()
        else:
            # Each partition has its own offset, so that they do not all become due together.
            due_ms = old_ms + (partition * _SPREAD - old_ms) % self._together_ms
        if known is not None:  # The usual case, because overwritten keys are overwritten again.
            known.due_ms, known.blocked_by = due_ms, ""
        elif self.count >= self._candidates_max:
            self.has_overflowed = True
            return
        else:
            self.count += 1
            self._candidates.setdefault(partition, {})[key] = Candidate(due_ms, old_ms)
        if due_ms < self._first_due_ms.get(partition, due_ms + 1):
            self._first_due_ms[partition] = due_ms

    def _old_enough_at_ms(self, record: Record, now_ms: int) -> int | None:
        """Return the time at which the record is old enough to be purged or trimmed.

        Returns None if it will have nothing to remove within `HORIZON_MS`.
        """
        siblings, vector, retired = record.siblings, record.vector, record.retired
        if len(siblings) == 1:
            only = siblings[0]
            is_shared = len(vector.entries) > 1 or (retired and has_lane(retired[0]))
            if only.value is None or (is_shared and not original_timestamp_of(only.write_id)):
                # The key is deleted, or several coordinators or clients have written it.
                written_ms = milliseconds(only.timestamp)  # This may be in the future.
                return (written_ms if written_ms < now_ms else now_ms) + self.after_ms
            if vector.entries == (only.dot,) and not (vector.cloud or only.expires_ms or retired):
                return None  # Most records end here.
        gone_ms = 0 if is_worth_trimming(record) else gone_from_ms(record)
        if gone_ms is None or (gone_ms and gone_ms > now_ms + HORIZON_MS):
            return None
        newest_ms = now_ms  # A record without siblings has no timestamp.
        if record.siblings:
            # A node whose clock was ahead may have written timestamps that are in the future.
            written_ms = milliseconds(max([s.timestamp for s in record.siblings]))
            newest_ms = min(written_ms, newest_ms)
        return max(newest_ms + self.after_ms, gone_ms)

    def drop(self, partition: int, key: bytes) -> None:
        """Stop tracking ``key``, if it is a candidate."""
        keys = self._candidates.get(partition)
        if keys is not None and keys.pop(key, None) is not None:
            self.count -= 1
            if not keys:
                del self._candidates[partition], self._first_due_ms[partition]

    def drop_all(self, partition: int) -> None:
        """Remove all candidates of a partition."""
        self.count -= len(self._candidates.pop(partition, ()))
        self._first_due_ms.pop(partition, None)

    def partitions(self) -> list[int]:
        """Return the partitions that have candidates, in ascending order."""
        return sorted(self._candidates)

    def due(self, partition: int, limit: int) -> list[bytes]:
        """Return up to ``limit`` keys of the partition that are due for collection now.

        Takes O(candidates in the partition). It takes O(1) while no key is due, because the
        earliest due time is cached.
        """
        now_ms = self._wall_ms()
        latest_ms = self._latest_ms(now_ms)
        if partition not in self._candidates or (
            now_ms < self._first_due_ms[partition] <= latest_ms
        ):
            return []
        found = []
        first_due_ms = None
        for key, candidate in self._candidates[partition].items():
            if not now_ms < candidate.due_ms <= latest_ms:
                found.append(key)
                if len(found) == limit:
                    return found
            elif first_due_ms is None or candidate.due_ms < first_due_ms:
                first_due_ms = candidate.due_ms
        if not found and first_due_ms is not None:
            self._first_due_ms[partition] = first_due_ms
        return found

    def _latest_ms(self, now_ms: int) -> int:
        """Return the latest plausible due time. A later time was set while the clock was ahead."""
        return now_ms + max(self.after_ms, HORIZON_MS) + self._together_ms

    def _is_reached(self, time_ms: int) -> bool:
        now_ms = self._wall_ms()
        return not now_ms < time_ms <= self._latest_ms(now_ms)

    def is_old(self, partition: int, key: bytes) -> bool:
        """Return whether the key's record is old enough to be purged.

        A key that was due may no longer be old enough, because it may have been written since.
        """
        candidate = self._candidates.get(partition, {}).get(key)
        return candidate is not None and self._is_reached(candidate.old_ms)

    def postpone(self, partition: int, key: bytes, *, until_ms: int, blocked_by: str) -> None:
        """Delay a key's next collection attempt until ``until_ms``, if the key is still due."""
        candidate = self._candidates.get(partition, {}).get(key)
        if candidate is not None and self._is_reached(candidate.due_ms):
            candidate.due_ms, candidate.blocked_by = until_ms, blocked_by
            self._first_due_ms[partition] = min(until_ms, self._first_due_ms[partition])

    def in_partition(self, partition: int) -> Iterator[Candidate]:
        """Return an iterator over the candidates of a partition."""
        return iter(self._candidates.get(partition, {}).values())

    def _check(self) -> None:
        assert self.count == sum(map(len, self._candidates.values()))
        assert all(self._candidates.values())
        assert self._candidates.keys() == self._first_due_ms.keys()
        for partition, keys in self._candidates.items():
            assert self._first_due_ms[partition] <= min(each.due_ms for each in keys.values())
        assert 0 <= self.count <= self._candidates_max
