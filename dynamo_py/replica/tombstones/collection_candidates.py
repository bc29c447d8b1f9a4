"""What tombstone collection may remove from a record, and the keys that have something to remove.

Three things in a record matter only while older writes may still arrive:

* a tombstone, or an expired value, that has no live value beside it: the whole copy goes;
* version vector entries of actors that wrote none of the live values: they are trimmed;
* the ids of retired and superseded writes: they are trimmed as well.

Whether older writes may still arrive is decided by `dynamo_py.maintenance.tombstones.collector`,
never by time. `trimmed` and the functions beside it are pure; a trimmed record has the same
values, and its vector covers their dots. `CollectionCandidates` notes keys as their records are
stored, up to a bound: the collector's scan finds the rest. Knows nothing of the ring or of other
nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from dynamo_py.causality import Record, VersionVector
from dynamo_py.causality.attempts import LANE_KEPT_MS, has_lane, repeated_in, timestamp_of
from dynamo_py.causality.hlc import milliseconds, timestamp_at

NOTED_MAX = 50_000
"""Keys noted at once. One costs some 200 bytes beside the key."""
UNNEEDED_MAX = 3
"""Vector entries without a sibling that wait until a key has not been written for a while. Each
start of a node may add one to a key, and some keys are written all the time."""
FEW_LANES = 16
"""Up to this number of lanes wait until a key has not been written for a while. Each client process
may add one, and some keys are written by short-lived processes all the time."""
_SPREAD = 7919  # a prime
HORIZON_MS = 3_600_000
"""A value that expires later than this from now is not noted, but left to a later scan."""


def trimmed(record: Record) -> Record:
    """``record`` without vector entries that no sibling needs, and without ids of past writes.

    All entries of an actor stay, or none: what is left still covers all siblings. The youngest
    attempts stay as well, so that a put that is repeated only now is recognised. Returns ``record``
    itself if there is nothing to trim.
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
    if is_overgrown(record):  # It is trimmed without waiting, so clients may still retry.
        since = record.timestamp() - timestamp_at(LANE_KEPT_MS)
        recent = [each for each in record.retired if has_lane(each) and timestamp_of(each) > since]
        retired = tuple(sorted((*retired, *recent)))
    return msgspec.structs.replace(record, vector=vector, retired=retired)


def _remembered_ids(record: Record) -> tuple[bytes, ...]:
    """The ids of repeated writes that follow from the attempts which the record remembers."""
    return tuple(repeated_in(set(record.superseded))) if record.retired else ()


def is_trimmable(record: Record) -> bool:
    """Whether `trimmed` would leave anything out."""
    vector, siblings = record.vector, record.siblings
    if len(vector.entries) > len(siblings):
        return True
    if record.retired and record.retired != _remembered_ids(record):
        return True
    live = [sibling.dot[:2] for sibling in siblings]
    return any(dot[:2] not in live for dot in (*vector.entries, *vector.cloud))


def is_overgrown(record: Record) -> bool:
    """Whether the record should be trimmed soon, even if its key is never idle.

    That is so if it has many vector entries without a sibling, or many lanes of which some are old.
    """
    if len(record.retired) > FEW_LANES:
        oldest = next(filter(has_lane, record.retired), None)
        # Twice the time that is kept, so that the next write does not call for another trim.
        if oldest and record.timestamp() - timestamp_of(oldest) > 2 * timestamp_at(LANE_KEPT_MS):
            return True
    return len(record.vector.entries) > len(record.siblings) + UNNEEDED_MAX


def is_gone_at(record: Record, now_ms: int) -> bool:
    """Whether ``record`` has no live value at ``now_ms``."""
    return not any(sibling.is_value_at(now_ms) for sibling in record.siblings)


def gone_from_ms(record: Record) -> int | None:
    """The wall-clock time from which `is_gone_at` holds; None if a value never expires."""
    if any(s.value is not None and not s.expires_ms for s in record.siblings):
        return None
    return max((s.expires_ms for s in record.siblings if s.value is not None), default=0)


class Candidate(msgspec.Struct, gc=False):
    """A key whose copy may be collected, or trimmed, in time."""

    due_ms: int
    """When to try, by the wall clock."""
    old_ms: int
    """From when its record is old enough to be dropped. One that is overgrown is tried sooner."""
    blocked_by: str = ""
    """What stood in the way of the last try."""


class CollectionCandidates:
    """The candidates among this node's keys. Call it from the event loop's thread."""

    def __init__(
        self,
        *,
        wall_ms: Callable[[], int],
        after_ms: int,
        together_ms: int = 1,
        noted_max: int = NOTED_MAX,
    ) -> None:
        """``after_ms`` is how old the youngest write of a record has to be.

        Candidates of a partition that fall due within the same ``together_ms`` are due at its end:
        it takes as many messages to collect one key as a hundred.
        """
        self._wall_ms = wall_ms
        self._after_ms = after_ms
        self._together_ms = max(1, together_ms)
        self._noted_max = noted_max
        self._candidates: dict[int, dict[bytes, Candidate]] = {}
        """By partition and key."""
        self._first_due_ms: dict[int, int] = {}
        """By partition: no candidate in it is due earlier."""
        self.count = 0
        self.has_overflowed = False
        """Whether a key was not noted for want of room since this was last set to False."""

    def set_age(self, *, after_ms: int, together_ms: int) -> None:
        """Use other ages than those of the constructor. A scan has to find the candidates again."""
        if (after_ms, together_ms) == (self._after_ms, self._together_ms):
            return
        self._after_ms, self._together_ms = after_ms, max(1, together_ms)
        for partition in self.partitions():
            self.drop_all(partition)
        self.has_overflowed = True

    @property
    def is_crowded(self) -> bool:
        """Whether more than half of the room is taken."""
        return self.count > self._noted_max // 2

    def note(self, partition: int, key: bytes, record: Record | None) -> None:
        """Note that the copy of ``key`` is now ``record``, or gone. O(siblings + entries)."""
        old_ms = None if record is None else self._old_ms(record)
        if old_ms is None:
            if self.count:
                self.drop(partition, key)
            return
        keys = self._candidates.get(partition)
        known = None if keys is None else keys.get(key)
        if known is not None:
            known.old_ms = old_ms
        if record is not None and is_overgrown(record):
            if known is not None and known.blocked_by:
                return  # It is tried again in time, however often it is written.
            due_ms = self._wall_ms()
        else:
            # Each partition has its own offset, so that they do not all fall due at once.
            due_ms = old_ms + (partition * _SPREAD - old_ms) % self._together_ms
        if known is not None:  # The usual case: a key that is overwritten is overwritten again.
            known.due_ms, known.blocked_by = due_ms, ""
        elif self.count >= self._noted_max:
            self.has_overflowed = True
            return
        else:
            self.count += 1
            self._candidates.setdefault(partition, {})[key] = Candidate(due_ms, old_ms)
        if due_ms < self._first_due_ms.get(partition, due_ms + 1):
            self._first_due_ms[partition] = due_ms

    def _old_ms(self, record: Record) -> int | None:
        """When the record is old enough; None if it has nothing to remove within `HORIZON_MS`."""
        siblings, vector = record.siblings, record.vector
        if len(siblings) == 1:
            only = siblings[0]
            if only.value is None:
                # A deleted key, whose delete may have been dated in the future.
                return min(milliseconds(only.timestamp), self._wall_ms()) + self._after_ms
            is_of_one_actor = vector.entries == (only.dot,) and not vector.cloud
            if is_of_one_actor and not (only.expires_ms or record.retired):
                return None  # As for most records.
            if len(vector.entries) > 1 or (record.retired and has_lane(record.retired[0])):
                # The usual trimmable record: several coordinators or clients have written the key.
                return min(milliseconds(only.timestamp), self._wall_ms()) + self._after_ms
        gone_ms = 0 if is_trimmable(record) else gone_from_ms(record)
        if gone_ms is None or (gone_ms and gone_ms > self._wall_ms() + HORIZON_MS):
            return None
        youngest_ms = self._wall_ms()  # Without siblings there is no timestamp.
        if record.siblings:
            # A clock that was ahead may have dated them in the future.
            written_ms = milliseconds(max([s.timestamp for s in record.siblings]))
            youngest_ms = min(written_ms, youngest_ms)
        return max(youngest_ms + self._after_ms, gone_ms)

    def drop(self, partition: int, key: bytes) -> None:
        """Remove a key, if it is a candidate."""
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
        """The partitions that have candidates, in ascending order."""
        return sorted(self._candidates)

    def due(self, partition: int, limit: int) -> list[bytes]:
        """Up to ``limit`` candidates that are due now. O(candidates of the partition).

        O(1) while none is due: the first due time is kept.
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
        """None is due later than this, unless it was noted while the clock was ahead."""
        return now_ms + max(self._after_ms, HORIZON_MS) + self._together_ms

    def _has_come(self, time_ms: int) -> bool:
        now_ms = self._wall_ms()
        return not now_ms < time_ms <= self._latest_ms(now_ms)

    def is_old(self, partition: int, key: bytes) -> bool:
        """Whether the key may be dropped by its age. It may have been written since it was due."""
        candidate = self._candidates.get(partition, {}).get(key)
        return candidate is not None and self._has_come(candidate.old_ms)

    def postpone(self, partition: int, key: bytes, *, until_ms: int, blocked_by: str) -> None:
        """Do not return the key as due before ``until_ms``, if it still is due."""
        candidate = self._candidates.get(partition, {}).get(key)
        if candidate is not None and self._has_come(candidate.due_ms):
            candidate.due_ms, candidate.blocked_by = until_ms, blocked_by
            self._first_due_ms[partition] = min(until_ms, self._first_due_ms[partition])

    def in_partition(self, partition: int) -> Iterator[Candidate]:
        """The candidates of a partition."""
        return iter(self._candidates.get(partition, {}).values())

    def _check(self) -> None:
        assert self.count == sum(map(len, self._candidates.values()))
        assert all(self._candidates.values())
        assert self._candidates.keys() == self._first_due_ms.keys()
        for partition, keys in self._candidates.items():
            assert self._first_due_ms[partition] <= min(each.due_ms for each in keys.values())
        assert 0 <= self.count <= self._noted_max
