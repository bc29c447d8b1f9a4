"""The faults that change the members: bounds, operator commands, and what the cluster does."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing import Simulation
from dynamo_py.testing import faults as faults_module
from dynamo_py.testing.faults import (
    COMMAND_RETRY_S,
    KINDS,
    NODES_MAX,
    NODES_MIN,
    Fault,
    FaultInjector,
)

MEMBER_KINDS = ("join", "leave", "remove", "replace", "rescue")
SEEDS = range(30)
faults: Any = faults_module  # A kind may return None; where a test expects a fault it does not.
injected: Any = FaultInjector  # Tests pass stand-ins for a simulation.


class Machine:
    """Stands in for a host."""

    def __init__(self, name):
        self.name, self.region = name, "main"
        self.is_running, self.is_retired, self.is_declared_dead = True, False, False

    def crash(self, *, lose, silently):
        self.is_running = False

    def start(self):
        self.is_running = not self.is_retired

    def retire(self):
        self.is_running, self.is_retired = False, True


class Admin:
    """Stands in for a cluster that refuses some commands, then accepts one."""

    def __init__(self, refusals):
        self.refusals = refusals
        self.commands = []

    async def leave(self, node):
        await self._take("leave", node)

    async def remove(self, node, *, force=False):
        await self._take("remove", node)

    async def replace(self, node, successor):
        await self._take("replace", node, successor)

    async def _take(self, *command):
        self.commands.append((trio.current_time(), *command))
        await trio.lowlevel.checkpoint()
        if self.refusals:
            raise self.refusals.pop(0)


class Cluster:
    """Stands in for a simulation. ``victims`` may be lost, by number."""

    def __init__(self, nodes=5, *, victims=(1,), seed=1, refusals=()):
        self.hosts = [Machine(f"n{k}") for k in range(1, nodes + 1)]
        self.admin = Admin([*refusals])
        self.store = SimpleNamespace(admin=self.admin)
        self.noted = []
        self.trace = SimpleNamespace(note=lambda *facts: self.noted.append(facts))
        self.tasks = []
        chosen = tuple(self.hosts[k - 1] for k in victims)
        self.injector = injected(
            self, random.Random(seed), (), chosen, start_soon=self.tasks.append
        )

    def add(self, *, is_staged=False, region=None):
        self.staged = is_staged
        self.hosts.append(Machine(f"n{len(self.hosts) + 1}"))
        return len(self.hosts)

    async def run_commands(self):
        """Repeats all commands until they are accepted."""
        with trio.fail_after(60):
            for task in self.tasks:
                await task()

    @property
    def present(self):
        """The members once all commands have been carried out."""
        gone = {command[2] for command in self.admin.commands}
        return [host.name for host in self.hosts if host.name not in gone]


# --- commands -----------------------------------------------------------------------------------


async def test_a_command_is_repeated_until_it_is_accepted(autojump_clock):
    refusals = [
        WrongState("not now"),
        NodeUnavailable("nobody there", outcome="unknown"),
        WrongState("not yet"),
    ]
    cluster = Cluster(refusals=refusals)
    began = trio.current_time()
    cluster.injector.command(lambda admin: admin.leave("n3"))
    await cluster.run_commands()
    times = [began + k * COMMAND_RETRY_S for k in range(4)]
    assert cluster.admin.commands == [(pytest.approx(at), "leave", "n3") for at in times]
    assert cluster.noted == [("command refused", error.message) for error in refusals]


async def test_a_refused_command_is_repeated_until_the_schedule_ends(autojump_clock):
    cluster = Cluster(refusals=[WrongState("never")] * 1000)
    cluster.injector.command(lambda admin: admin.leave("n99"))
    async with background() as nursery:
        nursery.start_soon(cluster.tasks[0])
        await trio.sleep(30.5)
    assert len(cluster.admin.commands) == 31
    await trio.sleep(30)
    assert len(cluster.admin.commands) == 31


async def test_a_bug_in_a_command_is_raised(autojump_clock):
    cluster = Cluster()

    async def fail(admin):
        raise ZeroDivisionError

    cluster.injector.command(fail)
    with pytest.raises(ZeroDivisionError):
        await cluster.run_commands()


def test_commands_need_a_running_schedule():
    injector = injected(Cluster(), random.Random(1), (), ())
    with pytest.raises(AssertionError, match="while a fault schedule runs"):
        injector.command(lambda admin: admin.leave("n3"))


# --- bounds -------------------------------------------------------------------------------------


def test_nodes_join_up_to_a_maximum():
    cluster = Cluster(nodes=NODES_MAX - 1)
    fault = faults.join(cluster.injector)
    assert (fault.text, fault.kind.ended) == (f"join: n{NODES_MAX}", "")
    assert faults.join(cluster.injector) is None
    assert len(cluster.hosts) == NODES_MAX
    assert faults.leave(cluster.injector) is not None
    assert faults.join(cluster.injector) is None, "a node that is about to leave counts"
    cluster.hosts[2].retire()
    assert faults.join(cluster.injector).text == f"join: n{NODES_MAX + 1}"


async def test_nodes_that_are_no_victims_leave_down_to_a_minimum(autojump_clock):
    for seed in SEEDS:
        cluster = Cluster(nodes=NODES_MAX, seed=seed)
        begun = [faults.leave(cluster.injector) for _ in range(NODES_MAX)]
        texts = [fault.text for fault in begun if fault is not None]
        await cluster.run_commands()
        left = [node for _, _, node in cluster.admin.commands]
        assert texts == [f"leave: {node}" for node in left]
        assert len(set(left)) == NODES_MAX - NODES_MIN
        assert "n1" not in left


@pytest.mark.parametrize("kind", ["leave", "remove", "rescue"])
def test_no_node_is_removed_at_the_minimum(kind):
    assert KINDS[kind](Cluster(nodes=NODES_MIN).injector) is None
    assert KINDS[kind](Cluster(nodes=NODES_MIN + 1).injector) is not None


def test_no_node_leaves_if_all_others_are_victims():
    """One node that is no victim has to stay."""
    assert faults.leave(Cluster(victims=range(1, 5)).injector) is None
    assert faults.leave(Cluster(victims=range(1, 4)).injector) is not None
    assert faults.leave(Cluster(victims=range(1, 6)).injector) is None


@pytest.mark.parametrize("kind", ["remove", "replace", "rescue"])
def test_only_a_running_victim_is_removed_or_replaced_and_only_once(kind):
    assert KINDS[kind](Cluster(victims=()).injector) is None
    for seed in SEEDS:
        cluster = Cluster(nodes=NODES_MAX, victims=(2, 4), seed=seed)
        cluster.hosts[1].is_running = False
        fault = KINDS[kind](cluster.injector)
        assert fault is not None
        assert "n4" in fault.text
        assert not cluster.hosts[3].is_running
        assert cluster.hosts[3].is_declared_dead
        fault.end()
        assert cluster.hosts[3].is_running
        assert KINDS[kind](cluster.injector) is None


async def test_a_node_is_replaced_by_a_new_staged_one(autojump_clock):
    cluster = Cluster(nodes=NODES_MIN)
    fault = faults.replace_node(cluster.injector)
    assert fault.text.startswith(f"replace, by n{NODES_MIN + 1}: n1 (")
    assert fault.kind.ended == "started again"
    assert cluster.hosts[-1].name == f"n{NODES_MIN + 1}"
    assert cluster.staged, "it must get the tokens of the lost node and no others"
    await cluster.run_commands()
    assert cluster.admin.commands == [(trio.current_time(), "replace", "n1", f"n{NODES_MIN + 1}")]


@pytest.mark.parametrize("victims", [(1,), (1, 2, 3, 4, 5), ()])
async def test_the_number_of_members_stays_within_its_bounds(autojump_clock, victims):
    """Commands are only collected while the faults happen, and run afterwards."""
    for seed in SEEDS:
        cluster = Cluster(victims=victims, seed=seed)
        generator = random.Random(seed)
        for _ in range(40):
            kind = generator.choice(MEMBER_KINDS)
            before = len(cluster.hosts)
            fault = KINDS[kind](cluster.injector)
            assert len(cluster.injector.staying) >= NODES_MIN
            came = len(cluster.hosts) - before
            assert came == (fault is not None and kind in ("join", "replace"))
            assert kind != "join" or not came or before < NODES_MAX
            if isinstance(fault, Fault):
                fault.end()
        await cluster.run_commands()
        gone = [command[2] for command in cluster.admin.commands]
        assert len(gone) == len(set(gone)), "a node went twice"
        assert cluster.present == [host.name for host in cluster.injector.staying]
        lost = {node for _, kind, node, *_ in cluster.admin.commands if kind != "leave"}
        assert lost <= {f"n{k}" for k in victims}


@pytest.mark.slow
def test_a_retired_host_gets_no_faults():
    async def main(sim):
        await sim.store.admin.leave("n2")
        with trio.fail_after(60):
            while not sim.host(2).is_retired:  # noqa: ASYNC110 - no event marks it.
                await trio.sleep(0.1)
        for host in sim.hosts:
            host.copy_disk()
        block = sim.network.block
        blocked: set[str] = set()
        sim.network.block = lambda pairs: blocked.update(*pairs) or block([])
        injector = FaultInjector(sim, random.Random(1), (), (sim.host(2),))
        for kind in [kind for kind in KINDS if kind not in MEMBER_KINDS]:
            fault = KINDS[kind](injector)
            if fault is not None:
                assert "n2" not in fault.text.replace("(", " ").split(), kind
                fault.end()
        assert blocked == {"n1", "n3", "n4"}

    Simulation(nodes=4).run(main)
