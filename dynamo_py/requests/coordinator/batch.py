"""Runs requests that arrive together as one batch, to save messages, timers and function calls.

Batches form naturally under load. One commit answers twenty puts, and their clients then send the
next twenty together. Within a `Batch`, the requests whose keys have the same replicas form a
`Group`, which is sent, counted and answered as a unit. If several groups need the same replica,
their requests are combined into one message. A request that arrives alone is a batch of one.

This module does not interpret the requests. The modules `put` and `get` do that.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple, Protocol, TypeAlias

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.other_regions import OtherRegions
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.coordinator.slow_requests import SlowRequests, Timeline
from dynamo_py.runtime.environment import Clock, Phases
from dynamo_py.runtime.loop.signal import Latch
from dynamo_py.runtime.loop.timers import Timer, Timers
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected, refusal
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import (
    BATCH_BYTES_MAX,
    ReplicaAcks,
    ReplicaGets,
    ReplicaPuts,
    ReplicaRecords,
)

OnOutcome: TypeAlias = Callable[[Message | DynamoError], None]
"""A callback that receives a request's outcome, exactly once. If the outcome is a `retries.Retry`,
the request has to be started again."""

OnOutcomes: TypeAlias = Callable[[Sequence[int], Sequence[Message | DynamoError]], None]
"""A callback that receives the numbers of some requests of a batch, and the outcome of each. The
caller that starts the batch chooses the numbers, and each number is passed exactly once."""

_Waiting = list[tuple[ReplicaGets | ReplicaPuts, OnReply]]


def only_outcome(on_outcome: OnOutcome) -> OnOutcomes:
    """Return the callback for a batch of one request, which calls ``on_outcome``."""
    return lambda numbers, outcomes: on_outcome(outcomes[0])


class Outcomes(dict[int, Message | DynamoError]):
    """Collects the outcomes of a batch of requests by number, so that a task can wait for all."""

    def __init__(self) -> None:
        super().__init__()
        self._awaited = 0
        self._are_complete = Latch()

    def take(self, numbers: Sequence[int], outcomes: Sequence[Message | DynamoError]) -> None:
        """Store some outcomes. Pass this method as the batch's `OnOutcomes` callback."""
        self.update(zip(numbers, outcomes, strict=True))
        if len(self) == self._awaited:
            self._are_complete.set()

    async def wait(self, count: int) -> None:
        """Wait until ``count`` outcomes have arrived."""
        if len(self) < count:
            self._awaited = count
            await self._are_complete.wait()


class Pace(Protocol):
    """The throttle for background work. See `dynamo_py.background.throttle.Throttle`."""

    async def deferrable_permit(self) -> None:
        """Wait until the next small step of background work may run."""
        ...

    @property
    def rate(self) -> float:
        """Permits per second: low if background work slows clients, infinite without clients."""
        ...


class CoordinatorDependencies(NamedTuple):
    """The parts of a node that a coordinator needs for every kind of request."""

    peers: Peers
    clock: Clock
    timers: Timers
    slow: SlowRequests
    on_unexpected: OnUnexpected
    pace: Pace | None
    phases: Callable[[], Phases]
    """Returns the phases of the event loop."""
    lag_s: Callable[[], float]
    """Returns how long a request waits for a processor, on this node and on its peers."""
    regions: OtherRegions


class Group(ABC):
    """The requests of one batch whose keys have the same replicas. They are handled as a unit."""

    def __init__(self, batch: Batch, timeline: Timeline) -> None:
        batch.open[self] = None
        self._batch = batch
        self._view = batch.view
        self.timeline = timeline
        self.keys: list[bytes] = []
        self.is_decided = False

    def decide(self) -> None:
        """Stop waiting for replicas, and answer the requests. Safe to call more than once."""
        if not self.is_decided:
            self.is_decided = True
            self._batch.answer(self)

    @abstractmethod
    def outcomes(self) -> Sequence[Message | DynamoError]:
        """Return the outcome of each request, in the order in which the requests were added."""

    @abstractmethod
    def deliver(self, outcomes: Sequence[Message | DynamoError]) -> None:
        """Pass the outcomes to the callers that wait for them."""


class Batch:
    """A batch of requests: its unanswered groups, their messages to replicas, and their timer.

    The groups' messages are collected until `send` is called, because a message for twenty keys
    costs little more than a message for one key. This node does its own share of the work after
    sending them, so that the other nodes work at the same time.
    """

    def __init__(
        self, dependencies: CoordinatorDependencies, view: ClusterView, wait_s: float
    ) -> None:
        """Every request in the batch is answered within ``wait_s`` seconds."""
        self.view = view
        self.wait_s = wait_s
        self.monotonic = dependencies.clock.monotonic
        self.began_s = self.monotonic()
        self._dependencies = dependencies
        self.open: dict[Group, None] = {}
        """The groups that have not been answered yet. The dict serves as an ordered set."""
        self._timer: Timer | None = None
        self._waiting: dict[tuple[type[Message], bytes], _Waiting] | None = {}
        """The collected messages by type and node, or None after they have been sent."""
        self._local_work: list[Callable[[], None]] = []

    def ask(self, node: bytes, message: ReplicaGets | ReplicaPuts, on_reply: OnReply) -> None:
        """Send ``message`` to ``node``, combined with the batch's other messages to that node.

        ``on_reply`` is called with the reply to this message, or with an error.
        """
        if self._waiting is None:
            self.ask_alone(node, message, on_reply, wait_s=self.wait_s)
        else:
            self._waiting.setdefault((type(message), node), []).append((message, on_reply))

    def ask_alone(self, node: bytes, message: Message, on_reply: OnReply, *, wait_s: float) -> None:
        """Send ``message`` to ``node`` immediately, without combining it with other messages."""
        self._dependencies.peers.ask(self.view, node, message, wait_s=wait_s, on_reply=on_reply)

    def run_locally(self, call: Callable[[], None]) -> None:
        """Run ``call``, which is this node's share of the work, after the messages are sent."""
        if self._waiting is None:
            call()
        else:
            self._local_work.append(call)

    def send[G: Group](self, *steps: tuple[float, Callable[[G], None]]) -> None:
        """Send the collected messages, and schedule ``steps`` for the groups that have to wait.

        Each step is a (delay in seconds, function) pair. After the delay, the function is called
        with each group that is still unanswered. After ``wait_s`` seconds, all remaining groups are
        answered.
        """
        assert self._waiting is not None, "sent once"
        peers = self._dependencies.peers
        all_waiting, self._waiting = self._waiting, None
        for (_, node), waiting in all_waiting.items():
            portions = _portions(waiting) if len(waiting) > 1 else (waiting,)
            for portion in portions:
                message, on_reply = portion[0]
                if len(portion) > 1:
                    message, on_reply = _joined(portion), partial(_split_reply, portion)
                peers.ask(self.view, node, message, wait_s=self.wait_s, on_reply=on_reply)
        self._dependencies.phases().send_now()  # Other nodes start before the local work.
        # Clear the list, because its groups refer back to this batch.
        local_work, self._local_work = self._local_work, []
        for call in local_work:
            call()
        if self.open:
            # No step is later than the timeout, and the last call answers what is left.
            calls = [
                (min(at_s, self.wait_s), partial(self._with_each, step)) for at_s, step in steps
            ]
            calls.append((self.wait_s, partial(self._with_each, Group.decide)))
            self._timer = self._dependencies.timers.schedule(calls)

    def postpone(self, group: Group, delay_s: float, step: Callable[[], None]) -> None:
        """Call ``step`` after ``delay_s`` seconds, unless ``group`` has been answered by then."""
        self._dependencies.timers.set(delay_s, lambda: None if group.is_decided else step())

    def _with_each(self, step: Callable[..., None]) -> None:
        for group in list(self.open):
            step(group)

    def answer(self, group: Group) -> None:
        """Pass each request of ``group`` its outcome."""
        del self.open[group]
        if not self.open and self._timer is not None:
            self._timer.cancel()
            # The timer refers to this batch. Break the cycle, or each batch would leave garbage.
            self._timer = None
        group.timeline.mark("answered")
        self._dependencies.slow.record(group.keys, group.timeline)
        try:
            outcomes = group.outcomes()
        except DynamoError as error:  # A replica sent a record that this node cannot read.
            outcomes = [error] * len(group.keys)
        except Exception as error:
            outcomes = [refusal()] * len(group.keys)
            self._dependencies.on_unexpected(error)
        group.deliver(outcomes)


def _portions(waiting: _Waiting) -> Iterator[_Waiting]:
    """Split ``waiting`` so that no message has much more than `BATCH_BYTES_MAX` of records."""
    portion: _Waiting = []
    size_bytes = 0
    for message, on_reply in waiting:
        if size_bytes >= BATCH_BYTES_MAX:
            yield portion
            portion, size_bytes = [], 0
        portion.append((message, on_reply))
        if isinstance(message, ReplicaPuts):
            size_bytes += sum(len(put.record) for put in message.puts)
    yield portion


def _joined(portion: _Waiting) -> ReplicaGets | ReplicaPuts:
    """Combine several messages of the same type into a single message."""
    gets = [get for asked, _ in portion if isinstance(asked, ReplicaGets) for get in asked.gets]
    puts = [put for asked, _ in portion if isinstance(asked, ReplicaPuts) for put in asked.puts]
    return ReplicaGets(gets) if gets else ReplicaPuts(puts)


def _split_reply(portion: _Waiting, reply: Message | DynamoError) -> None:
    """Split the reply to a combined message, and pass each part to its original callback."""
    begin = 0
    for message, on_reply in portion:
        end = begin + len(message.gets if isinstance(message, ReplicaGets) else message.puts)
        match reply:
            case ReplicaRecords():
                on_reply(ReplicaRecords(reply.records[begin:end]))
            case ReplicaAcks():
                # `non_voting` has the indexes of the puts for which the replica is not in sync.
                # Make them relative to this message.
                non_voting = [at - begin for at in reply.non_voting if begin <= at < end]
                on_reply(ReplicaAcks(reply.durable, non_voting, reply.has_no_siblings))
            case _:
                # An error or a rejection applies to all of the combined messages.
                on_reply(reply)
        begin = end
