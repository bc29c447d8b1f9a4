"""The state that a node keeps for each client request, and the parts that requests depend on."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec
import trio

from dynamo_py.errors import DynamoError
from dynamo_py.net.admission import RequestWindow
from dynamo_py.net.links.link import OnReply
from dynamo_py.net.links.trio_link import Link
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.replicas.in_flight import InFlight
from dynamo_py.requests.cuts.gate import ReplyGate
from dynamo_py.runtime.environment import Phases
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected
from dynamo_py.server.clients.activity import ActivityMeter
from dynamo_py.server.clients.client_loads import Client, client_at
from dynamo_py.server.clients.committed_reads import CommittedReads
from dynamo_py.server.clients.upload_quota import UploadQuota
from dynamo_py.wire.client.values import Put
from dynamo_py.wire.key_requests import AGED
from dynamo_py.wire.messages import Message


class ServingNode(NamedTuple):
    """The parts of a node that every step of a client's request may need."""

    coordinator: Coordinator
    monotonic: Callable[[], float]
    phases: Callable[[], Phases]
    """Returns the phases of the event loop."""
    lag_s: Callable[[], float]
    """Returns how long a round trip to other replicas waits for processors, here and there."""
    is_serving: Callable[[], bool]
    """Returns whether this node is ready to answer requests about keys."""
    not_serving: Callable[[], DynamoError]
    """Returns the error for such a request while the node is not ready."""
    on_unexpected: OnUnexpected
    gate: ReplyGate
    timers: Timers
    in_flight: InFlight
    committed_reads: CommittedReads | None
    """None if the node may have peers."""


class ClientJob(msgspec.Struct, gc=False):
    """One request in flight."""

    message: Message
    reply_to: Link | OnReply
    """The link on which to send the reply, or a callback that takes the outcome."""
    started_s: float
    deadline: float
    request_id: int = 0
    """The request's id on its link."""
    delay_ms: int = 0
    """How much longer than usual the request took to reach this node."""
    source: Link | str = ""
    """The link on which the request arrived, or the address of an HTTP client. Empty for this
    process."""
    user: str | None = None
    """The user who sent the request, or None for an anonymous client or for this process."""
    quota_bytes: int = 0
    """The share of the upload quota that the request holds."""
    is_local: bool = False
    """Whether the caller is in this process. Such a caller must always get a reply."""
    is_owners: bool = False
    """Whether the request has arrived on a link from the store of an embedded node."""
    is_forwarded: bool = False
    was_started: bool = False
    """Whether this put may already have been stored by a batch that ended with a `Retry`."""
    unanswered: Sequence[bytes] = ()
    """See `StandIn.unanswered`. Empty for any other request."""
    is_loaded: bool = False
    """Whether the request has already waited for its record to be read from disk."""
    weight: float = 1
    """The room that the request takes in a window."""
    window: RequestWindow | None = None
    """The window in which the request is running, if any."""
    queue_ticket: SharedTicket | None = None
    """The ticket under which the request has waited for its window. The request keeps it until its
    end, because a purge may already be waiting for this ticket."""

    @property
    def is_repeated(self) -> bool:
        """Whether this is a write of which an earlier attempt may have been applied."""
        return self.was_started or (isinstance(self.message, AGED) and self.message.attempt > 0)

    @property
    def client(self) -> Client:
        """The user and the host that sent the request."""
        remote = self.source if isinstance(self.source, str) else self.source.connection.remote
        return client_at(self.user, remote)

    @property
    def sender(self) -> object:
        """Identifies the sending program. Over HTTP, each request may use a new connection."""
        return self.client if isinstance(self.source, str) else self.source.connection.remote


class SharedTicket(msgspec.Struct, gc=False):
    """An `InFlight` ticket that several jobs hold, until the last of them has finished."""

    number: int
    holders: int = 0


class OpenJobs:
    """Counts the jobs in flight, and releases their tickets, room and quota when they finish."""

    def __init__(
        self, in_flight: InFlight, upload_quota: UploadQuota, activity: ActivityMeter
    ) -> None:
        self._in_flight = in_flight
        self._upload_quota = upload_quota
        self._activity = activity
        self.count = 0
        """The number of jobs in flight."""
        self._by_ticket: defaultdict[int, list[ClientJob]] = defaultdict(list)
        self._idle: trio.Event | None = None

    def new_ticket(self) -> SharedTicket:
        """Return a ticket without holders. The caller must `add` at least one job to it."""
        return SharedTicket(self._in_flight.register(None))

    def add(self, ticket: SharedTicket, jobs: Sequence[ClientJob]) -> None:
        """Record that ``jobs`` are in flight, and hold ``ticket``."""
        count = len(jobs)
        ticket.holders += count
        self.count += count
        self._by_ticket[ticket.number] += jobs

    def links(self) -> list[Link]:
        """Return the links of the jobs in flight, and of finished jobs that share their tickets."""
        sources = dict.fromkeys(job.source for jobs in self._by_ticket.values() for job in jobs)
        return [source for source in sources if not isinstance(source, str)]

    def finish(self, ticket: SharedTicket, jobs: Sequence[ClientJob]) -> None:
        """Record that ``jobs``, which all hold ``ticket``, are no longer in flight."""
        ticket.holders -= len(jobs)
        self.count -= len(jobs)
        if not ticket.holders:
            del self._by_ticket[ticket.number]
            self._in_flight.end(ticket.number)
        with_waiters = {}
        for job in jobs:
            if (window := job.window) is not None:
                window.running -= job.weight
                if window.on_room is not None:
                    with_waiters[window] = window.on_room
            if (earlier := job.queue_ticket) is not None:
                earlier.holders -= 1
                if not earlier.holders:
                    del self._by_ticket[earlier.number]
                    self._in_flight.end(earlier.number)
            if job.quota_bytes:
                self._upload_quota.free(job.quota_bytes)
                # Only large values hold quota. Record them all for the list of largest values.
                if isinstance(job.message, Put):
                    self._activity.record_size(job.message.key, len(job.message.value or b""))
        for start_waiting in with_waiters.values():
            start_waiting()
        if self._idle is not None and not self.count:
            self._idle.set()
            self._idle = None

    async def wait_idle(self) -> None:
        """Wait until no job is in flight."""
        while self.count:
            self._idle = self._idle or trio.Event()
            await self._idle.wait()
