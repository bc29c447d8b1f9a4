"""Collects clients' gets and puts into batches, starts each batch, and answers its requests.

    collect   add the requests to the open batch of their kind, until the event loop's begin phase
    begin     drop the requests whose time is up, and pass the others to the coordinator
    defer     first split off the requests whose records are on disk, and begin them once loaded
    answer    reply to each group of requests that the coordinator has finished

A request leaves its batch and continues in a task if it has to wait for something first (see
`dynamo_py.requests.coordinator.planning`), or if the coordinator has to retry it.

A *job* is one request with its deadline and its way to reply. The jobs of a batch share a *ticket*,
which registers them as in flight, so that a purge of tombstones can wait for them. A record is
*cold* if reading it would wait for the disk.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.retries import Retry
from dynamo_py.runtime.loop.timers import Timer
from dynamo_py.runtime.observability.unexpected_errors import refusal
from dynamo_py.server.clients.jobs import ClientJob, OpenJobs, ServingNode, SharedTicket
from dynamo_py.server.clients.replies import ClientReplies
from dynamo_py.server.clients.tasks import ClientTasks, too_late
from dynamo_py.wire.client.values import Put
from dynamo_py.wire.messages import Message

BATCH_MAX = 64
"""Maximum number of requests in one batch. Starting a full batch occupies the event loop for a few
milliseconds."""
SMALL_BATCH_MAX = 32
"""Replaces `BATCH_MAX` while few requests are in flight. With all of them in one batch, this node
would be idle while the other replicas and the client work."""
FEW_IN_FLIGHT = 128
"""The largest number of requests in flight at which `SMALL_BATCH_MAX` applies."""
PROBED_KEYS = 2
"""Number of keys of a large batch that are read first, to find out whether reads reach the disk."""
PROBE_INTERVAL_S = 0.02
"""Minimum time between such probes, which makes their cost negligible."""

_BatchKind = tuple[type[Message], float | None]
"""The properties that all requests of a batch share: the message type and, for callers in this
process, the timeout.

A batch runs until the latest deadline of its requests, so a local caller could wait too long if
timeouts were mixed. A remote client enforces its own timeout.
"""


class _WaitingBatch(msgspec.Struct, gc=False):
    """A batch that has not started yet."""

    kind: _BatchKind
    ticket: SharedTicket
    jobs: list[ClientJob]
    """The batch's jobs, oldest first."""


class ClientBatches:
    """Executes gets and puts in batches, with callbacks instead of tasks."""

    def __init__(
        self, node: ServingNode, open_jobs: OpenJobs, replies: ClientReplies, tasks: ClientTasks
    ) -> None:
        self._coordinator = node.coordinator
        self._prefetch = node.coordinator.prefetch
        self._probe_at_s = 0.0
        self._is_serving = node.is_serving
        self._open_jobs = open_jobs
        self._replies = replies
        self._tasks = tasks
        self._monotonic = node.monotonic
        self._phases = node.phases
        self._on_unexpected = node.on_unexpected
        self._collecting: dict[_BatchKind, _WaitingBatch] = {}
        """The batches that have not started yet and can still take more requests."""

    @property
    def is_collecting(self) -> bool:
        """Whether a batch is waiting for more requests."""
        return bool(self._collecting)

    def collect(self, jobs: list[ClientJob], local_timeout_s: float | None) -> None:
        """Add ``jobs``, which are either all gets or all puts, to batches.

        ``local_timeout_s`` is their timeout if the caller is in this process, and otherwise None.
        """
        if local_timeout_s is not None and local_timeout_s > 1:
            local_timeout_s = round(local_timeout_s, 1)  # Calls that have waited differ slightly.
        kind = type(jobs[0].message), local_timeout_s
        is_busy = self._open_jobs.count + len(jobs) > FEW_IN_FLIGHT
        size_max = BATCH_MAX if is_busy else min(BATCH_MAX, SMALL_BATCH_MAX)
        while jobs:
            batch = self._collecting.get(kind)
            if batch is None:
                batch = _WaitingBatch(kind, self._open_jobs.new_ticket(), [])
                self._collecting[kind] = batch
                begin = partial(self._begin, batch)
                # If the event loop cannot call it in its begin phase, a task does.
                if not self._phases().begin_later(begin):
                    self._tasks.call_soon(begin)
            # The limit may have dropped since the batch was opened. It then takes one last job.
            room = max(1, size_max - len(batch.jobs))
            added = jobs[:room]
            jobs = jobs[room:]
            batch.jobs += added
            self._open_jobs.add(batch.ticket, added)
            if len(added) == room:  # The batch is full, so later jobs open a new one.
                del self._collecting[kind]

    def _begin(self, batch: _WaitingBatch) -> None:
        """Hand a batch to the coordinator."""
        if self._collecting.get(batch.kind) is batch:
            del self._collecting[batch.kind]
        jobs = batch.jobs
        ticket = batch.ticket
        now_s = self._monotonic()
        deadlines = [job.deadline for job in jobs]
        if min(deadlines) <= now_s:
            for job in jobs:
                if job.deadline <= now_s:
                    self._tasks.drop(job, ticket, too_late())
            jobs = [job for job in jobs if job.deadline > now_s]
        # Now and then, read a few records to find out whether reads reach the disk.
        if len(jobs) >= SMALL_BATCH_MAX and now_s >= self._probe_at_s:
            self._probe_at_s = now_s + PROBE_INTERVAL_S
            first: list[Any] = [job.message for job in jobs[:PROBED_KEYS]]
            own = self._coordinator.own_addresses([request.key for request in first])
            self._prefetch.probe(list(own.values()))
        if self._prefetch.is_active:
            jobs = self._defer_cold(jobs, ticket)
        if jobs:
            self._coordinate(jobs, ticket, max(deadlines) - now_s)

    def _defer_cold(self, jobs: list[ClientJob], ticket: SharedTicket) -> list[ClientJob]:
        """Defer the jobs whose records are not in memory, and return the others.

        A key is *claimed* while an earlier deferred request waits for it. Jobs for claimed keys
        only have to follow that request, and form a separate group. If they waited with the cold
        keys, a popular key would pass from one group of cold keys to the next forever.
        """
        prefetch = self._prefetch
        requests: list[Any] = [job.message for job in jobs]
        own = self._coordinator.own_addresses([request.key for request in requests])
        claimed = [each for each in own.values() if each in prefetch.claims]
        cold = prefetch.cold_among([each for each in own.values() if each not in prefetch.claims])
        deferred: set[bytes] = set()
        for addresses in filter(None, (claimed, cold)):
            keys = {key for _, key in addresses}
            group = [job for job, each in zip(jobs, requests, strict=True) if each.key in keys]
            timer = self._tasks.limit_wait(group)
            resume = partial(self._resume, group, ticket, timer)
            # Puts to one key must stay in order. A false result means that no wait is needed.
            if prefetch.defer(resume, addresses, keeps_order=isinstance(requests[0], Put)):
                deferred |= keys
            else:
                timer.cancel()
        return [job for job, each in zip(jobs, requests, strict=True) if each.key not in deferred]

    def _resume(self, jobs: list[ClientJob], ticket: SharedTicket, timer: Timer) -> None:
        """Begin deferred jobs, whose records have been loaded."""
        timer.cancel()
        now_s = self._monotonic()
        is_serving = self._is_serving()
        ready = []
        for job in jobs:
            job.is_loaded = True
            if is_serving and now_s < job.deadline and self._tasks.workers.is_running:
                ready.append(job)
            else:
                self._tasks.resume(job, ticket)  # This drops or rejects the job.
        if ready:
            self._coordinate(ready, ticket, max([job.deadline for job in ready]) - now_s)

    def _coordinate(self, jobs: list[ClientJob], ticket: SharedTicket, wait_s: float) -> None:
        """Pass jobs to the coordinator, and continue in tasks the jobs that it cannot batch.

        The coordinator identifies each job by its position in ``jobs``.
        """
        unanswered = dict(enumerate(jobs))
        answer = partial(self._answer, unanswered, ticket)
        requests: list[Any] = [job.message for job in jobs]
        try:
            unbatched = self._coordinator.begin(requests, answer, wait_s=wait_s)
        except Exception as error:
            # This is a bug. The jobs that have no answer yet get a generic error.
            answer(list(unanswered), [refusal() for _ in unanswered])
            self._on_unexpected(error)
            return
        for number in unbatched:
            self._tasks.resume(unanswered.pop(number), ticket)

    def _answer(
        self,
        unanswered: dict[int, ClientJob],
        ticket: SharedTicket,
        numbers: Sequence[int],
        outcomes: Sequence[Message | DynamoError],
    ) -> None:
        """Answer some requests of a batch. Restart a request in a task if its outcome is a `Retry`.

        Only a request's first outcome counts. A second one can arrive after an unexpected error.
        """
        jobs = []
        replies = []
        for number, outcome in zip(numbers, outcomes, strict=True):
            job = unanswered.pop(number, None)
            if job is None:
                continue
            if isinstance(outcome, Retry):
                # A put with an unknown outcome may be stored already, which its retry must know.
                job.was_started = outcome.outcome == "unknown" and isinstance(job.message, Put)
                self._tasks.resume(job, ticket)
            else:
                jobs.append(job)
                replies.append(outcome)
        if jobs:
            # Finish first, so that an error while replying cannot leave the jobs in flight.
            self._open_jobs.finish(ticket, jobs)
            self._replies.send(jobs, replies)
            self._replies.measure(jobs, replies)
