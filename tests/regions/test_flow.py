"""The backlog and the window, against simple models."""

from __future__ import annotations

import math
from collections import deque
from random import Random

import pytest

from dynamo_py.background.regions.backlog import CATCH_UP_S_MAX, RegionBacklog
from dynamo_py.background.regions.window import SendWindow


@pytest.mark.parametrize("seed", range(20))
def test_the_backlog_covers_exactly_the_partitions_with_an_unconfirmed_write(seed):
    random, backlog, missed = Random(seed), RegionBacklog(), []
    for now_s in range(200):
        partition, time_s = random.randrange(3), now_s - random.randrange(10)
        if random.random() < 0.5:
            backlog.miss(partition, time_s, time_s)
            missed.append((partition, time_s))
        else:
            backlog.confirm(partition, time_s)
            missed = [(at, at_s) for at, at_s in missed if at != partition or at_s >= time_s]
        assert set(backlog.partitions) == {at for at, _ in missed}
        assert backlog.behind_since_s <= min((at_s for _, at_s in missed), default=math.inf)


def test_a_confirmation_counts_only_for_earlier_times_and_for_the_same_replica():
    backlog = RegionBacklog()
    backlog.confirm(1, 10)
    assert backlog.require(1, 9)
    assert not backlog.partitions
    assert not backlog.require(1, 11)
    assert list(backlog.partitions) == [1]
    backlog.reset(1, 12)
    assert not backlog.require(1, 9)


@pytest.mark.parametrize("round_trip_s", [0.002, 0.08, 0.3])
@pytest.mark.parametrize("bytes_per_s", [50_000, 1_000_000, 20_000_000])
def test_the_window_fills_a_link_without_a_long_queue(bytes_per_s, round_trip_s):
    window, in_flight, delays_s = SendWindow(), deque(), []
    now_s = free_s = delivered = 0
    while now_s < 60:
        while (size := min(window.free_bytes, bytes_per_s // 20)) > 0:
            window.take(size)
            free_s = max(free_s, now_s) + size / bytes_per_s
            in_flight.append((free_s + round_trip_s, now_s, size))
        now_s, sent_s, size = in_flight.popleft()
        window.release(size, sent_s, now_s, is_acked=True)
        delivered += size
        if sent_s > 10:
            delays_s.append(now_s - sent_s - round_trip_s)
    assert delivered > 0.7 * bytes_per_s * 60
    assert max(delays_s) < 1


def test_catching_up_has_priority_only_until_it_ends_or_takes_too_long():
    backlog = RegionBacklog()
    backlog.set_reachable(1, [7])
    assert not backlog.partitions
    backlog.set_unreachable(10)
    backlog.set_reachable(70, [7])
    assert backlog.behind_since_s == 10
    assert backlog.is_catching_up(71)
    assert not backlog.is_catching_up(71 + CATCH_UP_S_MAX)
    backlog.miss(8, 72, 72)
    backlog.confirm(7, 71)
    assert not backlog.is_catching_up(73)
