"""Lets the readers that have caught up on one bucket share their sweeps.

1. Each `FollowChanges` request waits in its bucket's `_Queue`, which has one watch on the logs.
2. When a key changes, the node takes all requests from the queue, and reads the clocks once.
3. It reads once for each distinct position. All these sweeps end at the same time, so readers whose
   positions differed have the same position afterwards.
4. Each reader gets the keys with its own prefix. If there are none, it returns to the queue.

No page is kept, and a request never joins a read that has started. A reader therefore gets a page
that it could have read by itself, and a reader that stays away costs nothing.

In a position, ``since`` is the time up to which the reader has all changes. ``until`` is the end of
the sweep in progress, or 0 between two sweeps. The ``backlog`` has the nodes and partitions that an
earlier sweep could not read.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded, without_frames
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.feed.coordinator import FeedCoordinator, SweepEnd
from dynamo_py.requests.feed.partial_scans import PartialScan
from dynamo_py.requests.feed.watches import READERS_MAX, PrefixWatch
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.timers import Timer, Timers
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected, refusal
from dynamo_py.wire.client.changes import (
    PAGE_BYTES_MAX,
    PAGE_KEYS_MAX,
    WAIT_MS_MAX,
    Backlog,
    ChangePage,
    FeedPosition,
    FollowChanges,
    ReadChanges,
    SweepOffset,
)
from dynamo_py.wire.keys import common_prefix

PAUSE_S = 0.04
"""Minimum time between two sweeps of a bucket, in which the readers send their next requests."""
READER_PAUSE_S = 0.0005
"""The time that each answered reader adds to that pause, because many readers return later."""
PAUSE_S_MAX = 0.25
"""Maximum pause, and maximum time for which a slow read delays the bucket's next sweep."""
WAIT_SHARE = 2 / 3
"""The fraction of a request's timeout for which it may wait. The sweep needs the rest."""
EARLY_S = 2.0
"""A sweep answers all readers that have waited this long, so that their next waits end together."""
READ_S_MIN, READ_S_MAX = 0.5, 5.0
"""The bounds of a read's timeout, which is otherwise the longest timeout of its readers."""
EMPTY_S_MAX = 2.0
"""Maximum time for which a queue without readers is kept."""
WATCH_S_MIN = 0.5
"""The remaining time at which a watch is replaced, unless a sweep is due before its end."""
READS_MAX = 8
"""Maximum number of positions, and of prefixes per position, that a sweep reads concurrently."""
SPLIT_PAGES_MAX, SPLIT_BYTES_MAX = 64, 16 * 1024 * 1024
"""The bounds of a sweep for several prefixes. Beyond them, each prefix gets its own sweep."""


class SweepingNode(NamedTuple):
    """The parts of a node that shared sweeps need."""

    feed: FeedCoordinator
    peers: PeerAsking
    view: Callable[[], ClusterView]
    timers: Timers
    monotonic: Callable[[], float]
    start_task: Callable[[Callable[[], Awaitable[None]]], None]
    refusal: Callable[[], DynamoError | None]
    """Returns an error if the node is not ready to answer requests about keys."""
    on_unexpected: OnUnexpected


class _Reader(msgspec.Struct, eq=False):
    asked: FollowChanges
    position: FeedPosition
    """The request's position, advanced by the sweeps that had no keys for this reader."""
    arrived_s: float
    due_s: float
    """The end of the wait."""
    deadline: float


class _Part:
    """Collects one page for readers with equal requests, from a sweep for several prefixes."""

    def __init__(self, readers: list[_Reader]) -> None:
        self.readers = readers
        self.offsets: list[SweepOffset] = []
        self.records: list[bytes | None] = []
        self._size_bytes = 0

    def take(self, page: ChangePage, keys: list[tuple[bytes, int]]) -> bool:
        """Add the changes with the readers' prefix, and return whether they fit into one page.

        ``keys`` are the page's keys in sorted order, each with its index.
        """
        asked = self.readers[0].asked
        # Find the keys that start with the prefix, and then take them in the page's order.
        start = bisect_left(keys, (asked.prefix, 0))
        stop = bisect_right(keys, asked.prefix, key=lambda each: each[0][: len(asked.prefix)])
        for at in sorted(at for _, at in keys[start:stop]):
            if len(self.offsets) >= min(asked.limit, PAGE_KEYS_MAX):
                return False
            if self._size_bytes >= min(asked.size_bytes, PAGE_BYTES_MAX):
                return False
            self.offsets.append(page.offsets[at])
            self.records.append(page.records[at])
            self._size_bytes += len(page.records[at] or b"")
        return True


def sharing_key(position: FeedPosition, silent: frozenset[bytes]) -> FeedPosition:
    """Return a value that is equal for the positions that one read can serve.

    Readers may have last read a node at different times. While that node stays silent, a sweep
    carries these times along unchanged. Without this rule, such readers would never share a read.
    """
    backlog = position.backlog
    # The rule applies only if the backlog has nothing but nodes that are still silent.
    has_only_nodes = backlog == Backlog(backlog.nodes, promises=backlog.promises)
    if not backlog.nodes or not has_only_nodes:
        return position
    nodes, promises = dict(backlog.nodes), dict(backlog.promises)
    has_attendance = len(promises) < len(backlog.promises)  # Its entries repeat a node.
    mark = tuple(PartialScan.taken_from(promises).as_promises().items())
    are_all_silent = promises.keys() <= nodes.keys() <= silent
    if has_attendance or not are_all_silent:
        return position
    # Replace each silent node's time with 0, so that only the set of these nodes is compared.
    return position._replace(backlog=Backlog(tuple((node, 0) for node in nodes), promises=mark))


def with_backlog(page: ChangePage, backlog: Backlog) -> ChangePage | None:
    """Adapt a page to another position with the same `sharing_key`, or return None.

    ``backlog`` is that position's backlog. It can replace the page's only if the sweep has left the
    backlog unchanged.
    """
    if backlog == page.base.backlog:
        return page
    if page.next.backlog != page.base.backlog:
        return None
    base = page.base._replace(backlog=backlog, next_backlog=backlog)
    return replace(page, base=base, next=page.next._replace(backlog=backlog))


def _oldest_time(position: FeedPosition) -> int:
    return min((time for _, time in position.backlog.nodes), default=position.since)


def _common_prefix(readers: Iterable[_Reader]) -> bytes:
    prefixes = [reader.asked.prefix for reader in readers]
    return common_prefix(min(prefixes, default=b""), max(prefixes, default=b""))


class _Queue:
    """The readers that wait for a bucket's next sweep. Decides when that sweep starts."""

    def __init__(
        self,
        node: SweepingNode,
        sweep: Callable[[_Queue], Awaitable[None]],
        on_empty: Callable[[], object],
    ) -> None:
        self._node, self._sweep, self._on_empty = node, sweep, on_empty
        self.readers: list[_Reader] = []
        self.until = -1
        """The end of the last sweep's period."""
        self._is_busy = False
        """Whether a sweep, or the pause after it, is in progress."""
        self._watch: PrefixWatch | None = None
        self._renewal, self._watch_end_s = Timer(()), -math.inf
        self._timer, self._due_s = Timer(()), math.inf

    def add(self, reader: _Reader) -> None:
        self.readers.append(reader)
        if not self._is_busy:
            self._wait_for([reader])

    def end_pause(self) -> None:
        self._is_busy = False
        if self.readers:
            self._wait_for(self.readers)
        else:
            # A new queue starts with a sweep, which a slow reader would pay for after each page.
            self._timer = self._node.timers.set(EMPTY_S_MAX, self._close)

    def _close(self) -> None:
        self._renewal.cancel()
        self._timer = self._renewal = Timer(())  # The timers and the watch refer to this queue.
        self._watch = None
        self._on_empty()

    def _wait_for(self, readers: list[_Reader]) -> None:
        """Start a sweep as soon as any of these readers needs one."""
        if any(reader.position.since != self.until for reader in readers):
            self._start()  # The watch does not cover such a reader's period.
            return
        # Without a change, the sweep starts when the first reader's wait ends.
        if (due_s := min(reader.due_s for reader in readers)) < self._due_s:
            self._timer.cancel()
            self._due_s = due_s
            self._timer = self._node.timers.set(due_s - self._node.monotonic(), self._start)
        self._watch_logs(readers)

    def _watch_logs(self, readers: list[_Reader]) -> None:
        """Arm a watch that covers all waiting readers, of which only ``readers`` may lack one."""
        node, watch, now_s = self._node, self._watch, self._node.monotonic()
        if self._watch_end_s < max(now_s, min(self._due_s, now_s + WATCH_S_MIN)):
            watch = None
        if watch and watch.is_armed:
            if not _common_prefix(readers).startswith(watch.prefix):
                watch = None
            elif len(readers) < len(self.readers):
                return  # The first reader has asked the primaries that had failed or were new.
        elif watch and watch.prefix != _common_prefix(self.readers):
            watch = None
        if watch is None:
            prefix, wait_s = _common_prefix(self.readers), WAIT_MS_MAX / 1000
            watch = self._watch = PrefixWatch(node.peers, prefix, self._on_change)
            self._watch_end_s = now_s + wait_s
            self._renewal.cancel()
            self._renewal = node.timers.set(wait_s - WATCH_S_MIN, self._renew_watch)
        # All primaries stop watching at the same time. Otherwise, each would cause its own sweep.
        watch.arm(node.view(), self.until, round((self._watch_end_s - now_s) * 1000))

    def _renew_watch(self) -> None:
        """Replace a watch that would end before the next sweep, because its end would cause one."""
        if self.readers and not self._is_busy and self._watch_end_s < self._due_s:
            self._watch = None
            self._watch_logs(self.readers)

    def _on_change(self) -> None:
        if self._watch is None or self._watch.is_armed:
            return  # The caller is a watch that has been replaced.
        if self.readers and not self._is_busy:  # Otherwise, the next `arm` finds the change.
            self._start()

    def _start(self) -> None:
        self._timer.cancel()
        self._is_busy, self._due_s = True, math.inf
        self._node.start_task(partial(self._sweep, self))

    def _check(self) -> None:
        is_watched = not self.readers or (self._watch and self._watch.is_armed)
        assert self._is_busy or (is_watched and self._timer.steps), "readers would wait for ever"


class SharedSweeps:
    """Answers the `FollowChanges` requests that reach one node."""

    def __init__(self, node: SweepingNode) -> None:
        self._node = node
        self._replies: dict[_Reader, OnReply] = {}
        self._queues: dict[bytes, _Queue] = {}
        self._resuming: dict[tuple[bytes, FeedPosition], list[_Reader]] = {}
        """The readers that wait for a further page of a sweep, by prefix and position."""

    def __len__(self) -> int:
        """Return the number of unanswered requests."""
        return len(self._replies)

    def follow(self, asked: FollowChanges, deadline: float, reply: OnReply) -> None:
        """Reply with the next page that has changes, or with an empty page when the time is up."""
        if len(self._replies) >= READERS_MAX:
            reply(Overloaded(f"{len(self)} readers are waiting for changes", retry_after=1.0))
            return
        now_s = self._node.monotonic()
        wait_s = min(asked.wait_ms / 1000, WAIT_MS_MAX / 1000, (deadline - now_s) * WAIT_SHARE)
        reader = _Reader(asked, asked.position, now_s, now_s + wait_s, deadline)
        self._replies[reader] = reply
        # A reader that is between two sweeps waits for a change. A reader within a sweep gets its
        # next page immediately, together with all readers at the same position.
        if not asked.position.until:
            self._enqueue(reader)
        elif (place := (asked.prefix, asked.position)) in self._resuming:
            self._resuming[place].append(reader)
        else:
            self._resuming[place] = [reader]
            self._node.start_task(partial(self._resume, place))

    def wake_all(self) -> None:
        """Answer all readers without changes, because this node is about to reject clients."""
        for reader in list(self._replies):
            self._answer([reader], ChangePage([], [], reader.position, reader.position, 0))
        for queue in self._queues.values():
            queue.readers.clear()

    def _enqueue(self, reader: _Reader) -> None:
        bucket = reader.asked.bucket
        if bucket not in self._queues:
            forget = partial(self._queues.pop, bucket)
            self._queues[bucket] = _Queue(self._node, self._sweep, forget)
        self._queues[bucket].add(reader)

    async def _sweep(self, queue: _Queue) -> None:
        """Serve the queue's readers, and schedule the end of the pause before the next sweep."""
        node = self._node
        readers, queue.readers = queue.readers, []
        previous = queue.until
        timer = Timer(())  # It ends the pause if the reads are slow.
        is_overdue = False

        def stop_waiting() -> None:
            nonlocal is_overdue
            is_overdue = True
            queue.end_pause()

        async def read_all() -> None:
            nonlocal timer
            end = await node.feed.end_of_sweep(_common_prefix(readers), self._deadline(readers))
            queue.until = end.until
            # If the reads take this long, let the bucket's next sweep start without them.
            timer = node.timers.set(PAUSE_S_MAX, stop_waiting)
            by_position: defaultdict[FeedPosition, list[_Reader]] = defaultdict(list)
            for reader in readers:
                by_position[sharing_key(reader.position, end.silent)].append(reader)
            groups = sorted(by_position.values(), key=len, reverse=True)
            # Start with the readers that have kept up, which are at the end of the previous sweep.
            # They must not wait for the reads of the others. Otherwise, large groups come first.
            groups.sort(key=lambda group: group[0].position.since != previous)
            await for_each(groups, partial(self._serve, end), at_once=READS_MAX)

        if readers:
            await self._run(readers, read_all)
        if not is_overdue:
            timer.cancel()
            # Pause so that the answered readers can send their next requests. Many take longer.
            answered = sum(reader not in self._replies for reader in readers)
            node.timers.set(min(PAUSE_S + answered * READER_PAUSE_S, PAUSE_S_MAX), queue.end_pause)

    async def _resume(self, place: tuple[bytes, FeedPosition]) -> None:
        """Serve the readers that wait at one prefix and position, until no more arrive."""
        while readers := self._resuming[place]:
            self._resuming[place] = []
            await self._run(readers, partial(self._serve, None, readers))
        del self._resuming[place]

    async def _run(self, readers: list[_Reader], work: Callable[[], Awaitable[None]]) -> None:
        """Run ``work``, and answer its readers if it fails."""
        # A sweep writes records back, so tombstone collection has to wait for it.
        ticket = self._node.peers.in_flight.register(None)
        try:
            if error := self._node.refusal():
                self._answer(readers, error)
            else:
                await work()
        except DynamoError as failure:
            self._answer(readers, without_frames(failure))
        except Exception as failure:
            self._answer(readers, refusal())
            self._node.on_unexpected(failure)
        except BaseException:
            self._answer(readers, NodeUnavailable("this node has stopped"))
            raise
        finally:
            self._node.peers.in_flight.end(ticket)

    async def _serve(self, end: SweepEnd | None, readers: list[_Reader]) -> None:
        """Read the next page for readers whose positions have the same `sharing_key`."""
        alike: defaultdict[tuple[bytes, int, int, Backlog], list[_Reader]] = defaultdict(list)
        for reader in readers:
            its = reader.asked
            alike[its.prefix, its.limit, its.size_bytes, reader.position.backlog].append(reader)
        # The oldest position lists the most keys, and is the first that a restore expires.
        position = min((group[0].position for group in alike.values()), key=_oldest_time)
        first = readers[0].asked
        if len(alike) == 1:
            asked = ReadChanges(first.prefix, position, False, first.limit, first.size_bytes)
            self._deliver(readers, await self._read(asked, end, readers))
            return
        # The requests differ, so sweep once for all of them, and split the result. A group that
        # gets no page in this way is served by a read of its own.
        pages = await self._split(position, end, [_Part(group) for group in alike.values()])
        unserved = []
        for group in alike.values():
            page = pages.get(group[0])
            if page is not None:
                page = with_backlog(page, group[0].position.backlog)
            if page is not None:
                self._deliver(group, page)
            else:
                unserved.append(group)
        if unserved:
            await for_each(unserved, partial(self._serve, end), at_once=READS_MAX)

    async def _split(
        self, position: FeedPosition, end: SweepEnd | None, parts: list[_Part]
    ) -> dict[_Reader, ChangePage]:
        """Finish a sweep, and return the page of each part that fits, by the part's first reader.

        The readers cannot turn the pages themselves, because a position within the sweep names a
        key that they may have no right to see.
        """
        prefix = _common_prefix(part.readers[0] for part in parts)
        size_bytes = 0
        first: ChangePage | None = None
        for _ in range(SPLIT_PAGES_MAX):
            readers = [reader for part in parts for reader in part.readers]
            page = await self._read(ReadChanges(prefix, position), end, readers)
            # An error, or a partition that has to wait, may concern only some of the prefixes.
            if isinstance(page, DynamoError) or page.problem or page.next.backlog.partitions:
                break
            if page.degraded:
                break
            if first is None:
                first = page
            position = page.next
            if page.base != first.base:  # The cursors of one page all have the same backlog.
                break
            keys = sorted((offset.key, at) for at, offset in enumerate(page.offsets))
            parts = [part for part in parts if part.take(page, keys)]
            is_sweep_finished = not position.until
            if is_sweep_finished or not parts:
                # Keep the first page's wall time, by which readers judge expiry. A later time could
                # show a value as expired that an earlier page has found alive.
                whole = replace(first, next=position)
                return {
                    part.readers[0]: replace(whole, offsets=part.offsets, records=part.records)
                    for part in parts
                }
            size_bytes += sum(len(record or b"") for record in page.records)
            if size_bytes > SPLIT_BYTES_MAX:
                break
        return {}

    async def _read(
        self, asked: ReadChanges, end: SweepEnd | None, readers: list[_Reader]
    ) -> ChangePage | DynamoError:
        """Read one page with the keys that any of ``readers`` wants, and return it or the error."""
        wanted = tuple({reader.asked.prefix for reader in readers})
        deadline = self._deadline(readers)
        try:
            return await self._node.feed.read(asked, deadline=deadline, end=end, wanted=wanted)
        except DynamoError as error:
            return without_frames(error)

    def _deadline(self, readers: list[_Reader]) -> float:
        now_s, latest = self._node.monotonic(), max(reader.deadline for reader in readers)
        return min(max(latest, now_s + READ_S_MIN), now_s + READ_S_MAX)

    def _deliver(self, readers: list[_Reader], page: ChangePage | DynamoError) -> None:
        """Answer the readers. After a whole sweep without changes, they may wait again instead."""
        if (
            # Answer now if there is an error, a change or a warning, if the sweep has more pages,
            # if a partition was deferred, or if this page has only finished a sweep.
            isinstance(page, DynamoError)
            or page.offsets
            or page.degraded
            or page.next.until
            or page.next.backlog.partitions
            or readers[0].position.until
        ):
            self._answer(readers, page)
            return
        now_s = self._node.monotonic()
        for reader in readers:
            # Send the empty page to a reader that has waited long enough. Others wait again.
            if now_s >= min(reader.due_s, reader.arrived_s + EARLY_S):
                self._answer([reader], page)
            elif reader in self._replies:
                reader.position = page.next
                self._enqueue(reader)

    def _answer(self, readers: list[_Reader], outcome: ChangePage | DynamoError) -> None:
        for reader in readers:
            if (reply := self._replies.pop(reader, None)) is not None:
                reply(outcome)

    def _check(self) -> None:
        assert len(self._replies) <= READERS_MAX
        for queue in self._queues.values():
            queue._check()
