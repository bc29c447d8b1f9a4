"""Faults that hit all nodes of a machine together, for runs with the topology "machines".

They have their own schedule beside that of `dynamo_py.testing.faults`, so that every run has
several of them, and most last longer than failure detection takes. Only the machines of the
injector's victims lose their disks.

Each kind is a coroutine that starts its fault, waits, and ends it. It raises `Impossible` before it
changes anything if no machine is eligible.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress

import msgspec
import trio

from dynamo_py.client.admin import Admin
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.faults import (
    COMMAND_RETRY_S,
    JUMPS_S,
    RESERVE_BYTES,
    FaultInjector,
    Impossible,
)
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.topology import MACHINES_MAX, MACHINES_MIN, machine_name

INTERVAL_S = (1.0, 5.0)
"""The range of the time between the starts of two faults."""
DURATION_S = (1.0, 7.0)
ACCEPTED_S = 30.0
"""Maximum time after the end of all faults until the cluster must have accepted every command."""


def add_machine(sim: Simulation, processes: int, *, is_staged: bool) -> str:
    """Start a new machine with ``processes`` nodes, and return its name."""
    name = machine_name(len({host.server for host in sim.hosts}))
    for host in map(sim.host, sim.add_machine(name, processes, is_staged=is_staged)):
        # The setting tells the cluster how many nodes a replacement has to wait for.
        host.config = msgspec.structs.replace(host.config, processes=processes)
    return name


def cut_off(sim: Simulation, inside: Sequence[str], outside: Sequence[str]) -> Callable[[], None]:
    """Block the traffic between two groups of hosts. Return a function that ends the cut."""
    return sim.network.block(
        pair for one in inside for two in outside for pair in ((one, two), (two, one))
    )


class MachineFaults:
    """Starts and ends random faults of whole machines while `run` is running."""

    def __init__(
        self, injector: FaultInjector, kinds: Sequence[str], note: Callable[[str], None]
    ) -> None:
        """``note`` is called with a description whenever a fault starts or ends."""
        self.count = 0
        """The number of faults that have taken effect."""
        self._injector = injector
        self._sim = injector.sim
        self._kinds = [kind for kind in kinds for _ in range(WEIGHTS[kind])]
        self._note = note
        self._random = self._sim.streams.named("machine faults")
        self._end_s = 0.0
        self._refusals: dict[str, str] = {}
        """The latest error of each command that the cluster has yet to accept."""

    async def run(self, duration_s: float) -> None:
        """Inject faults for ``duration_s``, and then wait for the operator's commands."""
        self._end_s = self._sim.now + duration_s
        start_s = self._sim.now + self._random.uniform(0, min(duration_s, INTERVAL_S[0]))
        ends = []
        async with background() as nursery:
            while start_s < self._end_s:
                await trio.sleep_until(start_s)
                ends.append(trio.Event())
                nursery.start_soon(self._inject, ends[-1])
                start_s += self._random.uniform(*INTERVAL_S)
            with trio.move_on_at(self._end_s + ACCEPTED_S):
                for ended in ends:
                    await ended.wait()

    def violations(self) -> list[str]:
        """Return the commands that the cluster has never accepted."""
        late = f"{ACCEPTED_S:g} s after the end of all faults"
        return [f"{late}: {text} is refused: {why}" for text, why in self._refusals.items()]

    async def _inject(self, ended: trio.Event) -> None:
        """Carry out one fault of a random kind among those that are possible now."""
        for kind in self._random.sample(self._kinds, len(self._kinds)):
            with suppress(Impossible):
                await MACHINE_KINDS[kind](self)
                break
        self._injector.note_silences()
        ended.set()

    # --- outages ----------------------------------------------------------------------------------

    async def power_off(self) -> None:
        """Crash one machine, and restart it later."""
        name, hosts = self._choose(self._running)
        self._crash(hosts)
        await self._last(f"machine-off: {name}")
        self._sim.power_on(name)

    async def wipe(self) -> None:
        """Crash one machine, and restart it with an empty disk."""
        in_place = self._injector.victims_in_place
        moved = {host.server for host in self._injector.victims if host not in in_place}
        name, _ = self._choose(h for h in in_place if h.is_running and h.server not in moved)
        self._sim.wipe(name)
        await self._last(f"machine-wipe: {name}")
        self._sim.power_on(name)

    async def blackout(self) -> None:
        """Crash all machines, and restart all but one of them immediately."""
        name, late = self._choose(self._running)
        crashed = self._running
        self._crash(crashed)
        for host in crashed:
            if host not in late:
                host.start()
        await self._last(f"blackout: {name} returns last")
        self._sim.power_on(name)

    async def cut(self) -> None:
        """Cut one machine off from the others. Each client reaches either side, or both."""
        name, hosts = self._choose(self._running)
        inside = [host.machine for host in hosts]
        outside = [each for each in self._injector.nodes if each not in inside]
        for client in self._injector.clients:
            self._random.choice((inside, outside, [])).append(client)
        heal = cut_off(self._sim, inside, outside)
        await self._last(f"machine-cut: {name}")
        heal()

    async def pause(self) -> None:
        """Freeze one machine, as the migration of a virtual machine does."""
        name, hosts = self._choose(host for host in self._running if not host.is_paused)
        boots = {host: host.boots for host in hosts if host.is_running and not host.is_paused}
        for host in boots:
            host.pause()
        await self._last(f"machine-pause: {name}")
        for host, boot in boots.items():
            if host.is_running_since(boot):
                host.resume()

    async def fill_disk(self) -> None:
        """Fill one machine's disk, either completely or leaving space for some deletes."""
        name, hosts = self._choose(host for host in self._running if not host.disk.full)
        disks = [host.disk for host in hosts if not host.disk.full]
        reserve_bytes = self._random.choice((0, RESERVE_BYTES))
        for disk in disks:
            disk.fill(reserve_bytes=reserve_bytes)
        await self._last(f"machine-full: {name}")
        for disk in disks:
            disk.empty()

    async def jump_clock(self) -> None:
        """Make one machine's wall clock jump, if all other clocks are correct."""
        if any(host.clock.is_far_off for host in self._injector.hosts):
            raise Impossible
        name, hosts = self._choose(self._running)
        seconds = self._random.choice((-1, 1)) * self._random.choice(JUMPS_S)
        for host in hosts:
            host.clock.jump(seconds)
        await self._last(f"machine-jump: {name} by {seconds:+g} s")
        for host in hosts:
            host.clock.jump(-seconds)

    # --- members ----------------------------------------------------------------------------------

    async def join(self) -> None:
        """Add a machine that is as large as one of the others. Its nodes start together."""
        if len({host.server for host in self._injector.hosts}) >= MACHINES_MAX:
            raise Impossible
        _, model = self._choose(self._injector.staying)
        name = add_machine(self._sim, len(model), is_staged=False)
        self._took_effect(f"machine-join: {name} with {len(model)} nodes")

    async def leave(self) -> None:
        """Make a machine that is not a victim hand over all its data, and leave."""
        victims = self._injector.victims
        name, hosts = self._choose(host for host in self._spare if host not in victims)
        self._injector.leaving.extend(host.name for host in hosts)
        await self._command(f"machine-leave: {name}", lambda admin: admin.leave_machine(name))

    async def remove(self) -> None:
        """Crash a machine and remove it. When it restarts afterwards, it must be rejected."""
        name, hosts = self._choose(host for host in self._spare if host in self._injector.victims)
        await self._take_out(
            f"machine-remove: {name}", hosts, lambda admin: admin.remove_machine(name)
        )

    async def replace(self) -> None:
        """Crash a machine and replace it. When it restarts afterwards, it must be rejected."""
        name, hosts = self._choose(self._injector.victims_staying)
        new = add_machine(self._sim, len(hosts), is_staged=True)
        text = f"machine-replace: {name} by {new}"
        await self._take_out(text, hosts, lambda admin: admin.replace_machine(name, new))

    async def _take_out(
        self, text: str, hosts: Sequence[Host], call: Callable[[Admin], Awaitable[object]]
    ) -> None:
        """Keep a machine down until the cluster has accepted ``call``, and then restart it."""

        async def call_while_down(admin: Admin) -> None:
            self._crash(hosts)  # The end of another fault may have started some nodes.
            await call(admin)

        for host in hosts:
            self._injector.declare_dead(host)
        self._crash(hosts)
        await self._command(text, call_while_down)
        await self._wait()
        self._sim.power_on(hosts[0].server)

    async def _command(self, text: str, call: Callable[[Admin], Awaitable[object]]) -> None:
        """Repeat a command until the cluster has accepted it."""
        self._note(f"requested: {text}")
        self._refusals[text] = "no reply"
        while True:
            try:
                await call(self._sim.store.admin)
                break
            except DynamoError as error:
                self._refusals[text] = error.message
            await trio.sleep(COMMAND_RETRY_S)
        del self._refusals[text]
        self._took_effect(text)

    # --- helpers ----------------------------------------------------------------------------------

    @property
    def _running(self) -> list[Host]:
        return [host for host in self._injector.hosts if host.is_running]

    @property
    def _spare(self) -> list[Host]:
        """The hosts that own tokens, if they are on more than `MACHINES_MIN` machines."""
        staying = self._injector.staying
        views = (host.node.view for host in staying if host.is_member and host.node)
        view = next(views, None)
        owners = {view.name_of(owner) for owner in view.table.owners} if view else set()
        hosts = [host for host in staying if host.name in owners]
        return hosts if len({host.server for host in hosts}) > MACHINES_MIN else []

    def _choose(self, among: Iterable[Host]) -> tuple[str, list[Host]]:
        """Return the name and all hosts of a random machine that has a host in ``among``."""
        names = sorted({host.server for host in among})
        if not names:
            raise Impossible
        name = self._random.choice(names)
        return name, [host for host in self._injector.hosts if host.server == name]

    def _crash(self, hosts: Iterable[Host]) -> None:
        """Either cut the power of ``hosts``, or kill their processes."""
        silently = self._random.choice((False, True))
        for host in hosts:
            host.crash(silently=silently)

    def _took_effect(self, text: str) -> None:
        self.count += 1
        self._injector.note_silences()
        self._note(text)

    async def _last(self, text: str) -> None:
        """Record a fault that has just started, and wait until it is due to end."""
        self._took_effect(text)
        await self._wait()
        self._note(f"ended: {text}")

    async def _wait(self) -> None:
        await trio.sleep_until(min(self._end_s, self._sim.now + self._random.uniform(*DURATION_S)))


MACHINE_KINDS: dict[str, Callable[[MachineFaults], Awaitable[None]]] = {
    "machine-off": MachineFaults.power_off,
    "machine-wipe": MachineFaults.wipe,
    "machine-cut": MachineFaults.cut,
    "machine-pause": MachineFaults.pause,
    "machine-full": MachineFaults.fill_disk,
    "machine-jump": MachineFaults.jump_clock,
    "machine-join": MachineFaults.join,
    "machine-leave": MachineFaults.leave,
    "machine-remove": MachineFaults.remove,
    "machine-replace": MachineFaults.replace,
    "blackout": MachineFaults.blackout,
}
"""The kinds of faults of whole machines, by their names on the command line."""
WEIGHTS = {
    **dict.fromkeys(MACHINE_KINDS, 3),
    **dict.fromkeys(("machine-off", "machine-wipe", "machine-cut"), 9),
    **dict.fromkeys(("machine-leave", "machine-remove"), 6),  # Few clusters can spare a machine.
    "blackout": 1,  # It is expensive, and stops all clients for a long time.
}
"""The relative frequency of each kind."""
