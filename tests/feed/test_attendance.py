"""The witnesses in a cursor, compared with a model that remembers every read."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from dynamo_py.client.changes.cursors import CursorCodec
from dynamo_py.config import PARTITIONS_MAX
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.feed.attendance import (
    ATTENDANCE_ENTRIES_MAX,
    decode_attendance,
    encode_attendance,
)
from dynamo_py.requests.feed.sweep import LogState, Sweep, Verdict, promised_by, started, verdict_of
from dynamo_py.wire.bitmaps import bitmap_of
from dynamo_py.wire.client.changes import Backlog, FeedPosition, SweepOffset

NODES = [bytes([k]) * 16 for k in range(5)]
PARTITIONS = range(5)
HALVES = 2 * len(PARTITIONS)


class ModelledReader:
    """Reads random pages of partitions with two keys each, and may stop within a page."""

    def __init__(self, seed, replicas, uses_marks):
        self.random = Random(seed)
        self.primaries = [set(self.random.sample(NODES, replicas)) for _ in PARTITIONS]
        self.accounted = () if uses_marks else NODES
        self.position, self.half = started(10, PARTITIONS), 0
        self.holders = {}
        """The nodes of each read of a partition, since the start of its last complete sweep."""
        self.times = {}

    def read_page(self):
        asked, random = self.position, self.random
        sweep = Sweep(asked._replace(until=asked.until or asked.since + 10))
        silent = set(random.sample(NODES, random.choice([0, 0, 1, 1, 2, 3])))
        stop = random.randint(self.half + 1, HALVES)
        reads = self._record(sweep, range(self.half // 2, (stop + 1) // 2), silent)
        shown = [half for half in range(self.half, stop) if half // 2 in reads]
        if shown and random.random() < 0.3:
            stop = random.choice(shown) + 1
        elif stop // 2 not in reads:
            stop += stop % 2
        for half in shown:
            if half < stop:
                earlier = self.holders.get(half // 2, [])
                kept = earlier[-1:] if half % 2 else earlier
                self.holders[half // 2] = [*kept, self.primaries[half // 2] - silent]
                self.times[half // 2] = sweep.position.until
        self.half = stop % HALVES
        offset = SweepOffset(stop // 2, key=b"k" * (stop % 2))
        self.position = sweep.position_at(offset if self.half else None)

    def _record(self, sweep, visited, silent):
        reads = {}
        for node in silent:
            sweep.skip_node(node)
            sweep.keep_promise(node, promised_by(node, self.position))
        for partition in visited:
            primaries = self.primaries[partition]
            answered, needed = primaries - silent, majority(len(primaries))
            if len(answered) < needed or self.random.random() < 0.1:
                sweep.defer(partition, sorted(answered), self.accounted)
            else:
                sweep.record_read(partition, primaries & silent)
                reads[partition] = None if needed == len(primaries) else answered
        sweep.record_attendance(range(visited.stop), reads)
        return reads

    def loses_state(self, partition, survivor):
        return any(survivor not in nodes for nodes in self.holders.get(partition, ()))


def expires(sweep, partition, survivor):
    states = [LogState.COMPLETE, LogState.LATE, LogState.LATE]
    has_witness = sweep.has_witness(partition, [survivor])
    return verdict_of(states, is_strict=False, has_witness=has_witness) is Verdict.EXPIRED


@pytest.mark.parametrize("uses_marks", [False, True])
@pytest.mark.parametrize("replicas", [1, 2, 3, 5])
def test_a_cursor_expires_if_and_only_if_the_last_log_lacks_a_seen_state(replicas, uses_marks):
    for seed in range(40):
        reader = ModelledReader(seed, replicas, uses_marks)
        for _ in range(25):
            reader.read_page()
            sweep = Sweep(reader.position)
            sweep._check()
            for partition in PARTITIONS[reader.half // 2 :]:
                # A rollback is found by comparing this time with the witnesses' downtimes.
                assert sweep.last_read_of(partition) == reader.times.get(partition, 0), seed
                is_marked = partition in sweep.unwitnessed
                for node in reader.primaries[partition]:
                    is_lost = reader.loses_state(partition, node)
                    if is_lost or replicas <= 2 or not is_marked:
                        assert expires(sweep, partition, node) == is_lost, seed


def test_a_node_that_stays_down_adds_no_attendance():
    backlog = Backlog(nodes=((NODES[0], 10),), promises=((NODES[0], 10),))
    sweep = Sweep(FeedPosition(20, 30, backlog=backlog))
    sweep.skip_node(NODES[0])
    sweep.keep_promise(NODES[0], 10)
    sweep.record_attendance(PARTITIONS, dict.fromkeys(PARTITIONS, NODES[1:3]))
    assert sweep.position_at(None).backlog == backlog


@pytest.mark.parametrize("partitions", [0, 1, 53, 54, 55, 256, 4096])
def test_attendance_fits_into_the_promises_of_release_0_4(partitions):
    attendance = {node: Random(node).getrandbits(partitions) for node in NODES}
    attendance[NODES[0]] = 2**partitions - 1
    entries = encode_attendance(attendance)
    assert len(entries) <= ATTENDANCE_ENTRIES_MAX
    packed = msgspec.msgpack.encode(Backlog(promises=(*entries, *((node, 7) for node in NODES))))
    promises = msgspec.msgpack.decode(packed, type=Backlog).promises
    fitting = NODES[:2] if partitions == 4096 else NODES
    assert decode_attendance(promises) == {node: attendance[node] for node in fitting}


def test_a_cursor_of_the_largest_ring_fits_into_a_header():
    codec, random = CursorCodec("ab" * 16, b"b\0"), Random(1)
    first = started(10, range(PARTITIONS_MAX))
    assert len(codec.encode(first)) < 200
    attendance = {NODES[0]: bitmap_of(range(5, PARTITIONS_MAX)), NODES[1]: 1 << 14_000}
    promises = (*encode_attendance(attendance), (NODES[0], 0), (NODES[1], 0))
    assert decode_attendance(promises) == attendance
    waiting = random.randbytes(PARTITIONS_MAX // 8)
    backlog = Backlog((), ((5, waiting),), waiting, promises, waiting, ((6, waiting),))
    in_outage = FeedPosition(10, 20, SweepOffset(7), backlog, backlog)
    assert len(codec.encode(in_outage)) < 4000
    assert all(codec.decode(codec.encode(each)) == each for each in (first, in_outage))
    assert codec.encode(started(10, range(4096))).startswith("c1"), "release 0.4 must read it"
