"""`Simulation` runs a whole cluster in one process, deterministically and in virtual time.

The nodes run the production code, down to the bytes on their connections. The network, disks,
clocks and task order are simulated and determined by the seed, so a failing test always fails in
the same way. Waiting takes no real time, so a simulated minute takes only a few seconds.

    def test_a_cart_survives_a_split():
        async def main(sim):
            carts = sim.store.bucket("carts")
            sim.split([1, 2], [3, 4, 5])
            ...

        Simulation(seed=1, nodes=5).run(main)

The test runs under trio. It must not use threads, real sockets or the real clock, because virtual
time does not wait for them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Literal, TypeVar

import msgspec
import trio

from dynamo_py.client.arguments import OPEN
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect_in
from dynamo_py.cluster.maps.members import JOINING
from dynamo_py.cluster.maps.regions import DEFAULT_NAME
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
    """A simulated cluster for testing your program under crashes and network faults.

    The cluster exists while `run` is running. Its nodes are numbered from 1 to ``nodes``. The same
    ``seed`` always produces the same sequence of events.

    ``processes`` is the number of nodes per machine. With 2, nodes 1 and 2 share a machine, nodes 3
    and 4 share the next, and so on. Machines are assigned to the ``zones`` in turn, including
    machines that are added later. With ``is_encrypted``, all connections use TLS, and clients
    authenticate as the admin. ``settings`` are further fields of `dynamo_py.config.NodeConfig`, and
    apply to every node.

    ``regions`` maps the names of regions to their numbers of nodes, and replaces ``nodes``. The
    nodes are numbered in that order, and `store` is in the first region. ``far_s`` is the delay
    between two regions, in each direction.

    By default, node 1 founds the cluster. If you set ``expect``, all nodes start with the same seed
    list and that ``expect`` setting, and elect the founder.

    The main attributes and methods are:

    - To use the cluster: `store`, `client` and `wait_converged`.
    - To inject network faults: `split`, `cut`, `slow` and `heal`.
    - To inject node faults: `crash`, `crash_machine`, `restart`, `pause` and `resume`.
    - To change the membership: `add`, and `join`, `leave`, `remove` and `replace` on
      ``store.admin``.
    - To inspect the simulation: `now`, `nodes` and `host`.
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
        regions: Mapping[str, int] | None = None,
        far_s: float = 0.04,
        **settings: Any,
    ) -> None:
        """Configure the cluster. It does not start until you call `run`.

        Raises `InvalidRequest` if a setting is invalid.
        """
        self.seed = seed
        self.access = OPEN
        """The security settings that new clients connect with."""
        if is_encrypted:
            # Import this only if needed, because it is slow to load.
            from dynamo_py.testing.machines import encryption

            settings["security"] = SecurityConfig(directory=str(encryption.directory()))
            self.access = encryption.admins_access()
        self._settings = {"replicas": replicas, "partitions": partitions, **settings}
        self._processes = processes
        self._zones = tuple(zones)
        self._far_s, self._regions = far_s, dict(regions or {"": nodes})
        self._client_regions: dict[str, str] = {}
        names = [region for region, count in self._regions.items() for _ in range(count)]
        self._configs = [self._config_of(k, region) for k, region in enumerate(names, 1)]
        if expect:
            seeds = tuple(seed_of(config) for config in self._configs)
            self._configs = [
                msgspec.structs.replace(config, seeds=seeds, expect=expect).checked()
                for config in self._configs
            ]
        # `run` sets the attributes that have no value yet.
        self.store: Store
        """A client of the cluster, on a separate host. `split` and `slow` do not affect it."""
        self.trace: TraceHash
        self.network: Network
        """The simulated network. Use it for faults that `split` and `slow` cannot express."""
        self.streams: Streams
        self.hosts: list[Host]
        """The hosts of all nodes. Node ``k`` runs on ``hosts[k - 1]``."""
        self.copies: list[Host]
        """The hosts that `start_copy` has created."""
        self.on_disk_change: list[Callable[[Host], None]] = []
        """Callbacks that receive a host after a sync has changed its disk, and whenever its node
        starts."""
        self.start_hosts: Callable[[Simulation], Awaitable[None]] = _start_all
        """The function that starts the initial nodes. By default, they all start simultaneously."""
        self._world: World
        self._nursery: trio.Nursery
        self._has_loop_failed: bool

    def run(self, main: Callable[[Simulation], Awaitable[T]]) -> T:
        """Start the cluster, wait until it has converged, call ``main(sim)``, and return its
        result.

        If ``main`` raises an exception, or a node fails because of a bug, that exception is raised
        here. Call this method outside of trio, because it starts its own trio run.
        """

        async def simulate(scheduler: Scheduler) -> T:
            return await self._simulate(scheduler, main)

        return run_in_virtual_time(simulate, seed=self.seed)

    # --- faults and members -------------------------------------------------------------------

    def split(self, *sides: Iterable[int]) -> None:
        """Cut the network between groups of nodes, until you call `heal`.

        Each side is a collection of node numbers, as in ``sim.split([1, 2], [3, 4, 5])``. Clients
        can still reach all nodes.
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

    def cut(self, region: str) -> None:
        """Cut the links between a region and all other regions, until you call `heal`."""
        inside = self.numbers_in(region)
        self.split(inside, [k for k in range(1, len(self.hosts) + 1) if k not in inside])

    def numbers_in(self, region: str) -> list[int]:
        """Return the numbers of a region's nodes. Raise `ValueError` if it has none."""
        names = [_region_of(host.config) for host in self.hosts]
        if region not in names:
            raise ValueError(f"there is no region {region!r}, only {', '.join(sorted(set(names)))}")
        return [k for k, name in enumerate(names, 1) if name == region]

    def heal(self) -> None:
        """End all network splits, delays and packet loss."""
        self.network.end_all()

    def slow(self, link: int | tuple[int, int], *, delay_s: float = 0.2) -> None:
        """Delay the traffic between nodes, until you call `heal`.

        ``link`` is either a pair of node numbers, or a single node whose traffic with all other
        nodes is delayed. ``delay_s`` is added in each direction.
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
        """Kill the process of node ``k`` immediately.

        With ``lose="all"``, the node loses all writes that it had not synced to disk. With
        ``lose="some"``, it loses a random part of them.
        """
        self.host(k).crash(lose=lose)

    def crash_machine(self, k: int, *, lose: Literal["all", "some"] = "some") -> list[int]:
        """Crash all nodes on the same machine as node ``k``, and return their numbers.

        See `crash` for ``lose``.
        """
        crashed = [n for n, host in enumerate(self.hosts, 1) if host.shares_machine(self.host(k))]
        for node in crashed:
            self.crash(node, lose=lose)
        return crashed

    def restart(self, k: int) -> None:
        """Restart the crashed node ``k`` with its existing disk.

        This has no effect if it is running.
        """
        self.host(k).start()

    def pause(self, k: int) -> None:
        """Freeze the process of node ``k``, as SIGSTOP does. Its connections stay open."""
        self.host(k).pause()

    def resume(self, k: int) -> None:
        """Let the paused node ``k`` continue."""
        self.host(k).resume()

    def add(self, *, is_staged: bool = False, region: str | None = None) -> int:
        """Start a new node that joins the cluster, and return its number.

        With ``is_staged``, the node takes no tokens until you use ``store.admin`` to admit it, or
        to replace another node with it. ``region`` defaults to the first region. A node of a new
        region waits for ``store.admin.add_region``.
        """
        k = len(self.hosts) + 1
        config = self._config_of(k, self._configs[0].region if region is None else region)
        seeds = tuple(seed_of(host.config) for host in self.hosts if not host.is_retired)
        config = msgspec.structs.replace(config, seeds=seeds, stage=is_staged)
        host = Host(config, self._world)
        self.hosts.append(host)
        self._nursery.start_soon(host.run)
        host.start()
        return k

    def start_copy(self, host: Host) -> Callable[[], None]:
        """Start a second node from a copy of a host's data directory, on another machine.

        Returns a function that stops the copy. If most other members treat the copy as the real
        member by then, the original host restarts with the copy's data.
        """
        machine = f"{host.name}-copy-{host.boots}"
        copy = Host(host.config, self._world, machine=machine)
        copy.name = machine
        copy.move(machine, CLIENT_PORT)
        copy.disk.roll_back(host.disk.snapshot())
        host.disk.has_lost = True  # Each of the two will miss the writes that the other stores.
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
        """Return whether most other members have switched to the copy's address."""
        if copy.node is None:
            return False
        member, address = copy.node.view.me, copy.config.peer_listen
        others = [node.view for node in self.nodes.values() if node.view.me != member]
        return 2 * sum(view.address_of(member) == address for view in others) > len(others)

    def host(self, k: int) -> Host:
        """Return the simulated host of node ``k``. Raise `ValueError` if there is no such node."""
        if not 1 <= k <= len(self.hosts):
            raise ValueError(f"there is no node {k}: nodes are 1 to {len(self.hosts)}")
        return self.hosts[k - 1]

    @property
    def overlaps(self) -> Network:
        """An earlier name of `network`, kept for compatibility."""
        return self.network

    @property
    def on_stored(self) -> list[Callable[[Host], None]]:
        """An earlier name of `on_disk_change`, kept for compatibility."""
        return self.on_disk_change

    # --- clients and state ---------------------------------------------------------------------

    @property
    def now(self) -> float:
        """The virtual time in seconds since the simulation started."""
        return trio.current_time()

    @property
    def nodes(self) -> dict[int, Node]:
        """The running nodes, by number."""
        return {k: host.node for k, host in enumerate(self.hosts, 1) if host.node is not None}

    @asynccontextmanager
    async def client(self, name: str, *, region: str | None = None) -> AsyncIterator[Store]:
        """Open another client of the cluster, on a new host called ``name``.

        Use it as ``async with sim.client("phone") as store``. The client is in ``region``, which
        defaults to the first region.
        """
        region = self._client_regions[name] = region or _region_of(self._configs[0])
        transport = self.network.transport(name)
        environment = Environment(
            SimulatedClock(trio.current_time),
            self.streams.named(f"client {name}"),
            transport,
            _inline,
            phases=transport.phases,
            process_name=lambda: name,
        )
        addresses = tuple(self.host(k).config.listen or "" for k in self.numbers_in(region))
        try:
            async with connect_in(environment, addresses, access=self.access) as store:
                yield store
        finally:
            transport.stop_loop()

    async def wait_converged(self, *, timeout_s: float = CONVERGE_TIMEOUT_S) -> None:
        """Wait until the running nodes agree on the ring, the membership, and which nodes are up.

        Each running node must also have all its replicas in sync and, if all members are up, no
        tokens left to hand over. A node that is waiting to be admitted is exempt from this.

        Raises `trio.TooSlowError` after ``timeout_s`` virtual seconds.
        """
        with trio.fail_after(timeout_s):
            # The condition spans all nodes, so no single event marks it.
            while not self.is_converged():  # noqa: ASYNC110
                await trio.sleep(POLL_S)

    def is_converged(self) -> bool:
        """Return whether the cluster has converged, as defined by `wait_converged`."""
        running = [host for host in self.hosts if host.is_running]
        nodes = [host.node for host in running if host.node is not None]
        if len(nodes) < len(running):
            return False
        views = [node.view for node in nodes]
        up = frozenset(view.me for view in views)
        return (
            len({node.membership.state.digest()[:2] for node in nodes}) == 1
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
        self.network.distance_s = self._distance_s
        self.network.on_loop_error = self._raise_from_run
        self._has_loop_failed = False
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
                await self._add_regions()
                while not (self.is_converged() and self.has_tokens_in_place()):  # noqa: ASYNC110
                    await trio.sleep(POLL_S)
            for host in self.hosts:
                if not host.config.expect:
                    # Give every node seeds, so that a founder that loses its disk rejoins the
                    # others instead of founding another cluster.
                    host.config = msgspec.structs.replace(host.config, seeds=self.seeds_of(host))
            async with self.client(USER) as self.store:
                return await main(self)

    async def _add_regions(self) -> None:
        """Add all regions but the first, as an operator would."""
        for region, count in list(self._regions.items())[1:]:
            while not self._can_add(region):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            async with self.client("operator") as store:
                replicas = min(count, self._configs[0].replicas)
                await store.admin.add_region(region, replicas=replicas)

    def _can_add(self, region: str) -> bool:
        """Return whether the region's nodes are waiting, and all earlier nodes have settled."""
        numbers, nodes = self.numbers_in(region), self.nodes.values()
        waiting = {join.name for node in nodes for join in node.regions.waiting_nodes.requests()}
        return (
            waiting >= {self.host(k).config.name for k in numbers}
            and all(len(node.view.up) == numbers[0] - 1 for node in nodes)
            and all(_is_settled(node) and node.membership.is_converged for node in nodes)
        )

    def _distance_s(self, source: str, target: str) -> float:
        regions = {host.machine: _region_of(host.config) for host in (*self.hosts, *self.copies)}
        found = {(regions | self._client_regions).get(name) for name in (source, target)}
        return self._far_s if len(found - {None}) > 1 else 0.0

    def _raise_from_run(self, error: Exception) -> None:
        """Make `run` raise ``error``, unless an event loop has already failed."""

        async def fail() -> None:
            raise error

        # A bug usually hits several connections, and several exceptions would form a group.
        if not self._has_loop_failed:
            self._has_loop_failed = True
            self._nursery.start_soon(fail)

    def _config_of(self, k: int, region: str) -> NodeConfig:
        settings = {"region": region, **self._settings}
        if self._zones:
            machine = (k - 1) // self._processes
            settings = {**settings, "zone": self._zones[machine % len(self._zones)]}
        return _config(k, settings, self._processes)

    def has_tokens_in_place(self) -> bool:
        """Return whether all nodes have finished handing over tokens.

        Until then, a crash would leave some replicas incomplete.
        """
        return all(node.background.sender.is_settled for node in self.nodes.values())

    def _report_disk_change(self, host: Host) -> None:
        for callback in self.on_disk_change:
            callback(host)

    def seeds_of(self, host: Host) -> tuple[str, ...]:
        """Return the seed addresses of all hosts other than ``host``."""
        return tuple(seed_of(other.config) for other in self.hosts if other is not host)

    def _addresses_of(self, address: str) -> Sequence[str]:
        """Resolve ``address`` as a DNS server would."""
        for host in self.hosts:
            if address == seed_of(host.config):
                return (host.config.peer_listen or "",)
        return (address,)


def _region_of(config: NodeConfig) -> str:
    return config.region or DEFAULT_NAME


def seed_of(config: NodeConfig) -> str:
    """Return a seed address that resolves to the node's peer port, even after the node moves."""
    return f"{config.name}.name:{PEER_PORT}"


def _is_settled(node: Node) -> bool:
    """Return whether a node's replicas are in sync and it has no tokens to hand over, or whether it
    is waiting to be admitted.

    While a member is down, tokens may be unable to move, so pending handovers are ignored.
    """
    view = node.view
    member = view.members.get(view.me)
    moves_nothing = node.background.sender.is_settled or len(view.up) < len(view.nodes)
    moves_nothing &= not is_switch_due(view)
    return (node.is_ready and moves_nothing) or (member is not None and member.state == JOINING)


def _config(k: int, settings: dict[str, Any], processes: int) -> NodeConfig:
    """Return the configuration of node ``k``. Node 1 founds the cluster."""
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


async def _start_all(sim: Simulation) -> None:
    for host in sim.hosts:
        host.start()


async def _inline(work: Callable[[], T]) -> T:
    """Run a client's blocking work inline, because virtual time does not wait for threads."""
    await trio.lowlevel.checkpoint()
    return work()
