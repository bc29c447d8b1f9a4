"""Whole clusters in virtual time."""

from __future__ import annotations

import functools
import math

import pytest

from gossip import Leave, Payload, PayloadChanged, SetPayload, State


def quiet_cluster(simulation, *, seed: int, nodes: int, **settings):
    """A cluster whose nodes know each other and have nothing left to disseminate."""
    cluster = simulation(seed=seed, nodes=nodes, **settings)
    assert cluster.run_until(cluster.is_whole, within_s=20.0) < 20.0
    cluster.run_for(5.0)
    return cluster


def is_payload_known(cluster, of: int) -> bool:
    """Whether all nodes have the payload that node ``of`` published under topic 1."""
    return all(1 in cluster.seen(number, of).payloads for number in cluster.nodes)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [10, 50])
def test_dissemination_time_grows_with_the_logarithm_of_the_nodes(simulation, nodes):
    cluster = quiet_cluster(simulation, seed=nodes, nodes=nodes)
    for number in range(1, 4):
        cluster.step(number, SetPayload(1, 1, b"news"))
        took = cluster.run_until(functools.partial(is_payload_known, cluster, number), within_s=20)
        assert took <= cluster.config.gossip_interval_s * 1.5 * math.log2(nodes)
        cluster.run_for(3.0)


@pytest.mark.parametrize("nodes", [3, 30])
def test_the_traffic_of_a_node_does_not_grow_with_the_cluster(simulation, nodes):
    cluster = quiet_cluster(simulation, seed=nodes, nodes=nodes)
    before = cluster.bytes_sent
    cluster.run_for(20.0)
    assert (cluster.bytes_sent - before) / nodes / 20.0 < 400


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "loss", "seconds"), [(2, 0.05, 600.0), (3, 0.05, 600.0), (20, 0.1, 100.0)]
)
def test_no_live_node_is_declared_down_when_messages_are_lost(simulation, nodes, loss, seconds):
    cluster = simulation(seed=nodes, nodes=nodes, loss=loss)
    cluster.run_for(seconds)
    cluster.check()
    assert cluster.transitions(State.SUSPECT), "there was nothing to refute"
    assert cluster.transitions(State.DOWN) == []


@pytest.mark.parametrize("seed", range(24))
def test_a_dead_node_is_down_within_four_seconds_and_back_within_three(simulation, seed):
    nodes, way = (2, 3, 5)[seed % 3], ("kill", "pause")[seed % 2]
    cluster = quiet_cluster(simulation, seed=seed, nodes=nodes)
    # A different moment of the period for each seed.
    cluster.run_for(seed * 0.037)
    victim = seed // 6 % nodes
    getattr(cluster, way)(victim)
    assert cluster.run_until(lambda: cluster.is_seen(victim, State.DOWN), within_s=4.0) <= 4.0
    cluster.run_for(seed % 4)
    if way == "kill":
        # Node 0 has no seeds, so the others must find it.
        cluster.start(victim, seeds=() if victim == 0 else (0,))
    else:
        cluster.resume(victim)
    assert cluster.run_until(cluster.is_whole, within_s=3.0) <= 3.0
    cluster.check()
    # No other node was ever declared down, not even by the one that was paused.
    victims = {member.node for _, _, member in cluster.transitions(State.DOWN)}
    assert victims == {cluster.seen(victim, victim).node}


def test_after_a_lost_link_a_dead_node_is_down_when_the_suspicion_expires(simulation):
    cluster = quiet_cluster(simulation, seed=1, nodes=3, reports_lost_links=True)
    cluster.kill(1)
    took = cluster.run_until(lambda: cluster.is_seen(1, State.DOWN), within_s=4.0)
    assert took == pytest.approx(1.5, abs=0.01)


def test_a_node_that_restarts_quickly_is_never_down(simulation):
    cluster = quiet_cluster(simulation, seed=1, nodes=3, reports_lost_links=True)
    cluster.kill(1)
    cluster.run_for(0.7)
    cluster.start(1)
    assert cluster.run_until(cluster.is_whole, within_s=3.0) <= 3.0
    assert cluster.transitions(State.DOWN) == []
    assert cluster.seen(0, 1).incarnation > 0


def test_all_nodes_restarted_together_find_each_other(simulation):
    cluster = quiet_cluster(simulation, seed=1, nodes=3)
    for number in range(3):
        cluster.kill(number)
    cluster.run_for(10.0)
    for number in range(3):
        cluster.start(number)
    assert cluster.run_until(cluster.is_whole, within_s=3.0) <= 3.0


def test_two_of_three_nodes_that_die_together_are_both_down(simulation):
    cluster = quiet_cluster(simulation, seed=1, nodes=3)
    cluster.kill(1)
    cluster.kill(2)

    def both_down() -> bool:
        return all(cluster.state(0, number) is State.DOWN for number in (1, 2))

    assert cluster.run_until(both_down, within_s=5.0) <= 5.0


def test_a_node_can_restart_at_another_address_while_it_is_still_believed_alive(simulation):
    cluster = quiet_cluster(simulation, seed=1, nodes=3)
    for address in ("another:1", "yet-another:1"):
        cluster.kill(2)
        cluster.start(2, address=address)
        assert cluster.run_until(cluster.is_whole, within_s=3.0) <= 3.0
        assert cluster.seen(0, 2).address == address


def test_a_restarted_node_learns_the_version_of_its_last_payload(simulation):
    cluster = quiet_cluster(simulation, seed=1, nodes=3)
    cluster.step(2, SetPayload(1, 1000, b"first life"))
    cluster.run_for(2.0)
    cluster.kill(2)
    cluster.start(2)
    cluster.step(2, SetPayload(1, 500, b"clock went back"))
    cluster.run_for(2.0)
    reported = [change for _, change in cluster.nodes[2].changes]
    assert PayloadChanged(cluster.seen(2, 2).node, 1, 1000, b"first life") in reported
    cluster.step(2, SetPayload(1, 1001, b"second life"))
    cluster.run_for(2.0)
    for number in range(3):
        assert cluster.seen(number, 2).payloads == {1: Payload(1001, b"second life")}


@pytest.mark.slow
def test_the_halves_of_a_split_network_find_each_other_again(simulation):
    for seed in range(2):
        cluster = quiet_cluster(simulation, seed=seed, nodes=10)
        cluster.split(range(5), range(5, 10))
        cluster.run_for(20.0)
        assert cluster.state(0, 9) is State.DOWN
        assert cluster.state(9, 0) is State.DOWN
        cluster.step(1, SetPayload(1, 1, b"set during the split"))
        cluster.heal()
        healed_at = cluster.now
        assert cluster.run_until(cluster.is_whole, within_s=5.0) <= 5.0
        assert [when for when, _, _ in cluster.transitions(State.DOWN) if when > healed_at] == []
        assert cluster.seen(9, 1).payloads == {1: Payload(1, b"set during the split")}
        cluster.check()


def test_a_node_that_was_cut_off_for_a_minute_is_alive_again_within_three_seconds(simulation):
    cluster = quiet_cluster(simulation, seed=1, nodes=3)
    cluster.split(range(2), range(2, 3))
    cluster.run_for(60.0)
    assert cluster.state(2, 0) is State.DOWN
    cluster.heal()
    assert cluster.run_until(cluster.is_whole, within_s=3.0) <= 3.0


def test_a_node_that_leaves_is_never_suspect(simulation):
    cluster = quiet_cluster(simulation, seed=1, nodes=5)
    cluster.step(3, Leave())
    assert cluster.run_until(lambda: cluster.is_seen(3, State.LEFT), within_s=1.0) <= 1.0
    cluster.run_for(1.0)
    cluster.kill(3)
    cluster.run_for(20.0)
    assert cluster.transitions(State.SUSPECT) == []
    assert cluster.is_seen(3, State.LEFT)
    # It restarts without seeds, so the others must find it.
    cluster.start(3, seeds=())
    assert cluster.run_until(cluster.is_whole, within_s=3.0) <= 3.0


def test_push_pull_delivers_a_payload_that_gossip_did_not(simulation):
    cluster = quiet_cluster(simulation, seed=1, nodes=3)
    # Too short for a suspicion, and long enough for the payload to leave the queues.
    cluster.split(range(2), range(2, 3))
    cluster.step(0, SetPayload(1, 1, b"news"))
    cluster.run_for(0.45)
    cluster.heal()
    took = cluster.run_until(lambda: 1 in cluster.seen(2, 0).payloads, within_s=20.0)
    assert took <= 1.5 * cluster.config.sync_interval_s


def test_the_same_seed_gives_the_same_history(simulation):
    def history() -> list[object]:
        cluster = simulation(seed=5, nodes=6, loss=0.1)
        cluster.run_for(10.0)
        cluster.kill(2)
        cluster.run_for(10.0)
        return [node.changes for node in cluster.nodes.values()] + [cluster.bytes_sent]

    assert history() == history()
