"""The kinds of faults: what each does to a simulated cluster, and how it ends.

To add a kind, write a generator here, below `fault`:

    @fault("pause", ended="resumed", excludes=COPY)
    def pause(injector: FaultInjector) -> Course:
        host = injector.running()
        host.pause()
        yield f"pause: {host.name}"
        host.resume()

What precedes the ``yield`` begins the fault, and what follows ends it. One that yields nothing is
impossible now. Faults may overlap, also on one node, so each ends only what it began.
`dynamo_py.testing.fault_schedule` decides when they happen.
"""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

import msgspec
import trio

from dynamo_py.client.admin import Admin
from dynamo_py.errors import DynamoError
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.levels import LEVEL, RELEASES

NODES_MAX = 6
"""No node joins while there are this many, with those that are about to leave."""
NODES_MIN = 4
"""This many nodes stay: one more than there are replicas, so that there is a fallback."""
COMMAND_RETRY_S = 1.0
MOVED_PORT = 8000
"""The first port of the nodes that change theirs."""
RESERVE_BYTES = 8000
"""What a disk that is nearly full has room for: some dozens of deletes."""
JUMPS_S = (0.05, 1.0, 30.0, 3600.0, 86_400.0)
SLOWDOWNS = (10.0, 100.0, 300.0)
"""Factors for the costs in `dynamo_py.testing.machines.processor`."""
ASLEEP = 0.001
"""The rate of a steady clock that stands still, nearly: one of 0 would never reach a deadline."""
STALL_S_MAX = 0.8
"""Shorter than failure detection takes, so other nodes keep waiting for a stalled node."""
COPY = "copy"
"""Excluded by all faults that keep a node from answering: a member that does not reach the original
follows the copy, and nothing is promised while two nodes act as one member
(docs/design/recovery.md)."""


def _no_tasks(task: Callable[[], Awaitable[None]]) -> None:
    raise AssertionError("operator commands are run only while a fault schedule runs")


@dataclass(frozen=True, slots=True)
class FaultInjector:
    """Injects faults into one simulated cluster: what the kinds of faults have in common."""

    sim: Simulation
    random: random.Random
    clients: tuple[str, ...]
    """The hosts of clients. A split separates them too."""
    victims: tuple[Host, ...]
    """The hosts whose disks may be destroyed. Fewer than DW of them lose no acknowledged write."""
    outdated_s_min: float = 0.0
    """A disk is rolled back only to a copy that has been outdated for at least this long."""
    start_soon: Callable[[Callable[[], Awaitable[None]]], None] = _no_tasks
    """Runs a task while the fault schedule runs."""
    leaving: list[str] = field(default_factory=list)
    """The hosts whose nodes leave or were declared dead, by name."""
    unheard_until_s: dict[str, float] = field(default_factory=dict)
    """By machine: until when it received writes, but could not report its progress to others."""

    def has_reported(self, host: Host) -> bool:
        """Whether other nodes have had `outdated_s_min` to hear how far the host's store is."""
        unheard_s = self.unheard_until_s.get(host.machine, -math.inf)
        return not self.outdated_s_min or unheard_s <= self.sim.now - self.outdated_s_min

    @property
    def hosts(self) -> list[Host]:
        """The hosts that are not retired."""
        return [host for host in self.sim.hosts if not host.is_retired]

    @property
    def staying(self) -> list[Host]:
        """The hosts whose nodes neither leave nor were declared dead."""
        return [host for host in self.hosts if host.name not in self.leaving]

    @property
    def nodes(self) -> list[str]:
        """The names in the network of `hosts`."""
        return [host.machine for host in self.hosts]

    @property
    def pairs(self) -> list[tuple[str, str]]:
        """All links between nodes and clients, in both directions."""
        places = [*self.nodes, *self.clients]
        return [(one, two) for one in places for two in places if one != two]

    @property
    def members(self) -> list[Host]:
        """The running hosts whose nodes are members of the cluster."""
        return [host for host in self.hosts if host.is_running and host.is_member]

    @property
    def victims_staying(self) -> list[Host]:
        """Those `victims` whose nodes stay."""
        return [host for host in self.victims if host in self.staying]

    @property
    def victims_in_place(self) -> list[Host]:
        """Those `victims` that no member knows at a former address.

        Without its disk a node is let in again only where the others know it to be.
        """
        addresses = {host.name: host.config.peer_listen for host in self.victims}
        moved = {
            seen.name
            for host in self.hosts
            if host.is_member and host.node is not None
            for seen in host.node.view.nodes.values()
            if seen.name != host.name and seen.peer_address not in ("", addresses.get(seen.name))
        }
        return [host for host in self.victims if host.name not in moved]

    def running(self, hosts: Iterable[Host] | None = None) -> Host:
        """Draws one of ``hosts`` (or of all) that has a process. Raises `Impossible`."""
        among = [host for host in (self.hosts if hosts is None else hosts) if host.is_running]
        if not among:
            raise Impossible
        return self.random.choice(among)

    def crash(self, *hosts: Host) -> str:
        """Crashes each of ``hosts`` in a way that is drawn, and describes it."""
        texts = []
        for host in hosts:
            lose: Literal["all", "some"] = "all" if self.random.random() < 0.5 else "some"
            silently = self.random.random() < 0.3
            host.crash(lose=lose, silently=silently)
            how = "power lost" if silently else "process ended"
            texts.append(f"{host.name} ({how}, {lose} unsynced writes lost)")
        return ", ".join(texts)

    def declare_dead(self, host: Host) -> None:
        """An operator is about to remove or replace the node of ``host``: its disk is lost."""
        self.leaving.append(host.name)
        host.is_declared_dead = True

    def command(self, call: Callable[[Admin], Awaitable[object]]) -> None:
        """Runs an operator's command, again and again until the cluster accepts it.

        The cluster refuses it while it would lose data, and for ever if it makes no sense any more.
        """

        async def operate() -> None:
            while True:
                try:
                    await call(self.sim.store.admin)
                    return
                except DynamoError as error:
                    self.sim.trace.note("command refused", error.message)
                await trio.sleep(COMMAND_RETRY_S)

        self.start_soon(operate)


# --- declarations -------------------------------------------------------------------------------

Course: TypeAlias = Iterator[str]
"""Begins a fault, yields its description, and ends it."""


class Impossible(Exception):
    """There is no host for this fault."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that is in force."""

    kind: FaultKind
    text: str
    course: Course

    def end(self) -> None:
        """Ends it."""
        next(self.course, None)


@dataclass(frozen=True, slots=True)
class FaultKind:
    """A kind of faults. Called, it begins one; returns None if that is impossible now."""

    name: str
    begin: Callable[[FaultInjector], Course]
    ended: str = "ended"
    """How the timeline calls the end. Empty if these faults do not end."""
    excludes: str = ""
    """The kind that does not happen at the same time."""
    lasts_s_max: float = math.inf
    """The maximum duration of one fault."""

    def is_excluded_by(self, other: FaultKind) -> bool:
        """Whether one of the two excludes the other."""
        return self.name == other.excludes or other.name == self.excludes

    def __call__(self, injector: FaultInjector) -> Fault | None:
        course = self.begin(injector)
        try:
            return Fault(self, next(course), course)
        except (Impossible, StopIteration):
            return None


KINDS: dict[str, FaultKind] = {}
"""All kinds of faults, by their names on the command line."""


def fault(
    name: str, *, ended: str = "ended", excludes: str = "", lasts_s_max: float = math.inf
) -> Callable[[Callable[[FaultInjector], Course]], FaultKind]:
    """Adds a kind to `KINDS`; see `FaultKind`."""

    def declare(begin: Callable[[FaultInjector], Course]) -> FaultKind:
        KINDS[name] = FaultKind(name, begin, ended, excludes, lasts_s_max)
        return KINDS[name]

    return declare


# --- the network --------------------------------------------------------------------------------


@fault("split", ended="healed", excludes=COPY)
def split(injector: FaultInjector) -> Course:
    """Nodes and clients are on two sides that cannot reach each other."""
    nodes = injector.nodes
    if len(nodes) < 2:
        return
    left = set(injector.random.sample(nodes, injector.random.randint(1, len(nodes) - 1)))
    left |= {client for client in injector.clients if injector.random.random() < 0.5}
    heal = injector.sim.network.block(
        (one, two) for one, two in injector.pairs if (one in left) != (two in left)
    )
    sides = [[name for name in nodes if (name in left) is is_left] for is_left in (True, False)]
    yield f"split: {' '.join(sides[0])} | {' '.join(sides[1])}"
    heal()


@fault("one-way", ended="healed", excludes=COPY)
def one_way(injector: FaultInjector) -> Course:
    """One node does not reach some others, which still reach it."""
    if len(injector.nodes) < 2:
        return
    source = injector.random.choice(injector.nodes)
    others = [name for name in injector.nodes if name != source]
    targets = sorted(injector.random.sample(others, injector.random.randint(1, len(others))))
    heal = injector.sim.network.block((source, target) for target in targets)
    injector.unheard_until_s[source] = math.inf
    yield f"one way: {source} does not reach {' '.join(targets)}"
    heal()
    injector.unheard_until_s[source] = injector.sim.now


@fault("isolation", ended="healed", excludes=COPY)
def isolation(injector: FaultInjector) -> Course:
    """One node is cut off from all other nodes and clients."""
    host = injector.random.choice(injector.hosts)
    lonely = host.machine
    heal = injector.sim.network.block(pair for pair in injector.pairs if lonely in pair)
    yield f"isolated: {lonely}"
    heal()


@fault("majorities", ended="healed", excludes=COPY)
def ring_of_majorities(injector: FaultInjector) -> Course:
    """Each node reaches a majority of the nodes, and no two reach the same.

    Impossible with fewer than four nodes.
    """
    names = injector.random.sample(injector.nodes, len(injector.nodes))
    count = len(names)
    if count < 4:
        return
    reach = (count // 2 + 1) // 2  # The neighbours on either side that a node reaches.

    def distance(one: str, two: str) -> int:
        steps = abs(names.index(one) - names.index(two))
        return min(steps, count - steps)

    heal = injector.sim.network.block(
        (one, two) for one in names for two in names if distance(one, two) > reach
    )
    yield f"ring of majorities: {' '.join(names)}"
    heal()


@fault("replies", ended="healed")
def lost_replies(injector: FaultInjector) -> Course:
    """One node executes the requests of some clients, but its replies do not reach them."""
    if not injector.clients:
        return
    source = injector.random.choice(injector.nodes)
    count = injector.random.randint(1, len(injector.clients))
    targets = sorted(injector.random.sample(injector.clients, count))
    heal = injector.sim.network.block((source, target) for target in targets)
    yield f"lost replies: {source} to {' '.join(targets)}"
    heal()


@fault("loss")
def loss(injector: FaultInjector) -> Course:
    """Every link loses a share of its segments, which are sent again."""
    share = injector.random.choice((0.01, 0.05, 0.2))
    end = injector.sim.network.lose(injector.pairs, share)
    yield f"loss: {share:.0%} of all segments"
    end()


@fault("delay")
def delay(injector: FaultInjector) -> Course:
    """Every direction gets a delay of its own, so messages of different links change order."""
    limit_s = injector.random.choice((0.01, 0.1, 0.6))
    delays_s = {pair: injector.random.uniform(0.0, limit_s) for pair in injector.pairs}
    end = injector.sim.network.slow(delays_s)
    yield f"delay: up to {limit_s * 1000:.0f} ms a link"
    end()


# --- processes ----------------------------------------------------------------------------------


@fault("slow")
def slow_disk(injector: FaultInjector) -> Course:
    """The commits of one node take longer."""
    host = injector.random.choice(injector.hosts)
    delay_s = injector.random.choice((0.02, 0.2, 1.0))
    host.disk_delays_s.append(delay_s)
    yield f"slow disk: {host.name}, {delay_s * 1000:.0f} ms a commit"
    host.disk_delays_s.remove(delay_s)


@fault("cpu", excludes=COPY)
def slow_processor(injector: FaultInjector) -> Course:
    """One node's CPU is slow, so its input piles up and is handled in larger batches."""
    host = injector.random.choice(injector.hosts)
    slowdown = injector.random.choice(SLOWDOWNS)
    host.processor.slowdowns.append(slowdown)
    yield f"slow CPU: {host.name}, {slowdown:g} times"
    host.processor.slowdowns.remove(slowdown)


@fault("pause", ended="resumed", excludes=COPY)
def pause(injector: FaultInjector) -> Course:
    """One node's process is stopped, as by SIGSTOP."""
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
    """One or two nodes pause for a fraction of a second. Another node may crash meanwhile."""
    among = [host for host in injector.hosts if host.is_running and not host.is_paused]
    if not among:
        return
    injector.random.shuffle(among)
    count = injector.random.randint(1, 2)
    stalled = {host: host.boots for host in among[:count]}
    crashing = among[count : count + 1] if injector.random.random() < 0.5 else []
    for host in stalled:
        host.pause()
    then = "".join(f", then {host.name} crashes and restarts" for host in crashing)
    yield f"stall: {' '.join(host.name for host in stalled)}{then}"
    for host in crashing:
        if host.is_running:
            injector.crash(host)
            host.start()
    for host, boot in stalled.items():
        if host.is_running_since(boot):
            host.resume()


@fault("memory")
def short_memory(injector: FaultInjector) -> Course:
    """One node is short of memory: it refuses the requests of clients, also forwarded ones."""
    host = injector.running()
    node = host.node
    if node is None or not node.has_cluster or node.requests.why_closed:
        return
    node.note_shortage("this node is short of memory")
    yield f"short of memory: {host.name}"
    if host.node is node:
        node.note_shortage("")


@fault("crash", ended="started", excludes=COPY)
def crash(injector: FaultInjector) -> Course:
    """One node crashes, and restarts later."""
    host = injector.running()
    yield f"crash: {injector.crash(host)}"
    host.start()


# --- disks --------------------------------------------------------------------------------------


@fault("full")
def full_disk(injector: FaultInjector) -> Course:
    """One disk is full, or has room for some deletes only."""
    host = injector.random.choice(injector.hosts)
    if host.disk.full:
        return
    has_reserve = injector.random.random() < 0.5
    host.disk.fill(reserve_bytes=RESERVE_BYTES if has_reserve else 0)
    yield f"disk {'nearly full' if has_reserve else 'full'}: {host.name}"
    host.disk.empty()


@fault("sync", ended="started again", excludes=COPY)
def failed_sync(injector: FaultInjector) -> Course:
    """One fsync fails. The node refuses writes until it is restarted, which ends the fault."""
    host = injector.running()
    boot = host.boots
    host.disk.fail_next_sync()
    yield f"failed fsync: {host.name}"
    if host.is_running_since(boot):
        host.crash()
        host.start()


@fault("wipe", ended="started", excludes=COPY)
def wipe(injector: FaultInjector) -> Course:
    """One node loses its disk, and restarts on an empty one."""
    host = injector.running(injector.victims_in_place)
    text = injector.crash(host)
    host.disk.wipe()
    yield f"wipe: {text}"
    host.start()


@fault("damage", ended="started", excludes=COPY)
def damaged_store(injector: FaultInjector) -> Course:
    """One node restarts with a store that cannot be read, and is filled by the others."""
    host = injector.running(each for each in injector.victims if each.config.seeds)
    text = injector.crash(host)
    host.damage_store()
    yield f"damaged store: {text}"
    host.start()


@fault("rollback", ended="started", excludes=COPY)
def rollback(injector: FaultInjector) -> Course:
    """One node restarts on an older copy of its disk."""
    host = injector.running(injector.victims)
    copy = host.copy_outdated_since(injector.sim.now - injector.outdated_s_min)
    if copy is None or not injector.has_reported(host):
        return
    text = injector.crash(host)
    host.roll_back(copy)
    yield f"rolled back by {injector.sim.now - copy.taken_s:.1f} s: {text}"
    host.start()


@fault("log", ended="started", excludes=COPY)
def lost_batch(injector: FaultInjector) -> Course:
    """One node restarts with a damaged batch in the middle of its commit log."""
    host = injector.running(injector.victims)
    if not injector.has_reported(host):
        return
    since_s = injector.sim.now - injector.outdated_s_min
    text = injector.crash(host)
    number = host.lose_a_batch(injector.random, before_s=since_s)
    lost = "no batch was old enough" if number is None else f"batch {number} lost"
    yield f"damaged log: {text}, {lost}"
    host.start()


@fault("rot", ended="disk read")
def rot(injector: FaultInjector) -> Course:
    """One row on a disk is corrupted, until it is written again or found."""
    host = injector.running(injector.victims)
    row = host.corrupt_a_row(injector.random)
    if row is None:
        return
    space, partition, key = row
    yield f"rot: {host.name}, {space.name.lower()} {partition} {key!r}"
    if host.node is not None:
        # It builds its hash trees again, as after a restart: that finds damaged records.
        host.node.trees.mark_all_dirty()


# --- clocks -------------------------------------------------------------------------------------


@fault("jump", ended="corrected")
def clock_jump(injector: FaultInjector) -> Course:
    """One wall clock jumps, forward or back. Most clocks stay right."""
    host = injector.random.choice(injector.hosts)
    seconds = injector.random.choice((-1, 1)) * injector.random.choice(JUMPS_S)
    if host.clock.is_far_off and abs(seconds) > 1:
        return  # Two jumps that make up for each other would leave one when the other ends.
    wrong = [each for each in injector.hosts if each is host or each.clock.is_far_off]
    if 2 * len(wrong) >= len(injector.hosts) > 1:
        return
    host.clock.jump(seconds)
    yield f"clock jump: {host.name} by {seconds:+g} s"
    host.clock.jump(-seconds)


@fault("drift", ended="corrected")
def clock_drift(injector: FaultInjector) -> Course:
    """One host's clocks run too fast or too slow."""
    host = injector.random.choice(injector.hosts)
    rate = injector.random.choice((0.95, 0.999, 1.001, 1.05))
    if host.clock.is_drifting:
        return
    host.clock.drift(rate)
    yield f"clock drift: {host.name} at {rate:g}"
    host.clock.end_drift()


# --- members ------------------------------------------------------------------------------------


@fault("join", ended="")
def join(injector: FaultInjector) -> Course:
    """Another node joins, and takes over its share of the tokens."""
    if len(injector.hosts) < NODES_MAX:
        yield f"join: n{injector.sim.add()}"


@fault("leave", ended="")
def leave(injector: FaultInjector) -> Course:
    """A node leaves: it hands over all its data, and ends."""
    among = [host for host in injector.staying if host not in injector.victims]
    if len(injector.staying) <= NODES_MIN or len(among) < 2:
        return
    name = injector.random.choice(among).name
    injector.leaving.append(name)
    injector.command(lambda admin: admin.leave(name))
    yield f"leave: {name}"


@fault("remove", ended="started again", excludes=COPY)
def remove(injector: FaultInjector) -> Course:
    """A node crashes, and an operator removes it. It restarts later, and must be refused."""
    host = injector.running(injector.victims_staying)
    if len(injector.staying) <= NODES_MIN:
        return
    injector.declare_dead(host)
    text = injector.crash(host)
    injector.command(lambda admin: admin.remove(host.name))
    yield f"remove: {text}"
    host.start()


@fault("replace", ended="started again", excludes=COPY)
def replace_node(injector: FaultInjector) -> Course:
    """A node crashes, and an operator replaces it. It restarts later, and must be refused."""
    host = injector.running(injector.victims_staying)
    injector.declare_dead(host)
    text = injector.crash(host)
    successor = f"n{injector.sim.add(is_staged=True)}"
    injector.command(lambda admin: admin.replace(host.name, successor))
    yield f"replace, by {successor}: {text}"
    host.start()


@fault("rescue", ended="all started again", excludes=COPY)
def rescue(injector: FaultInjector) -> Course:
    """All nodes crash, and one is lost. Another starts alone, and an operator has it remove that.

    The lost one restarts with the others later, and must be refused.
    """
    lost = injector.running(injector.victims_staying)
    survivor = injector.running(host for host in injector.staying if host is not lost)
    if len(injector.staying) <= NODES_MIN:
        return
    crashed = [host for host in injector.hosts if host.is_running]
    injector.declare_dead(lost)
    injector.crash(*crashed)
    survivor.start()
    injector.command(lambda admin: admin.remove(lost.name, force=True))
    yield f"rescue: {survivor.name} is alone, {lost.name} is lost"
    for host in crashed:
        host.start()


# --- machines and what runs on them -------------------------------------------------------------


@fault("firewall", ended="")
def firewall(injector: FaultInjector) -> Course:
    """A firewall between two machines forgets their connections, and drops what they send."""
    one, other = injector.random.choice(injector.pairs)
    injector.sim.network.forget_connections(one, other)
    yield f"connections forgotten: {one} {other}"


@fault("sleep", ended="awake", excludes=COPY)
def sleep(injector: FaultInjector) -> Course:
    """One machine sleeps, as a laptop does: it is silent, and its steady clock stands still."""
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
    """One node restarts at another port, or two nodes restart at each other's addresses.

    The second of the two stays down for a while, and the first one answers where it was. Members
    only: one that lost its disk must return at its former address.
    """
    host = injector.running(injector.members)
    others = [each for each in injector.members if each is not host]
    other = injector.random.choice(others) if others else host
    if other is host or injector.random.random() < 0.5:
        text = injector.crash(host)
        host.move(host.machine, MOVED_PORT + 2 * host.boots)
        yield f"new address: {text}"
        host.start()
        return
    text = injector.crash(host, other)
    place = host.machine, host.client_port
    host.move(other.machine, other.client_port)
    other.move(*place)
    host.start()
    yield f"addresses swapped: {text}"
    other.start()


@fault(COPY, ended="stopped")
def copied_directory(injector: FaultInjector) -> Course:
    """A copy of one node's data directory is started on another machine, beside the original."""
    host = injector.running(injector.victims)
    stop = injector.sim.start_copy(host)
    yield f"copied directory: {host.name}"
    stop()


@fault("founder", ended="started with seeds", excludes=COPY)
def second_cluster(injector: FaultInjector) -> Course:
    """One node loses its disk, and restarts without a seed: it founds a cluster of its own.

    It ends as the error says: on an empty directory, with a seed.
    """
    host = injector.running(each for each in injector.victims_in_place if each.config.seeds)
    seeds, expect = host.config.seeds, host.config.expect
    text = injector.crash(host)
    host.disk.wipe()
    host.config = msgspec.structs.replace(host.config, seeds=(), expect=0)
    host.start()
    yield f"founder without disk: {text}"
    host.crash()
    host.disk.wipe()
    host.config = msgspec.structs.replace(host.config, seeds=seeds, expect=expect)
    host.start()


@fault("older", ended="upgraded", excludes=COPY)
def older_release(injector: FaultInjector) -> Course:
    """One node is of an earlier release, until it is upgraded."""
    host = injector.running()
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
    """All nodes of one machine crash at the same moment, and restart later."""
    host = injector.running()
    crashed = [each for each in injector.hosts if each.is_running and each.shares_machine(host)]
    yield f"machine crash: {injector.crash(*crashed)}"
    for each in crashed:
        each.start()
