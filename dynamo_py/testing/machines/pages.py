"""A simulated engine that reacts to damaged pages and keys like `LoggedEngine`, and has a scrub.

The `RowFile` records three kinds of damage: ``zeroed`` rows are in malformed pages, ``misplaced``
rows have damaged keys, and ``outdated`` parts have lost writes. A *part* is one partition of one
space.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

from dynamo_py.storage.engine import (
    ALL_KEYS,
    DamagedStore,
    Durability,
    KeyRange,
    RowChange,
    RowPage,
    Space,
)
from dynamo_py.storage.engines.scrub import WHOLE, Integrity, PartState, StorePart
from dynamo_py.testing.machines.disk import DiskFiles, RowFile
from dynamo_py.testing.machines.engine import SimulatedEngine


class PagedEngine(SimulatedEngine):
    """A `SimulatedEngine` that observes the page damage in its `RowFile`."""

    def __init__(
        self, files: DiskFiles, path: Path, durability: Durability, opens_malformed: bool
    ) -> None:
        super().__init__(files, path, durability)
        self.scrub = SimulatedScrub(self._file, files)
        # ``opens_malformed`` asks the engine to open the file despite malformed pages.
        if self._file.zeroed and not opens_malformed:
            raise self._malformed()

    def _malformed(self) -> DamagedStore:
        return DamagedStore(f"{self._path} is damaged: a page is malformed")

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        if (space, partition, key) in self._file.zeroed:
            raise self._malformed()
        return super().get(space, partition, key)

    def scan(
        self, space: Space, partition: int, start: bytes, limit: int, within: KeyRange = ALL_KEYS
    ) -> RowPage:
        """Return a page of rows, and report the misplaced rows in its range as damaged keys.

        Raises `DamagedStore` if the scan meets a malformed page.
        """
        page = super().scan(space, partition, start, limit, within)
        if any((space, partition, key) in self._file.zeroed for key in page.damaged_keys):
            raise self._malformed()
        scanned = within.after(start).until(page.next_start)
        damaged_keys = (
            key + b"?"  # The damage has changed the key.
            for row_space, row_partition, key in self._file.misplaced
            if row_space == space and row_partition == partition
        )
        misplaced = sorted(key for key in damaged_keys if key in scanned)
        return RowPage(page.rows, (*page.damaged_keys, *misplaced), page.next_start)

    def occupied(self, space: Space) -> set[int]:
        misplaced = {address[1] for address in self._file.misplaced if address[0] == space}
        return super().occupied(space) | misplaced

    def apply(self, batch: Sequence[RowChange]) -> None:
        # The real engine fails a little later, in the checkpoint.
        if any((row.space, row.partition, row.key) in self._file.zeroed for row in batch):
            raise self._malformed()
        super().apply(batch)


class SimulatedScrub:
    """A `PartScrub` that looks its verdicts up in the file, and finishes each part in one step."""

    rows_read = size_in_rows = 0

    def __init__(self, file: RowFile, files: DiskFiles) -> None:
        self._file, self._files = file, files
        self.parts_scrubbed = 0

    def _verdicts(self) -> dict[tuple[int, int], Integrity]:
        """Return the verdict on each damaged part. Later kinds of damage override earlier ones."""
        verdicts: dict[tuple[int, int], Integrity] = {}
        for space, partition, _ in self._file.misplaced:
            verdicts[space, partition] = Integrity.BAD_ROWS
        for part in self._file.outdated:
            verdicts[part] = Integrity.DIFFERS
        for space, partition, _ in self._file.zeroed:
            verdicts[space, partition] = Integrity.MALFORMED
            # `WHOLE` stands for the store as a whole.
            verdicts[WHOLE] = Integrity.MALFORMED
        return verdicts

    def states(self) -> dict[StorePart, PartState]:
        """Return the row count of each part. All parts appear as intact and never scrubbed."""
        rows = Counter[tuple[int, int]](address[:2] for address in self._file.synced)
        parts = sorted({WHOLE, *rows, *self._verdicts()})
        return {
            StorePart(*part): PartState(rows[part], scrubbed_ms=0, verdict=Integrity.INTACT)
            for part in parts
        }

    def step(self, parts: Iterable[StorePart], rows: int) -> list[Integrity]:
        verdicts = self._verdicts()
        found = [verdicts.get(part, Integrity.INTACT) for part in parts]
        self.parts_scrubbed += len(found)
        return found

    def is_well_formed(self) -> bool:
        return not self._file.zeroed

    def has_lost_writes(self) -> bool:
        return WHOLE in self._file.outdated

    def accept(self, part: StorePart) -> None:
        if not self._files.has_ended:
            self._file.outdated -= {part}

    def abandon(self) -> None:
        """Do nothing, because no part is ever half finished."""

    def distrust_misses(self, partitions: Iterable[int]) -> None:
        """Do nothing, because a lookup of a damaged key always fails here."""

    def set_only_replica(self, *, is_only: bool) -> None:
        """Do nothing, for the same reason."""

    def record(self, verdicts: Sequence[tuple[StorePart, Integrity]], now_ms: int) -> None:
        """Do nothing, because every start scrubs the whole simulated store."""
