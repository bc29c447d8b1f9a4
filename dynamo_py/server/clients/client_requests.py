"""Admits, decodes, executes and answers the requests of clients.

The gets and puts that arrive in one iteration of the event loop form a batch, which the coordinator
executes with callbacks instead of tasks (`dynamo_py.coordinator.batch`). Every other request runs
in a task. A get or put also runs in a task if it has to wait for something first (see
`Coordinator.batch_partition`), or if the coordinator has to retry it.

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
"""The timeout of a request whose client did not specify a timeout."""

CLOSE_S = 3.0
"""Maximum time that a node waits for its requests in flight when it is drained."""

BATCH_MAX = 64
"""Maximum number of requests in one batch. Starting a full batch occupies the event loop for a few
milliseconds."""

SCAN_PAUSE_MAX_S = 0.05
"""Maximum time for which a scan page is delayed to leave CPU time for gets and puts."""

# A tuple, because writing `Get | Put` inside a function would build a new union on every call.
_MEASURED = (Get, Put)

_ABOUT_KEYS = frozenset(NUMBERS[kind] for kind in ABOUT_KEYS)

_REJECTED_UNDECODED = _ABOUT_KEYS - {NUMBERS[kind] for kind in UPLOAD_PERMITS}
"""The numbers of the messages that an overloaded node rejects without decoding them. Requests for
upload quota are exempt, because they wait in their own queue."""

_WITH_VALUES = frozenset(NUMBERS[kind] for kind in WRITES)
"""The numbers of the messages that carry values, and may therefore be large."""

Administer = Callable[[Message, float, str | None], Awaitable[Message]]


class _Job(msgspec.Struct, gc=False):
    """One request in flight."""

    reply: Callable[[Message | DynamoError], None]
    message: Message
    wait_s: float
    """The request's timeout."""
    is_local: bool = False
    """Whether the caller is in this process. Such a caller must always get a reply."""
    is_forwarded: bool = False
    delay_ms: int = 0
    """How much longer than usual the request took to reach this node."""
    quota_bytes: int = 0
    """The share of the upload quota that the request holds."""
    user: str | None = None
    """The user who sent the request, or None for an anonymous client or for this process."""

    # These fields are set when the request starts.
    started_s: float = 0.0
    deadline: float = 0.0
    ticket: int = 0
    """The ticket under which the request is registered in `InFlight`."""
    partition: int | None = None
    """The partition of the request's key while it is part of a batch, and None otherwise."""
    was_started: bool = False
    """Whether this put may already have been stored by a batch that ended with a `Retry`."""


_BatchKind = tuple[type[Message], float | None]
"""The properties that all requests of a batch share: the message type and, for callers in this
process, the timeout.

A batch runs until the latest deadline of its requests, so a local caller could wait too long if
timeouts were mixed. A remote client enforces its own timeout.
"""


class ClientRequests:
    """Executes clients' requests, including requests that peers forward, while `run` is running."""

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
        """``administration`` answers all requests that are not about stored values.

        ``on_latency`` is called with the duration of each get and put, in seconds. ``is_serving``
        returns whether this node is ready to answer requests about keys. ``access_control`` is None
        on a node without security.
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
        """The number of requests in flight above the limit, when the limit was last changed."""
        self._on_latency = on_latency
        self._on_unexpected = on_unexpected
        self._in_flight = in_flight
        self._count = 0  # The number of requests in flight.
        self._activity = activity
        self.upload_quota = UploadQuota(monotonic, timers)
        """Limits the total size of the large values that clients send concurrently."""
        self._idle = trio.Event()
        self._workers = Workers(self._serve_all)
        self._batches: dict[_BatchKind, list[_Job]] = {}
        """The batches that have not started yet and can still take more requests."""
        self._direct_read_iteration = 0
        """The iteration of the event loop in which the most recent `GetCopy` arrived."""
        self.shed = self._conflicts = self._redirects = 0
        self.latencies = {Get: Histogram(), Put: Histogram()}
        """Latency histograms of all gets and puts that were answered since the node started."""

    @property
    def run(self) -> Callable[..., Awaitable[None]]:
        """The function that executes requests until cancelled. Pass it to `trio.Nursery.start`."""
        return self._workers.run

    async def finish(self) -> None:
        """Reject all new requests, and wait until the requests in flight have been answered."""
        self._admission.stopping = "this node is stopping: ask another one"
        while self._count:
            self._idle = trio.Event()
            await self._idle.wait()

    def set_requests_max(self, requests_max: int) -> None:
        """Change the limit on requests in flight. Requests that were already admitted continue."""
        self._admission.requests_max = requests_max
        self._excess = max(0, self._count - requests_max)

    async def close_to_clients(self, reason: str) -> None:
        """Start to reject clients' gets, puts and scans. Requests from this process still run.

        Then wait up to `CLOSE_S` for the requests in flight to finish, except for the admin request
        that called this method.
        """
        self._admission.drained = reason
        with trio.move_on_after(CLOSE_S):
            while self._count > 1:  # noqa: ASYNC110  Once in the life of a node.
                await trio.sleep(0.01)

    def set_memory_shortage(self, reason: str) -> None:
        """Reject clients' requests about keys because memory is short, with ``reason`` as the
        message.

        An empty ``reason`` ends the shortage.
        """
        self._admission.shortage = reason

    @property
    def in_flight(self) -> int:
        """The number of requests in flight."""
        return self._count

    @property
    def why_closed(self) -> str:
        """The reason why new client requests are rejected, or an empty string if they are
        accepted."""
        return self._admission.why_closed(self._workers.is_running)

    # --- admission --------------------------------------------------------------------------------

    def handle(self, link: Link, frame: Frame, *, is_owners: bool = False) -> None:
        """Handle a request frame from a client. Raises `ProtocolError` if the frame is malformed.

        On a node with security, a request is rejected if the link's user lacks permission for it.
        That check is skipped if ``is_owners`` is True, which means that the link comes from an
        embedded store in this process.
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
                self._activity.record_error(error)
                self._refuse(link, frame, error)
                return
        if isinstance(message, GetCopy):
            self._direct_read(message, frame.delay_ms, on_reply)
        else:
            self._take(link, frame, message, on_reply, user=user)

    def handle_forwarded(self, link: Link, frame: Frame, message: Message) -> None:
        """Handle a client's request that another node has forwarded to this node."""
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

    def _direct_read(self, asked: GetCopy, delay_ms: int, on_reply: OnReply) -> None:
        """Answer a direct read immediately from this node's replica, without asking other nodes.

        A client reads from two replicas. Only the read that returns the record is counted as a get.
        """
        started_s = self._monotonic()
        reply: Message | DynamoError
        try:
            if self._is_serving():
                reply = self._coordinator.own_copy(asked, is_busy=self._has_other_requests())
            else:
                reply = self._not_serving()
        except (DynamoError, MemoryError) as error:
            reply = refusal_of(without_frames(error))
        on_reply(reply)
        if asked.with_record and isinstance(reply, Copy) and reply.placement_digest:
            self._measure(Get(asked.key, Quorum(), asked.ring), reply, started_s, delay_ms)

    def _has_other_requests(self) -> bool:
        """Return whether a batch is waiting, or this iteration has already seen a direct read."""
        earlier, self._direct_read_iteration = self._direct_read_iteration, self._phases().iteration
        return bool(self._batches) or (bool(earlier) and earlier == self._direct_read_iteration)

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """Execute a request from this process, without permission checks, and return the reply.

        If the request fails, its error is raised.
        """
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
        """Handle a client's request that arrived over HTTP instead of over a link.

        ``user`` is None if the client presented no credential. ``on_reply`` is called once with the
        reply or an error, possibly before this method returns.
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

    # --- rejections -------------------------------------------------------------------------------

    def refusal(self, held_up_ms: int = 0) -> Refusal | None:
        """Return which requests a client's link must reject without decoding them, if any.

        ``held_up_ms`` is how long the bytes that have just arrived waited to be read.
        """
        cutoff = self._admission.before_decoding(
            self._count, self._workers.is_running, self._phases().begin_wait_s, held_up_ms
        )
        if cutoff is None:
            return None
        skipped = Skipped(_REJECTED_UNDECODED, cutoff.timeout_ms, LARGE_VALUE_BYTES, [])
        return Refusal(skipped, to_message(cutoff.error), partial(self._record_shed, cutoff.error))

    def _record_shed(self, error: DynamoError, count: int) -> None:
        self.shed += count
        self._activity.record_error(error, count)

    def _is_refused(self, link: Link, frame: Frame) -> bool:
        kind: RequestKind = "keys" if frame.number in _ABOUT_KEYS else "admin"
        refusal = self._admission.on_arrival(kind, self._count, self._workers.is_running)
        if len(frame.body) > LARGE_VALUE_BYTES and frame.number not in _WITH_VALUES:
            refusal = _TOO_LONG
        if refusal is None:
            return False
        if refusal.message in (self._admission.stopping, self._admission.drained):
            self._redirects += 1  # This is planned, and the client tries another node by itself.
        else:
            self.shed += 1
            self._activity.record_error(refusal)
        self._refuse(link, frame, refusal)
        return True

    def _refuse(self, link: Link, frame: Frame, error: DynamoError) -> None:
        link.reply_batched(frame, to_message(error))  # Equal rejections can share one frame.
        if len(frame.body) >= LARGE_VALUE_BYTES:
            self.upload_quota.free(self.upload_quota.take(link))

    # --- batches ----------------------------------------------------------------------------------

    def _start(self, job: _Job) -> None:
        """Add ``job`` to a batch if it can be batched. Otherwise run it in a task."""
        if isinstance(job.message, Put) and job.message.key.startswith(LOCK_PREFIX):
            job.message, job.reply = self._locks.admit(job.message, job.reply)
        self._count += 1
        job.ticket = self._in_flight.register(None)
        job.started_s = self._monotonic()
        job.deadline = job.started_s + job.wait_s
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
            elif rejection := after_queue_wait(now_s - job.started_s, left_s, job.is_local):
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
        """Answer a request from a batch, or restart it in a task if the outcome is a `Retry`.

        Only the first outcome counts. A second outcome can arrive after an unexpected error.
        """
        if job.partition is None:
            return
        job.partition = None
        if not isinstance(outcome, Retry):
            self._end(job, outcome)
        elif not self._workers.is_running:
            self._end(job, NodeUnavailable("this node is stopping: ask another one"))
        else:
            job.was_started = outcome.outcome == "unknown" and isinstance(job.message, Put)
            self._workers.start([job])

    # --- requests that run in a task --------------------------------------------------------------

    async def _serve(self, job: _Job) -> None:
        if self._monotonic() >= job.deadline:
            self._drop(job, _too_late())
            return
        outcome: Message | DynamoError
        try:
            outcome = await self._carry_out(self._with_current_age(job), job)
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

    def _with_current_age(self, job: _Job) -> Message:
        """Return the job's message, with an updated age if it is a retried write.

        The new age includes the transit delay and the time that the write has waited on this node.
        """
        message = job.message
        if isinstance(message, AGED) and (message.attempt or job.was_started):
            return repeated(message, 0, job.delay_ms / 1000 + self._monotonic() - job.started_s)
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
                    was_started=job.was_started,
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
            case _:  # The admin handler also rejects messages that are not client requests.
                return await self._administration(message, deadline, job.user)

    @property
    def _answered(self) -> int:
        return sum(each.total for each in self.latencies.values())

    async def _scan(self, scan: Scan, deadline: float) -> Message:
        """Return one page of a scan, and leave half of the time to any concurrent gets and puts.

        If gets or puts finished while the page was read, the reply is delayed by as long as the
        read took, up to `SCAN_PAUSE_MAX_S`. A scanning client requests its next page immediately,
        so otherwise scans would occupy every core, and each get would wait behind a page.
        """
        started_s, answered = self._monotonic(), self._answered
        page = await self._coordinator.carry_out(scan, deadline=deadline)
        if scan.deletes and isinstance(page, ScanPage) and page.contexts:
            page = await self._bulk_writer.delete(scan, page, deadline=deadline)
        if self._answered != answered:
            now_s = self._monotonic()
            pause_s = min(now_s - started_s, SCAN_PAUSE_MAX_S)
            if now_s + 2 * pause_s < deadline:  # Leave time for the reply to travel.
                await trio.sleep(pause_s)
        return page

    # --- replies ----------------------------------------------------------------------------------

    def _end(self, job: _Job, outcome: Message | DynamoError) -> None:
        self._finished(job)  # Do this first, so an error below cannot leave the job in flight.
        job.reply(outcome)
        if isinstance(job.message, _MEASURED):
            self._measure(job.message, outcome, job.started_s, job.delay_ms)

    def _measure(
        self, message: Get | Put, outcome: Message | DynamoError, started_s: float, delay_ms: int
    ) -> None:
        latency_s = self._monotonic() - started_s
        self.latencies[type(message)].count(latency_s)
        # Include the delay, because background work makes a request wait before it is read.
        self._on_latency(latency_s + delay_ms / 1000)
        if self._activity.is_watched:
            self._activity.record(message, outcome, latency_s)

    def _drop(self, job: _Job, why: DynamoError) -> None:
        """Abandon a request. A remote client gets no reply, and a local caller gets the error."""
        if job.is_local:
            job.reply(with_final_outcome(why, has_earlier_attempt=job.was_started))
        self._finished(job)

    def _finished(self, job: _Job) -> None:
        self._in_flight.end(job.ticket)
        if job.quota_bytes:
            self.upload_quota.free(job.quota_bytes)
            if isinstance(job.message, Put):
                self._activity.record_size(job.message.key, len(job.message.value or b""))
        self._count -= 1
        if not self._count:
            self._idle.set()

    def _reply_without_link(
        self, asked: Message, on_reply: OnReply, reply: Message | DynamoError
    ) -> None:
        if isinstance(reply, DynamoError):
            self._count_error(asked, reply)
        on_reply(reply)

    def record_conflict(self) -> None:
        """Count a conditional write that the HTTP interface rejected because its condition
        failed."""
        self._conflicts += 1

    def _count_error(self, asked: Message, error: DynamoError) -> None:
        if is_conflict(asked, error):
            self._conflicts += 1
        elif isinstance(error, WriteExpired) and error.outcome == "not_applied":
            self._redirects += 1  # The client resends the write with a new write id.
        else:
            self._activity.record_error(error)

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
                self._redirects += 1  # The client will ask another node or a coordinator.
            elif not is_forwarded:  # The forwarding node counts the final outcome.
                self._count_error(asked, reply)
            reply = to_message(reply)
        # The flag makes a client that used an outdated ring fetch the current ring.
        is_stale = isinstance(asked, ROUTED) and asked.ring != self._ring_digest()
        link.reply(frame, reply, flags=STALE_RING if is_stale else 0)

    def metrics(self) -> dict[str, float]:
        """Return the metrics of client requests and of the coordinator, by name."""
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
