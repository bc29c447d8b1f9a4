"""The reads of a snapshot report each result that differs from the others."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from dynamo_py.errors import SnapshotLost
from dynamo_py.testing.workloads.snapshot_reads import SnapshotReads
from dynamo_py.testing.workloads.workload import Client

KEYS = ("a", "b", "c")
STATE = {"a": 1, "b": 2}


def fetched(key, value):
    return SimpleNamespace(key=key, one=lambda: value)


class View:
    """A view whose gets show `STATE`, and whose scans and counts may differ from it."""

    def __init__(self, scanned, counted):
        self._scanned, self._counted = scanned, counted

    async def get(self, key, **_):
        return fetched(key, STATE.get(key))

    async def get_many(self, keys, **_):
        return {key: await self.get(key) for key in keys}

    async def scan(self, **_):
        for each in self._scanned:
            if isinstance(each, SnapshotLost):
                raise each
            yield fetched(*each)

    async def count(self, **_):
        return self._counted


def read_often(reads):
    async def main():
        for _ in range(20):
            await reads.read(KEYS)

    trio.run(main, clock=MockClock(autojump_threshold=0))


def reads_of(view):
    return SnapshotReads(Client("c1", None, Random(1), trio.current_time), view, KEYS)


@pytest.mark.parametrize(
    ("scanned", "counted", "expected"),
    [
        ([("a", 1), ("b", 2)], 2, set()),
        ([("a", 1), ("b", 3)], 2, {"unrepeatable read"}),
        ([("a", 1)], 2, {"unrepeatable read", "wrong count"}),
        ([("a", 1), ("b", 2), ("b", 2)], 2, {"wrong count"}),
        ([("a", 1), ("b", 2)], 3, {"wrong count"}),
    ],
)
def test_gets_scans_and_counts_must_agree(scanned, counted, expected):
    reads = reads_of(View(scanned, counted))
    read_often(reads)
    assert {line.partition(":")[0] for line in reads.contradictions()} == expected


def test_a_scan_of_a_lost_snapshot_counts_only_for_the_keys_that_it_has_returned():
    reads = reads_of(View([("d", 4), SnapshotLost("lost")], 2))
    with pytest.raises(SnapshotLost):
        read_often(reads)
    assert reads.seen["d"] == 4
    assert reads.seen.get("a", 1) == 1
