"""The conditions that a seed draws, and their effect on the simulated cluster."""

from __future__ import annotations

from dynamo_py.testing import Simulation
from dynamo_py.testing.conditions import FAR, ZONES, Conditions, Distance, draw_conditions
from dynamo_py.testing.report import StandardRun
from dynamo_py.testing.scenarios import SCENARIOS

ALL = (FAR, ZONES, *SCENARIOS)


def mixes(duration_s: float = 30.0, *, allows_scenario: bool = True) -> list[Conditions]:
    runs = (StandardRun(seed, duration_s) for seed in range(1, 101))
    return [draw_conditions(run, ALL, is_mix=True, allows_scenario=allows_scenario) for run in runs]


def test_a_hundred_seeds_have_each_condition_and_also_lack_it():
    drawn = mixes()
    assert {each.scenario for each in drawn} == {None, *SCENARIOS.values()}
    assert {len(each.zones) for each in drawn} == {0, 2}
    far = {each.distance and each.distance.node is None for each in drawn}
    assert far == {None, True, False}
    assert min(each.nodes for each in drawn) < 3


def test_a_scenario_takes_its_time_from_the_random_faults():
    for each in mixes():
        assert each.duration_s == 30.0 - (each.scenario.cost_s if each.scenario else 0.0)


def test_short_runs_and_runs_without_strong_buckets_have_no_scenario():
    assert not any(each.scenario for each in [*mixes(8.0), *mixes(allows_scenario=False)])


def test_a_named_condition_is_always_in_force():
    for seed in range(20):
        run = StandardRun(seed, 1.0)
        drawn = draw_conditions(run, (FAR, "idle"), is_mix=False, allows_scenario=False)
        assert (drawn.scenario, drawn.zones) == (SCENARIOS["idle"], ())
        assert drawn.distance is not None


def test_healing_does_not_end_a_distance_and_added_nodes_take_the_next_zone():
    async def start_hosts(sim):
        sim.network.distance_s = Distance(0.1, "n3").between
        for host in sim.hosts:
            host.start()

    async def main(sim):
        sim.heal()
        pairs = ("n1", "n3"), ("n3", "n2"), ("n1", "n2"), ("user", "n3")
        delays_s = [round(sim.network.route(*pair).arrival() - sim.now, 1) for pair in pairs]
        assert delays_s == [0.1, 0.1, 0.0, 0.0]
        sim.add()
        assert [host.config.zone for host in sim.hosts] == ["a", "b", "a", "b"]

    sim = Simulation(nodes=3, partitions=4, zones=("a", "b"))
    sim.start_hosts = start_hosts
    sim.run(main)
