"""Reads many keys through a sliding window of gets, without a task for each key.

`GetWindow` repeats these steps:

1. Send gets until `GETS_IN_FLIGHT_MAX` are in flight, or fewer if the last replies were large.
   They leave together, and a node handles them as one batch.
2. Wait until any replies have arrived.
3. Pass all of these replies to the caller together, which frees their slots in the window.

A get that has failed, or that has to wait for something before it is sent, is *split off*: it keeps
its slot, and a task of its own finishes it like a single get. A slow key therefore never delays the
other keys. The tasks are started only when the first get is split off. If the window has shrunk,
only as many of them run as it has slots, so that retries do not ask for too many bytes again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from typing import NamedTuple, Protocol

from dynamo_py.client.routing.router import Router
from dynamo_py.client.routing.writes import Ask, InParallel
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.latencies import SLOW_S
from dynamo_py.wire.client.values import Fetched, Get, Quorum
from dynamo_py.wire.messages import Done, Message

GETS_IN_FLIGHT_MAX = 64
"""Maximum number of gets that one call has in flight. This bounds the memory for their replies."""
WINDOW_BYTES = 8 * 1024 * 1024
"""Maximum expected size of those replies, once the first have shown how large the values are."""
REPLIES_PER_MEASUREMENT = 8
"""Of the gets that are sent to a node together, one in this many has its latency measured. Their
latencies are nearly equal, and measuring all of them would take a tenth of the client's time."""

WantedKey = tuple[str | bytes, bytes]
"""A key as the caller has named it, and its routing key."""
KeyGet = tuple[str | bytes, Get]
"""A key as the caller has named it, and its get."""
KeyReply = tuple[str | bytes, Message | DynamoError]
"""A key as the caller has named it, and the reply to its get or the final error."""

_WAKE_UP = Done()


class PendingReply(Protocol):
    """A future for one reply. Pass it as ``on_reply``, and then await `wait`."""

    def __call__(self, reply: Message | DynamoError, /) -> None:
        """Store the reply, and wake the caller."""
        ...

    def wait(self) -> Awaitable[Message]:
        """Wait for the reply and return it. If the reply is an error, raise it."""
        ...


class ManyGets(NamedTuple):
    """The keys that one call reads, and the callback for their replies."""

    keys: Iterator[WantedKey]
    quorum: Quorum
    left: Callable[[], float]
    """Returns the timeout, in seconds, of a get that starts now."""
    take: Callable[[Sequence[KeyReply]], None]
    """Called with the replies that have arrived, in any order. An exception ends the call."""


class GetWindow:
    """The gets that one call has in flight."""

    def __init__(
        self,
        gets: ManyGets,
        send: Callable[[GetWindow, Sequence[WantedKey]], None],
        new_future: Callable[[], PendingReply],
    ) -> None:
        """``send`` starts the gets of some keys. Each get ends with `on_reply` or `split_off`."""
        self.gets = gets
        self._send = send
        self._new_future = new_future
        self._slots = GETS_IN_FLIGHT_MAX
        self._in_flight = 0
        """The number of keys that were passed to ``send``, and not yet to `ManyGets.take`."""
        self._replies: list[KeyReply] = []
        self._split_off: deque[tuple[str | bytes, Callable[[], Awaitable[Message]]]] = deque()
        self._finishing = 0
        """The number of split-off gets that tasks have taken, and not finished yet."""
        self._idle: list[PendingReply] = []
        """A future for each task that is waiting for work."""

    async def run(self, in_parallel: InParallel) -> None:
        """Read all keys."""
        await in_parallel(self._slide, 1)
        if self._split_off:
            # With a task for each slot, a task is idle whenever a get needs one.
            await in_parallel(self._work, GETS_IN_FLIGHT_MAX)

    def on_reply(self, key: str | bytes, reply: Message | DynamoError) -> None:
        """End the get of ``key`` with its reply or its final error."""
        if not self._replies:
            self._wake_one()
        self._replies.append((key, reply))

    def split_off(self, key: str | bytes, finish: Callable[[], Awaitable[Message]]) -> None:
        """Make a task await ``finish``, which returns the reply for ``key`` or raises the error."""
        self._split_off.append((key, finish))
        self._wake_one()

    @property
    def _needs_task(self) -> bool:
        return bool(self._split_off) and self._finishing < self._slots

    async def _slide(self) -> None:
        """Send gets and pass on their replies, until all have ended or a get needs a task."""
        while True:
            if replies := self._replies:
                self._replies = []
                self._in_flight -= len(replies)
                self.gets.take(replies)
                _, sample = replies[0]
                if isinstance(sample, Fetched) and sample.record:
                    self._slots = min(GETS_IN_FLIGHT_MAX, 1 + WINDOW_BYTES // len(sample.record))
            if keys := list(islice(self.gets.keys, max(0, self._slots - self._in_flight))):
                self._in_flight += len(keys)
                self._send(self, keys)
            if self._needs_task or not self._in_flight:
                return
            if not self._replies:
                woken = self._new_future()
                self._idle.append(woken)
                await woken.wait()

    async def _work(self) -> None:
        """Take split-off gets one at a time and finish them, until all gets have ended.

        Several tasks run this. While a task has no such get, it keeps the window moving with
        `_slide`.
        """
        await self._slide()
        while self._split_off:
            key, finish = self._split_off.popleft()
            self._finishing += 1
            try:
                reply: Message | DynamoError = await finish()
            except DynamoError as error:
                reply = error
            self._finishing -= 1
            self._replies.append((key, reply))
            await self._slide()
        # All gets have ended. Wake the waiting tasks, so that they return too.
        while self._idle:
            self._wake_one()

    def _wake_one(self) -> None:
        if self._idle:
            future = self._idle.pop()
            future(_WAKE_UP)


class SentGets:
    """The first attempts of gets that are sent to one node together."""

    def __init__(
        self,
        window: GetWindow,
        gets: Sequence[KeyGet],
        address: str,
        router: Router,
        monotonic: Callable[[], float],
        retry: Callable[[str, Get, DynamoError], Awaitable[Message]],
    ) -> None:
        """Count ``gets`` as in flight. ``retry`` continues a get that has failed at an address."""
        self._window = window
        self._gets = gets
        self._address = address
        self._router = router
        self._measured = router.gets
        self._monotonic = monotonic
        self._retry = retry
        self._sent_s = monotonic()
        self._unanswered = self._counted = len(gets)
        """``_counted`` is the number of these gets that the router still counts as in flight."""
        self._measured.sent(address, self._sent_s, len(gets))

    def skip_measuring(self) -> None:
        """Leave these gets out of the node's latency, because they wait for a new link."""
        count, self._counted = self._counted, 0
        self._measured.end(
            self._address, self._sent_s, self._sent_s, is_answered=False, count=count
        )

    def on_reply(self, index: int, reply: Message | DynamoError) -> None:
        """Handle the reply to the get at ``index``, or its error."""
        key, get = self._gets[index]
        self._unanswered -= 1
        if isinstance(reply, DynamoError):
            self._measure(is_answered=False)
            self._window.split_off(key, partial(self._retry, self._address, get, reply))
            return
        # Measure only every few replies, which always includes the last one.
        if not self._unanswered % REPLIES_PER_MEASUREMENT:
            self._measure(is_answered=True)
            self._router.answered(self._address)
            if (now := self._monotonic()) - self._sent_s >= SLOW_S:
                self._router.note_slow_reply(reply, self._sent_s, now)
        self._window.on_reply(key, reply)

    def _measure(self, *, is_answered: bool) -> None:
        """Record the latency of the gets that have ended since the previous measurement."""
        # `_counted` is the number of gets that the router still takes to be in flight. It is 0
        # after `skip_measuring`.
        if not self._counted:
            return
        ended = self._counted - self._unanswered
        self._counted = self._unanswered
        self._measured.end(
            self._address, self._sent_s, self._monotonic(), is_answered=is_answered, count=ended
        )


class _SingleRequests(Protocol):
    """The part of `dynamo_py.client.routing.requests.Requests` that `get_separately` needs."""

    @property
    def ask(self) -> Ask: ...
    @property
    def in_parallel(self) -> InParallel: ...
    @property
    def ring_digest(self) -> int: ...


async def get_separately(requests: _SingleRequests, gets: ManyGets) -> None:
    """Implement `Requests.get_each` for a wrapper whose ``ask`` has to see every get."""

    async def work(first: WantedKey) -> None:
        for key, routing_key in chain((first,), gets.keys):
            get = Get(routing_key, gets.quorum, requests.ring_digest)
            try:
                reply: Message | DynamoError = await requests.ask(get, timeout_s=gets.left())
            except DynamoError as error:
                reply = error
            gets.take([(key, reply)])

    # Start one task for each of the first keys. The tasks then share the remaining keys.
    first_keys = deque(islice(gets.keys, GETS_IN_FLIGHT_MAX))
    await requests.in_parallel(lambda: work(first_keys.popleft()), len(first_keys))
