"""Starts jobs while their window has room, and keeps the others waiting, unstarted.

`dynamo_py.net.admission` has the rule. A waiting job costs no CPU time and has changed nothing, so
it can still be rejected as ``not_applied``.

Waiting jobs start round-robin by client, then by bucket, by connection and by key, so that a busy
client or key mostly delays itself. Within a connection, a request that completes a call goes first,
because the earlier work of that call would otherwise be wasted.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from copy import copy
from dataclasses import dataclass

import trio

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net import admission
from dynamo_py.net.admission import MORE_THAN_SERVED, RequestWindow, SenderBacklog
from dynamo_py.requests.coordinator.planning import may_coordinate
from dynamo_py.runtime.fair_queue import URGENT, FairQueue
from dynamo_py.server.clients.jobs import ClientJob, OpenJobs, ServingNode
from dynamo_py.server.clients.replies import ClientReplies
from dynamo_py.server.clients.tasks import ClientTasks
from dynamo_py.wire.client.values import Put
from dynamo_py.wire.key_requests import completes_a_call, scope_of
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message

TIMEOUT_STEPS = 4
"""Local jobs share a batch, and so its latest deadline, if their waits round to the same multiple
of their timeout divided by this number."""

_STOPPED = NodeUnavailable("this node has stopped", outcome="not_applied")


@dataclass(eq=False, slots=True)
class _Waiter:
    job: ClientJob
    sender: Hashable
    """Identifies the `SenderBacklog` that counts the job, together with the type of its message."""
    expires_s: float


class StartQueue:
    """One window, and the jobs that wait for room in it."""

    def __init__(
        self,
        node: ServingNode,
        open_jobs: OpenJobs,
        replies: ClientReplies,
        tasks: ClientTasks,
        *,
        execute: Callable[[list[ClientJob], float | None], None],
        is_nearly_full: Callable[[], bool],
    ) -> None:
        """``execute`` starts jobs of one type, and gets their timeout if the caller is local.

        ``is_nearly_full`` returns whether the node is close to its limit on requests in flight.
        """
        self._monotonic = node.monotonic
        self._lag_s = node.lag_s
        self._coordinator = node.coordinator
        self._is_serving = node.is_serving
        self._open_jobs = open_jobs
        self._replies = replies
        self._workers = tasks.workers
        self._execute = execute
        self._is_nearly_full = is_nearly_full
        self._window = RequestWindow()
        self._queue: FairQueue[_Waiter] = FairQueue()
        self.backlogs: dict[Hashable, dict[type[Message], SenderBacklog]] = {}
        """The backlogs of each sender that has waiting jobs."""
        self._is_regulating = False
        self._pause = trio.CancelScope()
        """Ends the wait for the next adjustment."""

    @property
    def waiting(self) -> int:
        """The number of jobs that have not started."""
        return len(self._queue.paths)

    def admit(self, jobs: list[ClientJob]) -> list[ClientJob]:
        """Return the jobs that the caller must start now, and queue or reject the others."""
        window = self._window
        room = 0 if self.backlogs else window.size - window.running
        count, weight = 0, 0.0
        for job in jobs:
            if weight >= room:
                break
            job.window = window
            weight += job.weight
            count += 1
        window.running += weight
        window.started += weight
        if not self._is_regulating and window.running > admission.WINDOW_MIN:
            self._is_regulating = True
            self._workers.start(self._regulate)
        if count == len(jobs):
            return jobs
        self._add(jobs[count:])
        return jobs[:count]

    def expected_waits_s(self, sender: Hashable) -> dict[type[Message], float]:
        """Return how long a new job of ``sender`` would wait, for each type that has a backlog."""
        now_s = self._monotonic()
        if not self._window.is_overloaded(now_s):
            return {}  # The window is growing, so past waits predict nothing.
        is_nearly_full = self._is_nearly_full()
        return {
            kind: backlog.expected_wait_s(now_s, is_nearly_full=is_nearly_full)
            for kind, backlog in self.backlogs.get(sender, {}).items()
        }

    def _add(self, jobs: Sequence[ClientJob]) -> None:
        """Queue jobs that have arrived together."""
        if not self._queue.paths and not self._window.is_overloaded(jobs[0].started_s):
            soon_s = trio.current_time() + admission.ADJUST_FAST_S
            self._pause.deadline = min(self._pause.deadline, soon_s)
        ticket = self._open_jobs.new_ticket()
        self._open_jobs.add(ticket, jobs)
        client, source, kind = jobs[0].client, jobs[0].source, type(jobs[0].message)
        # Over HTTP, each request may use a new connection.
        link = None if isinstance(source, str) else source
        hopeless = []
        for job in jobs:
            job.queue_ticket = ticket
            key = scope_of(job.message)
            bucket = key.partition(SEPARATOR)[0]
            path = client, bucket, link, URGENT if completes_a_call(job.message) else None, key
            timeout_s = math.inf if math.isnan(job.deadline) else job.deadline - job.started_s
            sender: Hashable = link
            if link is None:
                # Behind a proxy, all clients share an address, so a busy key counts separately.
                sender = client, key if self._queue.has(path) else bucket
                # A link makes this check before it decodes. This process has no other node to ask.
                wait_s = self.expected_waits_s(sender).get(kind, 0.0) if source else 0.0
                if timeout_s < admission.timeout_needed_s(wait_s):
                    hopeless.append(job)
                    continue
            backlogs = self.backlogs.setdefault(sender, {})
            if kind not in backlogs:
                backlogs[kind] = SenderBacklog(job.started_s)
            backlogs[kind].waiting += 1
            expires_s = job.started_s + admission.patience_s(timeout_s)
            self._queue.add(path, _Waiter(job, sender, expires_s))
        self._window.on_room = self._start_waiting
        self._reject(hopeless, MORE_THAN_SERVED)

    def _start_waiting(self) -> None:
        """Start waiting jobs until the window is full."""
        window, now_s = self._window, self._monotonic()
        groups: defaultdict[tuple[type, float | None], list[ClientJob]] = defaultdict(list)
        expired = []
        in_rounds: set[bytes] = set()
        while self._queue.paths and window.running < window.size and self._workers.is_running:
            waiter = self._queue.pop()
            job = waiter.job
            backlog = self._leave_backlog(waiter)
            if now_s >= waiter.expires_s:
                backlog.expired += 1
                expired.append(job)
                continue
            backlog.record_start(now_s)
            if type(put := job.message) is Put and (put.data_type or put.is_decided):
                if put.key in in_rounds:
                    job.weight = admission.SHARED_WEIGHT
                elif job.is_forwarded or self._coordinates(put):
                    in_rounds.add(put.key)
                else:  # It shares no round here. A task forwards it, which is far more costly.
                    job.weight = admission.TASK_WEIGHT
            job.window = window
            window.running += job.weight
            window.started += job.weight
            local_timeout_s = _rough_time_left_s(job, now_s) if job.is_local else None
            groups[type(job.message), local_timeout_s].append(job)
        if not self._queue.paths:
            window.on_room = None
        for (_, local_timeout_s), jobs in groups.items():
            self._open_jobs.count -= len(jobs)  # A batch or a task counts them from now on.
            self._execute(jobs, local_timeout_s)
        self._reject(expired, MORE_THAN_SERVED)

    def _coordinates(self, put: Put) -> bool:
        if not self._is_serving():
            return False
        view = self._coordinator.view
        return may_coordinate(view, view.partition_of(put.key), put)

    def _leave_backlog(self, waiter: _Waiter) -> SenderBacklog:
        backlogs, kind = self.backlogs[waiter.sender], type(waiter.job.message)
        backlog = backlogs[kind]
        backlog.waiting -= 1
        if not backlog.waiting:
            del backlogs[kind]
            if not backlogs:
                del self.backlogs[waiter.sender]
        return backlog

    async def _regulate(self) -> None:
        """Adjust the window and reject expired jobs, for as long as the node has much to do."""
        window = self._window
        now_s = self._monotonic()
        window.begin_measuring(now_s)
        try:
            while self._queue.paths or not window.is_at_rest(now_s):
                must_grow = self._queue.paths and not window.is_overloaded(now_s)
                pause_s = admission.ADJUST_FAST_S if must_grow else admission.ADJUST_S
                due_s = self._monotonic() + pause_s
                with trio.move_on_after(pause_s) as self._pause:
                    await trio.sleep_forever()
                now_s = self._monotonic()
                # Waking up late shows the work of tasks, which the loop's phases do not see.
                window.adjust(now_s, max(now_s - due_s, self._lag_s()))
                self._expire(now_s, MORE_THAN_SERVED)
                self._start_waiting()
        finally:
            self._is_regulating = False
            self._expire(math.inf, _STOPPED)

    def _expire(self, now_s: float, error: DynamoError) -> None:
        expired = [waiter for waiter in self._queue.paths if waiter.expires_s <= now_s]
        for waiter in expired:
            self._queue.remove(waiter)
            self._leave_backlog(waiter).expired += 1
        self._reject([waiter.job for waiter in expired], error)

    def _reject(self, jobs: Sequence[ClientJob], error: DynamoError) -> None:
        for job in jobs:
            ticket, job.queue_ticket = job.queue_ticket, None
            assert ticket is not None, "it was queued"
            self._open_jobs.finish(ticket, (job,))
        self._replies.shed += len(jobs)
        # A caller in this process raises its error, which then keeps that caller's frames alive.
        errors = [copy(error) if job.is_local else error for job in jobs]
        self._replies.send(jobs, errors, is_committed=True)

    def _check(self) -> None:
        counted = sum(each.waiting for kinds in self.backlogs.values() for each in kinds.values())
        assert counted == self.waiting
        assert self._is_regulating or not self.waiting
        assert self._window.running >= 0


def _rough_time_left_s(job: ClientJob, now_s: float) -> float:
    timeout_s = round(job.deadline - job.started_s, 6)
    steps = int(TIMEOUT_STEPS * (now_s - job.started_s) / timeout_s) if timeout_s > 0 else 0
    return timeout_s * (1 - steps / TIMEOUT_STEPS)
