"""A simulated cluster of pure gossip cores, as the fixture ``simulation``.

``simulation(seed=1, nodes=3)`` makes one. It runs in virtual time, without trio or sockets, and
the same arguments give the same history. Messages are encoded, lost, delayed and decoded. Nodes
may be killed, paused, restarted and cut off from each other.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from gossip import (
    Action,
    Change,
    Event,
    GossipConfig,
    LinkLost,
    Member,
    MemberChanged,
    Received,
    Send,
    State,
    Swim,
    Tick,
    decode,
    encode,
)

BUFFERED_MESSAGES_MAX = 1000
"""Messages that a paused node finds when it is resumed."""
DELAY_S = (0.0005, 0.005)
"""The shortest and the longest delay of a message."""
POLL_S = 0.005
NEVER = float("inf")


@pytest.fixture
def simulation() -> type[Simulation]:
    return Simulation


@dataclass(slots=True, eq=False)
class Node:
    """A simulated process, and the changes that it reported, with their times."""

    number: int
    address: str
    core: Swim
    is_running: bool = True
    is_paused: bool = False
    tick_at: float = NEVER
    buffered: deque[bytes] = field(
        default_factory=lambda: deque[bytes](maxlen=BUFFERED_MESSAGES_MAX)
    )
    changes: list[tuple[float, Change]] = field(default_factory=list)


class Simulation:
    """A cluster whose nodes are numbered from 0; node 0 is the seed of all others.

    ``loss`` is the share of messages that are lost. With ``reports_lost_links``, all nodes get a
    `LinkLost` when another one is killed, as from a transport with connections.
    """

    def __init__(
        self, *, seed: int, nodes: int, loss=0.0, reports_lost_links=False, partners=0
    ) -> None:
        self.now = 0.0
        self.config = GossipConfig(partners=partners)
        self.cpu_s = 0.0
        """The time that each message takes on one processor, which all nodes share."""
        self.busy_until = 0.0
        self.distance_s = 0.0
        """The time that distance adds to each message."""
        self.sent_to: Counter[str] = Counter()
        self.loss = loss
        self.nodes: dict[int, Node] = {}
        self.bytes_sent = 0
        self._at_address: dict[str, Node] = {}
        self._reports_lost_links = reports_lost_links
        self._random = random.Random(seed)
        self._counter = itertools.count()
        # Time, order among events of one time, sender or ticking node, address, message. A tick
        # has no message.
        self._queue: list[tuple[float, int, Node, str, bytes | None]] = []
        self._sides: dict[int, int] = {}
        for number in range(nodes):
            self.start(number)

    # --- faults and time ----------------------------------------------------------------

    def start(
        self, number: int, *, address: str | None = None, seeds: tuple[int, ...] = (0,)
    ) -> Node:
        """Start a new process with this node's id. It knows nothing but its seeds' addresses."""
        address = _address(number) if address is None else address
        before = self.nodes.get(number)
        core = Swim(
            config=self.config,
            cluster=b"cluster",
            me=Member(_node_id(number), f"node-{number}", address),
            seeds=[self.nodes[k].address if k in self.nodes else _address(k) for k in seeds],
            generator=random.Random(self._random.getrandbits(64)),
            now=self.now,
        )
        node = Node(number, address, core)
        if before is not None:
            node.changes = before.changes
            self._at_address.pop(before.address, None)
        self.nodes[number] = node
        self._at_address[address] = node
        self._schedule(node)
        return node

    def kill(self, number: int) -> None:
        """End the process without a message to anyone."""
        node = self.nodes[number]
        node.is_running = False
        if self._reports_lost_links:
            for other in self.running():
                self.step(other.number, LinkLost(node.address))

    def pause(self, number: int) -> None:
        """Stop the process, as SIGSTOP does; messages to it wait."""
        self.nodes[number].is_paused = True

    def resume(self, number: int) -> None:
        """Continue a paused process; it receives what waited."""
        node = self.nodes[number]
        node.is_paused = False
        while node.buffered:
            self._receive(node, node.buffered.popleft())
        self._schedule(node)

    def split(self, *sides: range) -> None:
        """Deliver messages only between nodes of one side from now on."""
        self._sides = {number: side for side, numbers in enumerate(sides) for number in numbers}

    def heal(self) -> None:
        """Deliver all messages again."""
        self._sides = {}

    def step(self, number: int, event: Event) -> None:
        """Pass an event to one node, now."""
        node = self.nodes[number]
        self._perform(node, node.core.step(self.now, event))

    def run_for(self, seconds: float) -> None:
        """Advance virtual time."""
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            self.now, _, node, address, payload = heapq.heappop(self._queue)
            if payload is None:
                self._tick(node)
            else:
                self._deliver(node, address, payload)
        self.now = end

    def run_until(self, condition: Callable[[], bool], *, within_s: float) -> float:
        """Run until the condition holds; returns how long that took, infinity after ``within_s``.

        The condition is checked every `POLL_S`.
        """
        begin = self.now
        while not condition():
            if self.now >= begin + within_s:
                return NEVER
            self.run_for(POLL_S)
        return self.now - begin

    # --- what nodes believe -------------------------------------------------------------

    def running(self) -> list[Node]:
        """The processes that are neither killed nor paused."""
        return [node for node in self.nodes.values() if node.is_running and not node.is_paused]

    def seen(self, by: int, of: int) -> Member | None:
        """What node ``by`` knows of node ``of``."""
        return self.nodes[by].core.member(_node_id(of))

    def state(self, by: int, of: int) -> State | None:
        """The state in which node ``by`` has node ``of``."""
        member = self.seen(by, of)
        return None if member is None else member.state

    def is_seen(self, of: int, state: State) -> bool:
        """Whether all other running nodes have node ``of`` in this state."""
        return all(
            self.state(node.number, of) is state for node in self.running() if node.number != of
        )

    def is_whole(self) -> bool:
        """Whether all running nodes know the same members, and just the running ones as alive."""
        running = self.running()
        if any(node.core.statistics().alive != len(running) for node in running):
            return False
        views = [node.core.members() for node in running]
        if any(view != views[0] for view in views):
            return False
        alive = {member.node for member in views[0] if member.state is State.ALIVE}
        return alive == {_node_id(node.number) for node in running}

    def transitions(self, to: State) -> list[tuple[float, int, Member]]:
        """Each change of a member into this state: (time, reporting node, member)."""
        return [
            (when, node.number, change.after)
            for node in self.nodes.values()
            for when, change in node.changes
            if isinstance(change, MemberChanged)
            and change.after is not None
            and change.after.state is to
            and (change.before is None or change.before.state is not to)
        ]

    def check(self) -> None:
        """Assert the invariants of all cores."""
        for node in self.nodes.values():
            node.core._check()

    # --- inside -------------------------------------------------------------------------

    def _schedule(self, node: Node) -> None:
        deadline = max(self.now, node.core.deadline)
        if deadline < node.tick_at:
            node.tick_at = deadline
            heapq.heappush(self._queue, (deadline, next(self._counter), node, "", None))

    def _tick(self, node: Node) -> None:
        if self.now != node.tick_at:
            return
        node.tick_at = NEVER
        if not node.is_running or node.is_paused:
            return
        if node.core.deadline <= self.now:
            self._perform(node, node.core.step(self.now, Tick()))
        else:
            self._schedule(node)

    def _perform(self, node: Node, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, Send):
                self._send(node, action)
            else:
                node.changes.append((self.now, action))
        self._schedule(node)

    def _send(self, sender: Node, action: Send) -> None:
        payload = encode(action.message)
        self.bytes_sent += len(payload)
        if self._random.random() < self.loss:
            return
        self.sent_to[action.address] += 1
        self.busy_until = max(self.busy_until, self.now) + self.cpu_s
        arrives = self.busy_until + self.distance_s + self._random.uniform(*DELAY_S)
        heapq.heappush(self._queue, (arrives, next(self._counter), sender, action.address, payload))

    def _deliver(self, sender: Node, address: str, payload: bytes) -> None:
        node = self._at_address.get(address)
        if node is None or not node.is_running:
            return
        if self._sides and self._sides[sender.number] != self._sides[node.number]:
            return
        if node.is_paused:
            node.buffered.append(payload)
        else:
            self._receive(node, payload)

    def _receive(self, node: Node, payload: bytes) -> None:
        self._perform(node, node.core.step(self.now, Received(decode(payload))))


def _node_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


def _address(number: int) -> str:
    return f"node-{number}:1"
