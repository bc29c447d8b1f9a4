"""The scenario in which one machine fails at a random moment, and all keys must stay available.

1. Each partition gets an ordinary and a strong key, which clients keep reading and writing.
2. An operator starts one of `ACTIVITIES`.
3. One machine suffers one of `FAILURES`. `RECOVERY_S` later, a client reads and writes every key.
4. The machine returns or is replaced, and the activity must finish.

A request may fail only if it overlaps the first `RECOVERY_S` of a failure. The run's final checks
find lost writes in the clients' histories.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from typing import NamedTuple

import msgspec
import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import ConditionFailed, DynamoError
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.machine_faults import add_machine, cut_off
from dynamo_py.testing.machines.hosts import RESTART_DELAY_S, Host
from dynamo_py.testing.scenarios.testbed import Testbed, concurrently
from dynamo_py.testing.topology import MACHINES_MIN
from dynamo_py.testing.workloads import Client
from dynamo_py.testing.workloads.registers import Registers
from dynamo_py.testing.workloads.strong import StrongRegisters
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.keys import routing_key

RECOVERY_S = 5.0
"""Time after a failure from which all requests must succeed."""
SWEEP_TIMEOUT_S = 1.0
"""The timeout while all keys are checked. The default would let a request wait for the recovery."""
CLIENTS = 3
PAUSE_S_MAX = 0.8
"""Maximum pause between two steps of a client."""
DELETES_SHARE = 0.15
MOMENT_S_MAX = 6.0
"""Maximum time from the start of the activity to the failure."""
AIMED_SHARE = 0.6
"""The share of failures that are aimed at a transfer, which is too short to be hit by chance."""
AIM_POLL_S = 0.004
SHOWN_MAX = 5


class _FailedRequest(NamedTuple):
    began_s: float
    ended_s: float
    text: str


class _KeyPerPartition(Registers):
    """Registers that cover all partitions, and that record their failed requests."""

    def __init__(self, name: str, view: ClusterView) -> None:
        super().__init__(name)
        keys: dict[int, str] = {}
        for key in map("k{}".format, count()):
            keys.setdefault(view.partition_of(routing_key(name, key)), key)
            if len(keys) == len(view.table.owners):
                break
        self.keys = tuple(keys.values())
        self.failed: list[_FailedRequest] = []

    async def step(self, client: Client) -> None:
        """Change a random key."""
        await self.change(client, client.random.choice(self.keys))

    async def change(self, client: Client, key: str) -> None:
        """Read a key, and then replace or delete its value."""
        if found := await self.get(client, key):
            is_delete = not found.is_empty and client.random.random() < DELETES_SHARE
            await (self.delete if is_delete else self.put)(client, key, context=found)

    def _on_failure(self, operation: str, key: str, began_s: float, error: DynamoError) -> None:
        if not isinstance(error, ConditionFailed):  # Losing to another client is a valid result.
            text = f"{self.name}: the {operation} of {key} at {began_s:.3f} s: {error.message}"
            self.failed.append(_FailedRequest(began_s, trio.current_time(), text))


class _StrongKeyPerPartition(_KeyPerPartition, StrongRegisters):
    """The same for a strong bucket, whose history must be linearizable."""


async def machine_loss(testbed: Testbed) -> None:
    """Let one machine fail during a random activity, and check that all keys stay available."""
    async with testbed.clients(CLIENTS) as clients:
        await _MachineLoss(testbed, clients).play()


class _MachineLoss:
    def __init__(self, testbed: Testbed, clients: Sequence[Client]) -> None:
        self._testbed, self._clients = testbed, clients
        self._sim, self._random = testbed.sim, testbed.random
        view = self._sim.nodes[1].view
        self._workloads = (
            testbed.add(_KeyPerPartition("spread", view)),
            testbed.add(_StrongKeyPerPartition(f"{STRONG}spread", view)),
        )
        self._failures_s: list[float] = []
        self._successor = ""
        """The machine that replaces a dead one. Until it has the data, no other one may fail."""

    async def play(self) -> None:
        """Carry out the steps in the module's docstring."""
        await self._change_all_keys()
        async with background() as nursery:
            nursery.start_soon(concurrently, self._clients, self._work)
            await self._random.choice(ACTIVITIES)(self, self._choose_machine())
            await self._wait_for_moment()
            victim = self._successor or self._choose_machine()
            async with self._random.choice(FAILURES)(self, victim):
                await self._check_outage()
            await self._testbed.converge()
        failed = sorted(each for workload in self._workloads for each in workload.failed)
        late = [each.text for each in failed if not self._is_excused(each)]
        self._testbed.violations += late[:SHOWN_MAX]

    # --- clients ----------------------------------------------------------------------------------

    async def _work(self, client: Client) -> None:
        while True:
            await client.random.choice(self._workloads).step(client)
            await trio.sleep(client.random.uniform(0, PAUSE_S_MAX))

    async def _change_all_keys(self) -> None:
        client = replace(self._random.choice(self._clients), timeout_s=SWEEP_TIMEOUT_S)
        keys = [(workload, key) for workload in self._workloads for key in workload.keys]
        await concurrently(keys, lambda each: each[0].change(client, each[1]))

    async def _check_outage(self) -> None:
        """Use all keys as soon as they must have recovered from a failure that happens now."""
        self._failures_s.append(self._sim.now)
        await trio.sleep(RECOVERY_S)
        await self._change_all_keys()

    def _is_excused(self, request: _FailedRequest) -> bool:
        return any(
            at_s <= request.ended_s and request.began_s < at_s + RECOVERY_S
            for at_s in self._failures_s
        )

    # --- activities -------------------------------------------------------------------------------

    async def steady(self, machine: str) -> None:
        """Leave the membership unchanged."""
        self._testbed.note("activity: only requests")

    async def join(self, machine: str) -> None:
        """Add a machine that is as large as ``machine``."""
        new = add_machine(self._sim, len(self._hosts_on(machine)), is_staged=False)
        self._testbed.note(f"activity: {new} joins")

    async def grow(self, machine: str) -> None:
        """Add up to as many nodes to ``machine`` as it has."""
        added = self._random.randint(1, len(self._hosts_on(machine)))
        self._sim.add_machine(machine, added)
        self._testbed.note(f"activity: {machine} gets {added} more nodes")

    async def leave(self, machine: str) -> None:
        """Retire ``machine``. If the cluster cannot spare it, another one joins meanwhile."""
        if len(self._machines) <= MACHINES_MIN:
            await self.join(machine)
        await self._testbed.command(
            f"activity: {machine} leaves", lambda admin: admin.leave_machine(machine)
        )

    async def replace(self, machine: str) -> None:
        """Destroy ``machine``, and start to replace it."""
        async with self.destroy(machine):
            await self._check_outage()

    # --- failures ---------------------------------------------------------------------------------

    @asynccontextmanager
    async def reboot(self, machine: str) -> AsyncIterator[None]:
        """Keep ``machine`` without power."""
        self._sim.power_off(machine)
        self._testbed.note(f"failure: {machine} loses power")
        yield
        self._sim.power_on(machine)

    @asynccontextmanager
    async def cut(self, machine: str) -> AsyncIterator[None]:
        """Keep ``machine`` cut off from the other machines, and from some of the clients."""
        inside = [host.machine for host in self._hosts_on(machine)]
        outside = [host.machine for host in self._testbed.hosts if host.server != machine]
        outside += [client.name for client in self._clients if self._random.choice((False, True))]
        heal = cut_off(self._sim, inside, outside)
        self._testbed.note(f"failure: {machine} is cut off")
        yield
        if self._random.choice((False, True)):
            # Any write that the machine has acknowledged by itself is now lost.
            async with self.wipe(machine):
                await trio.sleep(RESTART_DELAY_S)
        heal()

    @asynccontextmanager
    async def wipe(self, machine: str) -> AsyncIterator[None]:
        """Keep ``machine`` without power, and then start it with an empty disk."""
        self._sim.wipe(machine)
        self._testbed.note(f"failure: {machine} loses its disk")
        yield
        self._sim.power_on(machine)

    @asynccontextmanager
    async def destroy(self, machine: str) -> AsyncIterator[None]:
        """Stop ``machine`` permanently, and then replace it without force."""
        hosts = self._hosts_on(machine)
        self._sim.wipe(machine)
        for host in hosts:
            host.retire()
        self._testbed.note(f"failure: {machine} is destroyed")
        yield
        views = [node.view for node in self._sim.nodes.values()]
        members = {view.name_of(member) for view in views for member in view.nodes}
        if not any(host.name in members for host in hosts):
            return  # The machine had yet to join, or had already left.
        new = self._successor = add_machine(self._sim, len(hosts), is_staged=True)
        await self._testbed.command(
            f"{new} replaces {machine}", lambda admin: admin.replace_machine(machine, new)
        )
        for host in self._hosts_on(new):
            host.config = msgspec.structs.replace(host.config, stage=False)

    # --- choices ----------------------------------------------------------------------------------

    async def _wait_for_moment(self) -> None:
        """Wait for a random time, or until a random number of replicas have started to move."""
        if self._random.random() >= AIMED_SHARE:
            await trio.sleep(self._random.uniform(0, MOMENT_S_MAX))
            return
        wanted = self._random.randint(1, self._sim.hosts[0].config.partitions // 2)
        moved: set[tuple[int, int]] = set()
        with trio.move_on_after(MOMENT_S_MAX):
            while len(moved) < wanted:
                await trio.sleep(AIM_POLL_S)
                for k, node in self._sim.nodes.items():
                    moving = (*node.in_sync_replicas.incomplete(), *node.replica.mirror.partitions)
                    moved.update((k, partition) for partition in moving)
            self._testbed.note(f"{len(moved)} replicas have started to move")

    @property
    def _machines(self) -> list[str]:
        return sorted({host.server for host in self._testbed.hosts})

    def _choose_machine(self) -> str:
        return self._random.choice(self._machines)

    def _hosts_on(self, machine: str) -> list[Host]:
        return [host for host in self._testbed.hosts if host.server == machine]


ACTIVITIES = (
    _MachineLoss.steady,
    _MachineLoss.join,
    _MachineLoss.grow,
    _MachineLoss.leave,
    _MachineLoss.replace,
)
FAILURES = (_MachineLoss.reboot, _MachineLoss.cut, _MachineLoss.wipe, _MachineLoss.destroy)
