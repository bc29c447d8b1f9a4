"""The time of day that nodes agree on, though some of their clocks are wrong."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dynamo_py.causality import timestamp_at
from dynamo_py.cluster.cluster_clock import CONFIRMED_S, KEPT_S, TOLERATED_MS, ClusterClock
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.cluster.view import NodeView
from dynamo_py.testing.machines.older_release import OlderClock

START_MS = 1_700_000_000_000
HOUR_MS = 3_600_000


class Member:
    """A node with a clock that is ``ahead_ms`` ahead of the true time."""

    def __init__(self) -> None:
        self.true_s = 0.0
        self.slept_s = 0.0
        self.ahead_ms = 0
        self.reported: list[int] = []
        self.clock = ClusterClock(self, on_change=self.reported.append)

    def monotonic(self) -> float:
        return self.true_s - self.slept_s

    def wall_ms(self) -> int:
        return START_MS + int(self.true_s * 1000) + self.ahead_ms

    def hear(self, **ahead_ms: int) -> None:
        """A second passes, and each of these nodes sends the time by its own clock."""
        self.true_s += 1
        for name, ms in ahead_ms.items():
            true_ms = START_MS + int(self.true_s * 1000)
            self.clock.compare(name.encode(), timestamp_at(true_ms + ms))

    def hear_older(self, *clocks: OlderClock) -> None:
        """Half a second passes, and nodes that send hybrid timestamps send several in a row."""
        self.true_s += 0.5
        for number, clock in enumerate(clocks):
            for _ in range(3):
                self.clock.compare(b"old%d" % number, clock.own())

    @property
    def errors_ms(self) -> tuple[int, int]:
        """How far the times for expiring and for new values are ahead of the true time."""
        true_ms = START_MS + int(self.true_s * 1000)
        return self.clock.wall_ms() - true_ms, self.clock.latest_ms() - true_ms


@pytest.fixture
def member() -> Member:
    return Member()


class OlderMember:
    """A node that sends hybrid timestamps, and the same ones again and again in one moment."""

    def __init__(self, member: Member, *, ahead_ms: int = 0) -> None:
        self.ahead_ms = ahead_ms
        self.clock = OlderClock(
            member.wall_ms, own_wall_ms=lambda: START_MS + int(member.true_s * 1000) + self.ahead_ms
        )
        self.clock.now()


def test_a_node_without_others_uses_its_own_clock(member):
    member.ahead_ms = HOUR_MS
    assert member.errors_ms == (HOUR_MS, HOUR_MS)


@pytest.mark.parametrize("ahead_ms", [-HOUR_MS, HOUR_MS])
def test_a_clock_that_is_set_ends_no_value_early(member, ahead_ms):
    member.hear(n2=0, n3=0)
    for set_to_ms in (ahead_ms, 0):
        member.ahead_ms = set_to_ms
        assert abs(member.errors_ms[0]) <= 1
        assert member.errors_ms[1] >= -1
        member.hear(n2=0, n3=0)
        assert max(map(abs, member.errors_ms)) <= 1


def test_a_clock_that_is_set_ends_no_value_early_though_another_wrong_one_is_heard_first(member):
    member.hear(n2=0, n3=0, n4=0, n5=24 * HOUR_MS)
    member.ahead_ms = HOUR_MS
    for name, its_ahead_ms in (("n5", 24 * HOUR_MS), ("n2", 0), ("n3", 0), ("n4", 0)):
        member.hear(**{name: its_ahead_ms})
        assert abs(member.errors_ms[0]) <= 1
        assert member.errors_ms[1] >= -1


@pytest.mark.parametrize("ahead_ms", [-HOUR_MS, HOUR_MS])
@pytest.mark.parametrize("is_own", [True, False])
def test_clocks_that_are_set_end_no_value_early_before_it_is_heard_that_one_was_set_right(
    member, ahead_ms, is_own
):
    others = {"n2": 0, "n3": 0, "n4": 0, "n5": ahead_ms}
    for _ in range(20):
        member.hear(**others)
    # Now n5 is set right, which is not heard yet, and two others are set wrong.
    if is_own:
        member.ahead_ms = ahead_ms
    else:
        member.hear(n3=ahead_ms)
    for _ in range(2):
        member.hear(n4=24 * ahead_ms)
        assert member.errors_ms[0] <= 1
        assert member.errors_ms[1] >= -1
    for _ in range(int(CONFIRMED_S) + 1):
        member.hear(n2=0, n3=0 if is_own else ahead_ms, n4=24 * ahead_ms, n5=0)
    assert max(map(abs, member.errors_ms)) <= 1


@pytest.mark.parametrize("ahead_ms", [-HOUR_MS, HOUR_MS])
def test_a_wrong_clock_is_corrected_by_the_majority_and_reported_once(member, ahead_ms):
    member.ahead_ms = ahead_ms
    for _ in range(20):
        member.hear(n2=0, n3=5)
        assert abs(member.errors_ms[0]) <= 5
        assert member.errors_ms[0] == member.errors_ms[1]
    assert [round(ms, -3) for ms in member.reported] == [ahead_ms]
    member.ahead_ms = 0
    member.hear(n2=0, n3=0)
    assert member.reported[1:] == [0]


def test_the_wrong_clock_of_another_node_changes_nothing(member):
    for _ in range(20):
        member.hear(n2=0, n3=-24 * HOUR_MS)
    assert member.errors_ms == (0, 0)
    assert member.reported == []


@pytest.mark.parametrize(("own_ms", "other_ms"), [(0, HOUR_MS), (HOUR_MS, 0)])
def test_of_two_clocks_values_end_by_the_later_and_expire_by_the_earlier(member, own_ms, other_ms):
    member.ahead_ms = own_ms
    member.hear(n2=other_ms)
    assert member.errors_ms == (0, HOUR_MS)


def test_a_small_difference_is_tolerated(member):
    member.ahead_ms = TOLERATED_MS // 2
    for _ in range(20):
        member.hear(n2=0, n3=0)
    assert member.errors_ms == (TOLERATED_MS // 2,) * 2
    assert member.reported == []


def test_a_value_put_after_its_machine_slept_lives_as_long_as_any_other(member):
    member.hear(n2=0, n3=0)
    member.true_s += 3600
    member.slept_s += 3600
    assert member.errors_ms == (-HOUR_MS, 0)
    member.hear(n2=0)
    assert member.errors_ms == (0, 0)


def test_a_machine_that_slept_is_not_reported_before_it_has_heard_most_others(member):
    others = {f"n{number}": 0 for number in range(2, 12)}
    member.hear(**others)
    member.true_s += 3600
    member.slept_s += 3600
    for name in others:
        member.hear(**{name: 0})
    assert member.reported == []


def test_old_messages_that_a_stopped_process_reads_first_are_not_reported(member):
    member.hear(n2=0, n3=0)
    member.true_s += 60
    member.hear(n2=-60_000, n3=-60_000)
    for _ in range(int(CONFIRMED_S) + 2):
        member.hear(n2=0, n3=0)
    assert member.reported == []


def test_a_member_that_is_not_heard_any_more_does_not_count_for_ever(member):
    member.hear(n2=HOUR_MS, n3=HOUR_MS)
    assert member.errors_ms == (HOUR_MS, HOUR_MS)
    member.true_s += KEPT_S
    member.hear(n4=0)
    assert member.errors_ms == (0, 0)


def test_hybrid_timestamps_that_go_on_tell_the_clocks_of_older_nodes(member):
    older = [OlderMember(member), OlderMember(member, ahead_ms=5)]
    member.ahead_ms = HOUR_MS
    for _ in range(3):
        member.hear_older(*(each.clock for each in older))
    assert max(map(abs, member.errors_ms)) <= 5


def test_a_hybrid_timestamp_that_stands_still_since_its_clock_was_ahead_tells_nothing(member):
    older = [OlderMember(member, ahead_ms=24 * HOUR_MS) for _ in range(4)]
    clocks = [each.clock for each in older]
    for each in older:  # Their clocks are set right before any of them is heard.
        each.ahead_ms = 0
    for _ in range(10):
        member.hear_older(*clocks)
        assert member.errors_ms == (0, 0)
    for each in older:
        each.ahead_ms = 48 * HOUR_MS
        member.hear_older(*clocks)
        each.ahead_ms = 0
        for _ in range(3):
            member.hear_older(*clocks)
    assert member.errors_ms == (0, 0)
    assert member.reported == []


@pytest.mark.parametrize("me", ["a1", "b1"])
@pytest.mark.parametrize("ahead_ms", [-HOUR_MS, HOUR_MS])
def test_a_machine_with_most_of_the_nodes_has_one_clock(member, me, ahead_ms):
    clocks = {"a1": ahead_ms, "a2": ahead_ms, "a3": ahead_ms, "b1": 0, "c1": 0}
    nodes = {n.encode(): NodeView(n.encode(), n, "", 1, "member", machine=n[0]) for n in clocks}
    member.clock.on_view(SimpleNamespace(me=me.encode(), nodes=nodes, members=MemberMap()))
    member.ahead_ms = clocks.pop(me)
    member.hear(**clocks)
    assert member.errors_ms == (0, 0)


@pytest.mark.parametrize("pause_s", [25, 120, int(2 * KEPT_S)])
def test_the_messages_that_have_waited_during_a_pause_do_not_set_the_time_back(member, pause_s):
    member.hear(a=0, b=0)
    paused_ms = member.wall_ms()
    member.true_s += pause_s
    for second in range(3):
        for name in b"a", b"b":
            member.clock.compare(name, timestamp_at(paused_ms + 1000 * second))
            assert member.errors_ms == (0, 0)


def test_a_clock_that_went_ahead_during_a_long_silence_is_still_corrected(member):
    member.hear(a=0, b=0)
    member.true_s += 2 * KEPT_S
    member.ahead_ms = 100_000
    for _ in range(int(CONFIRMED_S) + 1):
        member.hear(a=0, b=0)
    assert member.errors_ms[0] == 0


@pytest.mark.parametrize(("wrong", "warnings"), [("", 0), ("a", 0), ("ab", 1)])
def test_only_a_step_back_of_the_median_causes_a_warning(member, wrong, warnings, caplog):
    member.hear(a=0, b=0)
    for _ in range(10):
        member.hear(**{name: -HOUR_MS if name in wrong else 0 for name in "ab"})
    for _ in range(10):
        member.hear(a=0, b=0)
    assert caplog.text.count("time has moved back") == warnings


@pytest.mark.parametrize(("ahead_ms", "lag_ms"), [(5000, 0), (-5000, 5000), (-25_000, 0)])
def test_a_lag_counts_unless_its_node_corrects_it(member, ahead_ms, lag_ms):
    member.hear(a=0, b=ahead_ms)
    now_ms = member.clock.wall_ms()
    assert member.clock.slowest_ms([now_ms], [b"b"]) == now_ms - lag_ms
    assert member.clock.slowest_ms([now_ms], [b"unheard"]) == now_ms


@pytest.mark.parametrize(("behind_ms", "lag_ms"), [(22_000, 22_000), (27_000, 23_000), (29_000, 0)])
def test_a_node_corrects_its_lag_behind_the_median(member, behind_ms, lag_ms):
    member.hear(a=-8000, b=-behind_ms)
    now_ms = member.clock.wall_ms()
    assert member.clock.slowest_ms([now_ms], [b"b"]) == now_ms - lag_ms
    assert member.clock.slowest_ms([now_ms - behind_ms], []) == now_ms - min(behind_ms, 23_000)
