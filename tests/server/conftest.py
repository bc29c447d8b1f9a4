"""A node's door to its clients, with all around it."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import pytest
import trio
import trio.testing

from builders import build_activity_meter, build_gate, idle_prefetcher
from dynamo_py.requests.coordinator.batch import OnOutcomes
from dynamo_py.requests.coordinator.replicas.in_flight import InFlight
from dynamo_py.requests.feed.sharing import SharedSweeps
from dynamo_py.requests.feed.watches import WaitingReaders
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.runtime.observability.unexpected_errors import raise_again
from dynamo_py.server.clients.change_readers import ChangeReaders
from dynamo_py.server.clients.client_requests import ClientRequests
from dynamo_py.server.clients.jobs import ServingNode
from dynamo_py.server.clients.lock_requests import LockRequests
from dynamo_py.server.clients.tasks import TaskHandlers
from dynamo_py.server.peers.replica_requests import not_serving_yet
from dynamo_py.storage.replica.lease_ages import LeaseAges
from dynamo_py.wire.client.values import Copy, Fetched, Get, Put, Scan, Stored
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.failures import to_error
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.messages import Done, Message

DIGEST = 42
FETCHED = Fetched(None, 0, ["n1"], False, 1)
STORED = Stored(b"", ["n1"], [], False, 1, 1)
PAGE_S = 0.02
REQUESTS_MAX = 2


def frame_of(kind: int, body: bytes, number: int, *, wait_ms: int = 1000, delay_ms=0) -> Frame:
    """A frame as it comes from a client."""
    return Frame(kind, 0, number, wait_ms, 0, body, delay_ms=delay_ms)


class Begun(NamedTuple):
    """A batch that the coordinator was asked to start."""

    requests: list[Message]
    answer: OnOutcomes


class FakeCoordinator:
    """Answers once it is let."""

    def __init__(self) -> None:
        self.gate = trio.Event()
        self.calls: list[tuple[Message, float, Any]] = []
        self.error: Exception | None = None
        self.takes_batches = False
        self.prefetch = idle_prefetcher()
        self.home = SimpleNamespace(is_here=True)
        self.batches: list[Begun] = []
        self.unbatched: list[int] = []
        """The result of `begin`."""

    def own_addresses(self, keys):
        return {key: (0, key) for key in keys}

    def can_batch(self, request):
        return self.takes_batches and isinstance(request, Get | Put)

    def begin(self, requests, answer, *, wait_s):
        self.batches.append(Begun(list(requests), answer))
        return self.unbatched

    async def carry_out(
        self,
        message,
        *,
        deadline,
        is_forwarded=False,
        was_started=False,
        is_local=False,
        unanswered=(),
    ):
        if isinstance(message, Scan):
            await trio.sleep(PAGE_S)
            return Done()
        self.calls.append((message, deadline, (is_forwarded, was_started)))
        await self.gate.wait()
        if self.error is not None:
            raise self.error
        return STORED if isinstance(message, Put) else FETCHED

    def own_copy(self, asked, *, is_busy):
        return Copy(None, 0, 0, "n1", 1, is_busy)

    def metrics(self) -> dict[str, float]:
        return {}

    def _check(self) -> None:
        pass


class FakeLink:
    """Remembers what was answered to which request."""

    def __init__(self) -> None:
        self.replies: dict[int, tuple[Message, int]] = {}
        self.errors: dict[int, Exception] = {}
        self.lost = self.login = None
        self.node = b""
        self.connection = SimpleNamespace(remote="10.0.0.7:5000")
        self.calls = 0

    def reply_all(self, replies):
        self.calls += 1
        for request_id, message, flags in replies:
            assert request_id not in self.replies, "answered once"
            self.replies[request_id] = (message, flags)

    def reply_batched(self, request_id, message):
        self.errors[request_id] = to_error(message)


class Phases:
    """Those of an event loop. The test begins what was left to be begun."""

    def __init__(self) -> None:
        self.iteration = 0
        self.lag_s = 0.0
        self.begins: list[Callable[[], None]] | None = None
        """None while nothing is read."""

    def begin_later(self, call) -> bool:
        if self.begins is not None:
            self.begins.append(call)
        return self.begins is not None


class Door:
    """`ClientRequests`, with all around it."""

    def __init__(self) -> None:
        self.coordinator = FakeCoordinator()
        self.link = FakeLink()
        self.administration: list[Message] = []
        self.latencies: list[float] = []
        self.in_flight = InFlight()
        self.is_serving = True
        self.phases = Phases()
        node = ServingNode(
            cast(Any, self.coordinator),
            monotonic=trio.current_time,
            phases=lambda: self.phases,
            lag_s=lambda: self.phases.lag_s,
            is_serving=lambda: self.is_serving,
            not_serving=not_serving_yet,
            on_unexpected=raise_again,
            gate=build_gate(),
            timers=Timers(trio.current_time),
            in_flight=self.in_flight,
            committed_reads=None,
        )
        unused = cast(Any, None)
        handlers = TaskHandlers(
            commits=unused,
            finder=unused,
            feed=unused,
            confirmations=unused,
            administration=self._administer,
        )
        change_readers = ChangeReaders(
            waiting=WaitingReaders(unused, unused, unused), following=SharedSweeps(unused)
        )
        locks = LockRequests(
            LeaseAges(lambda: 0.0, lambda partition, key: None),
            partition_of=lambda key: 0,
            monotonic=trio.current_time,
        )
        self.requests = ClientRequests(
            node,
            handlers,
            change_readers,
            locks,
            ring_digest=lambda: DIGEST,
            requests_max=REQUESTS_MAX,
            on_latency=self.latencies.append,
            activity=build_activity_meter(trio.current_time),
            access_control=None,
        )

    async def _administer(self, message, deadline, user, login):
        self.administration.append(message)
        await trio.lowlevel.checkpoint()
        return Done()

    def send(self, message, number, *, wait_ms=1000, delay_ms=0, is_forwarded=False):
        kind, body = encode_body(message)
        frame = frame_of(kind, body, number, wait_ms=wait_ms, delay_ms=delay_ms)
        link = cast(Any, self.link)
        if is_forwarded:
            self.requests.handle_forwarded(link, frame, message)
        else:
            self.requests.handle(link, [frame])
        self.requests._check()

    def send_together(self, messages):
        """Send ``messages`` in one read, with their indices as request ids."""
        frames = [frame_of(*encode_body(each), number) for number, each in enumerate(messages)]
        self.requests.handle(cast(Any, self.link), frames)
        self.requests._check()

    def in_flight_and_shed(self) -> tuple[float, float]:
        figures = self.requests.metrics()
        return figures["requests_in_flight"], figures["requests_shed_total"]

    async def answered(self, count):
        with trio.fail_after(10):
            while True:
                if len(self.link.replies) >= count:
                    return
                await trio.sleep(0.01)


@pytest.fixture
def closed_door() -> Door:
    """One that is not running."""
    return Door()


@pytest.fixture
async def door(closed_door, nursery, autojump_clock) -> Door:
    await nursery.start(closed_door.requests.run)
    return closed_door
