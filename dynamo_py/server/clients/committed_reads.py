"""Keeps a node without peers from showing its clients records that are not committed yet.

A node reads its pending changes, whereas the clients of an embedded store usually read only the
committed records, without asking the node. A client that mixes both kinds of reads could see a
value and then an older one, or a value that a crash loses. The reply to a read therefore waits for
the commit of the changes that it may show. If that commit fails, the client gets an error instead.
A put that is rejected because of the key's record counts as a read.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    Outcome,
    Overloaded,
    StorageError,
    TooManySiblings,
    WrongState,
)
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.storage.committer import Committer
from dynamo_py.wire.client.buckets import CountKeys
from dynamo_py.wire.client.finding import Find
from dynamo_py.wire.client.values import Get, GetCopy, Put, Scan
from dynamo_py.wire.messages import Message

READS = frozenset({Get, GetCopy, Scan, Find, CountKeys})
"""The requests whose replies may have to wait. The change feed waits for commits by itself."""
REJECTIONS = frozenset({ConditionFailed, TooManySiblings, WrongState})
"""The errors of a put that tell its client about the key's record."""
WAITING_MAX = 10_000
"""Maximum number of reads that wait for a commit, including those that have timed out."""


class CommittedReads:
    """Delays the replies to reads until the records that they may show are committed."""

    def __init__(
        self,
        store: Committer,
        timers: Timers,
        *,
        monotonic: Callable[[], float],
        partition_of: Callable[[bytes], int],
    ) -> None:
        self._store = store
        self._timers = timers
        self._monotonic = monotonic
        self._partition_of = partition_of
        self._waiting = 0
        self._dropped_s = -math.inf
        """When the store last dropped its pending changes."""
        store.on_dropped.subscribe(self._on_dropped)

    def _on_dropped(self) -> None:
        self._dropped_s = self._monotonic()

    def is_safe(self, request: Message, reply: Message | DynamoError, started_s: float) -> bool:
        """Return whether the reply to a request that began at ``started_s`` may be sent now."""
        if not _shows_records(request, reply):
            return True
        if started_s < self._dropped_s:
            return False
        # The only deferred records are chosen strong values, whose proposals are on disk.
        if not self._store.is_committing:
            return True
        if isinstance(request, Get | GetCopy | Put):
            return not self._store.has_pending_record(self._partition_of(request.key), request.key)
        return False

    def hold(
        self,
        request: Message,
        reply: Message | DynamoError,
        send: OnReply,
        *,
        started_s: float,
        deadline: float,
    ) -> None:
        """Take a reply that is not safe. Call ``send`` once, with that reply or with an error."""
        has_written = isinstance(request, Scan) and request.deletes
        outcome: Outcome = "unknown" if has_written else "not_applied"
        if started_s < self._dropped_s:
            send(_commit_failed(outcome))
            return
        if self._waiting >= WAITING_MAX:
            send(
                Overloaded(f"{WAITING_MAX} reads are waiting for the disk already", outcome=outcome)
            )
            return
        unsent = [reply]  # A timeout frees the reply, even if the commit never ends.

        def end(error: DynamoError | None) -> None:
            if unsent:
                held = unsent.pop()
                send(error or held)

        def on_commit(error: StorageError | None) -> None:
            self._waiting -= 1
            timer.cancel()
            end(None if error is None else _commit_failed(outcome))

        timer = self._timers.set(deadline - self._monotonic(), partial(end, _timed_out(outcome)))
        self._waiting += 1
        self._store.after_pending(on_commit)


def _shows_records(request: Message, reply: Message | DynamoError) -> bool:
    if isinstance(reply, DynamoError):
        is_ordinary_put = isinstance(request, Put) and not request.is_decided
        return is_ordinary_put and type(reply) in REJECTIONS and reply.outcome != "unknown"
    # This includes a scan that deletes, because it skips the keys whose deletion is pending.
    return type(request) in READS


def _commit_failed(outcome: Outcome) -> NodeUnavailable:
    return NodeUnavailable(
        "this request may have seen a write that the disk has rejected: try again",
        outcome=outcome,
    )


def _timed_out(outcome: Outcome) -> DeadlineExceeded:
    return DeadlineExceeded(
        "this request has timed out while an earlier write was waiting for the disk",
        outcome=outcome,
    )
