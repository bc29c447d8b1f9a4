"""Pulls the pages of a change feed, waits for more, and drops repeated states.

A *sweep* is one pass over all partitions, which returns the keys that have changed since the
previous sweep, in one or more pages. A partition that cannot be read is *deferred* to a later
sweep, and is listed in the position's backlog until then.

Replicas store a write at slightly different times, so two sweeps can report the same key. A node
that catches up after a restart even reports every key that it has missed. The reader therefore
remembers a fingerprint of the states that it has returned recently.

A reader that has caught up shares its sweeps with other readers
(`dynamo_py.requests.feed.sharing`). It reads by itself while the cluster has a problem, or if its
node runs release 0.4.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol

import mmh3
import msgspec

from dynamo_py.causality import EMPTY, decode_record
from dynamo_py.causality.visibility import live_values, visible_values
from dynamo_py.client.changes.cursors import NOW, CursorCodec
from dynamo_py.client.problems.races import log_race
from dynamo_py.client.results import named_prefix
from dynamo_py.client.routing.requests import TIMEOUT_S, Asker, ask_for
from dynamo_py.client.timeouts import Patience
from dynamo_py.errors import DynamoError, ProtocolError, QuorumNotMet, WrongState
from dynamo_py.wire.client.changes import (
    PAGE_BYTES_MAX,
    PAGE_KEYS_MAX,
    WAIT_MS_MAX,
    AwaitChanges,
    ChangePage,
    FeedPosition,
    FollowChanges,
    ReadChanges,
)
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message, Request
from dynamo_py.wire.reasons.compat import is_unknown_message

SWEEP_S = 0.05
"""Average time between the starts of two sweeps while keys keep changing. A sweep has a fixed
cost, so a shorter time would lower the delay but slow the nodes down."""
RETRY_S = 0.5
"""Maximum pause after a failure, and before deferred partitions are tried again."""
ALONE_S = 5.0
"""The time for which a reader asks all nodes in turn after a problem, instead of sharing sweeps at
one node, which may be the cause."""
REQUEST_S = 15.0
"""Timeout of one request. A single attempt gets 40 % of it, which is more than a node waits."""
MAY_LACK_WRITE = (
    "this feed started while a node was unreachable, and other replicas have since been replaced,"
    " so it may lack a write that is older than the change log: read the bucket again without a"
    " cursor if you need all keys"
)


class FeedRequests(Asker, Protocol):
    """The subset of a store's `Requests` that a `FeedReader` needs."""

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, in hexadecimal."""
        ...

    @property
    def ring_digest(self) -> int:
        """The digest of the ring that is used to route requests, or 0 if no ring is used."""
        ...

    def monotonic(self) -> float:
        """Return the time of a monotonic clock, in seconds."""
        ...

    async def pause(self, seconds_max: float) -> None:
        """Sleep for a random time up to ``seconds_max``."""
        ...


REMEMBERED_KEYS_MAX = 100_000
"""Maximum number of fingerprints that a reader keeps, each of which takes about 120 bytes."""


class ReaderLimits(NamedTuple):
    """The bounds on one reader's memory."""

    page_keys: int = PAGE_KEYS_MAX
    page_bytes: int = PAGE_BYTES_MAX
    remembered_keys: int = REMEMBERED_KEYS_MAX


DEFAULT_LIMITS = ReaderLimits()


class ChangedRecord(NamedTuple):
    """One change, before its values are decoded."""

    key: bytes
    """The routing key."""
    record: bytes | None
    now_ms: int
    cursor: str


class DecodedPage(NamedTuple):
    """The form of a page that is the same for all readers of its prefix."""

    changes: list[tuple[int, int, ChangedRecord]]
    """Each change, after the fingerprints of its key and of its state."""
    cursor: str
    """The cursor that resumes after the whole page."""


def decode_page(page: ChangePage, cursors: CursorCodec) -> DecodedPage:
    """Compute the fingerprints and the cursors of a page's changes."""
    # A change's position is the page's base position with that change's own offset.
    since, until, _, backlog, next_backlog, region = page.base
    changes = []
    end = cursors.encode(page.next)
    for offset, record in zip(page.offsets, page.records, strict=True):
        position = FeedPosition(since, until, offset, backlog, next_backlog, region)
        # The last change resumes after the whole page.
        cursor = end if offset is page.offsets[-1] else cursors.encode(position)
        change = ChangedRecord(offset.key, record, page.now_ms, cursor)
        changes.append((mmh3.hash128(offset.key), _state_of(record, page.now_ms), change))
    return DecodedPage(changes, end)


def _state_of(record: bytes | None, now_ms: int) -> int:
    """Return a fingerprint of a key's values, and of the winner under last-write-wins."""
    # Version vectors are left out, because repair and trimming change them but no value.
    decoded = EMPTY if record is None else decode_record(record)
    winners = [each.write_id for each in visible_values(decoded, now_ms, is_last_write_wins=True)]
    return mmh3.hash128(msgspec.msgpack.encode((live_values(decoded, now_ms), winners)))


class _Fingerprints:
    """The states of the most recently returned keys, in two generations."""

    def __init__(self, count_max: int) -> None:
        self._generation_max = count_max // 2
        self._newer: dict[int, int] = {}
        self._older: dict[int, int] = {}

    def is_new(self, name: int, state: int) -> bool:
        """Remember the key's state, and return whether it differs from the previous state."""
        previous = self._newer.get(name) or self._older.get(name)
        if len(self._newer) >= self._generation_max:
            self._newer, self._older = {}, self._newer
        self._newer[name] = state
        return state != previous


class FeedReader:
    """Reads the changes to the routing keys with one prefix. Use it from one task at a time."""

    def __init__(
        self,
        requests: FeedRequests,
        prefix: bytes,
        cursor: str | None,
        *,
        follow: bool,
        timeout_s: float,
        limits: ReaderLimits = DEFAULT_LIMITS,
        decode: Callable[[ChangePage, CursorCodec], DecodedPage] = decode_page,
    ) -> None:
        """``timeout_s`` is the time for which the cluster or a partition may be unavailable."""
        self._requests = requests
        self._prefix = prefix
        self._follow = follow
        self._timeout_s = timeout_s
        self._limits = limits
        self._decode = decode
        self._cursors = CursorCodec(requests.cluster_id, prefix)
        self._skips_existing = cursor == NOW
        is_new = cursor in (None, "") or self._skips_existing
        self._position = FeedPosition() if is_new else self._cursors.decode(cursor)
        self.cursor = NOW if self._skips_existing else self._cursors.encode(self._position)
        """The cursor that resumes after the last change that `take` has returned."""
        self.is_degraded = False
        """Whether any page has reported that the feed may lack a write. See `MAY_LACK_WRITE`."""
        self._buffer: deque[ChangedRecord] = deque()
        self._fingerprints = _Fingerprints(limits.remembered_keys)
        self._is_started = False
        self._swept_s: float | None = None
        """The time at which this reader last started a sweep."""
        self._is_idle = False
        """Whether the current or last sweep has found no changes."""
        self._stuck_s = 0.0
        """The time spent in failed requests and in retries since the feed last made progress."""
        self._problem = ""
        self._has_failed = False
        """Whether a request has failed since the last page arrived."""
        self._alone_until_s = -math.inf
        self._is_sharing = False
        """Whether the current or last sweep is shared."""

    def __str__(self) -> str:
        return f"{named_prefix(self._prefix)} follow={self._follow}"

    @property
    def _is_in_sweep(self) -> bool:
        """Whether a sweep has started, and has further pages."""
        return bool(self._position.until)

    @property
    def _has_finished_sweep(self) -> bool:
        """Whether this reader has finished a sweep, and has not started the next."""
        return self._swept_s is not None and not self._is_in_sweep

    @property
    def is_caught_up(self) -> bool:
        """Whether all changes from before the start of this reader's last sweep were taken."""
        if self._has_failed or not self._has_finished_sweep:
            return False
        return not self._position.backlog.partitions and not self._buffer

    def take(self) -> ChangedRecord | None:
        """Return the next change that has already been fetched, or None."""
        if not self._buffer:
            return None
        change = self._buffer.popleft()
        self.cursor = change.cursor
        return change

    async def start(self) -> None:
        """Fetch the first page, which fixes the start of a new feed and validates a cursor."""
        monotonic = self._requests.monotonic
        # Each request gets at most `REQUEST_S`, so that one silent node cannot use up a long
        # timeout. Retry for as long as another request fits. Without a timeout, do not retry.
        retry_s = self._timeout_s - REQUEST_S if self._timeout_s < math.inf else 0.0
        retry_until_s = monotonic() + retry_s
        while not self._is_started:
            started_s = monotonic()
            try:
                await self._read_page(min(self._timeout_s, REQUEST_S))
            except DynamoError as error:
                if not error.retryable or started_s >= retry_until_s:
                    raise
                await self._requests.pause(RETRY_S)

    async def fill(self, wait_s: float = math.inf) -> None:
        """Fetch pages until there is a change to take, the feed has ended, or ``wait_s`` is over.

        A sweep is finished even if that takes longer. The call can be repeated after any error.
        """
        monotonic = self._requests.monotonic
        # Without `follow`, returning early would look like the end of the feed.
        deadline = monotonic() + wait_s if self._follow else math.inf
        while not self._buffer and (self._follow or not self.is_caught_up):
            started_s = monotonic()
            failure = None
            try:
                wait_s = max(0.0, deadline - started_s)
                if self._may_share(started_s, wait_s):
                    await self._read_shared_page(wait_s)
                else:
                    await self._read_own_page(wait_s)
            except DynamoError as error:
                self._has_failed = True
                # The node that makes the shared sweeps may be the cause, so avoid it for a while.
                self._alone_until_s = monotonic() + ALONE_S
                if not error.retryable:
                    raise
                failure = error
                await self._requests.pause(RETRY_S)
            self._check_progress(failure, monotonic() - started_s)
            if monotonic() >= deadline and (failure or self._has_finished_sweep):
                return

    def _check_progress(self, failure: DynamoError | None, took_s: float) -> None:
        """Raise an error if requests have failed, or partitions were deferred, for too long."""
        # `_problem` is the nodes' reason for deferring partitions, or empty if there is none.
        if failure is None and not self._problem:
            self._stuck_s = 0.0
            return
        self._stuck_s += took_s
        # Let a sweep that still makes progress finish before reporting deferred partitions.
        if self._stuck_s >= self._timeout_s and (failure or not self._is_in_sweep):
            self._stuck_s = 0.0
            raise failure or QuorumNotMet(self._problem, required=0, outcome="not_applied")

    def _may_share(self, now_s: float, wait_s: float) -> bool:
        """Return whether to read the next page from a sweep that is shared with other readers."""
        # After a failure, or with deferred partitions to catch up on, the reader sweeps alone.
        if now_s < self._alone_until_s or self._has_failed or self._position.backlog.partitions:
            return False
        if self._is_in_sweep:
            return self._is_sharing  # A sweep continues in the way that it has started.
        # Only a reader that has caught up, and that may wait, can join the next shared sweep.
        return self._has_finished_sweep and wait_s > 0

    async def _read_shared_page(self, wait_s: float) -> None:
        """Read the next page of a shared sweep, or of an own sweep if the node cannot share."""
        requests, limits = self._requests, self._limits
        wait_ms, timeout_s = self._wait_and_timeout(wait_s)
        asked = FollowChanges(
            self._prefix,
            self._position,
            wait_ms,
            limits.page_keys,
            limits.page_bytes,
            requests.ring_digest,
        )
        try:
            page = await ask_for(requests, asked, timeout_s=Patience(timeout_s))
        except ProtocolError as error:
            if not is_unknown_message(error, FollowChanges):
                raise
            # The node's release does not know shared sweeps.
            self._alone_until_s = requests.monotonic() + ALONE_S
            await self._read_own_page(wait_s)
            return
        # A page from a shared sweep always advances the position.
        self._is_sharing = page.next != self._position
        if self._is_sharing:
            self._accept(page, requests.monotonic())
        else:  # The node is closing, and has not made a sweep.
            await self._read_page(timeout_s)

    async def _read_own_page(self, wait_s: float) -> None:
        self._is_sharing = False
        if self._swept_s is not None and not self._is_in_sweep:
            await self._wait(self._swept_s, wait_s)
        await self._read_page(min(self._timeout_s, REQUEST_S))

    def _wait_and_timeout(self, wait_s: float) -> tuple[int, float]:
        """Return how many milliseconds a request may wait at a node, and its timeout in seconds."""
        # The timeout must exceed the wait, and is at least three times as long. A hung node goes
        # unnoticed until then, so wait for only about a third of the reader's own timeout.
        wait_s = min(wait_s, WAIT_MS_MAX / 1000, max(RETRY_S, self._timeout_s / 3))
        return math.ceil(wait_s * 1000), max(min(self._timeout_s, REQUEST_S), 3 * wait_s)

    async def _wait(self, swept_s: float, wait_s: float) -> None:
        """Wait for up to ``wait_s`` until another sweep is worthwhile."""
        requests, position = self._requests, self._position
        # Keep the starts of two sweeps about `SWEEP_S` apart. The last one was at ``swept_s``.
        if (early_s := swept_s + SWEEP_S - requests.monotonic()) > 0:
            # The pause is random, and lasts half of its maximum on average.
            await requests.pause(min(wait_s, 2 * early_s))
        # Deferred partitions are retried soon, even if no key changes.
        if position.backlog.partitions:
            wait_s = min(wait_s, RETRY_S)
        wait_ms, timeout_s = self._wait_and_timeout(wait_s)
        if self._is_idle and wait_ms:
            # The last sweep found nothing, so let a node wait for a change. Reset the flag first:
            # if that request fails, the next attempt reads a page instead of waiting.
            self._is_idle = False
            await self._ask(AwaitChanges(self._prefix, position.since, wait_ms), timeout_s)

    async def _read_page(self, timeout_s: float) -> None:
        limits, started_s = self._limits, self._requests.monotonic()
        asked = ReadChanges(
            self._prefix,
            self._position,
            self._skips_existing,
            limits.page_keys,
            limits.page_bytes,
            self._requests.ring_digest,
        )
        self._accept(await self._ask(asked, timeout_s), started_s)

    def _accept(self, page: ChangePage, started_s: float) -> None:
        """Advance past ``page``, and buffer its changes.

        ``started_s`` is the time of the request. If the page reports a ``problem``, such as an
        unreadable partition, the reader stops sharing sweeps for `ALONE_S`.
        """
        if page.problem:
            self._alone_until_s = self._requests.monotonic() + ALONE_S
        if page.degraded:
            self.is_degraded = True
            bucket = self._prefix.partition(SEPARATOR)[0].decode(errors="replace")
            log_race(MAY_LACK_WRITE, "changes", bucket, started_s)
        if not self._is_in_sweep:  # The first page of a sweep.
            self._swept_s = started_s
            # The sweep counts as idle until one of its pages has a change (an entry in `offsets`).
            self._is_idle = True
        if not self._position.since:  # A page of a new feed's first sweep.
            # Fix the cursor to this sweep now. Otherwise, a reader that resumes would start afresh,
            # and miss the deletion of a key that it has already been given.
            self.cursor = self._cursors.encode(page.base)
        if page.offsets:
            self._is_idle = False
        self._position = page.next
        self._is_started = True
        self._has_failed = False
        # A problem counts as solved only when a sweep ends without deferred partitions.
        is_complete = not self._is_in_sweep and not page.next.backlog.partitions
        if page.problem or is_complete:
            self._problem = page.problem
        self._buffer_changes(page)

    async def _ask[M: Message](self, message: Request[M], timeout_s: float) -> M:
        """Send a feed request. Raises `WrongState` if the nodes are too old to know it."""
        try:
            return await ask_for(self._requests, message, timeout_s=Patience(timeout_s))
        except ProtocolError as error:
            if not is_unknown_message(error, type(message)):
                raise
        # Every node that answered is too old, so name all nodes that are not down.
        ring = await ask_for(self._requests, GetRing(), timeout_s=TIMEOUT_S)
        names = ", ".join(sorted(node.name for node in ring.nodes if node.state != "down"))
        raise WrongState(f"change feeds need release 0.4 on every node: upgrade {names}")

    def _buffer_changes(self, page: ChangePage) -> None:
        """Buffer the changes that are not repeats. The last one gets the whole page's cursor."""
        changes, cursor = self._decode(page, self._cursors)
        buffer, is_new = self._buffer, self._fingerprints.is_new
        buffer += [change for name, state, change in changes if is_new(name, state)]
        if not buffer:
            self.cursor = cursor
        elif buffer[-1].cursor != cursor:
            buffer[-1] = buffer[-1]._replace(cursor=cursor)
