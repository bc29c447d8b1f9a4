"""Writers pause only for readers that starve, and keep at least half of the time."""

from __future__ import annotations

import pytest

from dynamo_py.requests.strong.transactions.sharing import STREAKS_MAX, TURN_S_MAX, ReaderTurns


def pauses(*, values, accepted):
    """Refuse a reader every 10 ms, and return the remaining pause at each of these moments."""
    turns, found = ReaderTurns(), []
    for tick in range(1000):
        found.append(turns.left_s(b"k", tick / 100))
        turns.on_refused(b"k", tick * values // 1000, tick / 100)
        if accepted:
            turns.on_accepted(b"k", tick / 100)
    return found


@pytest.mark.parametrize(("values", "accepted"), [(2, False), (1000, True)])
def test_rare_writes_and_readers_that_often_succeed_cause_no_pause(values, accepted):
    assert not any(pauses(values=values, accepted=accepted))


def test_unused_turns_grow_to_their_bound_and_take_at_most_half_of_the_time():
    found = pauses(values=1000, accepted=False)
    assert 0.9 * TURN_S_MAX < max(found) <= TURN_S_MAX
    assert 400 < sum(map(bool, found)) <= 500


def test_refusals_are_counted_for_a_bounded_number_of_keys():
    turns = ReaderTurns()
    for number in range(STREAKS_MAX + 1):
        turns.on_refused(b"%d" % number, 1, 0)
    turns._check()
