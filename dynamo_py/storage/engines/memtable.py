"""The rows that are in the log and not in the tables yet, in memory.

(Chang et al. 2006, "Bigtable", 5.3.) `dynamo_py.storage.engines.logged` keeps readers and writers
apart.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from itertools import chain, groupby, islice
from operator import attrgetter
from typing import Final

from sortedcontainers import SortedList

from dynamo_py.storage.engine import KeyRange, RowChange, Space
from dynamo_py.storage.overlay import NOTHING_NEWER, Newer


class Missing(Enum):
    """For a row that a memtable does not have; None is for one that was removed."""

    MISSING = "missing"


MISSING: Final = Missing.MISSING

SAMPLED_AMONG = 64
"""The sparsest sample takes one row in this many, from both ends of a partition."""

_NONE: Final[Mapping[bytes, bytes | None]] = {}


class Memtable:
    """The last change of each row, by partition."""

    def __init__(self) -> None:
        self._rows: dict[tuple[Space, int], dict[bytes, bytes | None]] = {}
        self._in_order: dict[tuple[Space, int], SortedList[bytes]] = {}
        """The keys of partitions that were scanned, but for those that came in since."""
        self.batches = 0
        """How many batches were put in."""

    def __len__(self) -> int:
        """The number of rows. O(partitions)."""
        return sum(map(len, self._rows.values()))

    def count(self, space: Space) -> int:
        """The number of rows of one space. O(partitions)."""
        return sum(len(rows) for (its_space, _), rows in self._rows.items() if its_space is space)

    def put(self, batch: Sequence[RowChange]) -> None:
        """Add a batch. O(its changes)."""
        rows = self._rows
        for change in batch:
            place = (change.space, change.partition)
            keys = rows.get(place)
            if keys is None:
                keys = rows[place] = {}
            keys[change.key] = change.value
        self.batches += 1

    def find(self, space: Space, partition: int, key: bytes) -> bytes | Missing | None:
        """The row's value; None if it was removed, `MISSING` if it is not here."""
        return self._rows.get((space, partition), _NONE).get(key, MISSING)

    def rows_of(self, space: Space, partition: int) -> Mapping[bytes, bytes | None]:
        """All rows of a partition, removed ones included, in any order."""
        return self._rows.get((space, partition), _NONE)

    def next_rows(self, space: Space, partition: int, keys: KeyRange, limit: int) -> Newer:
        """The next ``limit`` rows with such keys. O(limit + new rows since the last call)."""
        place = (space, partition)
        rows = self._rows.get(place)
        if rows is None:
            return NOTHING_NEWER
        in_order = self._in_order.get(place)
        if in_order is None:
            in_order = self._in_order[place] = SortedList()
        # A dictionary keeps its keys in the order in which they came.
        in_order.update(islice(reversed(rows), len(rows) - len(in_order)))
        found = in_order.irange(keys.low, keys.high, (True, False), keys.is_reversed)
        wanted = list(islice(found, limit))
        end = wanted[-1] if len(wanted) == limit else None
        return Newer({key: rows[key] for key in wanted}, end)

    def stored(self, space: Space) -> Iterator[tuple[int, bytes]]:
        """Partition and key of each row that has a value. O(removed rows)."""
        return (
            (partition, key)
            for (its_space, partition), rows in self._rows.items()
            if its_space is space
            for key, value in rows.items()
            if value is not None
        )

    def sample(self, space: Space, step: int) -> list[RowChange]:
        """One in ``step`` rows: from each partition its share, of its first and its last rows.

        Many rows of one partition, as after a load in order, are not all visited: a sparse sample
        leaves out the middle. O(partitions + sample).
        """
        taken: list[RowChange] = []
        seen = 0
        among = min(step, SAMPLED_AMONG)
        for place, rows in self._rows.items():
            if place[0] is not space:
                continue
            count = (seen + len(rows)) // step - seen // step
            seen += len(rows)
            first = islice(rows, 0, (count - count // 2) * among, among)
            last = islice(reversed(rows), 0, count // 2 * among, among)
            taken += [RowChange(*place, key, rows[key]) for key in chain(first, last)]
        return taken

    def changes(self) -> Iterator[RowChange]:
        """One change for each row, in the order of the tables: space, partition, key.

        Nothing may be put in before the last one was taken.
        """
        for place in sorted(self._rows):
            rows = self._rows[place]
            keys = sorted(rows, reverse=True)
            while keys:  # Each is dropped with its row.
                key = keys.pop()
                yield RowChange(*place, key, rows[key])

    def drop_moved(self, moved: Sequence[RowChange]) -> None:
        """Drop the next rows of `changes`, which are in the tables now. O(their number).

        A partition's rows may be a million: none of them is kept until the last one was moved.
        """
        for place, changes in groupby(moved, attrgetter("space", "partition")):
            rows, in_order = self._rows[place], self._in_order.get(place)
            for change in changes:
                del rows[change.key]
                if in_order is not None:
                    in_order.discard(change.key)
            if not rows:
                del self._rows[place]
                self._in_order.pop(place, None)
