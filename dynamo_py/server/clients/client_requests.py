"""Requests of clients: admitted, decoded, carried out, answered.

Gets and puts that arrive in one iteration of the event loop form a batch, which the coordinator
carries out by plain calls (`dynamo_py.coordinator.batch`). Every other request has a task, and so
has a get or put that must wait for something first (`Coordinator.batch_partition` says which), or
that the coordinator has to begin again.

`dynamo_py.net.admission` decides which requests are rejected under overload. A request whose
deadline passes before it starts is dropped, because its client no longer waits for the reply.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
import trio

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.coordinator.coordinator import Coordinator, KeyRequest
from dynamo_py.coordinator.multi_key.bulk import BulkWriter
from dynamo_py.coordinator.multi_key.find import FindCoordinator
from dynamo_py.coordinator.multi_key.restoring import Restorer
from dynamo_py.coordinator.replicas.in_flight import InFlight
from dynamo_py.coordinator.retries import Retry
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    Overloaded,
    WriteExpired,
    with_final_outcome,
    without_frames,
)
from dynamo_py.net.admission import Admission, RequestKind, after_queue_wait
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.net.links.link import OnReply, Refusal
from dynamo_py.net.links.trio_link import Link
from dynamo_py.observability.histogram import Histogram
from dynamo_py.observability.unexpected_errors import OnUnexpected, refusal
from dynamo_py.runtime.environment import Phases
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.server.access.access_control import REMOTE, AccessControl
from dynamo_py.server.clients.activity import ActivityMeter
from dynamo_py.server.clients.lock_requests import LockRequests
from dynamo_py.server.clients.refusals import is_conflict
from dynamo_py.server.clients.upload_quota import UploadQuota
from dynamo_py.server.clients.workers import Workers
from dynamo_py.server.dispatch import TRACED, without_trace
from dynamo_py.wire.client.backups import RestoreMany
from dynamo_py.wire.client.finding import Find
from dynamo_py.wire.client.values import (
    AskRoom,
    Copy,
    Get,
    GetCopy,
    OverwriteMany,
    Put,
    Quorum,
    Scan,
    ScanPage,
    repeated,
)
from dynamo_py.wire.codec import NUMBERS, decode_body
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.frames import STALE_RING, Frame, Skipped
from dynamo_py.wire.key_requests import (
    ABOUT_KEYS,
    AGED,
    COORDINATED,
    ROUTED,
    UPLOAD_PERMITS,
    WRITES,
)
from dynamo_py.wire.locks import LOCK_PREFIX
from dynamo_py.wire.messages import Message

DEFAULT_WAIT_S = 5.0
"""How long a request may take whose client did not say how long it waits."""

CLOSE_S = 3.0
"""How long a drained node waits for the requests in flight."""

BATCH_MAX = 64
"""Requests of one batch: the event loop is theirs for some milliseconds."""

SCAN_PAUSE_MAX_S = 0.05
"""How long a scan's page waits at most in favour of gets and puts."""

# Tuples, since a union is made again each time that it is written out in a function.
_MEASURED = (Get, Put)

_ABOUT_KEYS = frozenset(NUMBERS[kind] for kind in ABOUT_KEYS)

_REFUSED_UNREAD = _ABOUT_KEYS - {NUMBERS[kind] for kind in UPLOAD_PERMITS}
"""The numbers of the messages that are refused before they are decoded, where too many arrive. Who
asks for room waits in a queue of its own."""

_WITH_VALUES = frozenset(NUMBERS[kind] for kind in WRITES)
"""The numbers of the messages that may be long."""

Administer = Callable[[Message, float, str | None], Awaitable[Message]]


class _Job(msgspec.Struct, gc=False):
    """One request in flight."""

    reply: Callable[[Message | DynamoError], None]
    message: Message
    wait_s: float
    """How long its client waits."""
    is_local: bool = False
    """Whether that is a caller in this process, who must get an answer in any case."""
    is_forwarded: bool = False
    delay_ms: int = 0
    """How much longer than usual it was on its way here."""
    quota_bytes: int = 0
    """Its share of the upload quota."""
    user: str | None = None
    """Whose request it is; None for nobody in particular, and for this process."""

    # Set when it is started:
    began_s: float = 0.0
    deadline: float = 0.0
    ticket: int = 0
    """Its ticket in `InFlight`."""
    partition: int | None = None
    """The partition of its key, until the batch that it goes with has an outcome for it."""
    was_begun: bool = False
    """Whether a batch that ended with a `Retry` may have stored it."""


_BatchKind = tuple[type[Message], float | None]
"""What all requests of a batch have in common: what they ask, and how long a caller in this process
waits. A batch ends with the latest of its deadlines, and such a caller must not wait longer than it
said; a remote client ends its wait by itself."""


class ClientRequests:
    """Carries out requests of clients, also those that peers forward. Works while `run` runs."""

    def __init__(
        self,
        coordinator: Coordinator,
        *,
        monotonic: Callable[[], float],
        ring_digest: Callable[[], int],
        administration: Administer,
        requests_max: int,
        timers: Timers,
        locks: LockRequests,
        on_latency: Callable[[float], object],
        in_flight: InFlight,
        is_serving: Callable[[], bool],
        not_serving: Callable[[], DynamoError],
        phases: Callable[[], Phases],
        activity: ActivityMeter,
        access_control: AccessControl | None,
        finder: FindCoordinator,
        on_unexpected: OnUnexpected,
    ) -> None:
        """``administration`` answers what is not about values.

        ``on_latency`` gets the seconds that each get and put took. ``is_serving`` says whether this
        node may answer for keys yet. ``access_control`` is None on a node without security.
        """
        self.access_control = access_control
        self._is_serving = is_serving
        self._not_serving = not_serving
        self._phases = phases
        self._coordinator = coordinator
        self._bulk_writer = BulkWriter(coordinator)
        self._finder = finder
        self._locks = locks
        self._monotonic = monotonic
        self._ring_digest = ring_digest
        self._administration = administration
        self._admission = Admission(requests_max)
        self._excess = 0
        """How many requests in flight exceeded the limit when it was last changed."""
        self._on_latency = on_latency
        self._on_unexpected = on_unexpected
        self._in_flight = in_flight
        self._count = 0  # Of requests in flight.
        self._activity = activity
        self.upload_quota = UploadQuota(monotonic, timers)
        """For large values that clients send."""
        self._idle = trio.Event()
        self._workers = Workers(self._serve_all)
        self._batches: dict[_BatchKind, list[_Job]] = {}
        """Requests that have arrived in this iteration of the event loop."""
        self._copies_read = 0
        """The iteration of the event loop in which the last `GetCopy` has arrived."""
        self.shed = self._conflicts = self._redirects = 0
        self.latencies = {Get: Histogram(), Put: Histogram()}
        """Of the gets and puts answered since the start."""

    @property
    def run(self) -> Callable[..., Awaitable[None]]:
        """Carries out requests until cancelled; for `trio.Nursery.start`."""
        return self._workers.run

    async def finish(self) -> None:
        """Refuse new requests from now on, and wait until those in flight are answered."""
        self._admission.stopping = "this node is stopping: ask another one"
        while self._count:
            self._idle = trio.Event()
            await self._idle.wait()

    def set_requests_max(self, requests_max: int) -> None:
        """Refuse new requests from now on while so many are in flight."""
        self._admission.requests_max = requests_max
        self._excess = max(0, self._count - requests_max)

    async def close_to_clients(self, reason: str) -> None:
        """Refuse clients' gets, puts and scans from now on, but not those of this process.

        Waits up to `CLOSE_S` until those in flight are answered, for a request that asks for this.
        """
        self._admission.drained = reason
        with trio.move_on_after(CLOSE_S):
            while self._count > 1:  # noqa: ASYNC110  Once in the life of a node.
                await trio.sleep(0.01)

    def note_shortage(self, reason: str) -> None:
        """Refuse clients' requests about keys for this reason; empty: accept them again."""
        self._admission.shortage = reason

    @property
    def in_flight(self) -> int:
        """The number of requests in flight."""
        return self._count

    @property
    def why_closed(self) -> str:
        """Why new requests of clients are refused; empty if they are not."""
        return self._admission.why_closed(self._workers.is_running)

    # --- admission --------------------------------------------------------------------------------

    def handle(self, link: Link, frame: Frame, *, is_owners: bool = False) -> None:
        """Take a request's frame from a client. Raises `ProtocolError` for a broken one.

        A node with security refuses what the link's user may not do, unless the link is its
        owner's.
        """
        if frame.number == TRACED:
            frame = without_trace(frame)
        if self._is_refused(link, frame):
            return
        message = decode_body(frame.number, frame.body)
        on_reply: OnReply = partial(self._reply, link, frame, message)
        if isinstance(message, AskRoom):
            deadline = self._monotonic() + (frame.wait_ms / 1000 or DEFAULT_WAIT_S)
            self.upload_quota.ask(link, message.size_bytes, deadline, on_reply)
            return
        user = None
        if self.access_control is not None and not is_owners:
            user = None if link.login is None else link.login.user
            try:
                remote = link.connection.remote
                on_reply = self.access_control.admit(user, remote, message, on_reply, link.login)
            except DynamoError as error:
                self._activity.note_error(error)
                self._refuse(link, frame, error)
                return
        if isinstance(message, GetCopy):
            self._read_copy(message, frame.delay_ms, on_reply)
        else:
            self._take(link, frame, message, on_reply, user=user)

    def handle_forwarded(self, link: Link, frame: Frame, message: Message) -> None:
        """Take a client's request that another node has sent on."""
        if not self._is_refused(link, frame):
            on_reply = partial(self._reply, link, frame, message, is_forwarded=True)
            self._take(link, frame, message, on_reply, is_forwarded=True)

    def _take(
        self,
        link: Link,
        frame: Frame,
        message: Message,
        on_reply: OnReply,
        *,
        is_forwarded: bool = False,
        user: str | None = None,
    ) -> None:
        quota_bytes = self.upload_quota.take(link) if len(frame.body) >= LARGE_VALUE_BYTES else 0
        wait_s, delay_ms = frame.wait_ms / 1000 or DEFAULT_WAIT_S, frame.delay_ms
        self._start(
            _Job(on_reply, message, wait_s, False, is_forwarded, delay_ms, quota_bytes, user)
        )

    def _read_copy(self, asked: GetCopy, delay_ms: int, on_reply: OnReply) -> None:
        """Answer at once: no other node is asked. Of two copies one counts as a get."""
        began_s = self._monotonic()
        reply: Message | DynamoError
        try:
            if self._is_serving():
                reply = self._coordinator.own_copy(asked, is_busy=self._is_one_of_many())
            else:
                reply = self._not_serving()
        except (DynamoError, MemoryError) as error:
            reply = refusal_of(without_frames(error))
        on_reply(reply)
        if asked.with_record and isinstance(reply, Copy) and reply.placement_digest:
            self._measure(Get(asked.key, Quorum(), asked.ring), reply, began_s, delay_ms)

    def _is_one_of_many(self) -> bool:
        """Whether a copy is not all that is asked for in this iteration of the event loop."""
        earlier, self._copies_read = self._copies_read, self._phases().iteration
        return bool(self._batches) or (bool(earlier) and earlier == self._copies_read)

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """Carry out a request of this process itself, which may do everything; raises its error."""
        refusal = self._admission.on_arrival("own", self._count, self._workers.is_running)
        if refusal is not None:
            raise refusal
        reply = AwaitedReply()
        self._start(_Job(reply, message, timeout_s, is_local=True))
        try:
            return await reply.wait()
        except DynamoError as error:
            self._count_error(message, error)
            raise

    def take_request(
        self, message: Message, *, timeout_s: float, user: str | None, on_reply: OnReply
    ) -> None:
        """Take a client's request that came without a link, over HTTP.

        ``user`` is None for a client that has shown no credential. ``on_reply`` is called once,
        with the answer or an error; perhaps before this returns.
        """
        on_reply = partial(self._reply_without_link, message, on_reply)
        kind: RequestKind = "keys" if NUMBERS[type(message)] in _ABOUT_KEYS else "admin"
        refusal = self._admission.on_arrival(kind, self._count, self._workers.is_running)
        if refusal is not None:
            self.shed += 1
            on_reply(refusal)
            return
        if self.access_control is not None:
            try:
                on_reply = self.access_control.admit(user, REMOTE.get(), message, on_reply)
            except DynamoError as error:
                on_reply(error)
                return
        self._start(_Job(on_reply, message, timeout_s, is_local=True, user=user))

    # --- refusals ---------------------------------------------------------------------------------

    def refusal(self, held_up_ms: int = 0) -> Refusal | None:
        """Return which requests a client's link must reject without decoding them, if any.

        ``held_up_ms`` is how long the bytes that have just arrived waited to be read.
        """
        cutoff = self._admission.before_decoding(
            self._count, self._workers.is_running, self._phases().begin_wait_s, held_up_ms
        )
        if cutoff is None:
            return None
        skipped = Skipped(_REFUSED_UNREAD, cutoff.timeout_ms, LARGE_VALUE_BYTES, [])
        return Refusal(skipped, to_message(cutoff.error), partial(self._note_shed, cutoff.error))

    def _note_shed(self, error: DynamoError, count: int) -> None:
        self.shed += count
        self._activity.note_error(error, count)

    def _is_refused(self, link: Link, frame: Frame) -> bool:
        kind: RequestKind = "keys" if frame.number in _ABOUT_KEYS else "admin"
        refusal = self._admission.on_arrival(kind, self._count, self._workers.is_running)
        if len(frame.body) > LARGE_VALUE_BYTES and frame.number not in _WITH_VALUES:
            refusal = _TOO_LONG
        if refusal is None:
            return False
        if refusal.message in (self._admission.stopping, self._admission.drained):
            self._redirects += 1  # Planned, and the client turns to another node by itself.
        else:
            self.shed += 1
            self._activity.note_error(refusal)
        self._refuse(link, frame, refusal)
        return True

    def _refuse(self, link: Link, frame: Frame, error: DynamoError) -> None:
        link.reply_batched(frame, to_message(error))  # Many may be refused for the same reason.
        if len(frame.body) >= LARGE_VALUE_BYTES:
            self.upload_quota.free(self.upload_quota.take(link))

    # --- batches ----------------------------------------------------------------------------------

    def _start(self, job: _Job) -> None:
        """Add ``job`` to a batch if it can go with others; else give it a task."""
        if isinstance(job.message, Put) and job.message.key.startswith(LOCK_PREFIX):
            job.message, job.reply = self._locks.admit(job.message, job.reply)
        self._count += 1
        job.ticket = self._in_flight.register(None)
        job.began_s = self._monotonic()
        job.deadline = job.began_s + job.wait_s
        if self._is_serving():
            job.partition = self._coordinator.batch_partition(job.message)
        if job.partition is None:
            self._workers.start([job])
            return
        kind = type(job.message), job.wait_s if job.is_local else None
        batch = self._batches.get(kind)
        if batch is None:
            batch = self._batches[kind] = []
            if not self._phases().begin_later(partial(self._begin, batch)):
                self._workers.start(batch)
        batch.append(job)
        if len(batch) >= BATCH_MAX:
            del self._batches[kind]

    async def _serve_all(self, jobs: list[_Job]) -> None:
        if jobs[0].partition is None:
            await self._serve(jobs[0])
        else:
            self._begin(jobs)

    def _begin(self, jobs: list[_Job]) -> None:
        """Hand a batch to the coordinator."""
        self._batches = {kind: each for kind, each in self._batches.items() if each is not jobs}
        now_s = self._monotonic()
        requests = []
        wait_s = 0.0
        for job in jobs:
            left_s = job.deadline - now_s
            if left_s <= 0:
                self._drop(job, _too_late())
            elif rejection := after_queue_wait(now_s - job.began_s, left_s, job.is_local):
                self._shed(job, rejection)
            elif job.partition is not None:
                requests.append(KeyRequest(job.partition, job.message, partial(self._answer, job)))
                wait_s = max(wait_s, left_s)
        if requests:
            try:
                self._coordinator.begin(requests, wait_s=wait_s)
            except Exception as error:
                for request in requests:
                    request.answer(refusal())
                self._on_unexpected(error)

    def _shed(self, job: _Job, error: Overloaded) -> None:
        """Reject a request that was already counted as in flight."""
        self.shed += 1
        job.reply(error)
        self._finished(job)

    def _answer(self, job: _Job, outcome: Message | DynamoError) -> None:
        """Answer a request of a batch, or start it again with a task after a `Retry`.

        Only the first outcome counts: after an unexpected error there may be another one.
        """
        if job.partition is None:
            return
        job.partition = None
        if not isinstance(outcome, Retry):
            self._end(job, outcome)
        elif not self._workers.is_running:
            self._end(job, NodeUnavailable("this node is stopping: ask another one"))
        else:
            job.was_begun = outcome.outcome == "unknown" and isinstance(job.message, Put)
            self._workers.start([job])

    # --- requests with a task ---------------------------------------------------------------------

    async def _serve(self, job: _Job) -> None:
        if self._monotonic() >= job.deadline:
            self._drop(job, _too_late())
            return
        outcome: Message | DynamoError
        try:
            outcome = await self._carry_out(self._aged(job), job)
        except DynamoError as error:
            outcome = without_frames(error)
        except Exception as error:
            self._end(job, refusal())
            self._on_unexpected(error)
            return
        except BaseException:
            self._drop(job, NodeUnavailable("this node has stopped"))
            raise
        self._end(job, outcome)

    def _aged(self, job: _Job) -> Message:
        """The message. A repeated put gets an age that includes its way here and its wait."""
        message = job.message
        if isinstance(message, AGED) and (message.attempt or job.was_begun):
            return repeated(message, 0, job.delay_ms / 1000 + self._monotonic() - job.began_s)
        return message

    async def _carry_out(self, message: Message, job: _Job) -> Message:
        deadline = job.deadline
        if isinstance(message, COORDINATED) and not self._is_serving():
            raise self._not_serving()
        match message:
            case Get() | Put():
                return await self._coordinator.carry_out(
                    message,
                    deadline=deadline,
                    is_forwarded=job.is_forwarded,
                    was_begun=job.was_begun,
                    is_local=job.is_local,
                )
            case OverwriteMany():
                return await self._bulk_writer.overwrite(message, deadline=deadline)
            case RestoreMany():
                return await Restorer(self._coordinator).restore(message, deadline=deadline)
            case Scan():
                return await self._scan(message, deadline)
            case Find():
                return await self._finder.find(message, deadline=deadline)
            case _:  # Also what is no request of clients: it is refused there.
                return await self._administration(message, deadline, job.user)

    @property
    def _answered(self) -> int:
        return sum(each.total for each in self.latencies.values())

    async def _scan(self, scan: Scan, deadline: float) -> Message:
        """A page of keys. While gets and puts are served too, half of the time is theirs.

        A scanning client asks for the next page at once: scans would take every core, and each get
        would wait behind a page.
        """
        began_s, answered = self._monotonic(), self._answered
        page = await self._coordinator.carry_out(scan, deadline=deadline)
        if scan.deletes and isinstance(page, ScanPage) and page.contexts:
            page = await self._bulk_writer.delete(scan, page, deadline=deadline)
        if self._answered != answered:
            now_s = self._monotonic()
            pause_s = min(now_s - began_s, SCAN_PAUSE_MAX_S)
            if now_s + 2 * pause_s < deadline:  # The answer takes time to arrive, too.
                await trio.sleep(pause_s)
        return page

    # --- answers ----------------------------------------------------------------------------------

    def _end(self, job: _Job, outcome: Message | DynamoError) -> None:
        self._finished(job)  # First: an error below must not leave it in flight for ever.
        job.reply(outcome)
        if isinstance(job.message, _MEASURED):
            self._measure(job.message, outcome, job.began_s, job.delay_ms)

    def _measure(
        self, message: Get | Put, outcome: Message | DynamoError, began_s: float, delay_ms: int
    ) -> None:
        latency_s = self._monotonic() - began_s
        self.latencies[type(message)].count(latency_s)
        # Behind background work a request waits before it is read.
        self._on_latency(latency_s + delay_ms / 1000)
        if self._activity.is_watched:
            self._activity.note(message, outcome, latency_s)

    def _drop(self, job: _Job, why: DynamoError) -> None:
        """End a request whose client no longer waits; a caller in this process gets the error."""
        if job.is_local:
            job.reply(with_final_outcome(why, has_earlier_attempt=job.was_begun))
        self._finished(job)

    def _finished(self, job: _Job) -> None:
        self._in_flight.end(job.ticket)
        if job.quota_bytes:
            self.upload_quota.free(job.quota_bytes)
            if isinstance(job.message, Put):
                self._activity.note_size(job.message.key, len(job.message.value or b""))
        self._count -= 1
        if not self._count:
            self._idle.set()

    def _reply_without_link(
        self, asked: Message, on_reply: OnReply, reply: Message | DynamoError
    ) -> None:
        if isinstance(reply, DynamoError):
            self._count_error(asked, reply)
        on_reply(reply)

    def note_conflict(self) -> None:
        """Count a write whose condition the HTTP interface has checked and found false."""
        self._conflicts += 1

    def _count_error(self, asked: Message, error: DynamoError) -> None:
        if is_conflict(asked, error):
            self._conflicts += 1
        elif isinstance(error, WriteExpired) and error.outcome == "not_applied":
            self._redirects += 1  # The client sends it again under a new write id.
        else:
            self._activity.note_error(error)

    def _reply(
        self,
        link: Link,
        frame: Frame,
        asked: Message,
        reply: Message | DynamoError,
        *,
        is_forwarded: bool = False,
    ) -> None:
        if isinstance(reply, DynamoError):
            is_starting = isinstance(reply, NodeUnavailable) and not self._is_serving()
            if is_starting or isinstance(asked, GetCopy):
                self._redirects += 1  # The client asks another node, or a coordinator.
            elif not is_forwarded:  # The forwarding node counts the final outcome.
                self._count_error(asked, reply)
            reply = to_message(reply)
        # A client that routed by an old ring fetches the new one then.
        is_stale = isinstance(asked, ROUTED) and asked.ring != self._ring_digest()
        link.reply(frame, reply, flags=STALE_RING if is_stale else 0)

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
        return {
            "requests_in_flight": self._count,
            "requests_shed_total": self.shed + self.upload_quota.refused,
            "requests_answered_total": self._answered,
            "requests_failed_total": self._activity.errors,
            "requests_conflicted_total": self._conflicts,
            "requests_redirected_total": self._redirects,
            **self._coordinator.metrics(),
        }

    def _check(self) -> None:
        assert 0 <= self._count <= self._admission.requests_max + self._excess
        self._coordinator._check()
        self._activity._check()
        self.upload_quota._check()


_TOO_LONG = InvalidRequest(f"a request without values has at most {LARGE_VALUE_BYTES} bytes")


def _too_late() -> DeadlineExceeded:
    return DeadlineExceeded("the time was up before this was begun", outcome="not_applied")
