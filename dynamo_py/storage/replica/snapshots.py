"""Copy-on-write snapshots of this node's replicas, which are its share of consistent cuts.

Taking a snapshot copies no records. When a record first changes afterwards, the snapshot keeps the
replaced version, its *before-image*. A read overlays the current records with the before-images.
Snapshots exist only in memory. See docs/design/cuts.md.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain

from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.storage.engine import KeyRange, RowPage, with_prefix
from dynamo_py.storage.overlay import Newer, cut, overlaid
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.wire.bitmaps import bitmap_of

BYTES_MAX = 64 * 1024 * 1024
"""Maximum size of a node's snapshots for backups, and separately of those for programs. Beyond it,
the user who needs the most loses their largest snapshot."""
ENTRY_BYTES = 150
"""The size that is counted for each before-image in addition to its key and record."""
FREED_RANGES_MAX = 64
"""Maximum number of separate ranges that are freed in one partition of a snapshot."""
FREES_FROM_BYTES = 1024 * 1024
"""The size from which a snapshot frees the ranges that scans have passed. A smaller snapshot can
be read repeatedly."""

log = get_logger("dynamo_py.replica.snapshots")


class PartitionSnapshot:
    """The state of one replica at the time of a snapshot."""

    def __init__(
        self, replica: Replica, partition: int, proposals: Mapping[bytes, bytes], primaries: int
    ) -> None:
        self._replica = replica
        self._partition = partition
        self.proposals = proposals
        """The proposed record of each strong key that had a pending proposal."""
        self.held: Sequence[bytes] | None = ()
        """The keys whose regular record had a transaction's pending write, or None if unknown."""
        self.installed: list[bytes] = []
        """The keys that have got their record from `install`. The change log may not list them."""
        self.primaries = primaries
        """The number of primaries that the partition had."""
        self._images: dict[bytes, bytes | None] = {}
        self._sorted_keys: list[bytes] = []
        self._freed: dict[bytes, bytes] = {}
        """The upper bound of each range that can no longer be read, by its lower bound."""
        self.size_bytes = sum(_size_of(*each) for each in proposals.items())

    def keep(self, key: bytes, before: bytes | None) -> int:
        """Keep a replaced record if it is needed, and return the number of added bytes."""
        if key in self._images or self.has_freed(key):
            return 0
        self._images[key] = before
        insort(self._sorted_keys, key)
        added = _size_of(key, before)
        self.size_bytes += added
        return added

    def install(self, key: bytes, record: bytes) -> None:
        """Set the record that a key has in the cut."""
        if key in self._images:
            self.size_bytes += len(record) - len(self._images[key] or b"")
            self._images[key] = record
        else:
            self.keep(key, record)
        self.installed.append(key)

    def restrict(self, prefixes: tuple[bytes, ...]) -> None:
        """Drop all proposals, and the before-images of the keys without any of ``prefixes``."""
        self.proposals = {}
        self._sorted_keys = [key for key in self._sorted_keys if key.startswith(prefixes)]
        self._images = {key: self._images[key] for key in self._sorted_keys}
        self.size_bytes = sum(_size_of(*each) for each in self._images.items())

    @property
    def changed(self) -> Sequence[bytes]:
        """The keys that have a before-image."""
        return self._sorted_keys

    def bytes_in(self, keys: KeyRange) -> int:
        """Return the size of the before-images in a range."""
        return sum(_size_of(key, self._images[key]) for key in self._sorted_keys[self._span(keys)])

    def free(self, keys: KeyRange) -> int:
        """Stop keeping before-images for ``keys``, and return the number of freed bytes."""
        # With too many freed ranges, free nothing. A range that extends an earlier one adds none.
        if keys.low not in self._freed and len(self._freed) >= FREED_RANGES_MAX:
            return 0
        self._freed[keys.low] = max(keys.high, self._freed.get(keys.low, b""))
        span = self._span(keys)
        freed = sum(_size_of(key, self._images.pop(key)) for key in self._sorted_keys[span])
        del self._sorted_keys[span]
        self.size_bytes -= freed
        return freed

    def has_freed(self, key: bytes) -> bool:
        """Return whether the key can no longer be read."""
        return any(low <= key < high for low, high in self._freed.items())

    def has_freed_any(self, keys: KeyRange) -> bool:
        """Return whether a part of the range can no longer be read."""
        return any(low < keys.high and keys.low < high for low, high in self._freed.items())

    def record_of(self, key: bytes, current: bytes | None) -> bytes | None:
        """Return the record that a key had, given the record that it has now."""
        return self._images.get(key, current)

    def scan(self, start: bytes, limit: int, within: KeyRange) -> RowPage:
        """Return a page of the records that the replica had. See `Replica.scan`."""
        page = self._replica.scan(self._partition, start, limit, within)
        remaining = within.after(start)
        keys = self._sorted_keys[self._span(remaining.until(page.next_start))]
        if not keys:
            return page
        if within.is_reversed:
            keys.reverse()
        # A before-image of None hides a record that did not exist yet. If there are more images
        # than the limit, the page must end at the last one that is used.
        images = {key: self._images[key] for key in keys[:limit]}
        end = keys[limit - 1] if len(keys) > limit else None
        return cut(overlaid(page, Newer(images, end), remaining), limit, remaining)

    def _span(self, keys: KeyRange) -> slice:
        ordered = self._sorted_keys
        return slice(bisect_left(ordered, keys.low), bisect_left(ordered, keys.high))

    def _check(self) -> None:
        assert self._sorted_keys == sorted(self._images)
        assert not any(map(self.has_freed, self._images))
        assert len(self._freed) <= FREED_RANGES_MAX
        kept = (*self._images.items(), *self.proposals.items())
        assert self.size_bytes == sum(_size_of(*each) for each in kept)


class CutSnapshot:
    """This node's share of one cut."""

    def __init__(
        self,
        user: str,
        prefixes: tuple[bytes, ...],
        partitions: dict[int, PartitionSnapshot],
        *,
        is_complete: bool,
        is_exact: bool,
        holders: Sequence[tuple[bytes, ...]],
    ) -> None:
        """With ``holders``, the snapshot cannot be read before `settle`."""
        self.user = user
        self.is_exact = is_exact
        """Whether the snapshot serves programs, which may read a key repeatedly."""
        self.holders = dict(enumerate(holders))
        """The prefixes of each reader that has not finished yet."""
        self.awaits_settling = bool(holders)
        self.prefixes = prefixes
        self.partitions = partitions
        """The snapshot of each replica. After `add_idle`, `part` creates it on first use."""
        self.bitmap = bitmap_of(partitions)
        """The partitions that have a snapshot."""
        self.unsettled = bitmap_of(
            at
            for at, each in partitions.items()
            if each.proposals or each.held or each.held is None
        )
        """The partitions that had proposals or installed records, or may have had held keys."""
        self._new_part: Callable[[int], PartitionSnapshot] = partitions.__getitem__
        self.primaries_max = max((each.primaries for each in partitions.values()), default=0)
        self.is_complete = is_complete
        """Whether no hints were waiting for this node, so that it counts towards a majority."""
        self.size_bytes = sum(each.size_bytes for each in partitions.values())
        self.is_confirmed = False
        """Whether this node delayed its replies until all nodes of the cut had their snapshot."""
        self.expires_s = 0.0
        """The monotonic time at which the lease of a confirmed snapshot ends."""

    def add_idle(self, replica: Replica, partitions: int, primaries: int) -> None:
        """Include a bitmap of partitions that have neither proposals nor held keys."""
        self.bitmap |= partitions
        self.primaries_max = max(self.primaries_max, primaries)
        self._new_part = partial(PartitionSnapshot, replica, proposals={}, primaries=primaries)

    def part(self, partition: int) -> PartitionSnapshot | None:
        """Return the snapshot of one replica, if there is one."""
        if partition not in self.partitions and self.bitmap >> partition & 1:
            self.partitions[partition] = self._new_part(partition)
        return self.partitions.get(partition)

    def serves(self, prefix: bytes) -> bool:
        """Return whether the keys with ``prefix`` can be read."""
        return self.is_confirmed and not self.awaits_settling and prefix.startswith(self.prefixes)

    @property
    def wanted(self) -> tuple[bytes, ...]:
        """The prefixes that the remaining holders need."""
        return tuple(sorted(set(chain.from_iterable(self.holders.values()))))

    def settle(self, partitions: int) -> None:
        """Make a bitmap of partitions readable, after all their records have been installed."""
        self.bitmap &= partitions
        self.partitions = {at: its for at, its in self.partitions.items() if partitions >> at & 1}
        self.awaits_settling = False
        self._restrict()

    def release(self, holder: int) -> None:
        """Stop keeping the records that only this reader needs."""
        self.holders.pop(holder, None)
        if self.holders and not self.awaits_settling and self.wanted != self.prefixes:
            self._restrict()

    def shed_holders(self) -> bool:
        """Drop the readers of the largest prefix and return True, unless no reader would remain."""
        if self.awaits_settling or len(set(self.holders.values())) < 2:
            return False
        largest = max(self.prefixes, key=self._bytes_under)
        others = {at: prefixes for at, prefixes in self.holders.items() if largest not in prefixes}
        if others:
            self.holders = others
            self._restrict()
        return bool(others)

    def _bytes_under(self, prefix: bytes) -> int:
        keys = with_prefix(prefix)
        return sum(part.bytes_in(keys) for part in self.partitions.values())

    def _restrict(self) -> None:
        self.prefixes = self.wanted
        for part in self.partitions.values():
            part.restrict(self.prefixes)
        self.size_bytes = sum(each.size_bytes for each in self.partitions.values())

    def mark_read(self, partition: int, keys: KeyRange) -> None:
        """Record that the reader has received these keys, and will not ask for them again."""
        if self.size_bytes >= FREES_FROM_BYTES and not self.is_exact:
            self.size_bytes -= self.partitions[partition].free(keys)


class Snapshots:
    """All snapshots on one node."""

    def __init__(self) -> None:
        self.by_cut: dict[bytes, CutSnapshot] = {}
        self._lost = 0

    def add(self, cut_id: bytes, snapshot: CutSnapshot) -> None:
        """Start to keep before-images for a snapshot, unless it is too large already."""
        self.by_cut[cut_id] = snapshot
        self._enforce_bound()

    def readable(
        self, cut_id: bytes, partition: int, prefix: bytes, primaries: int
    ) -> PartitionSnapshot | None:
        """Return a cut's snapshot of a partition, or None if it cannot serve ``prefix``.

        ``primaries`` is the partition's current number of primaries. If it has fallen, a majority
        of them is too small for the cut.
        """
        snapshot = self.by_cut.get(cut_id)
        if not (snapshot and snapshot.serves(prefix)):
            return None
        part = snapshot.part(partition)
        return part if part and part.primaries <= primaries else None

    def survey(self, cut_id: bytes, prefix: bytes, primaries: int) -> tuple[int, int]:
        """Return two bitmaps of partitions.

        The first has the `readable` partitions that count towards a majority, and the second is
        `CutSnapshot.unsettled`.
        """
        snapshot = self.by_cut.get(cut_id)
        if not (snapshot and snapshot.serves(prefix)):
            return 0, 0
        # As in `readable`, the number of primaries must not have fallen since the cut.
        does_count = snapshot.is_complete and snapshot.primaries_max <= primaries
        counting = snapshot.bitmap if does_count else 0
        return counting, snapshot.unsettled

    def keep_replaced(self, changes: Sequence[RecordChange]) -> None:
        """Keep the before-images of records that have been written, trimmed or removed."""
        for snapshot in self.by_cut.values():
            for change in changes:
                is_covered = change.key.startswith(snapshot.prefixes)
                if is_covered and (part := snapshot.part(change.partition)) is not None:
                    snapshot.size_bytes += part.keep(change.key, change.before)
        self._enforce_bound()

    def install(self, snapshot: CutSnapshot, records: Sequence[tuple[int, bytes, bytes]]) -> None:
        """Set the records that some keys have in a cut. Each item is (partition, key, record)."""
        for partition, key, record in records:
            if part := snapshot.part(partition):
                part.install(key, record)
                snapshot.unsettled |= 1 << partition
        snapshot.size_bytes = sum(each.size_bytes for each in snapshot.partitions.values())
        self._enforce_bound()

    def of_kind(self, *, is_exact: bool) -> dict[bytes, CutSnapshot]:
        """Return the snapshots for programs, or those for backups. Each kind has its own limits."""
        return {cut_id: its for cut_id, its in self.by_cut.items() if its.is_exact == is_exact}

    def _enforce_bound(self) -> None:
        if self._size_bytes > BYTES_MAX:
            for is_exact in (False, True):
                while cut_id := _first_to_discard(self.of_kind(is_exact=is_exact)):
                    if not self.by_cut[cut_id].shed_holders():
                        del self.by_cut[cut_id]
                    self._report_loss(f"the replaced versions exceed {BYTES_MAX} bytes")

    def lose_partition(self, partition: int) -> None:
        """Remove a partition from all snapshots, because its replica is damaged or has moved."""
        for snapshot in self.by_cut.values():
            if part := snapshot.partitions.pop(partition, None):
                snapshot.size_bytes -= part.size_bytes
            snapshot.bitmap &= ~(1 << partition)

    def lose(self, cut_id: bytes, reason: str) -> None:
        """Discard a snapshot that its owner has not released."""
        if self.by_cut.pop(cut_id, None) is not None:
            self._report_loss(reason)

    def _report_loss(self, reason: str) -> None:
        self._lost += 1
        log.warning("a cut was discarded", reason=reason)

    def lose_all(self, reason: str) -> None:
        """Discard all snapshots."""
        for cut_id in list(self.by_cut):
            self.lose(cut_id, reason)

    @property
    def _size_bytes(self) -> int:
        return sum(each.size_bytes for each in self.by_cut.values())

    def table_usage(self) -> list[TableUsage]:
        """Return the size of the old versions for backups, and of those for programs."""
        found = []
        for table, is_exact in (("backup_versions", False), ("snapshot_versions", True)):
            used = sum(each.size_bytes for each in self.of_kind(is_exact=is_exact).values())
            found.append(TableUsage(table, "bytes", used, BYTES_MAX))
        return found

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return {
            "cuts_held": len(self.by_cut),
            "cut_bytes": self._size_bytes,
            "cuts_lost_total": self._lost,
        }

    def _check(self) -> None:
        for is_exact in (False, True):
            assert (
                sum(at.size_bytes for at in self.of_kind(is_exact=is_exact).values()) <= BYTES_MAX
            )
        for snapshot in self.by_cut.values():
            assert snapshot.size_bytes == sum(at.size_bytes for at in snapshot.partitions.values())
            for part in snapshot.partitions.values():
                part._check()


def _first_to_discard(snapshots: Mapping[bytes, CutSnapshot]) -> bytes | None:
    """Return the largest cut of the user who needs the most memory, or None if all cuts fit."""
    by_user: Counter[str] = Counter()
    for each in snapshots.values():
        by_user[each.user] += each.size_bytes
    if by_user.total() <= BYTES_MAX:
        return None
    return max(snapshots, key=lambda at: (by_user[snapshots[at].user], snapshots[at].size_bytes))


def _size_of(key: bytes, record: bytes | None) -> int:
    return ENTRY_BYTES + len(key) + len(record or b"")
