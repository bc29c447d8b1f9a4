"""Requests that arrive together are carried out together: fewer messages, timers, calls.

Requests come in batches by themselves: one commit answers twenty puts, whose clients then send the
next twenty. Those of a `Batch` whose keys have the same replicas form a `Group`, sent, counted and
answered as one. What several groups ask of one replica leaves as one message. A request that
arrived alone is a batch of one.

Knows nothing of what the requests mean: `put` and `get` do.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import repeat
from typing import NamedTuple, Protocol, TypeAlias, TypeVar

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import Peers
from dynamo_py.coordinator.slow_requests import SlowRequests, Timeline
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.link import OnReply
from dynamo_py.observability.unexpected_errors import OnUnexpected, refusal
from dynamo_py.runtime.environment import Clock, Phases
from dynamo_py.runtime.loop.signal import Latch
from dynamo_py.runtime.loop.timers import Timer, Timers
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import (
    BATCH_BYTES_MAX,
    ReplicaAcks,
    ReplicaGets,
    ReplicaPuts,
    ReplicaRecords,
)

OnOutcome: TypeAlias = Callable[[Message | DynamoError], None]
"""Called once with a request's outcome. After a `retries.Retry` it has to be started again."""

_Waiting = list[tuple[ReplicaGets | ReplicaPuts, OnReply]]


class Outcomes(dict[int, Message | DynamoError]):
    """What became of the requests of a batch, by number, for a task that waits for all."""

    def __init__(self, awaited: int) -> None:
        super().__init__()
        self._awaited = awaited
        self._are_complete = Latch()

    def answers(self, numbers: Iterable[int]) -> list[OnOutcome]:
        """For each of these requests the call that takes its outcome."""
        return list(map(partial, repeat(self._take), numbers))

    def _take(self, number: int, outcome: Message | DynamoError) -> None:
        self[number] = outcome
        if len(self) == self._awaited:
            self._are_complete.set()

    async def wait(self) -> None:
        """Wait until all are there."""
        if self._awaited:
            await self._are_complete.wait()


class Pace(Protocol):
    """How fast background work may go (`dynamo_py.maintenance.throttle.Throttle`)."""

    async def permit(self) -> None:
        """Wait until a piece of it may be done."""
        ...

    @property
    def rate(self) -> float:
        """Permits a second: few while clients feel such work, infinite without clients."""
        ...


class CoordinatorDependencies(NamedTuple):
    """What a coordinator uses of its node, whatever is asked."""

    peers: Peers
    clock: Clock
    timers: Timers
    slow: SlowRequests
    on_unexpected: OnUnexpected
    pace: Pace | None
    phases: Callable[[], Phases]
    """Returns the phases of the event loop."""


class Group(ABC):
    """Requests of one batch whose keys have the same replicas."""

    def __init__(self, batch: Batch, timeline: Timeline) -> None:
        batch.open[self] = None
        self._batch = batch
        self._view = batch.view
        self.timeline = timeline
        self.keys: list[bytes] = []
        self.answers: list[OnOutcome] = []
        self.is_decided = False

    def decide(self) -> None:
        """Answer the requests: there is nothing left to wait for. Safe to call more than once."""
        if not self.is_decided:
            self.is_decided = True
            self._batch.answer(self)

    @abstractmethod
    def outcomes(self) -> Sequence[Message | DynamoError]:
        """The outcome of each request, in the order in which they were added."""


G = TypeVar("G", bound=Group)


class Batch:
    """The groups that are not decided yet, what they ask of each replica, and their timers.

    Until `send`, what they ask is collected: a message costs hardly more for twenty keys than for
    one. This node's own part comes after the messages, so that the others work at the same time.
    """

    def __init__(
        self, dependencies: CoordinatorDependencies, view: ClusterView, wait_s: float
    ) -> None:
        """Every request is answered within ``wait_s`` seconds."""
        self.view = view
        self.wait_s = wait_s
        self._dependencies = dependencies
        self.open: dict[Group, None] = {}
        self._timer: Timer | None = None
        self._waiting: dict[tuple[type[Message], bytes], _Waiting] | None = {}
        """By kind of message and by node; None once they were sent."""
        self._own_part: list[Callable[[], None]] = []

    def ask(self, node: bytes, message: ReplicaGets | ReplicaPuts, on_reply: OnReply) -> None:
        """Ask ``node``, with what else is sent to it; ``on_reply`` gets its answer or an error."""
        if self._waiting is None:
            self.ask_alone(node, message, on_reply, wait_s=self.wait_s)
        else:
            self._waiting.setdefault((type(message), node), []).append((message, on_reply))

    def ask_alone(self, node: bytes, message: Message, on_reply: OnReply, *, wait_s: float) -> None:
        """Ask ``node`` at once, apart from everything else."""
        self._dependencies.peers.ask(self.view, node, message, wait_s=wait_s, on_reply=on_reply)

    def do_here(self, call: Callable[[], None]) -> None:
        """Make a call once the messages have left."""
        if self._waiting is None:
            call()
        else:
            self._own_part.append(call)

    def send(self, *steps: tuple[float, Callable[[G], None]]) -> None:
        """Send what was collected, and call each step with the groups still open at its time.

        Times are in seconds. After the last step every group is decided.
        """
        assert self._waiting is not None, "sent once"
        peers, all_waiting, self._waiting = self._dependencies.peers, self._waiting, None
        for (_, node), waiting in all_waiting.items():
            for portion in _portions(waiting) if len(waiting) > 1 else (waiting,):
                message, on_reply = portion[0]
                if len(portion) > 1:
                    message, on_reply = _joined(portion), partial(_split_reply, portion)
                peers.ask(self.view, node, message, wait_s=self.wait_s, on_reply=on_reply)
        self._dependencies.phases().send_now()  # Other nodes start before the local work.
        own_part, self._own_part = self._own_part, []  # The groups refer to this batch.
        for call in own_part:
            call()
        if self.open:
            calls = [
                (min(at_s, self.wait_s), partial(self._with_each, step)) for at_s, step in steps
            ]
            calls.append((self.wait_s, partial(self._with_each, Group.decide)))
            self._timer = self._dependencies.timers.schedule(calls)

    def _with_each(self, step: Callable[..., None]) -> None:
        for group in list(self.open):
            step(group)

    def answer(self, group: Group) -> None:
        """Hand each request of ``group`` its outcome."""
        del self.open[group]
        if not self.open and self._timer is not None:
            self._timer.cancel()
            self._timer = None  # The timer refers to this batch: a cycle for each is garbage.
        group.timeline.mark("answered")
        self._dependencies.slow.note(group.keys, group.timeline)
        try:
            outcomes = group.outcomes()
        except DynamoError as error:  # A replica sent a record that this node cannot read.
            outcomes = [error] * len(group.keys)
        except Exception as error:
            outcomes = [refusal()] * len(group.keys)
            self._dependencies.on_unexpected(error)
        for answer, outcome in zip(group.answers, outcomes, strict=True):
            answer(outcome)


def _portions(waiting: _Waiting) -> Iterator[_Waiting]:
    """Cut so that no message has more than about `BATCH_BYTES_MAX` of records."""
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
    """One message in place of several of one kind."""
    gets = [get for asked, _ in portion if isinstance(asked, ReplicaGets) for get in asked.gets]
    puts = [put for asked, _ in portion if isinstance(asked, ReplicaPuts) for put in asked.puts]
    return ReplicaGets(gets) if gets else ReplicaPuts(puts)


def _split_reply(portion: _Waiting, reply: Message | DynamoError) -> None:
    """Hand each of the joined messages its part of the reply."""
    begin = 0
    for message, on_reply in portion:
        end = begin + len(message.gets if isinstance(message, ReplicaGets) else message.puts)
        match reply:
            case ReplicaRecords():
                on_reply(ReplicaRecords(reply.records[begin:end]))
            case ReplicaAcks():
                non_voting = [at - begin for at in reply.non_voting if begin <= at < end]
                on_reply(ReplicaAcks(reply.durable, non_voting))
            case _:
                on_reply(reply)
        begin = end
