"""Progress over restarts, rollbacks, and starts that end before they are confirmed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.errors import Damaged, DiskFull, StorageError
from dynamo_py.storage.engine import ALL_KEYS, EngineStats, KeyRange, RowChange, RowPage, Space
from dynamo_py.storage.replica.store import OnCommit

Rows = dict[bytes, bytes | None]


@dataclass
class CountedStore:
    """Rows of one space, and how many batches have made them."""

    rows: Rows = field(default_factory=dict)
    sequence: int = 0
    refusal: StorageError | None = None
    failure: StorageError | None = None
    is_damaged: bool = False
    hint_bytes: int = 0

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        if self.is_damaged:
            raise Damaged("a row fails its checksum")
        return self.rows.get(key)

    def scan(
        self,
        space: Space,
        partition: int,
        start: bytes,
        limit: int,
        within: KeyRange = ALL_KEYS,
    ) -> RowPage:
        raise NotImplementedError

    def occupied(self, space: Space, among: range) -> list[int]:
        raise NotImplementedError

    def is_empty(self, space: Space) -> bool:
        raise NotImplementedError

    def submit(
        self, changes: Sequence[RowChange], on_commit: OnCommit, *, durable: bool = False
    ) -> None:
        assert durable
        if self.refusal is not None:
            raise self.refusal
        if self.failure is None:
            self.rows |= {change.key: change.value for change in changes}
            self.sequence += 1
        on_commit(self.failure)

    def stats(self) -> EngineStats:
        return EngineStats(0, 0, 0)

    def write(self, batches: int) -> None:
        """Commit batches of other rows."""
        self.sequence += batches

    def copied(self) -> CountedStore:
        return CountedStore(dict(self.rows), self.sequence)


def confirm(progress: OwnProgress, recorded: int) -> list[StorageError | None]:
    committed: list[StorageError | None] = []
    progress.confirm(recorded, committed.append)
    return committed


def test_progress_grows_with_each_batch_and_survives_a_restart():
    store = CountedStore()
    progress = OwnProgress(store)
    assert (progress.opened, progress.now) == (0, 0)
    store.write(5)
    assert (progress.opened, progress.now) == (0, 5)
    assert OwnProgress(store).opened == 5


def test_after_a_rollback_progress_goes_on_above_what_was_recorded():
    store = CountedStore(sequence=100)
    progress = OwnProgress(store)
    progress.mark_unconfirmed()
    assert confirm(progress, 300) == [None]
    assert progress.now > 300
    store.write(7)
    reopened = OwnProgress(store)
    assert reopened.opened == progress.now > 307


def test_a_current_store_goes_on_counting_from_where_it_was():
    store = CountedStore(sequence=100)
    progress = OwnProgress(store)
    progress.mark_unconfirmed()
    confirm(progress, 0)
    assert progress.now == 102, "the two rows themselves"


def test_writes_of_an_unconfirmed_start_do_not_make_an_old_store_look_current():
    store = CountedStore(sequence=100)
    OwnProgress(store).mark_unconfirmed()
    store.write(1000)  # The process ends before any member has answered.
    reopened = OwnProgress(store)
    assert reopened.opened == 100
    reopened.mark_unconfirmed()
    assert store.sequence == 1101, "the mark is stored once"
    confirm(reopened, 300)
    assert OwnProgress(store).opened > 1100


def test_a_mark_that_could_not_be_stored_is_stored_by_the_next_call():
    store = CountedStore(sequence=100)
    progress = OwnProgress(store)
    store.failure = DiskFull("no room")
    progress.mark_unconfirmed()
    store.failure = None
    store.write(1000)
    progress.mark_unconfirmed()
    assert OwnProgress(store).opened == 100


def test_a_store_that_refuses_the_mark_raises():
    store = CountedStore(refusal=DiskFull("no room"))
    with pytest.raises(DiskFull):
        OwnProgress(store).mark_unconfirmed()


def test_nothing_is_confirmed_before_it_is_on_disk():
    store = CountedStore(sequence=100)
    progress = OwnProgress(store)
    progress.mark_unconfirmed()
    store.failure = DiskFull("no room")
    assert confirm(progress, 300) == [store.failure]
    assert progress.now < 300
    store.failure = None
    assert OwnProgress(store).opened == 100
    assert confirm(progress, 300) == [None]
    assert progress.now > 300


@pytest.mark.parametrize("is_damaged", [True, False])
def test_a_store_whose_row_is_damaged_looks_old(is_damaged):
    store = CountedStore({b"progress": b"garbage"}, 100, is_damaged=is_damaged)
    progress = OwnProgress(store)
    assert progress.opened == 0
    store.is_damaged = False
    confirm(progress, 300)
    assert OwnProgress(store).opened > 300


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 20)), max_size=12))
def test_every_copy_but_the_newest_is_older_than_the_last_report(steps):
    """However often the store is copied, and rolled back to one of its copies."""
    store = CountedStore()
    copies = []
    for which, batches in steps:
        progress = OwnProgress(store)
        progress.mark_unconfirmed()
        confirm(progress, recorded := 0 if not copies else copies[-1][1])
        assert progress.now > recorded
        store.write(batches)
        copies.append((store.copied(), progress.now))
        store.write(1)
        copies.append((store.copied(), progress.now))
        reported = progress.now
        for copy, _ in copies[:-1]:
            assert OwnProgress(copy.copied()).opened < reported
        store = copies[-1 - min(which, len(copies) - 1)][0].copied()
