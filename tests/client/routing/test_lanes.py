"""The write ids that a client issues."""

from __future__ import annotations

import random
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from dynamo_py.causality.attempts import attempt_of, has_lane
from dynamo_py.causality.write_ids import (
    CHANGE,
    LANE_BYTES,
    STRONG_SEQUENCE_BYTES,
    TICKS_PER_MS,
    strong_sequence_of,
)
from dynamo_py.client.routing import lanes as lanes_module
from dynamo_py.client.routing.lanes import Lanes

NOW_MS = 1_700_000_000_000


class Clock:
    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def lanes(clock: Clock) -> Lanes:
    rng = random.Random(1)
    lanes = Lanes(lambda: rng.randbytes(16), clock)
    lanes.observe_time(NOW_MS)
    return lanes


@pytest.fixture(params=["ordinary", "strong"])
def next_id(request, lanes: Lanes):
    if request.param == "strong":
        return lambda lane: lanes.next_strong_id(lane, b"key")
    return lambda lane: lanes.next_id(lane, is_change=False)


@pytest.fixture
def write(lanes: Lanes, next_id):
    """Take one write from its start to its end, and return its id."""

    def write(key: bytes = b"key", *, is_reusable: bool = True) -> bytes:
        lane = lanes.enter(key)
        write_id = next_id(lane)
        lanes.leave(lane, key, is_reusable=is_reusable)
        return write_id

    return write


def names(*write_ids: bytes) -> set[bytes]:
    return {write_id[:LANE_BYTES] for write_id in write_ids}


def test_consecutive_writes_share_a_lane_and_their_ids_rise(write) -> None:
    ids = [write(b"key %d" % (number % 3)) for number in range(600)]
    assert ids == sorted(set(ids))
    assert len(names(*ids)) == 1
    assert all(has_lane(attempt_of(0, write_id)) for write_id in ids)


def test_only_concurrent_writes_of_one_key_need_further_lanes(lanes, next_id, write) -> None:
    entered = [lanes.enter(b"key") for _ in range(3)]
    ids = [next_id(lane) for lane in entered]
    assert len(names(*ids)) == 3
    assert names(write(b"other")) == names(ids[0])
    lanes.leave(entered[1], b"key", is_reusable=True)
    assert names(write()) == names(ids[1])


def test_an_abandoned_lane_is_not_continued_for_any_key(lanes, next_id, write) -> None:
    other = lanes.enter(b"other")
    abandoned = names(next_id(other), write(is_reusable=False))
    lanes.leave(other, b"other", is_reusable=True)
    assert abandoned.isdisjoint(names(write(), write(b"other")))


def test_threads_never_share_a_lane_for_one_key(lanes, next_id) -> None:
    in_flight, last, abandoned = {}, {}, set()

    def work(seed: int) -> list[bytes]:
        rng, ids = random.Random(seed), []
        for _ in range(500):
            key, is_reusable = rng.choice((b"a", b"b")), rng.random() < 0.9
            lane = lanes.enter(key)
            ids.append(write_id := next_id(lane))
            slot = key, write_id[:LANE_BYTES]
            assert in_flight.setdefault(slot, write_id) == write_id
            assert slot not in abandoned
            assert last.get(slot, b"") < write_id
            last[slot] = write_id
            if not is_reusable:
                abandoned.add(slot)
            del in_flight[slot]
            lanes.leave(lane, key, is_reusable=is_reusable)
        return ids

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            ids = [each for found in pool.map(work, range(4)) for each in found]
    finally:
        sys.setswitchinterval(interval_s)
    assert len(set(ids)) == len(ids)


def test_a_forked_process_takes_new_lanes(lanes, write, monkeypatch) -> None:
    in_parent, unfinished = write(), lanes.enter(b"other")
    monkeypatch.setattr(lanes_module, "process_id", lambda: -1)
    assert names(write()) != names(in_parent)
    lanes.leave(unfinished, b"other", is_reusable=True)
    assert names(write(b"other")) != names(in_parent)


def test_a_lane_ends_before_its_sequence_overflows(monkeypatch) -> None:
    drawn = (bytes([number]) * LANE_BYTES + bytes(9) for number in range(9))
    monkeypatch.setattr(lanes_module, "_SEQUENCE_MAX", 2)
    lanes = Lanes(lambda: next(drawn), float)
    lane = lanes.enter(b"key")
    ids = [lanes.next_id(lane, is_change=False) for _ in range(4)]
    assert len(names(*ids[:3])) == 1
    assert len(names(*ids)) == 2


def test_only_the_id_of_a_change_says_so(lanes) -> None:
    lane = lanes.enter(b"key")
    ids = [lanes.next_id(lane, is_change=is_change) for is_change in (False, True, False)]
    assert [write_id.endswith(CHANGE) for write_id in ids] == [False, True, False]
    assert ids == sorted(ids)


def test_strong_sequences_follow_the_cluster_and_never_go_back(lanes, clock) -> None:
    lane = lanes.enter(b"key")
    clock.now_s += 2
    lanes.observe_time(0)
    first = lanes.next_strong_id(lane, b"key")
    assert strong_sequence_of(first) == (NOW_MS + 2000) * TICKS_PER_MS
    lanes.observe_time(NOW_MS + 1500)
    assert strong_sequence_of(lanes.next_strong_id(lane, b"key")) == strong_sequence_of(first) + 1
    lanes.observe_time(NOW_MS - 60_000)
    renewed = lanes.next_strong_id(lane, b"key")
    assert strong_sequence_of(renewed) == (NOW_MS - 60_000) * TICKS_PER_MS
    assert names(renewed) != names(first)


def test_each_key_keeps_the_clock_of_its_coordinator_and_each_clock_its_lane(lanes, clock) -> None:
    lane, skews_ms, ids = lanes.enter(b"key"), {b"fast": 8000, b"slow": -8000}, []
    for key, skew_ms in skews_ms.items():
        lanes.observe_coordinator(key, NOW_MS + skew_ms)
    for second in range(1, 30):
        clock.now_s += 1
        for key, skew_ms in skews_ms.items():
            ids.append(lanes.next_strong_id(lane, key))
            assert strong_sequence_of(ids[-1]) == (NOW_MS + skew_ms + 1000 * second) * TICKS_PER_MS
    assert len(names(*ids)) == 2


def test_the_oldest_clocks_and_keys_are_forgotten(lanes, monkeypatch) -> None:
    monkeypatch.setattr(lanes_module, "CLOCKED_KEYS_MAX", 2)
    monkeypatch.setattr(lanes_module, "CLOCKS_MAX", 2)
    lane, ids = lanes.enter(b"key"), []
    for number, key in enumerate((b"a", b"b", b"c")):
        lanes.observe_coordinator(key, NOW_MS + 5000 * number)
        ids.append(lanes.next_strong_id(lane, key))
    assert names(lanes.next_strong_id(lane, b"a")) == names(ids[2])
    lanes.observe_time(NOW_MS)
    assert names(lanes.next_strong_id(lane, b"a")).isdisjoint(names(*ids))


def test_a_lane_ends_before_its_strong_sequence_runs_too_far_ahead(lanes, monkeypatch) -> None:
    monkeypatch.setattr(lanes_module, "LEAD_S_MAX", 0.001)
    lane = lanes.enter(b"key")
    ids = {lanes.next_strong_id(lane, b"key") for _ in range(100)}
    assert len(ids) == 100
    assert max(map(strong_sequence_of, ids)) <= (NOW_MS + 2) * TICKS_PER_MS


@pytest.mark.parametrize("now_ms", [0, 256**STRONG_SEQUENCE_BYTES])
def test_without_a_usable_time_a_strong_id_has_no_lane(now_ms: int) -> None:
    lanes = Lanes(lambda: b"r" * 16, float)
    lanes.observe_time(now_ms)
    assert lanes.next_strong_id(lanes.enter(b"key"), b"key") == b"r" * 16


def test_no_lane_outlives_a_reconnection(lanes, write) -> None:
    lanes.on_connected("n1")
    idle, busy = lanes.take_whole(), lanes.take_whole()
    before = [write(), *(lanes.next_strong_id(lane, b"key") for lane in (idle, busy))]
    lanes.give_back(idle)
    lanes.on_lost("n1")
    lanes.on_connected("n1")
    lanes.give_back(busy)
    after = [write(), *(lanes.next_strong_id(lanes.take_whole(), b"key") for _ in range(2))]
    assert names(*before).isdisjoint(names(*after))


def test_a_growing_pool_ends_lanes_only_after_a_long_pause(clock) -> None:
    rng = random.Random(0)
    lanes = Lanes(lambda: rng.randbytes(16), clock, lambda: NOW_MS + int(1000 * clock()))
    lanes.observe_time(NOW_MS)
    lane = lanes.enter(b"key")

    def names_after(pause_s: float) -> set[bytes]:
        clock.now_s += pause_s
        lanes.on_connected("n1")
        return names(lanes.next_id(lane, is_change=True), lanes.next_strong_id(lane, b"key"))

    first = names_after(0)
    assert all(names_after(5) == first for _ in range(20))
    assert names_after(60).isdisjoint(first)


@pytest.mark.parametrize(("monotonic_s", "pause_ms"), [(0, 100), (0, 60_000), (60, 60_000)])
def test_restored_copies_take_different_ids_before_they_connect(monotonic_s, pause_ms) -> None:
    def first_ids(copy: int) -> tuple[bytes, bytes]:
        rng, clock, wall_ms = random.Random(0), Clock(), NOW_MS
        lanes = Lanes(lambda: rng.randbytes(16), clock, lambda: wall_ms)
        lanes.observe_time(NOW_MS)
        lane = lanes.enter(b"key")
        lanes.next_id(lane, is_change=False)
        lanes.next_strong_id(lane, b"key")
        rng.seed(copy)
        clock.now_s += monotonic_s
        wall_ms += pause_ms
        return lanes.next_id(lane, is_change=False), lanes.next_strong_id(lane, b"key")

    assert len({*first_ids(1), *first_ids(2)}) == 4


def test_copies_of_an_old_image_share_no_lane_even_if_the_monotonic_clock_has_run() -> None:
    def first_id(copy: int) -> bytes:
        rng, clock = random.Random(0), Clock()
        lanes = Lanes(lambda: rng.randbytes(16), clock, lambda: NOW_MS + int(1000 * clock()))
        lane = lanes.enter(b"key")
        lanes.next_id(lane, is_change=False)
        rng.seed(copy)
        clock.now_s += 301
        return lanes.next_id(lane, is_change=False)

    assert len(names(first_id(1), first_id(2))) == 2
