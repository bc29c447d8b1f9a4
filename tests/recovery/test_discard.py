"""Discarding removes all records and hints of a store, and nothing else."""

from __future__ import annotations

from collections.abc import Iterable
from types import SimpleNamespace

import pytest

from discards import copies_of, evidence
from dynamo_py.background.recovery.discard import PAGE_ROWS, discard_all
from dynamo_py.background.recovery.last_replica_rules import Kept
from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import RowChange, RowPage, Space
from proposals import NO_PROPOSALS

PARTITIONS = 4


class Rotting:
    """A store some of whose rows fail their checksum."""

    def __init__(self, committer, rotten: Iterable[bytes]) -> None:
        self._committer = committer
        self.rotten = set(rotten)

    def __getattr__(self, name):
        return getattr(self._committer, name)

    def scan(self, *asked, **named) -> RowPage:
        page = self._committer.scan(*asked, **named)
        rows = tuple(row for row in page.rows if row[0] not in self.rotten)
        damaged = tuple(key for key, _ in page.rows if key in self.rotten)
        return RowPage(rows, damaged, page.next_start)


async def fill(home, space: Space, partition: int, keys: Iterable[bytes]) -> None:
    changes = [RowChange(space, partition, key, b"value") for key in keys]
    home.committer.submit(changes, lambda error: None)
    await home.committer.drain()


async def discard(home, kept, store=None, proposals=NO_PROPOSALS, keys=frozenset()) -> int:
    copies = copies_of(home, store)
    return await discard_all(copies, proposals, PARTITIONS, Kept(kept, keys), evidence())


def is_empty(home) -> bool:
    return home.committer.is_empty(Space.RECORDS) and home.committer.is_empty(Space.HINTS)


@pytest.fixture
def home(make_home, autojump_clock):
    return make_home([0, 1, 2, 3])


async def test_records_and_hints_of_all_partitions_are_removed_and_counted(home):
    for partition in range(PARTITIONS):
        await fill(home, Space.RECORDS, partition, [b"a", b"b"])
        await fill(home, Space.HINTS, partition, [b"h"])
    await fill(home, Space.META, 0, [b"row"])
    assert await discard(home, ()) == 3 * PARTITIONS
    assert is_empty(home)
    assert home.committer.engine.get(Space.META, 0, b"row") == b"value"


@pytest.mark.parametrize("more", [-1, 0, 1])
async def test_all_pages_of_a_partition_are_removed_and_committed(home, more):
    keys = [b"%06d" % number for number in range(2 * PAGE_ROWS + more)]
    await fill(home, Space.RECORDS, 1, keys)
    await fill(home, Space.HINTS, 3, keys)
    assert await discard(home, ()) == 2 * len(keys)
    assert is_empty(home)
    assert home.committer.statistics().pending_changes == 0


async def test_damaged_rows_are_removed_as_well(home):
    keys = [b"%06d" % number for number in range(PAGE_ROWS + 10)]
    await fill(home, Space.RECORDS, 0, keys)
    await fill(home, Space.HINTS, 0, keys[:5])
    store = Rotting(home.committer, [keys[0], keys[3], keys[-1]])
    assert await discard(home, (), store) == len(keys) + 5
    assert is_empty(home)


async def test_pending_rows_are_removed_as_well(home):
    home.committer.submit([RowChange(Space.RECORDS, 2, b"k", b"v")], lambda error: None)
    assert await discard(home, ()) == 1
    assert is_empty(home)
    assert home.committer.get(Space.RECORDS, 2, b"k") is None


async def test_records_of_kept_partitions_stay_and_their_hints_do_not(home):
    await fill(home, Space.RECORDS, 1, [b"a"])
    await fill(home, Space.RECORDS, 2, [b"a"])
    await fill(home, Space.HINTS, 2, [b"h"])
    assert await discard(home, [2]) == 2
    assert home.committer.get(Space.RECORDS, 1, b"a") is None
    assert home.committer.get(Space.RECORDS, 2, b"a") == b"value"
    assert home.committer.is_empty(Space.HINTS)


async def test_the_next_call_removes_what_a_refusing_store_has_kept(home):
    keys = [b"%06d" % number for number in range(PAGE_ROWS + 1)]
    await fill(home, Space.RECORDS, 0, keys)
    committer = home.committer
    committer.disk.refuse(StorageError("no room"))
    with pytest.raises(StorageError):
        await discard(home, ())
    committer.disk.refusal = None
    assert await discard(home, ()) == len(keys)
    assert is_empty(home)


async def test_a_kept_key_retains_its_record_but_not_its_hints(home):
    keys = [b"%04d" % number for number in range(2 * PAGE_ROWS)]
    await fill(home, Space.RECORDS, 1, keys)
    await fill(home, Space.HINTS, 1, keys[:1])
    assert await discard(home, (), keys=set(keys[:-1])) == 2
    assert [key for key, _ in home.committer.scan(Space.RECORDS, 1, keys[-3], 9).rows] == [keys[-2]]


async def test_the_last_replica_keeps_its_proposals(home):
    dropped = set()
    proposals = SimpleNamespace(partitions_in_use=lambda: [1, 2], drop=dropped.add)
    await discard(home, [1], proposals=proposals)
    assert dropped == {2}


async def test_only_proposals_are_discarded_without_asking_the_holders(home):
    dropped = set()
    proposals = SimpleNamespace(partitions_in_use=lambda: [2], drop=dropped.add)
    arguments = (copies_of(home), proposals, PARTITIONS, Kept(), evidence(partitions=()))
    await discard_all(*arguments)
    assert dropped == {2}
    await fill(home, Space.RECORDS, 1, [b"a"])
    with pytest.raises(AssertionError, match="D4: records are never discarded without asking"):
        await discard_all(*arguments)
    assert home.committer.get(Space.RECORDS, 1, b"a") == b"value"
