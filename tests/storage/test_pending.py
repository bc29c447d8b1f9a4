"""Pending changes: their batches, and reads through them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.errors import StorageError
from dynamo_py.storage import pending as pending_module
from dynamo_py.storage.engine import ABOVE_ALL, ALL_KEYS, KeyRange, RowChange, RowPage, Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.engines.memtable import Memtable
from dynamo_py.storage.overlay import cut, overlaid
from dynamo_py.storage.pending import PendingChanges


def ignore(error: StorageError | None) -> None:
    pass


def put(key: bytes, value: bytes, partition: int = 1) -> RowChange:
    return RowChange(Space.RECORDS, partition, key, value)


def remove(key: bytes, partition: int = 1) -> RowChange:
    return RowChange(Space.RECORDS, partition, key, None)


def pending_of(*submissions: list[RowChange]) -> PendingChanges:
    pending = PendingChanges()
    for changes in submissions:
        pending.add(changes, ignore, durable=False)
    return pending


def test_submissions_share_a_batch_until_it_is_taken():
    pending = pending_of([put(b"a", b"1")], [put(b"b", b"2")])
    first = pending.take()
    assert len(first.callbacks) == 2
    pending.add([put(b"a", b"3")], ignore, durable=True)
    pending._check()
    assert not first.is_durable
    pending.drop(first)
    second = pending.take()
    assert [change.value for change in second.changes.values()] == [b"3"]
    assert second.is_durable


def test_the_newest_change_of_a_row_is_found_while_an_older_one_is_in_flight():
    pending = pending_of([put(b"a", b"1")])
    batch = pending.take()
    pending.add([remove(b"a")], ignore, durable=False)
    assert pending.find((Space.RECORDS, 1, b"a")) == remove(b"a")
    pending.drop(batch)
    assert pending.find((Space.RECORDS, 1, b"a")) == remove(b"a")
    assert pending.find((Space.HINTS, 1, b"a")) is None


def test_a_full_batch_takes_no_more_submissions_and_none_is_split(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pending_module, "BATCH_CHANGES_MAX", 3)
    pending = pending_of(
        [put(b"a", b"")],
        [put(b"%d" % number, b"") for number in range(5)],
        [put(b"z", b"")],
    )
    first = pending.take()
    assert len(first.changes) == 6
    pending.drop(first)
    assert len(pending.take().changes) == 1


def test_a_batch_is_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pending_module, "BATCH_BYTES_MAX", 1000)
    pending = pending_of([put(b"a", bytes(1000))], [put(b"b", b"")])
    assert len(pending.take().changes) == 1
    assert pending.changes_count() == 2


def test_the_size_is_zero_once_all_batches_are_dropped():
    pending = pending_of([put(b"a", b"1")], [put(b"a", b"2")])
    assert pending.size_bytes > 0
    pending.drop(pending.take())
    assert pending.size_bytes == 0
    pending.add([put(b"a", b"1")], ignore, durable=False)
    assert len(pending.drop_all()) == 1
    assert pending.size_bytes == 0
    assert not pending
    pending._check()


def test_a_put_over_a_damaged_row_hides_the_damage():
    page = RowPage((), (b"a", b"b"), None)
    pending = pending_of([put(b"a", b"new")])
    newer = pending.among(Space.RECORDS, 1, ALL_KEYS)
    assert overlaid(page, newer, ALL_KEYS) == RowPage(((b"a", b"new"),), (b"b",))


def test_cut_moves_the_start_of_the_next_page():
    page = RowPage(((b"a", b""), (b"c", b"")), (b"b", b"d"), None)
    assert cut(page, 4) == page
    assert cut(page, 3) == RowPage(((b"a", b""), (b"c", b"")), (b"b",), b"c")
    assert cut(page, 2) == RowPage(((b"a", b""),), (b"b",), b"b")
    assert cut(page, 1) == RowPage(((b"a", b""),), (), b"a")


keys = st.sampled_from([b"a", b"b", b"c", b"d", b"e", b"f"])


ranges = st.builds(KeyRange, keys | st.just(b""), keys | st.just(ABOVE_ALL), st.booleans())


def each_page(read: Callable[[bytes], RowPage], within: KeyRange) -> Iterator[RowPage]:
    """The pages of a range, each of which goes further."""
    start: bytes | None = b""
    while start is not None:
        page = read(start)
        yield page
        last, start = start, page.next_start
        assert start is None or start in within.after(last)


def in_range(rows: Mapping[bytes, bytes | None], within: KeyRange) -> list[tuple[bytes, bytes]]:
    kept = [(key, value) for key, value in rows.items() if value is not None and key in within]
    return sorted(kept, reverse=within.is_reversed)


@pytest.mark.slow
@given(
    older=st.dictionaries(keys, st.binary(max_size=2)),
    batches=st.lists(st.dictionaries(keys, st.none() | st.binary(max_size=2)), max_size=4),
    within=ranges,
    limit=st.integers(1, 7),
)
def test_a_memtable_over_an_engine_reads_as_one(older, batches, within, limit):
    engine, memtable, all_rows = MemoryEngine(), Memtable(), dict(older)
    engine.apply([put(key, value) for key, value in older.items()])

    def read(start: bytes) -> RowPage:
        left = within.after(start)
        page = engine.scan(Space.RECORDS, 1, start, limit, within)
        page = overlaid(page, memtable.next_rows(Space.RECORDS, 1, left, limit), left)
        assert len(page.rows) <= 2 * limit
        return cut(page, limit, within)

    for batch in [{}, *batches]:  # Each scan sees what came in since the last one.
        memtable.put([RowChange(Space.RECORDS, 1, key, value) for key, value in batch.items()])
        all_rows |= batch
        pages = list(each_page(read, within))
        assert all(len(page.rows) <= limit for page in pages)
        assert [row for page in pages for row in page.rows] == in_range(all_rows, within)


changes = st.builds(
    RowChange,
    st.sampled_from([Space.RECORDS, Space.HINTS]),
    st.integers(0, 1),
    keys,
    st.none() | st.binary(max_size=2),
)
submissions = st.lists(st.lists(changes, max_size=4), max_size=6)


@pytest.mark.slow
@given(committed=submissions, in_flight=submissions, waiting=submissions, limit=st.integers(1, 7))
def test_reads_through_the_overlay_are_those_of_an_engine_with_all_applied(
    committed: list[list[RowChange]],
    in_flight: list[list[RowChange]],
    waiting: list[list[RowChange]],
    limit: int,
):
    engine, expected = MemoryEngine(), MemoryEngine()
    for batch in committed:
        engine.apply(batch)
    for batch in [*committed, *in_flight, *waiting]:
        expected.apply(batch)
    pending = pending_of(*in_flight)
    if pending:
        pending.take()
    for batch in waiting:
        pending.add(batch, ignore, durable=False)
    pending._check()

    for space in (Space.RECORDS, Space.HINTS):
        for partition in (0, 1):
            wanted = expected.scan(space, partition, b"", 100).rows
            assert all_rows(engine, pending, space, partition, limit) == wanted
            for key, value in wanted:
                change = pending.find((space, partition, key))
                found = engine.get(space, partition, key) if change is None else change.value
                assert found == value


def all_rows(
    engine: MemoryEngine, pending: PendingChanges, space: Space, partition: int, limit: int
) -> tuple[tuple[bytes, bytes], ...]:
    def read(start: bytes) -> RowPage:
        left = ALL_KEYS.after(start)
        stored = engine.scan(space, partition, start, limit)
        page = cut(overlaid(stored, pending.among(space, partition, left), left), limit)
        assert len(page.rows) <= limit
        return page

    return tuple(row for page in each_page(read, ALL_KEYS) for row in page.rows)
