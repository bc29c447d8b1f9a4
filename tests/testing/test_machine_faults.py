"""The topology "machines" draws realistic layouts, and its faults hit machines as a whole."""

from __future__ import annotations

import random

import pytest

from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.testing import Simulation, machine_faults
from dynamo_py.testing.faults import FaultInjector
from dynamo_py.testing.machine_faults import MachineFaults
from dynamo_py.testing.report import StandardRun
from dynamo_py.testing.standard import run_standard
from dynamo_py.testing.topology import draw_topology


def simulate(main, sizes):
    machines = {f"m{number}": size for number, size in enumerate(sizes, 1)}
    Simulation(machines=machines, partitions=8, is_formed=True).run(main)


async def inject(sim, kind, note=lambda text: None):
    """Injects one fault, with the machine m1 as the victim."""
    victims = tuple(map(sim.host, sim.numbers_on("m1")))
    faults = MachineFaults(FaultInjector(sim, random.Random(1), (), victims), [kind], note)
    await faults.run(0.5)
    return faults


def test_the_seeds_cover_all_sizes_of_machines():
    drawn = [draw_topology(seed, "machines") for seed in range(100)]
    layouts = [list(each.machines.values()) for each in drawn]
    assert {len(sizes) for sizes in layouts} == {3, 4, 5}
    assert {size for sizes in layouts for size in sizes} == {4, 5, 6, 7, 8}
    assert {len(set(sizes)) == 1 for sizes in layouts} == {False, True}
    assert {len(each.zones) for each in drawn} == {0, 2, 3}
    assert any(draw_topology(seed, "mixed").machines for seed in range(100))


@pytest.mark.parametrize(("faults", "topology"), [("blackout", "fixed"), ("idle", "machines")])
def test_faults_that_do_not_fit_the_topology_are_rejected(faults, topology):
    with pytest.raises(InvalidRequest, match="topology `machines`"):
        run_standard(StandardRun(1, faults=faults, topology=topology))


@pytest.mark.slow
def test_an_outage_hits_all_nodes_of_one_machine_and_then_ends():
    effects = {
        "machine-pause": lambda host: host.is_paused,
        "machine-full": lambda host: host.disk.full,
        "machine-jump": lambda host: host.clock.has_jumped,
        "machine-off": lambda host: not host.is_running,
        "blackout": lambda host: not host.is_running,
        "machine-wipe": lambda host: not host.is_running and not host.rows.synced,
    }

    async def check(sim, kind, is_hit):
        seen = []
        await inject(sim, kind, lambda _: seen.append([h.server for h in sim.hosts if is_hit(h)]))
        assert seen[0] in (["m1"] * 2, ["m2"] * 2, ["m3"] * 2), kind
        assert not any(map(is_hit, sim.hosts)), kind

    async def main(sim):
        for kind, is_hit in effects.items():
            await check(sim, kind, is_hit)
        assert {host.server for host in sim.hosts if host.has_lost} == {"m1"}

    simulate(main, (2, 2, 2))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["machine-leave", "machine-remove"])
def test_a_machine_is_taken_out_only_if_three_stay(kind):
    async def main(sim):
        assert (await inject(sim, kind)).count == 0
        await inject(sim, "machine-join")
        await sim.wait_converged()
        assert (await inject(sim, kind)).count == 1
        await sim.wait_converged()
        assert len({host.server for host in sim.hosts if not host.is_retired}) == 3
        assert sim.host(1).is_retired == (kind == "machine-remove")

    simulate(main, (2, 1, 1))


@pytest.mark.slow
def test_a_command_that_is_never_accepted_is_a_violation(monkeypatch):
    async def refuse(*_):
        raise WrongState("use force")

    async def main(sim):
        monkeypatch.setattr(type(sim.store.admin), "replace_machine", refuse)
        monkeypatch.setattr(machine_faults, "ACCEPTED_S", 2)
        faults = await inject(sim, "machine-replace")
        assert faults.count == 0
        assert faults.violations()[0].endswith("machine-replace: m1 by m4 is refused: use force")

    simulate(main, (1, 1, 1))
