"""Ordinary records whose write ids have lanes: a superseded write never comes back."""

from __future__ import annotations

import random
from itertools import permutations

import pytest
from msgspec.structs import replace

from dynamo_py.causality import EMPTY, NOTHING_SEEN, Context, Dot, Record, Sibling, siblings
from dynamo_py.causality.attempts import (
    ATTEMPTS_MAX,
    has_lane,
    repeated_in,
    write_ids_of,
    youngest,
)
from dynamo_py.causality.write_ids import MARKER
from dynamo_py.storage.replica.tombstones.collection_candidates import UNNEEDED_MAX, trimmed


def merge_of_release_03(one: Record, other: Record) -> Record:
    """That release treats the entries of ``retired`` as plain ids, and never drops one."""
    both = {*one.siblings, *other.siblings}
    gone = {
        each
        for each in both
        for side in (one, other)
        if side.vector.covers(each.dot) and each not in side.siblings
    }
    attempts, retired = {*one.superseded, *other.superseded}, {*one.retired, *other.retired}
    gone_ids = write_ids_of(attempts) | retired | {each.write_id for each in gone}
    gone = {each for each in both if each.write_id in gone_ids}
    attempts |= {each.attempt for each in gone}
    retired |= {*repeated_in(attempts), *(each.write_id for each in gone if each.retried)}
    kept = tuple(sorted(both - gone, key=lambda each: each.dot))
    return Record(one.vector.merge(other.vector), kept, tuple(sorted(retired)), youngest(attempts))


class Replicas:
    """The copies of one key."""

    def __init__(self, count: int = 3) -> None:
        self.records = [EMPTY] * count
        self.time = 1000
        self._counters = [0] * count
        self._sequence = 0

    def new_id(self, lane: int) -> bytes:
        self._sequence += 1
        return MARKER + lane.to_bytes(5, "big") + self._sequence.to_bytes(3, "big") + b"random"

    def put(self, at: int, write_id: bytes, context: Context, *, retried=False, skew=0) -> None:
        held = self.records[at]
        if held.has_write(write_id):
            return
        self.time += 1
        self._counters[at] += 1
        timestamp = max(self.time + skew, held.timestamp() + 1, context.timestamp + 1)
        sibling = Sibling(Dot(at + 1, 1, self._counters[at]), b"v", timestamp, write_id, retried)
        self.records[at] = held.update(context, sibling)
        self.records[at]._check()

    def overwrite(self, at: int, lane: int) -> None:
        self.put(at, self.new_id(lane), self.records[at].context())

    def converge(self, merges) -> Record:
        """Exchange records until nothing changes. ``merges`` has the rule of each replica."""
        for _ in range(6):
            before = list(self.records)
            for to, source in permutations(range(len(self.records)), 2):
                self.records[to] = merges[to](self.records[to], self.records[source])
            if self.records == before:
                assert len(set(before)) == 1, "the replicas stay different"
                return before[0]
        raise AssertionError("the replicas keep changing")


def checked_merge(one: Record, other: Record) -> Record:
    merged = one.merge(other)
    merged._check()
    assert merged == other.merge(one), "not commutative"
    assert merged.merge(replace(merged)) == merged, "not idempotent"
    assert merged.merge(one) == merged == merged.merge(other), "no upper bound"
    return merged


def lanes_in(record: Record) -> int:
    return sum(map(has_lane, record.retired))


@pytest.mark.parametrize("lanes", [1, 3, 40])
@pytest.mark.parametrize("later_writes", [1, ATTEMPTS_MAX, ATTEMPTS_MAX + 1, 60])
@pytest.mark.parametrize("is_retry_hidden", [False, True])
def test_an_attempt_that_surfaces_late_stays_superseded(lanes, later_writes, is_retry_hidden):
    replicas = Replicas()
    write_id = replicas.new_id(999)
    replicas.put(0, write_id, NOTHING_SEEN, retried=not is_retry_hidden)
    replicas.put(2, write_id, NOTHING_SEEN, retried=is_retry_hidden)
    for number in range(later_writes):
        replicas.overwrite(0, number % lanes)
        replicas.records[1] = checked_merge(replicas.records[1], replicas.records[0])
    for record in replicas.records[:2]:
        assert record.has_write(write_id)
        assert checked_merge(record, replicas.records[2]).siblings == record.siblings
        assert lanes_in(record) <= lanes + 1


def random_history(seed: int, merges) -> tuple[Replicas, set[bytes]]:
    """Return the replicas, and the ids of the writes that no client has replaced."""
    rng, replicas = random.Random(seed), Replicas()
    lanes, late, written, replaced = [0, 1, 2, 3], [], set(), set()
    skews = [rng.randrange(-20, 20) for _ in range(3)]
    for step in range(80):
        at, other, draw = rng.choice((0, 0, 1, 1, 2)), rng.randrange(3), rng.random()
        if draw < 0.6:
            read = replicas.records[rng.choice((at, at, other))] if draw < 0.55 else EMPTY
            client = rng.randrange(len(lanes))
            write_id = replicas.new_id(lanes[client])
            written.add(write_id)
            replaced.update(each.write_id for each in read.siblings)
            is_retried = rng.random() < 0.2
            retried = is_retried and rng.random() < 0.5
            replicas.put(at, write_id, read.context(), retried=retried, skew=skews[at])
            if is_retried:
                late.append((write_id, read.context(), not retried))
                lanes[client] = 10 + step
        elif draw < 0.68 and late:
            write_id, context, retried = late.pop(rng.randrange(len(late)))
            replicas.put(at, write_id, context, retried=retried, skew=skews[at])
        else:
            replicas.records[at] = merges[at](replicas.records[at], replicas.records[other])
    return replicas, written - replaced


@pytest.mark.parametrize("seed", range(15))
def test_replicas_converge_on_the_writes_that_no_client_has_replaced(seed: int) -> None:
    merges = [checked_merge] * 3
    replicas, left = random_history(seed, merges)
    assert {each.write_id for each in replicas.converge(merges).siblings} == left


@pytest.mark.parametrize("seed", range(15))
def test_replicas_converge_beside_release_03(seed: int) -> None:
    merges = [Record.merge, merge_of_release_03, (Record.merge, merge_of_release_03)[seed % 2]]
    replicas, left = random_history(seed, merges)
    assert {each.write_id for each in replicas.converge(merges).siblings} >= left


def test_one_lane_needs_no_memory_beyond_the_recent_attempts() -> None:
    replicas = Replicas()
    for _ in range(5 * ATTEMPTS_MAX):
        replicas.overwrite(0, 1)
        replicas.records[1] = replicas.records[1].merge(replicas.records[0])
    assert replicas.records[0].retired == replicas.records[1].retired == ()


@pytest.mark.parametrize("seed", range(10))
def test_the_number_of_lanes_is_bounded(seed: int, monkeypatch) -> None:
    monkeypatch.setattr(siblings, "LANES_MAX", 4)
    merges = [Record.merge] * 3
    replicas, _ = random_history(seed, merges)
    for lane in range(100, 120):
        replicas.overwrite(lane % 2, lane)
        assert lanes_in(replicas.records[lane % 2]) <= 4
    record = replicas.converge(merges)
    assert lanes_in(record) == 4
    assert record.may_have_evicted_lanes()


@pytest.mark.parametrize(("actors", "is_kept"), [(1, False), (UNNEEDED_MAX + 2, True)])
def test_only_a_trim_that_does_not_wait_keeps_the_lanes(actors: int, is_kept: bool) -> None:
    replicas, record = Replicas(actors), EMPTY
    for lane in range(2 * ATTEMPTS_MAX):
        replicas.records[lane % actors] = record
        replicas.overwrite(lane % actors, lane)
        record = replicas.records[lane % actors]
    assert lanes_in(record) == ATTEMPTS_MAX - 1
    assert trimmed(record).retired == (record.retired if is_kept else ())
