"""`Simulation`: a cluster in one process, in virtual time, from one seed.

The nodes run the production code, down to the bytes on their connections. Network, disks, clocks
and the order of tasks are simulated and follow from the seed, so a test that fails fails again
in the same way. Waiting costs nothing: a minute of the cluster's time takes a few seconds.

    def test_a_cart_survives_a_split():
        async def main(sim):
            carts = sim.store.bucket("carts")
            sim.split([1, 2], [3, 4, 5])
            ...

        Simulation(seed=1, nodes=5).run(main)

The test runs in trio. It must not use threads, real sockets or the real clock: virtual time does
not wait for them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Literal, TypeVar

import msgspec
import trio

from dynamo_py.client.arguments import OPEN
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect_in
from dynamo_py.cluster.maps.members import JOINING
from dynamo_py.config import NodeConfig, SecurityConfig
from dynamo_py.maintenance.ownership_transfer.zone_switch import is_switch_due
from dynamo_py.node.node import Node
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.machines.clocks import SimulatedClock
from dynamo_py.testing.machines.hosts import Host, World
from dynamo_py.testing.machines.network import Network
from dynamo_py.testing.machines.randomness import Streams
from dynamo_py.testing.machines.trace_hash import TraceHash, WithoutContents
from dynamo_py.testing.machines.virtual_time import Scheduler, run_in_virtual_time

T = TypeVar("T")

CLIENT_PORT = 7700
PEER_PORT = 7701
USER = "user"
"""The host that `Simulation.store` connects from."""
CONVERGE_TIMEOUT_S = 60.0
POLL_S = 0.05


class Simulation:
    """A cluster that exists while `run` runs. Nodes have the numbers 1 to ``nodes``.

    Use it as a client: `store`, `client`, `wait_converged`.
    Break the network: `split`, `slow`, `heal`.
    Break nodes: `crash`, `crash_machine` and `restart`, `pause` and `resume`.
    Change the members: `add`; ``store.admin`` has `join`, `leave`, `remove` and `replace`.
    Look inside: `now`, `nodes`, `host`.
    """

    def __init__(
        self,
        seed: int = 1,
        nodes: int = 5,
        *,
        replicas: int = 3,
        partitions: int = 32,
        expect: int = 0,
        processes: int = 1,
        is_encrypted: bool = False,
        zones: Sequence[str] = (),
        **settings: Any,
    ) -> None:
        """``settings`` are further fields of `dynamo_py.config.NodeConfig`, for every node.

        Each machine has as many nodes as ``processes``: with 2, nodes 1 and 2 share one, 3 and 4.
        Machines take the ``zones`` in turn, including machines that are added later.
        With ``is_encrypted`` all connections have TLS, and clients are the admin.

        Node 1 founds the cluster. With ``expect`` all nodes are started by one same line instead,
        and elect the one that founds it.

        Raises `InvalidRequest` for settings that a node refuses.
        """
        self.seed = seed
        self.access = OPEN
        """How clients connect from now on."""
        if is_encrypted:
            # Here, since it takes long to load.
            from dynamo_py.testing.machines import encryption

            settings["security"] = SecurityConfig(directory=str(encryption.directory()))
            self.access = encryption.admins_access()
        self._settings = {"replicas": replicas, "partitions": partitions, **settings}
        self._processes = processes
        self._zones = tuple(zones)
        self._configs = [self._config_of(k) for k in range(1, nodes + 1)]
        if expect:
            seeds = tuple(seed_of(config) for config in self._configs)
            self._configs = [
                msgspec.structs.replace(config, seeds=seeds, expect=expect).checked()
                for config in self._configs
            ]
        # `run` sets what follows.
        self.store: Store
        """A client of the cluster, on a host of its own. `split` and `slow` do not affect it."""
        self.trace: TraceHash
        self.network: Network
        """Finer faults than `split` begin here."""
        self.streams: Streams
        self.hosts: list[Host]
        """The machine of node ``k`` is ``hosts[k - 1]``."""
        self.copies: list[Host]
        """The machines on which copies of data directories were started."""
        self.on_disk_change: list[Callable[[Host], None]] = []
        """Called after a sync has changed what a host's disk holds, and at each start of a node."""
        self.start_hosts: Callable[[Simulation], Awaitable[None]] = _start_at_once
        """Starts the first nodes."""
        self._world: World
        self._nursery: trio.Nursery

    def run(self, main: Callable[[Simulation], Awaitable[T]]) -> T:
        """Starts the cluster, waits until it has converged, and returns what ``main`` returns.

        Raises what ``main`` raises, and the exception of a node that fails on a bug. Call it
        outside of trio: it is a trio program of its own.
        """

        async def simulate(scheduler: Scheduler) -> T:
            return await self._simulate(scheduler, main)

        return run_in_virtual_time(simulate, seed=self.seed)

    # --- faults and members -------------------------------------------------------------------

    def split(self, *sides: Iterable[int]) -> None:
        """Cuts the network between nodes of different sides, until `heal`.

        Clients still reach all nodes.
        """
        names = [[self.host(k).machine for k in side] for side in sides]
        self.network.block(
            (source, target)
            for side in names
            for other in names
            if side is not other
            for source in side
            for target in other
        )

    def heal(self) -> None:
        """Ends every fault of the network."""
        self.network.end_all()

    def slow(self, link: int | tuple[int, int], *, delay_s: float = 0.2) -> None:
        """Delays what two nodes send each other, or one node and all others, until `heal`.

        ``delay_s`` is added in each direction.
        """
        if isinstance(link, tuple):
            node, peers = link[0], [self.host(link[1])]
        else:
            node, peers = link, self.hosts
        here = self.host(node).machine
        names = [peer.machine for peer in peers if peer.machine != here]
        pairs = [pair for name in names for pair in ((here, name), (name, here))]
        self.network.slow(dict.fromkeys(pairs, delay_s))

    def crash(self, k: int, *, lose: Literal["all", "some"] = "some") -> None:
        """Ends the process of node ``k`` at once.

        Of what it had not synced to its disk, all is lost, or some, by chance.
        """
        self.host(k).crash(lose=lose)

    def crash_machine(self, k: int, *, lose: Literal["all", "some"] = "some") -> list[int]:
        """Ends the processes of all nodes on the machine of node ``k``; returns their numbers."""
        crashed = [n for n, host in enumerate(self.hosts, 1) if host.shares_machine(self.host(k))]
        for node in crashed:
            self.crash(node, lose=lose)
        return crashed

    def restart(self, k: int) -> None:
        """Starts node ``k`` again, on the same disk."""
        self.host(k).start()

    def pause(self, k: int) -> None:
        """Stops the process of node ``k``, as SIGSTOP does. Its connections stay open."""
        self.host(k).pause()

    def resume(self, k: int) -> None:
        """Continues the process of node ``k``."""
        self.host(k).resume()

    def add(self, *, is_staged: bool = False) -> int:
        """Starts another node, which joins the cluster, and returns its number.

        With ``is_staged`` it waits, without tokens, until ``store.admin`` joins it or puts it in
        another node's place.
        """
        k = len(self.hosts) + 1
        config = self._config_of(k)
        seeds = tuple(seed_of(host.config) for host in self.hosts if not host.is_retired)
        config = msgspec.structs.replace(config, seeds=seeds, stage=is_staged)
        host = Host(config, self._world)
        self.hosts.append(host)
        self._nursery.start_soon(host.run)
        host.start()
        return k

    def start_copy(self, host: Host) -> Callable[[], None]:
        """Starts a copy of a host's data directory on another machine; returns what ends that.

        If the copy has taken the member's place by then, the host goes on with its directory.
        """
        machine = f"{host.name}-copy-{host.boots}"
        copy = Host(host.config, self._world, machine=machine)
        copy.name = machine
        copy.move(machine, CLIENT_PORT)
        copy.disk.roll_back(host.disk.snapshot())
        host.disk.has_lost = True  # What one of the two stores, the other one lacks.
        self.copies.append(copy)
        self._nursery.start_soon(copy.run)
        copy.start()

        def end() -> None:
            has_taken_over = self._is_known_to_others(copy)
            copy.retire()
            if has_taken_over and not host.is_retired:
                host.crash()
                host.disk.roll_back(copy.disk.snapshot())
                host.start()

        return end

    def _is_known_to_others(self, copy: Host) -> bool:
        """Whether most other members know the member of which this is a copy at its address."""
        if copy.node is None:
            return False
        member, address = copy.node.view.me, copy.config.peer_listen
        others = [node.view for node in self.nodes.values() if node.view.me != member]
        return 2 * sum(view.address_of(member) == address for view in others) > len(others)

    def host(self, k: int) -> Host:
        """The machine of node ``k``. Raises `ValueError` if there is none."""
        if not 1 <= k <= len(self.hosts):
            raise ValueError(f"there is no node {k}: nodes are 1 to {len(self.hosts)}")
        return self.hosts[k - 1]

    @property
    def overlaps(self) -> Network:
        """An earlier name of `network`."""
        return self.network

    @property
    def on_stored(self) -> list[Callable[[Host], None]]:
        """The earlier name of `on_disk_change`."""
        return self.on_disk_change

    # --- clients and state ---------------------------------------------------------------------

    @property
    def now(self) -> float:
        """Virtual seconds since the simulation began."""
        return trio.current_time()

    @property
    def nodes(self) -> dict[int, Node]:
        """The running nodes, by number."""
        return {k: host.node for k, host in enumerate(self.hosts, 1) if host.node is not None}

    @asynccontextmanager
    async def client(self, name: str) -> AsyncIterator[Store]:
        """Another client of the cluster, on a host of this name."""
        transport = self.network.transport(name)
        environment = Environment(
            SimulatedClock(trio.current_time),
            self.streams.named(f"client {name}"),
            transport,
            _inline,
            phases=transport.phases,
            process_name=lambda: name,
        )
        addresses = tuple(host.config.listen or "" for host in self.hosts)
        async with connect_in(environment, addresses, access=self.access) as store:
            yield store

    async def wait_converged(self, *, timeout_s: float = CONVERGE_TIMEOUT_S) -> None:
        """Waits until the running nodes agree on the ring, the members and who is up.

        Each of them must also vote for all partitions that it holds, and have no token to give
        away, or wait to be joined. Raises `trio.TooSlowError`.
        """
        with trio.fail_after(timeout_s):
            # The condition spans all nodes, so no single event marks it.
            while not self.is_converged():  # noqa: ASYNC110
                await trio.sleep(POLL_S)

    def is_converged(self) -> bool:
        """Whether the condition of `wait_converged` holds now."""
        running = [host for host in self.hosts if host.is_running]
        nodes = [host.node for host in running if host.node is not None]
        if len(nodes) < len(running):
            return False
        views = [node.view for node in nodes]
        up = frozenset(view.me for view in views)
        return (
            len({(view.table.digest, view.members.digest) for view in views}) == 1
            and all(view.up == up for view in views)
            and all(_is_settled(node) and node.membership.is_converged for node in nodes)
        )

    # --- running ------------------------------------------------------------------------------

    async def _simulate(
        self, scheduler: Scheduler, main: Callable[[Simulation], Awaitable[T]]
    ) -> T:
        self.streams = Streams(self.seed)
        self.trace = TraceHash(trio.current_time)
        trace = self.trace if self.access is OPEN else WithoutContents(self.trace)
        self.network = Network(self.streams.named("network"), trace)
        self.network.addresses_of = self._addresses_of
        self._world = World(
            scheduler,
            self.streams,
            self.trace,
            self.network,
            on_disk_change=self._report_disk_change,
        )
        self.hosts = [Host(config, self._world) for config in self._configs]
        self.copies = []
        async with background() as self._nursery:
            for host in self.hosts:
                self._nursery.start_soon(host.run)
            await self.start_hosts(self)
            with trio.fail_after(CONVERGE_TIMEOUT_S):
                while not (self.is_converged() and self.has_tokens_in_place()):  # noqa: ASYNC110
                    await trio.sleep(POLL_S)
            for host in self.hosts:
                if not host.config.expect:
                    # A founder that loses its disk must join the others, not found another cluster.
                    host.config = msgspec.structs.replace(host.config, seeds=self.seeds_of(host))
            async with self.client(USER) as self.store:
                return await main(self)

    def _config_of(self, k: int) -> NodeConfig:
        settings = self._settings
        if self._zones:
            machine = (k - 1) // self._processes
            settings = {**settings, "zone": self._zones[machine % len(self._zones)]}
        return _config(k, settings, self._processes)

    def has_tokens_in_place(self) -> bool:
        """Whether no node has tokens to give away: else a crash would leave copies incomplete."""
        return all(node.background.sender.is_settled for node in self.nodes.values())

    def _report_disk_change(self, host: Host) -> None:
        for callback in self.on_disk_change:
            callback(host)

    def seeds_of(self, host: Host) -> tuple[str, ...]:
        """Seeds that lead to all other hosts."""
        return tuple(seed_of(other.config) for other in self.hosts if other is not host)

    def _addresses_of(self, address: str) -> Sequence[str]:
        """What a name server answers."""
        for host in self.hosts:
            if address == seed_of(host.config):
                return (host.config.peer_listen or "",)
        return (address,)


def seed_of(config: NodeConfig) -> str:
    """A name that leads to this node's port for peers, wherever the node has moved."""
    return f"{config.name}.name:{PEER_PORT}"


def _is_settled(node: Node) -> bool:
    """Whether it votes for all that it holds, and gives no token away, or waits to be joined.

    While a member is down, tokens may have to stay where they are.
    """
    view = node.view
    member = view.members.get(view.me)
    moves_nothing = node.background.sender.is_settled or len(view.up) < len(view.nodes)
    moves_nothing &= not is_switch_due(view)
    return (node.is_ready and moves_nothing) or (member is not None and member.state == JOINING)


def _config(k: int, settings: dict[str, Any], processes: int) -> NodeConfig:
    """The configuration of node ``k``. Node 1 founds the cluster."""
    first = k - (k - 1) % processes
    return NodeConfig(
        name=f"n{k}",
        data_dir=f"/n{k}",
        listen=f"n{k}:{CLIENT_PORT}",
        peer_listen=f"n{k}:{PEER_PORT}",
        seeds=() if k == 1 else (f"n1:{PEER_PORT}",),
        machine="" if k == first else f"n{first}",
        **settings,
    ).checked()


async def _start_at_once(sim: Simulation) -> None:
    for host in sim.hosts:
        host.start()


async def _inline(work: Callable[[], T]) -> T:
    """Does a client's work for threads in place: virtual time does not wait for threads."""
    await trio.lowlevel.checkpoint()
    return work()
