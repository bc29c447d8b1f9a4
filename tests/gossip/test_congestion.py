"""Large clusters that are short of CPU time."""

from __future__ import annotations

import pytest

from gossip import GossipConfig, State
from gossip.congestion import FACTOR_MAX, HALF_LIFE_S, OUTLIERS, Congestion
from gossip.swim import RECONNECTORS

NODES = 24


@pytest.fixture
def cluster(simulation):
    cluster = simulation(seed=1, nodes=NODES, partners=12)
    cluster.run_for(15.0)
    assert cluster.is_whole()
    return cluster


@pytest.mark.parametrize(("slow", "factor"), [(OUTLIERS, 1), (12, FACTOR_MAX)])
def test_only_several_slow_members_stretch_the_timeouts_and_only_for_a_while(slow, factor):
    congestion = Congestion(GossipConfig(partners=12))
    for turn in range(48):
        node, is_slow = bytes([turn % 12]), turn >= 12 and turn % 12 < slow
        congestion.record_ping(turn - (0.9 if is_slow else 0.001), node, turn)
        congestion.record_ack(turn, node, turn)
    assert congestion.factor(47) == factor
    assert congestion.factor(47 + 3 * HALF_LIFE_S) == 1


def factor_after(*rounds_s: float) -> float:
    """Return the factor after twelve partners have answered in each of these round trips."""
    congestion, now = Congestion(GossipConfig(partners=12)), 0
    for round_trip_s in rounds_s:
        for number in range(12):
            now += 1
            congestion.record_ping(now - round_trip_s, bytes([number]), now)
            congestion.record_ack(now, bytes([number]), now)
    return congestion.factor(now)


@pytest.mark.parametrize(("round_trip_s", "factor"), [(0.16, 1), (0.6, 3)])
def test_distance_stretches_the_timeouts_only_to_cover_a_round_trip(round_trip_s, factor):
    assert factor_after(*[round_trip_s] * 10) == pytest.approx(factor)


def test_an_overload_of_distant_members_stretches_the_timeouts():
    assert factor_after(*[0.16] * 10, 0.32) == FACTOR_MAX


def test_a_long_overload_is_not_taken_for_distance():
    assert factor_after(0.001, *[0.2] * 100) == FACTOR_MAX


def test_members_that_are_slow_from_the_start_count_as_overloaded():
    assert factor_after(0.2) == FACTOR_MAX


def test_former_partners_do_not_keep_a_small_site_congested():
    congestion = Congestion(GossipConfig(partners=12))
    for turn in range(120):
        number, round_trip_s = (turn, 0.2) if turn < 12 else (turn % 4, 0.001)
        congestion.record_ping(turn - round_trip_s, bytes([number]), turn)
        congestion.record_ack(turn, bytes([number]), turn)
    assert congestion.factor(120) == 1


@pytest.mark.slow
def test_an_overload_ends_after_its_cause(cluster):
    cluster.cpu_s = 0.1 / NODES  # Probes alone use 40 % of the processor.
    cluster.busy_until = cluster.now + 1.0
    cluster.run_for(45.0)
    assert cluster.transitions(State.SUSPECT), "there was no overload"
    assert cluster.busy_until < cluster.now + 0.1
    assert cluster.is_whole()


@pytest.mark.slow
def test_distance_does_not_delay_the_detection_of_a_failure(simulation):
    cluster = simulation(seed=1, nodes=NODES, partners=12)
    cluster.distance_s = 0.08
    cluster.run_for(4 * HALF_LIFE_S)
    assert cluster.is_whole()
    assert not cluster.transitions(State.SUSPECT)
    cluster.kill(5)
    assert cluster.run_until(lambda: cluster.is_seen(5, State.DOWN), within_s=6.0) < 6.0


def test_a_stall_stretches_the_timeouts_before_any_ack_is_late(cluster):
    cluster.pause(5)
    cluster.run_for(2.5)
    cluster.resume(5)
    cluster.run_for(0.1)
    assert cluster.nodes[5].core.slowdown(cluster.now) > 0.9 * FACTOR_MAX
    assert cluster.nodes[6].core.slowdown(cluster.now) < 0.5 * FACTOR_MAX


@pytest.mark.parametrize("pause_s", [2.0, 30.0])
def test_a_pause_of_all_members_hardly_delays_the_detection_of_a_failure(cluster, pause_s):
    for number in range(NODES):
        cluster.pause(number)
    cluster.run_for(pause_s)
    for number in range(NODES):
        cluster.resume(number)
    cluster.kill(5)
    assert cluster.run_until(lambda: cluster.is_seen(5, State.DOWN), within_s=10.0) < 10.0


def test_a_pending_probe_allows_for_an_overload_that_began_after_its_ping(cluster):
    swim = cluster.nodes[5].core
    cluster.split(range(5), range(5, 6), range(6, NODES))
    cluster.run_until(lambda: swim.statistics().probes_waiting > 0, within_s=1.0)
    failed = swim.statistics().probes_failed
    swim._membership.congestion.record_stall(cluster.now, 10.0)
    cluster.run_for(2.0)
    assert swim.statistics().probes_failed == failed
    cluster.run_for(3.0)
    assert swim.statistics().probes_failed > failed


def test_a_silent_member_is_soon_down_and_few_nodes_look_for_it(cluster):
    cluster.kill(5)
    assert cluster.run_until(lambda: cluster.is_seen(5, State.DOWN), within_s=6.0) < 6.0
    cluster.sent_to.clear()
    cluster.run_for(10.0)
    assert 0 < cluster.sent_to["node-5:1"] / 10.0 < 2 * RECONNECTORS
    cluster.start(5, seeds=())
    assert cluster.run_until(cluster.is_whole, within_s=5.0) < 5.0
