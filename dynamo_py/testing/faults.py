"""The kinds of faults that can be injected into a simulated cluster.

To add a kind, write a generator in this module, and decorate it with `fault`:

    @fault("pause", ended="resumed", excludes=COPY)
    def pause(injector: FaultInjector) -> Course:
        host = injector.running()
        host.pause()
        yield f"pause: {host.name}"
        host.resume()

The code before the ``yield`` starts the fault, and the code after it ends the fault. If the fault
is not possible at the moment, return without yielding. Faults may overlap, even on the same node,
so each must undo only its own effects. `dynamo_py.testing.fault_schedule` decides when they happen.

The *victims* are the hosts whose disks a fault may destroy. ``excludes=COPY`` keeps a fault from
overlapping with a running copy of a data directory. ``Host.boots`` counts a host's processes, so a
fault can tell whether the process that it hit is still running.
"""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeAlias

import msgspec
import trio

from dynamo_py.client.admin import Admin
from dynamo_py.errors import DynamoError
from dynamo_py.storage.engine import Address
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.levels import LEVEL, RELEASES

NODES_MAX = 6
"""No node joins a small cluster that has this many nodes, including nodes that are leaving."""
NODES_MIN = 4
"""Minimum number of nodes that stay in the cluster. This is one more than the number of replicas,
so that there is a fallback."""
REGION_NODES_MIN, REGION_NODES_MAX = 3, 5
"""The same bounds for each region, if there are several."""
MACHINE_NODES_MIN = 3
"""Minimum number of nodes that stay on a machine, if the run has the topology "machines"."""
CUT = "cut"
"""The name of the fault that isolates a region."""
SKEW = "skew"
"""The name of the fault that makes the clocks differ by as much as the cluster tolerates."""
SKEW_S_MAX = 7.0
COMMAND_RETRY_S = 1.0
MOVED_PORT = 8000
"""The base of the port numbers for nodes that restart on a new port."""
RESERVE_BYTES = 8000
"""The free space on a nearly full disk, which is enough for a few dozen deletes."""
JUMPS_S = (0.05, 1.0, 30.0, 3600.0, 86_400.0)
SLOWDOWNS = (3.0, 10.0, 40.0)
"""Factors for the costs in `dynamo_py.testing.machines.processor`."""
ASLEEP = 0.001
"""The rate of a sleeping machine's monotonic clock. It is not 0, because a stopped clock would
never reach a deadline."""
STALL_S_MAX = 0.8
"""Maximum duration of a stall. It is shorter than failure detection takes, so other nodes keep
waiting for the stalled node."""
PAGE_ROWS = 8
"""Maximum number of rows in a simulated page."""
PAGE_FAULTS = ("page", "zeros", "key")
"""The faults that need `Host.has_pages`."""
READS = "reads"
"""The name of the fault that slows reads down. Runs that name it use `SMALL_CACHE`."""
COPY = "copy"
"""The name of the fault that starts a copy of a node's data directory.

It must not overlap with any fault that keeps a node from responding. A member that cannot reach the
original would follow the copy, and the store gives no guarantees while two nodes act as one member
(docs/design/recovery.md).
"""


def _no_tasks(task: Callable[[], Awaitable[None]]) -> None:
    raise AssertionError("operator commands are run only while a fault schedule runs")


class _Silence(NamedTuple):
    """A period in which a host cannot report its store's progress to other nodes."""

    sent_until_s: float
    """The time up to which it had reported its writes when the period began."""
    ended_s: float


@dataclass(frozen=True, slots=True)
class FaultInjector:
    """The state and helpers that all kinds of faults share for one simulated cluster."""

    sim: Simulation
    random: random.Random
    clients: tuple[str, ...]
    """The names of the clients' hosts. Network splits affect them too."""
    victims: tuple[Host, ...]
    """The hosts whose disks may be destroyed. If they are on fewer than DW machines, no
    acknowledged write may be lost."""
    outdated_s_min: float = 0.0
    """Minimum time for which a snapshot must have been outdated before a disk is rolled back
    to it."""
    start_soon: Callable[[Callable[[], Awaitable[None]]], None] = _no_tasks
    """Starts a background task that runs until the fault schedule ends, at most."""
    leaving: list[str] = field(default_factory=list)
    """The names of the hosts whose nodes are leaving or were declared dead."""
    silences: dict[str, _Silence] = field(default_factory=dict)
    """The latest silence of each victim, by name."""
    admins: Mapping[str, Admin] = field(default_factory=dict)
    """The admin client in each region other than the first."""
    lost_regions: list[str] = field(default_factory=list)
    """The regions that are cut off or destroyed for the rest of the run."""
    aim: Callable[[], list[Host]] | None = None
    """Narrows the `targets` in a large cluster."""
    has_machines: bool = False
    """Whether the run has the topology "machines". Faults of single nodes then neither add a
    machine nor take one away."""

    def admin_in(self, region: str) -> Admin:
        """Return the region's admin client, or the first region's if it has none."""
        return self.admins.get(region) or self.sim.store.admin

    @property
    def regions(self) -> list[str]:
        """The regions of `hosts`, oldest first."""
        return list(dict.fromkeys(host.region for host in self.hosts))

    def can_spare(self, host: Host) -> bool:
        """Return whether enough nodes would stay in the host's region without it."""
        if self.has_machines:
            return sum(host.shares_machine(each) for each in self.staying) > MACHINE_NODES_MIN
        least = REGION_NODES_MIN if len(self.regions) > 1 else NODES_MIN
        return sum(each.region == host.region for each in self.staying) > least

    def reported_until_s(self, host: Host) -> float:
        """Return the time before which other nodes would detect that this victim has lost a write.

        They detect it from the host's reports of its store's progress. So the host must have been
        able to report for `outdated_s_min` seconds after the write, and another machine of its
        region must be running to remember the reports. If `outdated_s_min` is 0, undetectable
        losses are allowed too.
        """
        if self.outdated_s_min and not any(each.is_member for each in self._peers_of(host)):
            return -math.inf
        return self._sent_until_s(host)

    def note_silences(self) -> None:
        """Record which victims cannot report. Call this after a fault has started or ended."""
        for host in self.victims if self.outdated_s_min else ():
            silence = self.silences.get(host.name)
            if not self._can_report(host):
                self.silences[host.name] = _Silence(self._sent_until_s(host), math.inf)
            elif silence and silence.ended_s == math.inf:
                self.silences[host.name] = silence._replace(ended_s=self.sim.now)

    def _sent_until_s(self, host: Host) -> float:
        old_s = self.sim.now - self.outdated_s_min
        silence = self.silences.get(host.name)
        return silence.sent_until_s if silence and silence.ended_s > old_s else old_s

    def _can_report(self, host: Host) -> bool:
        me, is_blocked = host.machine, self.sim.network.is_blocked
        # Behind a one-way cut, it can form a quorum with nodes that do not get its reports.
        if host.is_paused or any(is_blocked(me, n) and not is_blocked(n, me) for n in self.nodes):
            return False
        return any(not (p.is_paused or is_blocked(me, p.machine)) for p in self._peers_of(host))

    def _peers_of(self, host: Host) -> list[Host]:
        """Return the running hosts on the other machines of the host's region."""
        running = (each for each in self.hosts if each.is_running and each.region == host.region)
        return [each for each in running if not each.shares_machine(host)]

    @property
    def hosts(self) -> list[Host]:
        """The hosts whose nodes have not left the cluster for good."""
        return [host for host in self.sim.hosts if not host.is_retired]

    @property
    def targets(self) -> list[Host]:
        """The hosts among which a fault of a single node chooses."""
        aimed_at = self.aim() if self.aim else []
        return aimed_at or self.hosts

    @property
    def staying(self) -> list[Host]:
        """The hosts whose nodes are not leaving and were not declared dead."""
        return [host for host in self.hosts if host.name not in self.leaving]

    @property
    def nodes(self) -> list[str]:
        """The network names of `hosts`."""
        return [host.machine for host in self.hosts]

    @property
    def pairs(self) -> list[tuple[str, str]]:
        """All (source, target) pairs of nodes and clients."""
        names = [*self.nodes, *self.clients]
        return [(one, two) for one in names for two in names if one != two]

    @property
    def members(self) -> list[Host]:
        """The running hosts whose nodes are members of the cluster."""
        return [host for host in self.hosts if host.is_running and host.is_member]

    @property
    def victims_staying(self) -> list[Host]:
        """The `victims` whose nodes are not leaving and were not declared dead."""
        return [host for host in self.victims if host in self.staying]

    @property
    def victims_in_place(self) -> list[Host]:
        """The `victims` that all members know at their current address.

        A node that has lost its disk is readmitted only at the address that the other members know.
        """
        peers = {host.name: host.config.peer_listen for host in self.victims}
        # Compare both addresses. A member may know a peer address only from a handshake, and
        # forgets it ("") when that link closes. The client address always comes from gossip, so it
        # shows whether the member has learned of a move.
        clients = {host.name: host.config.listen for host in self.victims}
        moved = set()
        for host in self.hosts:
            if not host.is_member or host.node is None:
                continue
            for other in host.node.view.nodes.values():
                if other.name == host.name:
                    continue
                has_old_peer_address = other.peer_address not in ("", peers.get(other.name))
                has_old_client_address = other.client_address not in ("", clients.get(other.name))
                if has_old_peer_address or has_old_client_address:
                    moved.add(other.name)
        return [host for host in self.victims if host.name not in moved]

    def running(self, hosts: Iterable[Host] | None = None) -> Host:
        """Return a random running host from ``hosts``, or from the `targets` by default.

        Raises `Impossible` if none of them is running.
        """
        among = [host for host in (self.targets if hosts is None else hosts) if host.is_running]
        if not among:
            raise Impossible
        return self.random.choice(among)

    def crash(self, *hosts: Host) -> str:
        """Crash each of ``hosts`` in a randomly chosen way, and return a description."""
        texts = []
        for host in hosts:
            lose: Literal["all", "some"] = "all" if self.random.random() < 0.5 else "some"
            # A silent crash is a power loss, which does not reset the connections.
            silently = self.random.random() < 0.3
            host.crash(lose=lose, silently=silently)
            how = "power lost" if silently else "process ended"
            texts.append(f"{host.name} ({how}, {lose} unsynced writes lost)")
        return ", ".join(texts)

    def declare_dead(self, host: Host) -> None:
        """Record that an operator will remove or replace the node, so its disk counts as lost."""
        self.leaving.append(host.name)
        host.is_declared_dead = True

    def command(self, call: Callable[[Admin], Awaitable[object]], region: str = "") -> None:
        """Run an admin command in the background, and retry it until the cluster accepts it.

        The cluster rejects the command as long as it would lose data, and permanently if the
        command no longer applies.
        """

        async def operate() -> None:
            while True:
                try:
                    await call(self.admin_in(region))
                    return
                except DynamoError as error:
                    self.sim.trace.note("command refused", error.message)
                await trio.sleep(COMMAND_RETRY_S)

        self.start_soon(operate)


# --- declarations -------------------------------------------------------------------------------

Course: TypeAlias = Iterator[str]
"""A generator that starts a fault, yields its description, and ends the fault when resumed."""


class Impossible(Exception):
    """No host is eligible for this fault at the moment."""


@dataclass(frozen=True, slots=True)
class Fault:
    """An active fault."""

    kind: FaultKind
    text: str
    course: Course
    injector: FaultInjector

    def end(self) -> None:
        """End the fault."""
        next(self.course, None)
        self.injector.note_silences()


@dataclass(frozen=True, slots=True)
class FaultKind:
    """A kind of fault. Calling it starts and returns a `Fault`, or returns None if the fault is not
    possible at the moment."""

    name: str
    begin: Callable[[FaultInjector], Course]
    ended: str = "ended"
    """The timeline's label for the end of the fault. It is empty if such faults have no end."""
    excludes: str = ""
    """The name of a kind that must not be active at the same time as this kind."""
    lasts_s_max: float = math.inf
    """The maximum duration of one fault."""

    def is_excluded_by(self, other: FaultKind) -> bool:
        """Return whether either kind excludes the other."""
        return self.name == other.excludes or other.name == self.excludes

    def __call__(self, injector: FaultInjector) -> Fault | None:
        course = self.begin(injector)
        try:
            text = next(course)
        except Impossible, StopIteration:
            return None
        injector.note_silences()
        return Fault(self, text, course, injector)


KINDS: dict[str, FaultKind] = {}
"""All kinds of faults, by their names on the command line."""


def fault(
    name: str, *, ended: str = "ended", excludes: str = "", lasts_s_max: float = math.inf
) -> Callable[[Callable[[FaultInjector], Course]], FaultKind]:
    """Return a decorator that registers a generator in `KINDS`.

    See `FaultKind` for the arguments.
    """

    def declare(begin: Callable[[FaultInjector], Course]) -> FaultKind:
        KINDS[name] = FaultKind(name, begin, ended, excludes, lasts_s_max)
        return KINDS[name]

    return declare


# --- the network --------------------------------------------------------------------------------


@fault("split", ended="healed", excludes=COPY)
def split(injector: FaultInjector) -> Course:
    """Divide the nodes and clients into two sides that cannot reach each other."""
    nodes = injector.nodes
    if len(nodes) < 2:
        return
    left = set(injector.random.sample(nodes, injector.random.randint(1, len(nodes) - 1)))
    left |= {client for client in injector.clients if injector.random.random() < 0.5}
    heal = injector.sim.network.block(
        (one, two) for one, two in injector.pairs if (one in left) != (two in left)
    )
    left_nodes = [name for name in nodes if name in left]
    right_nodes = [name for name in nodes if name not in left]
    yield f"split: {' '.join(left_nodes)} | {' '.join(right_nodes)}"
    heal()


@fault("one-way", ended="healed", excludes=COPY)
def one_way(injector: FaultInjector) -> Course:
    """Block one node's traffic to some other nodes, but not their traffic to it."""
    if len(injector.nodes) < 2:
        return
    source = injector.random.choice(injector.targets).machine
    others = [name for name in injector.nodes if name != source]
    targets = sorted(injector.random.sample(others, injector.random.randint(1, len(others))))
    heal = injector.sim.network.block((source, target) for target in targets)
    yield f"one way: {source} does not reach {' '.join(targets)}"
    heal()


@fault("isolation", ended="healed", excludes=COPY)
def isolation(injector: FaultInjector) -> Course:
    """Cut one node off from all other nodes and clients."""
    host = injector.random.choice(injector.targets)
    lonely = host.machine
    heal = injector.sim.network.block(pair for pair in injector.pairs if lonely in pair)
    yield f"isolated: {lonely}"
    heal()


@fault("majorities", ended="healed", excludes=COPY)
def ring_of_majorities(injector: FaultInjector) -> Course:
    """Arrange the nodes in a ring, so that each node reaches a different majority of them.

    This requires at least four nodes.
    """
    names = injector.random.sample(injector.nodes, len(injector.nodes))
    count = len(names)
    if count < 4:
        return
    # Each node must form a majority with its reachable neighbours on both sides.
    reach = (count // 2 + 1) // 2  # The number of reachable neighbours on each side.

    def distance(one: str, two: str) -> int:
        steps = abs(names.index(one) - names.index(two))
        return min(steps, count - steps)

    heal = injector.sim.network.block(
        (one, two) for one in names for two in names if distance(one, two) > reach
    )
    yield f"ring of majorities: {' '.join(names)}"
    heal()


@fault(CUT, ended="healed", excludes=COPY)
def cut(injector: FaultInjector) -> Course:
    """Cut one region off from the others. Its clients still reach it."""
    if len(injector.regions) < 2:
        return
    region = injector.random.choice(injector.regions)
    heal = injector.sim.geography.cut(region)
    yield f"cut: {region}"
    heal()


@fault("replies", ended="healed")
def lost_replies(injector: FaultInjector) -> Course:
    """Block one node's replies to some clients, while it still executes their requests."""
    if not injector.clients:
        return
    source = injector.random.choice(injector.targets).machine
    count = injector.random.randint(1, len(injector.clients))
    targets = sorted(injector.random.sample(injector.clients, count))
    heal = injector.sim.network.block((source, target) for target in targets)
    yield f"lost replies: {source} to {' '.join(targets)}"
    heal()


@fault("loss")
def loss(injector: FaultInjector) -> Course:
    """Make every link lose a share of its segments, which are then retransmitted."""
    share = injector.random.choice((0.01, 0.05, 0.2))
    end = injector.sim.network.lose(injector.pairs, share)
    yield f"loss: {share:.0%} of all segments"
    end()


@fault("delay")
def delay(injector: FaultInjector) -> Course:
    """Give each direction of each link its own delay, which reorders messages across links."""
    limit_s = injector.random.choice((0.01, 0.1, 0.6))
    delays_s = {pair: injector.random.uniform(0.0, limit_s) for pair in injector.pairs}
    end = injector.sim.network.slow(delays_s)
    yield f"delay: up to {limit_s * 1000:.0f} ms a link"
    end()


# --- processes ----------------------------------------------------------------------------------


@fault("slow")
def slow_disk(injector: FaultInjector) -> Course:
    """Slow down the disk commits of one node."""
    host = injector.random.choice(injector.targets)
    delay_s = injector.random.choice((0.02, 0.2, 1.0))
    host.disk_delays_s.append(delay_s)
    yield f"slow disk: {host.name}, {delay_s * 1000:.0f} ms a commit"
    host.disk_delays_s.remove(delay_s)


@fault(READS)
def slow_reads(injector: FaultInjector) -> Course:
    """Make some nodes' reads wait for the disk, so that requests overtake each other."""
    hosts = injector.random.sample(injector.hosts, injector.random.randint(1, len(injector.hosts)))
    delay_s = injector.random.choice((0.001, 0.01, 0.1))
    for host in hosts:
        host.read_delays_s.append(delay_s)
    yield f"slow reads: {', '.join(host.name for host in hosts)}, {delay_s * 1000:.0f} ms a read"
    for host in hosts:
        host.read_delays_s.remove(delay_s)


@fault("cpu", excludes=COPY)
def slow_processor(injector: FaultInjector) -> Course:
    """Slow down one node's CPU, so that its input piles up and is handled in larger batches."""
    host = injector.random.choice(injector.targets)
    slowdown = injector.random.choice(SLOWDOWNS)
    host.processor.slowdowns.append(slowdown)
    yield f"slow CPU: {host.name}, {slowdown:g} times"
    host.processor.slowdowns.remove(slowdown)


@fault("pause", ended="resumed", excludes=COPY)
def pause(injector: FaultInjector) -> Course:
    """Freeze one node's process, as SIGSTOP does."""
    host = injector.running()
    if host.is_paused:
        return
    boot = host.boots
    host.pause()
    yield f"pause: {host.name}"
    if host.is_running_since(boot):
        host.resume()


@fault("stall", ended="resumed", excludes=COPY, lasts_s_max=STALL_S_MAX)
def stall(injector: FaultInjector) -> Course:
    """Pause one or two nodes for a fraction of a second. Another node may crash meanwhile."""
    candidates = [host for host in injector.targets if host.is_running and not host.is_paused]
    if not candidates:
        return
    injector.random.shuffle(candidates)
    count = injector.random.randint(1, 2)
    boot_by_stalled_host = {host: host.boots for host in candidates[:count]}
    crashing = candidates[count : count + 1] if injector.random.random() < 0.5 else []
    for host in boot_by_stalled_host:
        host.pause()
    then = "".join(f", then {host.name} crashes and restarts" for host in crashing)
    yield f"stall: {' '.join(host.name for host in boot_by_stalled_host)}{then}"
    for host in crashing:
        if host.is_running:
            injector.crash(host)
            host.start()
    for host, boot in boot_by_stalled_host.items():
        if host.is_running_since(boot):
            host.resume()


@fault("memory")
def short_memory(injector: FaultInjector) -> Course:
    """Make one node low on memory, so that it rejects client requests, including forwarded ones."""
    host = injector.running()
    node = host.node
    # ``why_closed`` is set if the node already rejects requests.
    if node is None or not node.has_cluster or node.requests.why_closed:
        return
    node.set_memory_shortage("this node is short of memory")
    yield f"short of memory: {host.name}"
    # A node that has restarted meanwhile is a new object, and has no shortage.
    if host.node is node:
        node.set_memory_shortage("")  # An empty reason ends the shortage.


@fault("crash", ended="started", excludes=COPY)
def crash(injector: FaultInjector) -> Course:
    """Crash one node, and restart it later."""
    host = injector.running()
    yield f"crash: {injector.crash(host)}"
    host.start()


# --- disks --------------------------------------------------------------------------------------


@fault("full")
def full_disk(injector: FaultInjector) -> Course:
    """Fill one disk, either completely or leaving only enough space for some deletes."""
    host = injector.random.choice(injector.targets)
    if host.disk.full:
        return
    has_reserve = injector.random.random() < 0.5
    host.disk.fill(reserve_bytes=RESERVE_BYTES if has_reserve else 0)
    yield f"disk {'nearly full' if has_reserve else 'full'}: {host.name}"
    host.disk.empty()


@fault("sync", ended="started again", excludes=COPY)
def failed_sync(injector: FaultInjector) -> Course:
    """Make one fsync fail. The node then rejects writes until a restart ends the fault."""
    host = injector.running()
    boot = host.boots
    host.disk.fail_next_sync()
    yield f"failed fsync: {host.name}"
    if host.is_running_since(boot):
        host.crash()
        host.start()


@fault("wipe", ended="started", excludes=COPY)
def wipe(injector: FaultInjector) -> Course:
    """Crash one node, and restart it with an empty disk."""
    host = injector.running(injector.victims_in_place)
    text = injector.crash(host)
    host.disk.wipe()
    yield f"wipe: {text}"
    host.start()


@fault("damage", ended="started", excludes=COPY)
def damaged_store(injector: FaultInjector) -> Course:
    """Restart one node with an unreadable store, so that it must bootstrap from the other nodes.

    Only a node with seeds is chosen, because seeds allow it to set its store aside and start empty.
    """
    host = injector.running(each for each in injector.victims if each.config.seeds)
    text = injector.crash(host)
    host.damage_store()
    yield f"damaged store: {text}"
    host.start()


@fault("rollback", ended="started", excludes=COPY)
def rollback(injector: FaultInjector) -> Course:
    """Restart one node from an older snapshot of its disk.

    The fault starts only if the other nodes can detect the rollback (see `reported_until_s`).
    """
    host = injector.running(injector.victims)
    copy = host.copy_outdated_since(injector.reported_until_s(host))
    if copy is None:
        return
    text = injector.crash(host)
    host.roll_back(copy)
    yield f"rolled back by {injector.sim.now - copy.taken_s:.1f} s: {text}"
    host.start()


@fault("log", ended="started", excludes=COPY)
def lost_batch(injector: FaultInjector) -> Course:
    """Restart one node with a damaged batch in the middle of its commit log.

    The fault starts only if the other nodes can detect the loss (see `reported_until_s`).
    """
    host = injector.running(injector.victims)
    since_s = injector.reported_until_s(host)
    if since_s == -math.inf:
        return
    text = injector.crash(host)
    number = host.lose_a_batch(injector.random, before_s=since_s)
    lost = "no batch was old enough" if number is None else f"batch {number} lost"
    yield f"damaged log: {text}, {lost}"
    host.start()


@fault("rot", ended="disk read")
def rot(injector: FaultInjector) -> Course:
    """Corrupt one row on a disk.

    It stays corrupt until it is overwritten, or detected and repaired.
    """
    host = injector.running(injector.victims)
    row = host.corrupt_a_row(injector.random)
    if row is None:
        return
    space, partition, key = row
    yield f"rot: {host.name}, {space.name.lower()} {partition} {key!r}"
    if host.node is not None:
        # Make the node rebuild its Merkle trees, as it does weekly, which detects damaged records.
        host.node.trees.mark_all_dirty()


def _page_of(injector: FaultInjector, host: Host) -> list[Address]:
    """Return the addresses of a few adjacent rows in one space, which stand for a page.

    This also deletes the damaged stores that the node has set aside, as an operator would, so that
    the node may replace its store once more.
    """
    host.disk.delete(host.database.parent, f"{host.database.name}.damaged-")
    addresses = sorted(host.rows.synced)
    if not addresses:
        return []
    first = injector.random.randrange(len(addresses))
    adjacent = addresses[first : first + PAGE_ROWS]
    first_space, _, _ = adjacent[0]
    return [(space, partition, key) for space, partition, key in adjacent if space is first_space]


def _paged_victim(injector: FaultInjector) -> Host:
    """Return the host whose pages may be damaged, or raise `Impossible` unless its node is ready.

    It is always the first victim, because two damaged nodes would need an operator.
    """
    hosts = (each for each in injector.victims[:1] if each.is_paged)
    return injector.running(each for each in hosts if each.node and each.node.is_ready)


@fault("page", ended="started", excludes=COPY)
def lost_page_write(injector: FaultInjector) -> Course:
    """Restart one node with a page that has lost its latest writes."""
    host = _paged_victim(injector)
    text = injector.crash(host)
    rows = host.disk.damaged(host.database, "lose writes")
    page = _page_of(injector, host)
    rows.lose_writes(page)
    yield f"lost page write: {text}, from {page[:1]}"
    host.start()


@fault("zeros", ended="scrubbed", excludes=COPY)
def zeroed_block(injector: FaultInjector) -> Course:
    """Make a page of a running node malformed.

    The damage remains when the fault ends. The node is then asked to scrub, so that it finds it.
    """
    host = _paged_victim(injector)
    page = _page_of(injector, host)
    # ``zeroed`` makes the engine report a malformed page when it meets one of these corrupt rows.
    host.disk.damaged(host.database, "zero").zeroed |= {*page}
    for address in page:
        host.rows.corrupt(address)
    yield f"zeroed block: {host.name}, from {page[:1]}"
    _request_scrub(host)


@fault("key", ended="scrubbed", excludes=COPY)
def damaged_key(injector: FaultInjector) -> Course:
    """Damage the key of one row of a running node."""
    host = _paged_victim(injector)
    page = _page_of(injector, host)
    if not page:
        return
    address = page[0]
    host.disk.corrupt_row(host.database, address)
    # A row with a damaged key is *misplaced*: no write to its former address removes it.
    host.rows.misplaced |= {address}
    yield f"damaged key: {host.name}, {address}"
    _request_scrub(host)


def _request_scrub(host: Host) -> None:
    """Make the host's node start a scrub, if it is running."""
    if host.node is not None:
        # Asking for a report on an unknown run (0) requests a new scrub. It raises while scrubs
        # fail.
        with suppress(DynamoError):
            host.node.background.scrubber.report(host.name, 0)


# --- clocks -------------------------------------------------------------------------------------


@fault("jump", ended="corrected")
def clock_jump(injector: FaultInjector) -> Course:
    """Make one wall clock jump forwards or backwards, if most clocks in its region stay correct."""
    host = injector.random.choice(injector.targets)
    seconds = injector.random.choice((-1, 1)) * injector.random.choice(JUMPS_S)
    if host.clock.is_far_off and abs(seconds) > 1:
        # A second large jump could cancel the first. Ending one of them would then make a correct
        # clock wrong again, without the check of the majority below.
        return
    local = [each for each in injector.hosts if each.region == host.region]
    wrong = {each.server for each in local if each is host or each.clock.is_far_off}
    are_most_correct = 2 * len(wrong) < len({each.server for each in local})
    if len(local) > 1 and not are_most_correct:
        return
    host.clock.jump(seconds)
    yield f"clock jump: {host.name} by {seconds:+g} s"
    host.clock.jump(-seconds)


@fault(SKEW, ended="corrected", lasts_s_max=2.0)
def clock_skew(injector: FaultInjector) -> Course:
    """Set each wall clock wrong by a different amount, which is too small to be corrected."""
    # Skip clocks that are already wrong, so that skews do not add up to more than `SKEW_S_MAX`.
    hosts = [host for host in injector.hosts if not host.clock.has_jumped]
    if not hosts:
        return
    skews = [(host, injector.random.uniform(-SKEW_S_MAX, SKEW_S_MAX)) for host in hosts]
    for host, skew_s in skews:
        host.clock.jump(skew_s)
    yield "clock skew: " + ", ".join(f"{host.name} by {skew_s:+.1f} s" for host, skew_s in skews)
    for host, skew_s in skews:
        host.clock.jump(-skew_s)


@fault("drift", ended="corrected")
def clock_drift(injector: FaultInjector) -> Course:
    """Make one host's clocks run too fast or too slow."""
    host = injector.random.choice(injector.targets)
    rate = injector.random.choice((0.95, 0.999, 1.001, 1.05))
    if host.clock.is_drifting:
        return
    host.clock.drift(rate)
    yield f"clock drift: {host.name} at {rate:g}"
    host.clock.end_drift()


# --- members ------------------------------------------------------------------------------------


@fault("join", ended="")
def join(injector: FaultInjector) -> Course:
    """Add a node, which takes over its share of the tokens."""
    if injector.has_machines:
        # `victims` must keep listing all nodes of their machine, so that machine does not grow.
        host = injector.running(each for each in injector.staying if each not in injector.victims)
        yield f"join: n{injector.sim.add_machine(host.server, 1)[0]} on {host.server}"
    elif len(injector.regions) > 1:
        region = injector.random.choice(injector.regions)
        if sum(host.region == region for host in injector.hosts) < REGION_NODES_MAX:
            # `add` starts the node, and returns its number.
            yield f"join: n{injector.sim.add(region=region)} in {region}"
    # Only a large cluster has an ``aim``, and its size is not limited. After the loss of a region,
    # the node must join the region that remains.
    elif injector.aim or len(injector.hosts) < NODES_MAX:
        survivor = injector.regions[0] if injector.lost_regions else None
        yield f"join: n{injector.sim.add(region=survivor)}"


@fault("leave", ended="")
def leave(injector: FaultInjector) -> Course:
    """Make a node leave the cluster. It hands over all its data, and then exits.

    Only a node that is not a victim may leave, and only if there are at least two such candidates.
    """
    intact = [host for host in injector.staying if host not in injector.victims]
    among = [host for host in injector.targets if host in intact and injector.can_spare(host)]
    if len(among) < 2:
        return
    host = injector.random.choice(among)
    injector.leaving.append(host.name)
    injector.command(lambda admin: admin.leave(host.name), host.region)
    yield f"leave: {host.name}"


@fault("remove", ended="started again", excludes=COPY)
def remove(injector: FaultInjector) -> Course:
    """Crash a node and remove it from the cluster. When it restarts later, it must be rejected."""
    host = injector.running(injector.victims_staying)
    if not injector.can_spare(host):
        return
    injector.declare_dead(host)
    text = injector.crash(host)
    injector.command(lambda admin: admin.remove(host.name), host.region)
    yield f"remove: {text}"
    host.start()


@fault("replace", ended="started again", excludes=COPY)
def replace_node(injector: FaultInjector) -> Course:
    """Crash a node and replace it with a new node. When it restarts later, it must be rejected."""
    host = injector.running(injector.victims_staying)
    injector.declare_dead(host)
    text = injector.crash(host)
    # None lets the simulation choose, which is right if there has only ever been one region.
    region = host.region if len(injector.regions) > 1 or injector.lost_regions else None
    # A staged node takes no tokens until the command below gives it those of the dead node.
    successor = f"n{injector.sim.add(is_staged=True, region=region)}"
    injector.command(lambda admin: admin.replace(host.name, successor), host.region)
    yield f"replace, by {successor}: {text}"
    host.start()


@fault("rescue", ended="all started again", excludes=COPY)
def rescue(injector: FaultInjector) -> Course:
    """Crash all nodes, restart one alone, and make it forcibly remove a member that counts as lost.

    The lost node restarts later together with the others, and must be rejected.
    """
    lost = injector.running(injector.victims_staying)
    local = [host for host in injector.staying if host.region == lost.region]
    survivor = injector.running(host for host in local if host is not lost)
    if not injector.can_spare(lost):
        return
    crashed = [host for host in injector.hosts if host.is_running]
    injector.declare_dead(lost)
    injector.crash(*crashed)
    survivor.start()
    injector.command(lambda admin: admin.remove(lost.name, force=True), lost.region)
    yield f"rescue: {survivor.name} is alone, {lost.name} is lost"
    for host in crashed:
        host.start()


# --- machines and deployment ----------------------------------------------------------------------


@fault("firewall", ended="")
def firewall(injector: FaultInjector) -> Course:
    """Make a firewall drop all traffic on the established connections between two machines."""
    # Prefer a pair among the targets and the clients, which matters in a large cluster.
    names = {*(host.machine for host in injector.targets), *injector.clients}
    pairs = [pair for pair in injector.pairs if names.issuperset(pair)]
    one, other = injector.random.choice(pairs or injector.pairs)
    injector.sim.network.forget_connections(one, other)
    yield f"connections forgotten: {one} {other}"


@fault("sleep", ended="awake", excludes=COPY)
def sleep(injector: FaultInjector) -> Course:
    """Suspend one machine, like a laptop: it does not respond, and its monotonic clock stops."""
    host = injector.running()
    if host.is_paused or host.clock.is_drifting:
        return
    boot, name = host.boots, host.machine
    reconnect = injector.sim.network.block(pair for pair in injector.pairs if name in pair)
    host.clock.drift(ASLEEP)
    host.pause()
    yield f"sleep: {host.name}"
    host.clock.end_drift()
    reconnect()
    if host.is_running_since(boot):
        host.resume()


@fault("address", ended="started", excludes=COPY)
def address(injector: FaultInjector) -> Course:
    """Restart one node on another port, or restart two nodes with their addresses swapped.

    After a swap, the second node stays down for a while, so requests for it reach the first node.
    Only members are affected, because a node that has lost its disk must return at its former
    address.
    """
    host = injector.running(each for each in injector.targets if each.is_member)
    others = [each for each in injector.members if each is not host and each.region == host.region]
    other = injector.random.choice(others) if others else host
    if other is host or injector.random.random() < 0.5:
        text = injector.crash(host)
        # Each boot gets a new pair of ports, for clients and for peers.
        host.move(host.machine, MOVED_PORT + 2 * host.boots)
        yield f"new address: {text}"
        host.start()
        return
    text = injector.crash(host, other)
    old_address = host.machine, host.client_port
    host.move(other.machine, other.client_port)
    other.move(*old_address)
    host.start()
    yield f"addresses swapped: {text}"
    other.start()


@fault(COPY, ended="stopped")
def copied_directory(injector: FaultInjector) -> Course:
    """Start a copy of one node's data directory on another machine while the original runs."""
    host = injector.running(injector.victims)
    stop = injector.sim.start_copy(host)
    yield f"copied directory: {host.name}"
    stop()


@fault("founder", ended="started with seeds", excludes=COPY)
def second_cluster(injector: FaultInjector) -> Course:
    """Wipe one node's disk and restart it without seeds, so that it founds a second cluster.

    The fault ends with the remedy that the node's error message recommends: a restart with an empty
    directory and with seeds. Nodes that have joined the second cluster need the same remedy.
    """
    host = injector.running(each for each in injector.victims_in_place if each.config.seeds)
    seeds, expect = host.config.seeds, host.config.expect
    known = {None, *(each.cluster_id for each in injector.hosts)}
    text = injector.crash(host)
    host.disk.wipe()
    # With neither seeds nor ``expect``, a node with an empty disk founds a cluster by itself.
    host.config = msgspec.structs.replace(host.config, seeds=(), expect=0)
    host.start()
    yield f"founder without disk: {text}"
    host.config = msgspec.structs.replace(host.config, seeds=seeds, expect=expect)
    founded = {host.cluster_id} - known
    for each in injector.sim.hosts:
        if each is host or each.cluster_id in founded:
            each.crash()
            each.disk.wipe()
            each.start()


@fault("older", ended="upgraded", excludes=COPY)
def older_release(injector: FaultInjector) -> Course:
    """Run one node as an earlier release, and upgrade it again later."""
    host = injector.running()
    # ``level`` is the protocol level of the host's release, and `LEVEL` is the current one.
    if host.level < LEVEL:
        return
    text = injector.crash(host)
    host.level = injector.random.randrange(LEVEL)
    host.start()
    yield f"release {RELEASES[host.level]}: {text}"
    host.level = LEVEL
    if host.is_running:
        host.crash()
        host.start()


@fault("machine", ended="started", excludes=COPY)
def machine(injector: FaultInjector) -> Course:
    """Crash all nodes of one machine simultaneously, and restart them later."""
    host = injector.running()
    crashed = [each for each in injector.hosts if each.is_running and each.shares_machine(host)]
    yield f"machine crash: {injector.crash(*crashed)}"
    for each in crashed:
        each.start()
