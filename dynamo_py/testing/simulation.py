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

import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import accumulate
from typing import Any, Literal

import msgspec
import trio

from dynamo_py.client.arguments import OPEN, ClientSecurity
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect_in
from dynamo_py.cluster.maps.regions import DEFAULT_NAME
from dynamo_py.config import NodeConfig, SecurityConfig
from dynamo_py.errors import InvalidRequest
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.node.node import Node
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.convergence import have_settled, have_settled_rosters, region_lag_s
from dynamo_py.testing.formation import STAGGER_S, Formation, FormedNode, finish_gossip
from dynamo_py.testing.logs import quiet_joining
from dynamo_py.testing.machines.clocks import SimulatedClock
from dynamo_py.testing.machines.geography import Geography
from dynamo_py.testing.machines.hosts import Host, World
from dynamo_py.testing.machines.network import Network
from dynamo_py.testing.machines.randomness import Streams
from dynamo_py.testing.machines.trace_hash import TraceHash, WithoutContents
from dynamo_py.testing.machines.virtual_time import Scheduler, run_in_virtual_time

StartHosts = Callable[["Simulation"], Awaitable[None]]

CLIENT_PORT = 7700
PEER_PORT = 7701
USER = "user"
"""The host that `Simulation.store` connects from."""
CONVERGE_TIMEOUT_S = 60.0
POLL_S = 0.05
FORMED_SEEDS = 4
"""The number of addresses that each node and client is given, if the cluster is formed."""


class Simulation:
    """A simulated cluster for testing your program under crashes and network faults.

    The cluster exists while `run` is running. Its nodes are numbered from 1 to ``nodes``. The same
    ``seed`` always produces the same sequence of events.

    ``processes`` is the number of nodes per machine. With 2, nodes 1 and 2 share a machine, nodes 3
    and 4 share the next, and so on. Machines are assigned to the ``zones`` in turn, including
    machines that are added later. With ``is_encrypted``, all connections use TLS, and clients
    authenticate as the admin. ``settings`` are further fields of `dynamo_py.config.NodeConfig`, and
    apply to every node.

    ``machines`` maps the names of machines to their numbers of nodes, as in ``{"a": 8, "b": 4,
    "c": 4}``, and replaces ``nodes`` and ``processes``. The nodes are numbered in that order. With
    ``regions``, both must have the same number of nodes, and no machine may span two regions.

    ``regions`` maps the names of regions to their numbers of nodes, and replaces ``nodes``. The
    nodes are numbered in that order, and `store` is in the first region. ``far_s`` is the delay
    between two regions, in each direction. Each region has its own machines and zones. A later
    region with fewer nodes than ``replicas`` has one replica per node.

    By default, node 1 founds the cluster. If you set ``expect``, all nodes of the first region
    start with the same seed list and that ``expect`` setting, and elect the founder. With
    ``is_formed``, the cluster starts with its final ring instead, which is much faster for dozens
    or hundreds of nodes. It needs one region, and at least as many ``partitions`` as nodes.

    The main attributes and methods are:

    - To use the cluster: `store`, `client` and `wait_converged`.
    - To inject network faults: `split`, `cut`, `slow` and `heal`.
    - To inject node faults: `crash`, `crash_machine`, `restart`, `pause` and `resume`.
    - To inject faults of whole machines: `power_off`, `wipe` and `power_on`.
    - To jump over idle time: `skip`.
    - To change the membership: `add` and `add_machine`, and `join`, `leave`, `remove` and `replace`
      on ``store.admin``.
    - To inspect the simulation: `now`, `nodes`, `host` and `numbers_on`.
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
        machines: Mapping[str, int] | None = None,
        is_encrypted: bool = False,
        is_formed: bool = False,
        zones: Sequence[str] = (),
        regions: Mapping[str, int] | None = None,
        far_s: float = 0.04,
        **settings: Any,
    ) -> None:
        """Configure the cluster. It does not start until you call `run`.

        Raises `InvalidRequest` if a setting is invalid.
        """
        self.seed = seed
        self.access = _encrypt(settings) if is_encrypted else _leave_open(settings)
        """The security settings that new clients connect with."""
        self._settings = {"replicas": replicas, "partitions": partitions, **settings}
        self._processes, self._zones, self._far_s = processes, tuple(zones), far_s
        if regions is not None:
            _check_regions(regions, expect, settings)
        self._machine_by_node = {} if machines is None else _placed(machines, processes, regions)
        nodes = len(self._machine_by_node) or nodes
        self._regions = dict(regions or {settings.get("region", ""): nodes})
        if not 0 <= far_s < math.inf:
            raise InvalidRequest(f"far_s: a number of seconds, 0 or more, not {far_s!r}")
        if is_formed and (regions or expect or partitions < nodes):
            raise InvalidRequest("is_formed: omit `regions` and `expect`, or raise `partitions`")
        self._seeds_max = FORMED_SEEDS if is_formed else None
        self._configs = self._initial_configs(expect)
        # `run` sets the attributes that have no value yet.
        self.store: Store
        """A client of the cluster, on a separate host. `split` and `slow` do not affect it."""
        self.trace: TraceHash
        self.network: Network
        """The simulated network. Use it for faults that `split` and `slow` cannot express."""
        self.geography: Geography
        self.streams: Streams
        self.hosts: list[Host]
        """The hosts of all nodes. Node ``k`` runs on ``hosts[k - 1]``."""
        self.copies: list[Host]
        """The hosts that `start_copy` has created."""
        self.on_disk_change: list[Callable[[Host], None]] = []
        """Callbacks that receive a host after a sync has changed its disk, and whenever its node
        starts."""
        self.start_hosts: StartHosts = _start_formed if is_formed else _start_all
        """The function that starts the initial nodes. By default, they all start simultaneously."""
        self._world: World
        self._nursery: trio.Nursery
        self._has_loop_failed: bool
        self._clients_opened: Counter[str]

    def run[T](self, main: Callable[[Simulation], Awaitable[T]]) -> T:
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
        """Cut the links between a region and all other regions, until you call `heal`.

        Clients still reach their own region. The cut also applies to nodes that you add later.
        Raises `ValueError` if there is no such region.
        """
        self.numbers_in(region)  # This raises for an unknown region.
        self.geography.cut(region)

    def numbers_in(self, region: str) -> list[int]:
        """Return the numbers of a region's nodes. Raise `ValueError` if it has none."""
        names = [host.region for host in self.hosts]
        if region not in names:
            raise ValueError(f"there is no region {region!r}, only {', '.join(sorted(set(names)))}")
        return [k for k, name in enumerate(names, 1) if name == region]

    def heal(self) -> None:
        """End all network splits, cuts, delays and packet loss."""
        self.geography.heal()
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

    def numbers_on(self, *machines: str) -> list[int]:
        """Return the numbers of the nodes on ``machines``, including nodes that have left.

        A machine that you have not named has the name of its first node, such as "n1". Raises
        `ValueError` if there is no such machine.
        """
        names = [host.server for host in self.hosts]
        for machine in machines:
            if machine not in names:
                known = ", ".join(dict.fromkeys(names))
                raise ValueError(f"there is no machine {machine!r}, only {known}")
        return [k for k, name in enumerate(names, 1) if name in machines]

    def power_off(self, *machines: str) -> None:
        """Cut the power of ``machines``. Their nodes fall silent, and lose all unsynced writes."""
        for k in self.numbers_on(*machines):
            self.host(k).crash(lose="all", silently=True)

    def wipe(self, *machines: str) -> None:
        """Cut the power of ``machines``, and give them empty disks."""
        for k in self.numbers_on(*machines):
            self.host(k).crash(lose="all", silently=True)
            self.host(k).disk.wipe()

    def power_on(self, *machines: str) -> None:
        """Start the nodes on ``machines`` that are down."""
        for k in self.numbers_on(*machines):
            self.restart(k)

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

    async def skip(self, seconds: float) -> None:
        """Jump over ``seconds`` of idle time, as if all machines had been paused together.

        Each timer that falls into this time fires once, at its end. Requests in flight time out.
        """
        # A message that arrived after the jump would make its sender's clock appear to be behind.
        while self.network.events.next_due < self.now + POLL_S:  # noqa: ASYNC110
            await trio.sleep_until(self.network.events.next_due + POLL_S / 10)
        self._world.scheduler.skip(seconds)

    def add(self, *, is_staged: bool = False, region: str | None = None) -> int:
        """Start a new node that joins the cluster, and return its number.

        With ``is_staged``, the node takes no tokens until you use ``store.admin`` to admit it, or
        to replace another node with it. ``region`` defaults to the first region. A node of a new
        region waits for ``store.admin.add_region``.
        """
        k = len(self.hosts) + 1
        # With one region, reuse the first node's setting, which may be empty, instead of the
        # region's default name.
        if region is None:
            has_several = len({host.region for host in self.hosts}) > 1
            region = self.hosts[0].region if has_several else self._configs[0].region
        config = self._next_config([host.config for host in self.hosts], region)
        contacts = self._contacts([host for host in self.hosts if not host.is_retired])
        seeds = tuple(seed_of(host.config) for host in contacts)
        config = msgspec.structs.replace(config, seeds=seeds, stage=is_staged)
        host = Host(config, self._world)
        self.geography.place(host.machine, host.region)
        self.hosts.append(host)
        self._nursery.start_soon(host.run)
        host.start()
        return k

    def add_machine(
        self, name: str, processes: int, *, is_staged: bool = False, region: str | None = None
    ) -> list[int]:
        """Start ``processes`` new nodes on the machine ``name``, and return their numbers.

        If the machine exists, it gets additional nodes. See `add` for the other arguments.
        """
        first = len(self.hosts) + 1
        self._machine_by_node |= {f"n{k}": name for k in range(first, first + processes)}
        return [self.add(is_staged=is_staged, region=region) for _ in range(processes)]

    def start_copy(self, host: Host) -> Callable[[], None]:
        """Start a second node from a copy of a host's data directory, on another machine.

        Returns a function that stops the copy. If most other members treat the copy as the real
        member by then, the original host restarts with the copy's data.
        """
        machine = f"{host.name}-copy-{host.boots}"
        copy = Host(host.config, self._world, machine=machine)
        copy.name = machine
        copy.move(machine, CLIENT_PORT)
        # `roll_back` fills the copy's empty disk with the original's synced data.
        copy.disk.roll_back(host.disk.snapshot())
        host.disk.losses += 1  # Each of the two will miss the writes that the other stores.
        self.geography.place(machine, host.region)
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
        switched = [view for view in others if view.address_of(member) == address]
        return 2 * len(switched) > len(others)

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
        defaults to the first region. Raises `ValueError` if there is no such region, or if a client
        in another region has used this name, and `InvalidRequest` if it is not a valid host name.
        """
        split_address(f"{name}:{CLIENT_PORT}")  # This raises for an invalid host name.
        region = region or self.hosts[0].region
        hosts = [self.host(k) for k in self.numbers_in(region)]
        self.geography.place(name, region)
        transport = self.network.transport(name)
        # With the random numbers of an earlier client, this one would repeat that client's write
        # ids, and nodes would take its writes for retries.
        earlier = self._clients_opened[name]
        self._clients_opened[name] += 1
        stream = f"client {name}, reopened {earlier}" if earlier else f"client {name}"
        environment = Environment(
            SimulatedClock(trio.current_time),
            self.streams.named(stream),
            transport,
            _inline,
            phases=transport.phases,
            process_name=lambda: name,
        )
        # A client of a formed cluster gets only a few addresses, preferably of members.
        if self._seeds_max:
            hosts = self._contacts(sorted(hosts, key=lambda host: not host.is_member))
        addresses = tuple(host.config.listen or "" for host in hosts)
        try:
            async with connect_in(environment, addresses, access=self.access) as store:
                yield store
        finally:
            transport.stop_loop()

    async def wait_converged(self, *, timeout_s: float = CONVERGE_TIMEOUT_S) -> None:
        """Wait until the running nodes agree on the ring, the membership, and which nodes are up.

        Each running node must also have all its replicas in sync. If all members are up, token
        transfers, changes of N and handovers of the home must have finished, and each region must
        have the writes that were made before this call. A node that is waiting to be admitted, or
        for its region to be added, is exempt.

        Raises `trio.TooSlowError` after ``timeout_s`` virtual seconds.
        """
        settled_since_s = math.inf
        # A write that was made at this very moment has a lag of 0, although other regions lack it.
        # The margin forces one more poll, at which its lag shows.
        margin_s = POLL_S / 2 if len({host.region for host in self.hosts}) > 1 else 0.0
        with trio.fail_after(timeout_s):
            # The condition spans all nodes, so no single event marks it.
            while True:
                if have_settled(self.hosts):
                    settled_since_s = min(settled_since_s, self.now)
                else:
                    settled_since_s = math.inf
                # A region's lag is never 0 under a steady load, so require only that each region
                # has the writes from before the nodes settled. While they have not settled, the
                # duration is negative infinity.
                settled_for_s = self.now - settled_since_s
                if region_lag_s(self.nodes.values()) + margin_s <= settled_for_s:
                    return
                await trio.sleep(POLL_S)

    def is_converged(self) -> bool:
        """Return whether the cluster has converged, as defined by `wait_converged`."""
        return have_settled(self.hosts) and not region_lag_s(self.nodes.values())

    # --- running ------------------------------------------------------------------------------

    async def _simulate[T](
        self, scheduler: Scheduler, main: Callable[[Simulation], Awaitable[T]]
    ) -> T:
        """Start the cluster, wait until it has settled, and run ``main``."""
        self._build_world(scheduler)
        async with background() as self._nursery:
            for host in self.hosts:
                self.geography.place(host.machine, host.region)
                self._nursery.start_soon(host.run)
            with quiet_joining():
                await self._start_cluster()
            for host in self.hosts:
                if not host.config.expect:
                    # Give every node seeds, so that a founder that loses its disk rejoins the
                    # others instead of founding another cluster.
                    host.config = msgspec.structs.replace(host.config, seeds=self.seeds_of(host))
            async with self.client(USER) as self.store:
                return await main(self)

    async def _start_cluster(self) -> None:
        """Start the initial nodes, and wait until they have settled."""
        await self.start_hosts(self)
        with trio.fail_after(CONVERGE_TIMEOUT_S):
            await self._add_regions()
            while not (self.is_converged() and self.has_tokens_in_place()):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            # A large cluster must also agree on its roster, which lists each node's partitions.
            while not have_settled_rosters(self.nodes.values()):  # noqa: ASYNC110
                await trio.sleep(POLL_S)

    def _build_world(self, scheduler: Scheduler) -> None:
        """Create the trace, the network and the hosts of a new run."""
        self.streams = Streams(self.seed)
        self._clients_opened = Counter()
        self.trace = TraceHash(trio.current_time)
        # Encrypted bytes differ between runs, so with TLS the trace omits the contents of segments.
        trace = self.trace if self.access is OPEN else WithoutContents(self.trace)
        self.network = Network(self.streams.named("network"), trace)
        self.network.addresses_of = self._addresses_of
        self.geography = Geography(self.network, self._far_s)
        self.network.distance_s = self.geography.distance_s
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

    async def _add_regions(self) -> None:
        """Add all regions but the first, as an operator would."""
        for region, count in list(self._regions.items())[1:]:
            await self.wait_converged()
            async with self.client("region-founder") as store:
                replicas = min(count, self._configs[0].replicas)
                await store.admin.add_region(region, replicas=replicas)

    def _raise_from_run(self, error: Exception) -> None:
        """Make `run` raise ``error``, unless an event loop has already failed."""

        async def fail() -> None:
            raise error

        # A bug usually hits several connections, and several exceptions would form a group.
        if not self._has_loop_failed:
            self._has_loop_failed = True
            self._nursery.start_soon(fail)

    def _initial_configs(self, expect: int) -> list[NodeConfig]:
        """Return the configurations of the initial nodes.

        With ``expect``, all nodes get the first region's nodes as seeds, and those elect the
        founder.
        """
        configs: list[NodeConfig] = []
        for region, count in self._regions.items():
            for _ in range(count):
                configs.append(self._next_config(configs, region))
        if not expect:
            return configs
        founders = [config for config in configs if config.region == configs[0].region]
        seeds = tuple(map(seed_of, founders))
        return [
            msgspec.structs.replace(
                config, seeds=seeds, expect=expect if config in founders else 0
            ).checked()
            for config in configs
        ]

    def _next_config(self, earlier: Sequence[NodeConfig], region: str) -> NodeConfig:
        """Return the configuration of the node after ``earlier``. Node 1 founds the cluster."""
        name = f"n{len(earlier) + 1}"
        settings = {**self._settings, "region": region}
        # An empty region stands for the default name.
        local = [e for e in earlier if (e.region or DEFAULT_NAME) == (region or DEFAULT_NAME)]
        unplaced = [each for each in local if each.name not in self._machine_by_node]
        process = len(unplaced) % self._processes
        # By default, a machine is named after its first node, which is ``process`` places back in
        # the list. That node leaves the setting empty, which defaults to its own name.
        machine_name = self._machine_by_node.get(name, unplaced[-process].name if process else "")
        if self._zones:
            own = machine_name or name
            machines = list(dict.fromkeys([*(each.machine or each.name for each in local), own]))
            settings["zone"] = self._zones[machines.index(own) % len(self._zones)]
        return NodeConfig(
            name=name,
            data_dir=f"/{name}",
            listen=f"{name}:{CLIENT_PORT}",
            peer_listen=f"{name}:{PEER_PORT}",
            seeds=(f"n1:{PEER_PORT}",) if earlier else (),
            machine=machine_name,
            **settings,
        ).checked()

    def has_tokens_in_place(self) -> bool:
        """Return whether all nodes have finished handing over tokens.

        Until then, a crash would leave some replicas incomplete.
        """
        return all(node.background.sender.is_settled for node in self.nodes.values())

    def _report_disk_change(self, host: Host) -> None:
        for callback in self.on_disk_change:
            callback(host)

    def seeds_of(self, host: Host) -> tuple[str, ...]:
        """Return the seed addresses of the other hosts, or of a few if the cluster is formed."""
        others = [other for other in self.hosts if other is not host]
        return tuple(seed_of(other.config) for other in self._contacts(others))

    def _contacts(self, hosts: Sequence[Host]) -> list[Host]:
        """Return those of ``hosts`` whose addresses a node or a client is given.

        If the machines have names, this is the first host of each, as in a real configuration.
        """
        if not self._machine_by_node:
            return list(hosts[: self._seeds_max])
        firsts: dict[str, Host] = {}
        for host in hosts:
            firsts.setdefault(host.server, host)
        return list(firsts.values())

    def _addresses_of(self, address: str) -> Sequence[str]:
        """Resolve ``address`` as a DNS server would."""
        for host in self.hosts:
            if address == seed_of(host.config):
                return (host.config.peer_listen or "",)
        return (address,)


def _encrypt(settings: dict[str, Any]) -> ClientSecurity:
    """Add TLS to the nodes' ``settings``, and return the security settings for clients."""
    # Import this only if needed, because it is slow to load.
    from dynamo_py.testing.machines import encryption

    settings["security"] = SecurityConfig(directory=str(encryption.directory()))
    return encryption.admins_access()


def _leave_open(settings: dict[str, Any]) -> ClientSecurity:
    """Turn security off unless ``settings`` configure it, and return the settings for clients."""
    security = settings.get("security", SecurityConfig())
    # Without an explicit mode, a node warns about its open ports, but simulated ports are not real.
    if isinstance(security, SecurityConfig) and not (security.directory or security.mode):
        settings["security"] = msgspec.structs.replace(security, mode="off")
    return OPEN


def _check_regions(regions: Mapping[str, int], expect: int, settings: Mapping[str, Any]) -> None:
    if not (regions and isinstance(regions, Mapping)) or "region" in settings:
        raise InvalidRequest('regions: give at least one, as in {"eu": 3}, and omit `region`')
    for name, count in regions.items():
        if not name or type(count) is not int or count < 1:
            raise InvalidRequest(f"regions: a name and 1 or more nodes, not {name!r}: {count!r}")
    first, count = next(iter(regions.items()))
    if expect > count:
        raise InvalidRequest(f"expect: at most the {count} nodes of the first region, {first}")


def _placed(
    machines: Mapping[str, int], processes: int, regions: Mapping[str, int] | None
) -> dict[str, str]:
    """Check the argument ``machines``, and return the machine for each node's name."""
    if not (machines and isinstance(machines, Mapping)) or processes != 1:
        raise InvalidRequest('machines: give at least one, as in {"a": 4}, and omit `processes`')
    for name, count in machines.items():
        if not name or type(count) is not int or count < 1:
            raise InvalidRequest(f"machines: a name and 1 or more nodes, not {name!r}: {count!r}")
    machine_ends = set(accumulate(machines.values()))
    region_ends = set(accumulate((regions or machines).values()))
    if not region_ends <= machine_ends or max(region_ends) != max(machine_ends):
        raise InvalidRequest("machines: in their order, they must fill each region exactly")
    names = [name for name, count in machines.items() for _ in range(count)]
    return {f"n{k}": name for k, name in enumerate(names, 1)}


def seed_of(config: NodeConfig) -> str:
    """Return a seed address that resolves to the node's peer port, even after the node moves."""
    return f"{config.name}.name:{PEER_PORT}"


async def _start_all(sim: Simulation) -> None:
    for host in sim.hosts:
        host.start()


async def _start_formed(sim: Simulation) -> None:
    """Start all nodes as a `Formation`, and gossip for them until their work has begun."""
    formation = Formation(len(sim.hosts), sim.hosts[0].config, sim.streams.named("formation"))
    for host in sim.hosts:
        host.first_node = partial(FormedNode, formation)
        host.start()
    for _ in range(round(STAGGER_S) + 1):
        await trio.sleep(1)
        finish_gossip(sim.nodes.values())


async def _inline[T](work: Callable[[], T]) -> T:
    """Run a client's blocking work inline, because virtual time does not wait for threads."""
    await trio.lowlevel.checkpoint()
    return work()
