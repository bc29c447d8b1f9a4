"""Sends a client's requests to the nodes of a cluster, with retries.

`dynamo_py.client.routing.router` says which node to ask first. A request that failed and may be
repeated goes to the next node, within its deadline; a write keeps its write id, so that it stays
one write. A slow node is passed over, and probed now and then to learn whether it still is slow.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from random import Random
from typing import Any, NoReturn, Protocol, TypeVar, cast

from dynamo_py.client.arguments import ClientSecurity
from dynamo_py.client.routing.attempts import (
    are_final,
    as_attempt,
    concluded,
    more_informative,
    no_node_answered,
    timed_out,
)
from dynamo_py.client.routing.copies import FirstTwoEqual
from dynamo_py.client.routing.distances import Distances
from dynamo_py.client.routing.node_stats import NodeStats
from dynamo_py.client.routing.router import Router
from dynamo_py.client.routing.writes import Writes
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    StorageError,
    WrongState,
    with_final_outcome,
)
from dynamo_py.net.links.handshake import Handshake
from dynamo_py.net.links.latencies import SLOW_S
from dynamo_py.net.links.link import OnReply
from dynamo_py.wire.client.backups import RestoreUsers
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties
from dynamo_py.wire.client.cluster import Explain, GetRing, Ring
from dynamo_py.wire.client.fencing import GetTokenBound, RaiseTokens
from dynamo_py.wire.client.values import (
    AskRoom,
    Fetched,
    Get,
    GetCopy,
    Put,
    Quorum,
    Scan,
)
from dynamo_py.wire.handshake import hello_from_client
from dynamo_py.wire.key_requests import (
    BULK,
)
from dynamo_py.wire.messages import DECLARED, Hello, Message, Request, Welcome

TIMEOUT_S = 5.0
"""How long a call may take, unless it says otherwise."""
ATTEMPT_S_MIN = 0.5
ATTEMPT_SHARE = 0.4
"""One attempt takes at most this share of the timeout, or `ATTEMPT_S_MIN` if that is longer: a node
that accepts the request and then stays silent must leave time for another."""
PAUSE_S = 0.05
"""The pause, on average, after every node was asked in vain; doubled each time."""
PAUSE_S_MAX = 0.4
"""The longest of these pauses: nodes that fail are not kept busy by those who ask again."""
REFRESH_S = 0.25
"""The least time between two fetches of the ring."""
REFRESH_DOWN_S = 2.0
"""The time between fetches while a node is down: the client learns of its return only so."""
COPIES_S = 0.1
"""How long a get waits for two copies to compare, before it asks a coordinator. Longer than
`blocking_sockets.RECEIVE_S`."""
PAUSED_S = 0.02
"""A node that takes longer with its copy has paused: for a while three are asked for theirs."""
PROBE_S = 1.0
"""How long a slow node may take with a get that only probes it."""
GRACE_S = 1.0
"""Maximum time by which `Requests.run_to_end` delays a cancellation."""
RING_S = 5.0
"""How long fetching the ring may take."""

M = TypeVar("M", bound=Message)
Task = Callable[[], Coroutine[Any, Any, None]]
Step = Callable[[], Coroutine[Any, Any, float | None]]
"""One round of background work. Returns the seconds until the next round, or None to stop."""


class Asking(Protocol):
    """Where a scan sends its requests."""

    @property
    def partitions(self) -> int:
        """The number of partitions of the ring."""
        ...

    @property
    def ring_digest(self) -> int:
        """The digest of the ring by which requests are routed."""
        ...

    def partition_of(self, key: bytes) -> int:
        """The partition in which a routing key lies."""
        ...

    def monotonic(self) -> float:
        """Seconds since some fixed moment. Never goes back."""
        ...

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """Send ``message`` and return the answer; raises the `DynamoError` that it ended with."""
        ...

    async def in_parallel(self, task: Task, count: int) -> None:
        """Run ``task`` ``count`` times at once. The first exception ends all, and is raised."""
        ...


class Wakeup(Protocol):
    """Lets one caller of a store wake another."""

    def set(self) -> None:
        """End the current wait, or the next one if there is none."""
        ...

    async def wait(self, timeout_s: float) -> None:
        """Wait for `set`, or until ``timeout_s`` has passed."""
        ...


class Requests(Asking, Protocol):
    """Where a `Store` sends its requests: a cluster, or a node in this process."""

    writes: Writes
    """Gives puts their write ids. `ask` has it settle earlier puts of a strong key first."""

    @property
    def cluster(self) -> str:
        """The name of the cluster."""
        ...

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, in hexadecimal."""
        ...

    @property
    def is_closed(self) -> bool:
        """Whether every request fails, since the store was closed."""
        ...

    def properties_of(self, bucket: str) -> BucketProperties:
        """The properties of a bucket as this side knows them."""
        ...

    def bucket_set(self, entry: BucketEntry) -> None:
        """Use the properties that a node has just set, as it answered."""
        ...

    def coordinator_of(self, partition: int) -> str:
        """Where requests for keys of ``partition`` go first, as far as it is known."""
        ...

    def write_id(self) -> bytes:
        """A new id without a lane: 16 random bytes."""
        ...

    async def pause(self, seconds_max: float) -> None:
        """Wait for a random time, so that clients which met do not meet again."""
        ...

    def shield(self) -> AbstractContextManager[object]:
        """In its body requests go on although the caller was cancelled."""
        ...

    def repeat(self, step: Step, delay_s: float) -> Callable[[], None]:
        """Run ``step`` in the background, first after ``delay_s``. Returns a function to stop."""
        ...

    def wakeup(self) -> Wakeup:
        """Return a new `Wakeup` that the calling task or thread can wait for."""
        ...

    async def run_to_end(self, task: Task) -> None:
        """Run ``task``. If the caller is cancelled, the task first gets `GRACE_S` to finish."""
        ...


class Countdown:
    """Returns the seconds that are left of a call's timeout, for its next request."""

    def __init__(self, requests: Asking, timeout_s: float | None) -> None:
        """None sets no limit to the call: each of its requests has `TIMEOUT_S`."""
        self._monotonic = requests.monotonic
        try:
            self._deadline = None if timeout_s is None else self._monotonic() + timeout_s
        except TypeError:
            raise no_timeout(timeout_s) from None

    def __call__(self) -> float:
        return TIMEOUT_S if self._deadline is None else max(0.0, self._deadline - self._monotonic())


async def ask_for(requests: Asking, message: Request[M], *, timeout_s: float) -> M:
    """Send ``message`` and return its answer; raises `ProtocolError` if another message comes."""
    kind = cast(type[M], DECLARED[type(message)].answer)
    return expected(kind, await requests.ask(message, timeout_s=timeout_s), message)


def expected(kind: type[M], reply: Message, message: Message) -> M:
    """``reply``, the answer to ``message``; raises `ProtocolError` if it is no ``kind``."""
    if not isinstance(reply, kind):
        raise ProtocolError(
            f"a {type(message).__name__} was answered by a {type(reply).__name__}",
            outcome="unknown",
        )
    return reply


class PendingReply(Protocol):
    """What a caller waits for: passed as ``on_reply``, then awaited by `wait`."""

    def __call__(self, reply: Message | DynamoError, /) -> None:
        """Take the reply, and wake the caller."""
        ...

    async def wait(self) -> Message:
        """The reply; raises it if it is an error."""
        ...


class ClientLinks(Protocol):
    """The links to the nodes of a cluster (`dynamo_py.net.links.links.Links`)."""

    def request(self, address: str, message: Message, *, wait_s: float, on_reply: OnReply) -> None:
        """Send ``message``; ``on_reply`` is called once, with the answer or with an error.

        Without a link to ``address`` it is called with `NodeUnavailable` before this returns.
        """
        ...

    def keep(self, addresses: Iterable[str]) -> None:
        """Hold links to these addresses alone."""
        ...

    def is_new(self, address: str) -> bool:
        """Whether the first attempt to connect to ``address`` is still going on."""
        ...


def store_closed() -> WrongState:
    """The error for a call after the end of its store."""
    return WrongState("this store was closed: connect again")


def opened_before_fork() -> WrongState:
    """The error for a call in a forked process that cannot use its parent's store."""
    return WrongState(
        "this store was opened in the process that this one was forked from: open one here, with"
        " an event loop of its own"
    )


class ClosedLinks:
    """The links of a client that was closed: every request fails, and says so."""

    def __init__(self, why: Callable[[], WrongState] = store_closed) -> None:
        """``why`` makes the errors."""
        self._why = why

    def request(self, address: str, message: Message, *, wait_s: float, on_reply: OnReply) -> None:
        """As `ClientLinks.request`."""
        on_reply(self._why())

    def keep(self, addresses: Iterable[str]) -> None:
        """Does nothing."""

    def is_new(self, address: str) -> bool:
        """False: a closed client connects to nothing."""
        return False


class RemoteRequests:
    """Requests to the nodes of a cluster.

    A subclass has the links, and says how to wait: `dynamo_py.client.backends.on_trio`,
    `on_threads` and `on_asyncio`.
    """

    _links: ClientLinks
    _answer: Callable[[], PendingReply]
    """Makes what a caller waits for."""
    _hedges = True
    """Whether it can go on while a request that it has sent is not answered yet."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        random: Random,
        addresses: tuple[str, ...],
        *,
        cluster: str | None,
        access: ClientSecurity,
        stats: NodeStats | None = None,
    ) -> None:
        """``cluster`` is the name that the cluster must have, None for any.

        ``access`` says how to get in; ``stats`` is what other clients share with this one.
        """
        self.monotonic = monotonic
        self._random = random
        self.writes = Writes(self.write_id, monotonic)
        self._given = addresses
        self._router = Router(addresses, stats or NodeStats(random.randbytes(16)))
        self._cluster = cluster
        self._access = access
        self._cluster_id: bytes | None = None
        """The id of the first cluster that answered. Nodes of any other are not used."""
        self.cluster = ""
        """Its name."""
        self._denials: dict[str, str] = {}
        """Why nodes have refused the credential, by address."""

    async def _sleep(self, seconds: float) -> None:
        raise NotImplementedError

    async def pause(self, seconds_max: float) -> None:
        """As `Requests.pause`."""
        await self._sleep(self._random.uniform(0, seconds_max))

    def shield(self) -> AbstractContextManager[object]:
        """As `Requests.shield`: threads are not cancelled, and asyncio has only `run_to_end`."""
        return nullcontext()

    def _on_stale_ring(self) -> None:
        """Have the ring fetched again soon."""
        raise NotImplementedError

    async def in_parallel(self, task: Task, count: int) -> None:
        """Run ``task`` ``count`` times at once. The first exception ends all, and is raised."""
        raise NotImplementedError

    def __reduce__(self) -> NoReturn:
        raise TypeError("a store cannot be copied or sent to another process: connect there")

    @property
    def is_closed(self) -> bool:
        """As `Requests.is_closed`."""
        return isinstance(self._links, ClosedLinks)

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, in hexadecimal."""
        return (self._cluster_id or b"").hex()

    @property
    def partitions(self) -> int:
        """The number of partitions of the ring."""
        routing = self._router.routing
        assert routing is not None, "connected first"
        return routing.partitions

    @property
    def ring_digest(self) -> int:
        """The digest of the ring that this client knows; 0 while it knows none."""
        return self._router.digest

    def properties_of(self, bucket: str) -> BucketProperties:
        """The properties of a bucket, as fetched with the ring."""
        return self._router.properties_of(bucket)

    def bucket_set(self, entry: BucketEntry) -> None:
        """As `Requests.bucket_set`."""
        self._router.bucket_set(entry)

    def partition_of(self, key: bytes) -> int:
        """The partition in which a routing key lies."""
        routing = self._router.routing
        assert routing is not None, "connected first"
        return routing.partition_of(key)

    def coordinator_of(self, partition: int) -> str:
        """The address that is asked first to write many keys of ``partition``."""
        order = self._router.order(partition, self.monotonic())
        return self._router.in_turn(partition, order)[0]

    def write_id(self) -> bytes:
        """As `Requests.write_id`."""
        return self._random.getrandbits(128).to_bytes(16, "big")

    # --- the cluster -------------------------------------------------------------------------

    async def _fetch_ring(self) -> None:
        ring = await ask_for(self, GetRing(), timeout_s=RING_S)
        self.writes.lanes.observe_time(ring.now_ms)
        self._learn(ring)

    def _learn(self, ring: Ring) -> None:
        self._router.learn(ring)
        self._links.keep(self._router.addresses)

    def _hello(self, address: str = "") -> Hello:
        credential = self._access.current_credential
        return hello_from_client(self._cluster, "client", self._cluster_id, credential)

    def _handshake(self, address: str) -> Handshake:
        """The handshake with the node at ``address``, over TLS if that is wanted."""
        tls = self._access.tls
        return Handshake(
            self._hello(address),
            remote=address,
            monotonic=self.monotonic,
            session=None if tls is None else tls.session(address),
            on_welcome=partial(self._on_welcome, address),
        )

    def _on_welcome(self, address: str, welcome: Welcome) -> None:
        """Learn the cluster's id. Two nodes that answer at once may belong to two clusters."""
        self._denials.pop(address, None)
        if self._cluster_id is None:
            self._cluster_id, self.cluster = welcome.cluster_id, welcome.cluster
        elif welcome.cluster_id != self._cluster_id:
            raise WrongState(f"node {welcome.name} belongs to another cluster")

    def _on_lost(self, address: str) -> None:
        self._router.failed(address, self.monotonic())

    def _on_refused(self, address: str, error: DynamoError) -> None:
        """Note that the node there does not let this client in."""
        if isinstance(error, PermissionDenied):
            self._denials[address] = error.message

    def _why_no_node(self, reasons: dict[str, str]) -> DynamoError:
        """The error where nobody answers at these addresses, with the reason for each.

        A node that refuses the credential has the word: others would do so, too.
        """
        denied = next((self._denials[each] for each in reasons if each in self._denials), None)
        return no_node_answered(reasons) if denied is None else PermissionDenied(denied)

    # --- asking ----------------------------------------------------------------------------------

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """Ask one node after the other until one answers or the time is up.

        Raises the most informative of the attempts' errors. Its outcome is ``"unknown"`` where an
        attempt may have changed something.
        """
        begun = now = self.monotonic()
        try:
            deadline = begun + timeout_s
        except TypeError:
            raise no_timeout(timeout_s) from None
        if self.writes.unsettled and self.writes.must_settle_before(message):
            await self.writes.settle(self.ask, self.in_parallel, message, timeout_s)
            begun = now = self.monotonic()
        partition = self._partition(message)
        if isinstance(message, Get) and (copies := self._comparable(message, partition, now)):
            if fetched := await self._compare_copies(message, copies, timeout_s, now):
                return fetched
            now = self.monotonic()
        size_bytes = _value_bytes(message)
        attempt_s = max(ATTEMPT_S_MIN, timeout_s * ATTEMPT_SHARE)
        most_informative: DynamoError | None = None
        attempt = rounds = 0
        while now < deadline:
            errors: list[DynamoError] = []
            measured = self._router.measured(message)
            for address in self._order(message, partition, measured, now):
                wait_s = min(attempt_s, deadline - now)
                if wait_s <= 0:
                    break
                try:
                    if size_bytes >= LARGE_VALUE_BYTES:
                        await self._ask_room(address, size_bytes, wait_s)
                        now = self.monotonic()
                        wait_s = deadline - now  # It is not cut off to be sent to another node.
                    its_attempt = as_attempt(message, attempt, now - begun) if attempt else message
                    answer = self._answer()
                    self._request(address, its_attempt, wait_s, now, measured, answer)
                    reply = await answer.wait()
                except DynamoError as error:
                    now = self.monotonic()
                    if not (error.retryable or _is_too_old(error, message)):
                        raise concluded(error, message, attempt) from error.__cause__
                    errors.append(error)
                    most_informative = more_informative(most_informative, error)
                    attempt += error.outcome == "unknown"
                    self._note(address, error)
                else:
                    self._router.answered(address)
                    return reply
            if self._denials and all(a in self._denials for a in self._router.addresses):
                most_informative = self._why_no_node(self._denials)  # The user was removed.
                break
            if (too_old := _only_too_old(errors, message)) or are_final(errors):
                most_informative = too_old or most_informative
                break
            await self._pause(errors, rounds, deadline)
            rounds += 1
            now = self.monotonic()
        raise concluded(most_informative or timed_out(timeout_s), message, attempt)

    def _comparable(self, get: Get, partition: int | None, now: float) -> Sequence[str]:
        """Where copies are whose comparison answers ``get``; none: a coordinator has to be asked.

        A get that is alone takes much less time so (`dynamo_py.coordinator.copies`).
        """
        if partition is None or get.quorum != _DEFAULT or get.only is not None:
            return ()
        copies = self._router.copies(partition, now, may_hedge=self._hedges)
        if len(copies) < 2 or not self._router.compares_copies(get.key):
            return ()
        measured = self._router.measured(get)
        if measured is not None and now >= measured.next_trial_s:
            # The farther of the two copies sets the latency, and the third may be nearer.
            farther = max(copies, key=measured.floor_s)
            address = self._router.trial(partition, farther, measured, now)
            if address is not None and address not in copies:
                self._probe(address, GetCopy(get.key, get.ring, False), measured, now)
        return copies

    async def _compare_copies(
        self, get: Get, copies: Sequence[str], timeout_s: float, now: float
    ) -> Fetched | None:
        """What replicas hold, once two of them agree; None: a coordinator has to be asked.

        Where one has paused lately there are three ``copies``, so that the next one holds up no
        get.
        """
        answer, measured = self._answer(), self._router.measured(get)
        take, wait_s = FirstTwoEqual(len(copies), answer), min(timeout_s, COPIES_S)
        for at, address in enumerate(copies):
            # Whichever two answer, one of them has sent the record.
            asked = GetCopy(get.key, get.ring, at != 1)
            self._request(address, asked, wait_s, now, measured, take)
        try:
            found = await answer.wait()
        except DynamoError as error:
            self._router.prefer_coordinators(now)  # A node in need gets no extra requests.
            if isinstance(error, DeadlineExceeded):
                self._router.note_pause(self.monotonic())
            return None
        if not self._hedges and measured is not None and self.monotonic() - now >= SLOW_S:
            # The next gets need a coordinator. A far one takes twice as long as its copy did.
            measured.discard_slow_floors(copies)
        if take.is_busy:
            self._router.prefer_coordinators(now)
        if not isinstance(found, Fetched):
            return None
        ended = self.monotonic()
        if len(found.record or b"") >= LARGE_VALUE_BYTES:
            self._router.forget_pause()  # Two of three would send it.
        elif ended - now >= PAUSED_S:
            self._router.note_pause(ended)
        return found

    async def _ask_room(self, address: str, size_bytes: int, wait_s: float) -> None:
        """Wait until a node has room for a large value, so that it is not sent in vain."""
        answer = self._answer()
        self._links.request(address, AskRoom(size_bytes), wait_s=wait_s, on_reply=answer)
        try:
            await answer.wait()
        except ProtocolError:
            pass  # A node of release 0.1, which grants no room: it takes what it is sent.
        except DynamoError as error:
            raise with_final_outcome(error, is_write=False) from None

    def _request(
        self,
        address: str,
        message: Message,
        wait_s: float,
        now: float,
        measured: Distances | None,
        on_reply: OnReply,
    ) -> None:
        """Ask one node, and measure how long it takes."""
        if measured is None:
            self._links.request(address, message, wait_s=wait_s, on_reply=on_reply)
            return

        def measure(reply: Message | DynamoError) -> None:
            is_answered = not isinstance(reply, DynamoError)
            measured.end(address, now, self.monotonic(), is_answered=is_answered)
            on_reply(reply)

        measured.sent(address, now)
        self._links.request(address, message, wait_s=wait_s, on_reply=measure)

    def _order(
        self,
        message: Message,
        partition: int | None,
        measured: Distances | None,
        now: float,
    ) -> Sequence[str]:
        """The addresses to ask, in their order."""
        order = self._router.order(partition, now, measured)
        if partition is None:
            return order
        if isinstance(message, _GET_OR_PUT):
            if message.needs_arbiter:
                return self._router.arbiter_first(partition, order)
            if measured is not None and measured.is_suspect(order[0], now):
                order = self._around_slow(message, partition, order, measured, now)
            if measured is not None and now >= measured.next_trial_s:
                return self._with_trial(message, partition, order, measured, now)
        elif isinstance(message, BULK) or (isinstance(message, Scan) and message.deletes):
            return self._router.in_turn(partition, order)
        elif isinstance(message, Scan):
            return self._router.for_scan(partition, order)
        return order

    def _with_trial(
        self, message: Message, partition: int, order: list[str], measured: Distances, now: float
    ) -> list[str]:
        """Measure a primary that may be nearer: with an extra get, or with this put itself."""
        address = self._router.trial(partition, order[0], measured, now)
        if address is None:
            return order
        if isinstance(message, Get):
            self._probe(address, message, measured, now)
            return order
        return [address, *(each for each in order if each != address)]

    def _around_slow(
        self,
        message: Message,
        partition: int,
        order: list[str],
        measured: Distances,
        now: float,
    ) -> list[str]:
        """``order`` with slow nodes moved back, but for a probe of the slow one now and then.

        The probe is an extra get that nobody waits for. Of puts, the one that is due is the probe.
        """
        reordered = self._router.around_slow(partition, order, measured, now)
        if reordered is order or not measured.probe(order[0], now):
            return reordered
        if not isinstance(message, Get):
            return order
        self._probe(order[0], message, measured, now)
        return reordered

    def _probe(self, address: str, message: Message, measured: Distances, now: float) -> None:
        """Send a get that is only measured."""
        self._request(address, message, PROBE_S, now, measured, _ignore)

    def _partition(self, message: Message) -> int | None:
        routing = self._router.routing
        if routing is None:
            return None
        if isinstance(message, _WITH_KEY):
            return routing.partition_of(message.key)
        if isinstance(message, BULK) and (key := message.first_key) is not None:
            return routing.partition_of(key)
        return message.partition if isinstance(message, Scan) else None

    def _note(self, address: str, error: DynamoError) -> None:
        is_failure = isinstance(error, NodeUnavailable | DeadlineExceeded | StorageError)
        if is_failure and not self._links.is_new(address):  # A new link may still be connecting.
            self._router.failed(address, self.monotonic())
            self._on_stale_ring()

    async def _pause(self, errors: Sequence[DynamoError], rounds: int, deadline: float) -> None:
        """Wait before the next round, after every node was asked in vain."""
        last = errors[-1] if errors else None
        wanted_s = min(PAUSE_S * 2**rounds, PAUSE_S_MAX)
        if isinstance(last, Overloaded):
            wanted_s = max(wanted_s, last.retry_after)
        jittered_s = wanted_s * self._random.uniform(0.5, 1.5)
        # `retry_after` came from another process: it may be negative, or beyond the deadline.
        await self._sleep(max(0.0, min(deadline - self.monotonic(), jittered_s)))


def _is_too_old(error: DynamoError, message: Message) -> bool:
    """Return whether a node does not know a request that an upgraded node would carry out."""
    is_new = isinstance(message, GetTokenBound | RaiseTokens | RestoreUsers)
    return is_new and isinstance(error, ProtocolError)


def _only_too_old(errors: Sequence[DynamoError], message: Message) -> DynamoError | None:
    """Return one of the errors if every node that could be reached is too old for ``message``."""
    answers = [error for error in errors if not isinstance(error, NodeUnavailable)]
    return answers[0] if answers and all(_is_too_old(each, message) for each in answers) else None


def _value_bytes(message: Message) -> int:
    """How much a message has for which nodes need room."""
    if isinstance(message, Put):
        return len(message.value or b"")
    return message.upload_bytes if isinstance(message, BULK) else 0


_GET_OR_PUT = (Get, Put)
_WITH_KEY = (Get, Put, Explain)
_DEFAULT = Quorum()


def no_timeout(given: object) -> InvalidRequest:
    """The error for a ``timeout`` that is no number."""
    return InvalidRequest(f"timeout: a number of seconds, not {given!r}; math.inf waits for ever")


def _ignore(reply: Message | DynamoError) -> None:
    """Takes the answer to a probe, which is only measured."""
