"""The hybrid clock: rises though the wall clock steps back a little, and goes back with it far."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.causality import HybridClock, later
from dynamo_py.causality.hlc import AHEAD_MS_MAX, COUNTER_BITS, TIMESTAMP_MAX, milliseconds

NOON_MS = 1_700_000_000_000


class WallClock:
    """A wall clock that stands where it was put."""

    def __init__(self, ms: int = NOON_MS) -> None:
        self.ms = ms

    def __call__(self) -> int:
        return self.ms


def stamp(ms: int, counter: int = 0) -> int:
    return (ms << COUNTER_BITS) + counter


def test_a_timestamp_holds_the_wall_clock_in_milliseconds():
    assert milliseconds(HybridClock(WallClock()).now()) == NOON_MS


def test_timestamps_of_one_millisecond_differ_in_their_counter():
    clock = HybridClock(WallClock())
    assert [clock.now() for _ in range(3)] == [stamp(NOON_MS, counter) for counter in range(3)]


def test_timestamps_rise_while_the_wall_clock_steps_back_a_little():
    wall = WallClock()
    clock = HybridClock(wall)
    before = clock.now()
    wall.ms -= AHEAD_MS_MAX
    assert clock.now() == before + 1
    wall.ms = NOON_MS + 1
    assert clock.now() == stamp(NOON_MS + 1)


def test_timestamps_are_right_again_once_a_wall_clock_that_was_ahead_is_set_right():
    wall = WallClock(NOON_MS + 86_400_000)
    clock = HybridClock(wall)
    clock.now()
    wall.ms = NOON_MS
    assert list(clock.several(2)) == [stamp(NOON_MS), stamp(NOON_MS, 1)]
    assert clock.now() == stamp(NOON_MS, 2)


def test_a_full_counter_carries_into_the_milliseconds():
    wall = WallClock()
    clock = HybridClock(wall)
    full = stamp(NOON_MS, (1 << COUNTER_BITS) - 1)
    clock.observe(full)
    assert clock.now() == full + 1 == stamp(NOON_MS + 1)
    wall.ms += 1
    assert clock.now() == stamp(NOON_MS + 1, 1), "the carried millisecond is not used twice"
    wall.ms += 1
    assert clock.now() == stamp(NOON_MS + 2)


def test_the_next_timestamp_is_higher_than_an_observed_one():
    clock = HybridClock(WallClock())
    seen = stamp(NOON_MS + 5_000, 17)
    clock.observe(seen)
    assert clock.now() == seen + 1


def test_observing_an_older_timestamp_changes_nothing():
    clock = HybridClock(WallClock())
    last = clock.now()
    clock.observe(stamp(NOON_MS - 1))
    clock.observe(0)
    assert clock.now() == last + 1


def test_a_timestamp_too_far_ahead_is_counted_and_ignored():
    clock = HybridClock(WallClock())
    last = clock.now()
    for count in range(1, 11):
        clock.observe(stamp(NOON_MS + AHEAD_MS_MAX + 1))
        assert clock.refused == count
    clock.observe(TIMESTAMP_MAX)
    assert clock.now() == last + 1


def test_a_timestamp_exactly_at_the_bound_is_observed():
    clock = HybridClock(WallClock())
    seen = stamp(NOON_MS + AHEAD_MS_MAX, (1 << COUNTER_BITS) - 1)
    clock.observe(seen)
    assert clock.now() == seen + 1
    assert clock.refused == 0


def test_a_node_writes_by_the_time_of_the_cluster_and_tells_the_time_by_its_own_clock():
    clock = HybridClock(WallClock(), own_wall_ms=WallClock(NOON_MS + 3_600_000))
    assert clock.now() == stamp(NOON_MS)
    assert clock.own() == stamp(NOON_MS + 3_600_000)


def test_a_clock_accepts_its_own_timestamps_after_the_wall_clock_stepped_back():
    wall = WallClock()
    clock = HybridClock(wall)
    own = clock.now()
    wall.ms -= 10 * AHEAD_MS_MAX
    clock.observe(own)
    assert clock.now() == stamp(wall.ms)


@given(
    st.lists(
        st.tuples(
            st.integers(-20_000, 20_000),
            st.none() | st.integers(-20_000, 20_000).map(lambda ms: stamp(NOON_MS + ms)),
        ),
        max_size=40,
    )
)
def test_timestamps_stay_within_the_bound_and_rise_as_long_as_they_can(steps):
    wall = WallClock()
    clock = HybridClock(wall)
    last = clock.now()
    for moved_ms, seen in steps:
        wall.ms += moved_ms
        if seen is not None:
            refused = clock.refused
            clock.observe(seen)
            if clock.refused > refused:
                assert milliseconds(seen) - wall.ms > AHEAD_MS_MAX
            else:
                last = max(last, seen)
        now = clock.now()
        assert now > last or milliseconds(last) > wall.ms + AHEAD_MS_MAX
        assert stamp(wall.ms) <= now <= stamp(wall.ms + AHEAD_MS_MAX + 1)
        last = now


def test_a_write_is_later_than_what_it_supersedes_even_if_that_is_far_ahead():
    ahead = stamp(NOON_MS + 3_600_000, 7)
    assert later(stamp(NOON_MS), 0) == stamp(NOON_MS)
    assert later(stamp(NOON_MS), ahead) == ahead + 1
    assert later(stamp(NOON_MS), TIMESTAMP_MAX) == TIMESTAMP_MAX


def test_after_a_write_that_is_far_ahead_the_clock_goes_on_as_before():
    clock = HybridClock(WallClock())
    before = clock.now()
    near, far = stamp(NOON_MS + AHEAD_MS_MAX), stamp(NOON_MS + 3_600_000)
    assert clock.after(0) == before + 1
    assert clock.after(far) == far + 1
    assert clock.now() == before + 3
    assert clock.after(near) == near + 1
    assert clock.now() == near + 2


def test_a_batch_that_reads_the_wall_clock_once_gets_the_same_timestamps():
    choices, wall_ms = random.Random(1), NOON_MS
    batched, single = HybridClock(lambda: wall_ms), HybridClock(lambda: wall_ms)
    steps_ms = (0, 0, 1, -1, 2 * AHEAD_MS_MAX, -2 * AHEAD_MS_MAX)
    for _ in range(500):
        wall_ms += choices.choice(steps_ms)
        batched.follow_wall()
        for _ in range(choices.randint(1, 4)):
            seen = stamp(wall_ms + choices.choice(steps_ms), choices.randrange(3))
            assert batched.next_after(seen) == single.after(seen)
