"""Two nodes in memory, for tests of anti-entropy: production code on both sides.

Each has a replica of one partition, and they exchange encoded messages, without sockets. The ring
has no other node, and only the test starts exchanges.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable

import trio
import trio.testing

from builders import build_committer, build_leaf_reader, build_replica, build_replica_requests
from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy, ExchangeOutcome
from dynamo_py.background.repair.anti_entropy.tree_builder import TreeBuilder
from dynamo_py.background.throttle import Throttle
from dynamo_py.causality import (
    NOTHING_SEEN,
    Context,
    HybridClock,
    Minter,
    Record,
    decode_record,
)
from dynamo_py.cluster.maps.members import MEMBER, MemberMap
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.view import UP, ClusterView, NodeView, Placement
from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.net.links.intake import Intake
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.in_flight import InFlight
from dynamo_py.ring import Ring
from dynamo_py.server.peers.exchange_requests import ExchangeRequests
from dynamo_py.storage.engine import Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.storage.replica.writes import Write, Written
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import TableEntry
from single_steps import merge_one, write_one

PARTITION = 0
NODES = (b"\1" * 16, b"\2" * 16)


class TrioClock:
    """The environment's clock, by trio's: wall-clock time starts at 0 too."""

    def monotonic(self) -> float:
        """Seconds of this run."""
        return trio.current_time()

    def wall_ms(self) -> int:
        """Milliseconds of this run."""
        return int(trio.current_time() * 1000)


async def _at_once[T](work: Callable[[], T], /) -> T:
    await trio.lowlevel.checkpoint()
    return work()


class Side:
    """One of the two nodes."""

    def __init__(self, number: int, pair: ReplicaPair) -> None:
        self.node = NODES[number]
        clock = TrioClock()
        self.damaged: list[int] = []
        self.committer = build_committer(MemoryEngine(), _at_once)
        self.trees = Trees(self.committer, on_damage=self.damaged.append, wall_ms=int)
        self.replica = build_replica(
            self.committer,
            Minter(random.Random(number)),
            HybridClock(clock.wall_ms),
            wall_ms=clock.wall_ms,
            on_damage=self.damaged.append,
            on_changes=self.trees.note_changes,
            on_run=lambda run, sign: self.trees.note_run(*run[:3], sign),
            is_indexed=lambda key: False,
        )
        self.replica.on_unreadable.subscribe(self.trees.damage_found)
        self.throttle = Throttle()
        self.tree_builder = TreeBuilder(self.trees, self.throttle)
        self.leaf_reader = build_leaf_reader(self.replica, self.throttle)
        self.view = _view(self.node)
        self.requests = build_replica_requests(
            self.replica,
            InSyncReplicas(self.committer, 1),
            lambda: self.view,
            is_durable=True,
            exchanges=ExchangeRequests(
                self.replica, self.trees, self.leaf_reader, is_bootstrapping=lambda partition: False
            ),
        )
        self.context = BackgroundContext(
            replica=self.replica,
            peers=pair,
            intake=Intake(),
            view=lambda: self.view,
            throttle=self.throttle,
            clock=clock,
            slowdown=lambda: 1,
        )
        self.anti_entropy = AntiEntropy(self.context, self.tree_builder)
        self.loops: tuple[Callable[[], Awaitable[None]], ...] = (
            self.committer.run,
            self.tree_builder.run,
            self.leaf_reader.run,
        )

    def write(
        self,
        key: bytes,
        value: bytes | None,
        write_id: bytes,
        *,
        context: Context = NOTHING_SEEN,
        retried: bool = False,
    ) -> Written:
        """Store a client's write on this node alone."""
        write = Write(context, value, write_id, retried, 0)
        return write_one(self.replica, PARTITION, key, write)

    def merge(self, key: bytes, encoded: bytes) -> None:
        """Store a record as if a coordinator had sent it."""
        merge_one(self.replica, PARTITION, key, encoded)

    def copy(self, key: bytes) -> Record | None:
        """This node's record of a key."""
        encoded = self.replica.get(PARTITION, key)
        return None if encoded is None else decode_record(encoded)

    def rows(self) -> dict[bytes, bytes]:
        """All keys and records of this node."""
        start: bytes | None = b""
        found: dict[bytes, bytes] = {}
        while start is not None:
            page = self.committer.scan(Space.RECORDS, PARTITION, start, 1000)
            found.update(page.rows)
            start = page.next_start
        return found


class ReplicaPair:
    """The two nodes, and the connection between them."""

    def __init__(self) -> None:
        self.on_request: Callable[[Message], None] = lambda message: None
        """Called with each request before it is answered: a test can change the copies then."""
        self.error_for: Callable[[Message], DynamoError | None] = lambda message: None
        """Returns the error with which a request is answered; None: it succeeds."""
        self.asked: list[Message] = []
        """All requests so far."""
        self.in_flight = InFlight()
        self.sides = (Side(0, self), Side(1, self))

    def ask(
        self,
        view: ClusterView,
        node: bytes,
        message: Message,
        *,
        wait_s: float,
        on_reply: OnReply,
    ) -> None:
        """As `dynamo_py.requests.coordinator.replicas.peers.Peers.ask`."""
        self.asked.append(message)
        self.on_request(message)
        error = self.error_for(message)
        if error is not None:
            on_reply(error)
            return

        def on_answer(answer: Message | DynamoError) -> None:
            on_reply(answer if isinstance(answer, DynamoError) else _received(answer))

        self.sides[NODES.index(node)].requests.answer(_received(message), on_answer)

    async def exchange(self, initiator: int = 0, *, is_urgent: bool = False) -> ExchangeOutcome:
        """Run an exchange that one of the two nodes starts."""
        anti_entropy = self.sides[initiator].anti_entropy
        return await anti_entropy.exchange(PARTITION, NODES[1 - initiator], is_urgent=is_urgent)

    def write_on_both(self, count: int) -> None:
        """Write ``count`` keys, with the same records on both nodes."""
        for number in range(count):
            written = self.sides[0].write(key_of(number), bytes(10), b"%016d" % number)
            self.sides[1].merge(key_of(number), written.encoded)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run both nodes' loops until cancelled."""
        async with trio.open_nursery() as nursery:
            for side in self.sides:
                for loop in side.loops:
                    nursery.start_soon(loop)
            task_status.started()


def key_of(number: int) -> bytes:
    """The routing key with this number."""
    return b"b\0%d" % number


def play(test: Callable[[ReplicaPair], Awaitable[None]]) -> None:
    """Run ``test`` with a running pair, by a clock that jumps over waits; then check both nodes."""

    async def main() -> None:
        pair = ReplicaPair()
        async with trio.open_nursery() as nursery:
            await nursery.start(pair.run)
            await test(pair)
            for side in pair.sides:
                side.trees._check()
                side.committer._check()
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def _received(message: Message) -> Message:
    """The message after encoding and decoding."""
    return decode_body(*encode_body(message))


def _view(me: bytes) -> ClusterView:
    table = OwnershipTable([TableEntry(PARTITION, 0, 1, NODES[0]), TableEntry(1, 0, 1, NODES[1])])
    nodes = {
        n: NodeView(n, f"n{n[0]}", "", 1, MEMBER, UP, f"n{n[0]}:1", level=LEVEL) for n in NODES
    }
    placement = Placement(table, Ring(table.owners, 2))
    return ClusterView(me, "c", b"c" * 16, placement, MemberMap(), nodes, frozenset(NODES))


def _ignore(error: StorageError | None) -> None:
    """Writes of the test do not wait for their commits."""
