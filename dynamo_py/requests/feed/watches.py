"""Lets a reader that has caught up wait for the next change, without polling.

The reader's node (`PrefixWatch`) asks every primary to watch its log (`LogWatches`), and wakes the
reader as soon as any of them replies. A reply carries no data, so a needless one is harmless.

A waiting reader does not count as a request in flight. It would otherwise delay tombstone
collection, draining and stopping, which all wait for the requests in flight.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, Overloaded
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.feed.coordinator import partitions_with, primaries_of
from dynamo_py.requests.feed.listing import SCAN_WORK, WORK_MAX
from dynamo_py.runtime.loop.timers import Timer, Timers
from dynamo_py.storage.engine import KeyAddress
from dynamo_py.storage.replica.change_log.log import ChangeLog
from dynamo_py.storage.replica.change_log.rows import weight_of
from dynamo_py.wire.bitmaps import bitmap_of, members_of
from dynamo_py.wire.client.changes import WAIT_MS_MAX, AwaitChanges
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.change_log import WatchLog

READERS_MAX = 2000
"""Maximum number of readers that wait at one node. Further readers have to poll."""
WATCHES_MAX = 10_000
"""Maximum number of watches on one node's log."""
REPLY_S = 2.0
"""The time that a watch's reply may take, in addition to the wait."""


class LogWatches:
    """The watches on one node's change log."""

    def __init__(self, log: ChangeLog, timers: Timers, view: Callable[[], ClusterView]) -> None:
        self._log = log
        self._timers = timers
        self._view = view
        self._watches: dict[int, dict[bytes, dict[OnReply, Timer]]] = {}
        """The watches by the length of their prefix and by prefix, so that the cost of a change
        does not depend on the number of prefixes."""
        self._count = 0
        log.on_logged.subscribe(self._on_logged)

    def watch(self, asked: WatchLog, reply: OnReply) -> None:
        """Reply when a key with the prefix is logged, or when the time is up."""
        if self._may_have_changed(asked):
            reply(Done())
            return
        if self._count >= WATCHES_MAX:
            raise Overloaded(f"{self._count} readers are waiting for changes", retry_after=1.0)
        prefix, wait_s = asked.prefix, min(asked.wait_ms, WAIT_MS_MAX) / 1000
        timer = self._timers.set(wait_s, partial(self._end, prefix, reply))
        self._watches.setdefault(len(prefix), {}).setdefault(prefix, {})[reply] = timer
        self._count += 1

    def _may_have_changed(self, asked: WatchLog) -> bool:
        """Return whether the log has a key with the prefix, or is too long to rule that out."""
        entries = self._log.entries
        now = self._log.clock.now()
        work_left = WORK_MAX
        watched = bitmap_of(partitions_with(self._view(), asked.prefix))
        for partition in members_of(watched & entries.changed_since(asked.since)):
            if entries.has_entries(partition, asked.since):
                found = entries.read(partition, asked.since, now, work_left).entries
                # Count the cost in entries. A read from the store costs extra.
                work_left -= weight_of(found)
                if not entries.is_in_memory(partition, asked.since):
                    work_left -= SCAN_WORK
                if work_left <= 0 or any(key.startswith(asked.prefix) for _, key in found):
                    return True
        return False

    def _on_logged(self, addresses: Sequence[KeyAddress]) -> None:
        if not self._count:
            return
        for length, by_prefix in list(self._watches.items()):
            for prefix in sorted(by_prefix.keys() & {key[:length] for _, key in addresses}):
                for reply in list(by_prefix[prefix]):
                    self._end(prefix, reply)

    def _end(self, prefix: bytes, reply: OnReply) -> None:
        """Remove one watch, cancel its timer, and send its reply."""
        by_prefix = self._watches[len(prefix)]
        by_prefix[prefix].pop(reply).cancel()
        self._count -= 1
        if not by_prefix[prefix]:
            del by_prefix[prefix]
        if not by_prefix:
            del self._watches[len(prefix)]
        reply(Done())

    def _check(self) -> None:
        timers: list[Timer] = []
        for length, by_prefix in self._watches.items():
            assert by_prefix
            for prefix, watches in by_prefix.items():
                assert len(prefix) == length
                assert watches
                timers += watches.values()
        assert self._count == len(timers) <= WATCHES_MAX
        assert all(timer.steps for timer in timers), "a watch would never end"


class PrefixWatch:
    """Calls ``on_change`` when any primary has logged a key with a prefix, or its wait has ended.

    It can be armed again after each change. That asks only the primaries that have replied, because
    the others are still watching. A write therefore costs as many requests as it has replicas.
    """

    def __init__(self, peers: PeerAsking, prefix: bytes, on_change: Callable[[], None]) -> None:
        self._peers = peers
        self.prefix = prefix
        self._on_change = on_change
        self._watching: set[bytes] = set()
        self.is_armed = False
        """Whether `arm` has been called, and no primary has reported a change since."""

    def arm(self, view: ClusterView, since: int, wait_ms: int) -> None:
        """Watch for the changes after the time ``since``. ``on_change`` may be called at once."""
        self.is_armed = True
        asked, wait_s = WatchLog(self.prefix, since, wait_ms), wait_ms / 1000 + REPLY_S
        nodes = primaries_of(view, partitions_with(view, self.prefix)) & view.up
        # Ask this node first. If it reports a change immediately, no other node is asked.
        for node in sorted(nodes - self._watching, key=lambda node: (node != view.me, node)):
            if self.is_armed:
                self._watching.add(node)
                on_reply = partial(self._on_reply, node)
                self._peers.ask(view, node, asked, wait_s=wait_s, on_reply=on_reply)

    def _on_reply(self, node: bytes, answer: Message | DynamoError) -> None:
        self._watching.discard(node)
        # If a node fails, the other replicas report the change.
        if self.is_armed and isinstance(answer, Done):
            self.is_armed = False
            self._on_change()


class WaitingReaders:
    """The `AwaitChanges` requests that one node holds."""

    def __init__(self, peers: PeerAsking, timers: Timers, view: Callable[[], ClusterView]) -> None:
        self._peers = peers
        self._timers = timers
        self._view = view
        self._waiting: dict[OnReply, Timer] = {}

    def __len__(self) -> int:
        """Return the number of waiting readers."""
        return len(self._waiting)

    def wait(self, asked: AwaitChanges, reply: OnReply) -> None:
        """Reply when any primary has logged a key with the prefix, or when the time is up."""
        if len(self._waiting) >= READERS_MAX:
            reply(Overloaded(f"{len(self)} readers are waiting for changes", retry_after=1.0))
            return
        wait_ms, end = min(asked.wait_ms, WAIT_MS_MAX), partial(self._end, reply)
        self._waiting[reply] = self._timers.set(wait_ms / 1000, end)
        PrefixWatch(self._peers, asked.prefix, end).arm(self._view(), asked.since, wait_ms)

    def wake_all(self) -> None:
        """Answer all waiting readers, because this node is about to reject clients."""
        for reply in list(self._waiting):
            self._end(reply)

    def _end(self, reply: OnReply) -> None:
        timer = self._waiting.pop(reply, None)
        if timer is not None:
            timer.cancel()
            reply(Done())

    def _check(self) -> None:
        assert len(self._waiting) <= READERS_MAX
        assert all(timer.steps for timer in self._waiting.values()), "a reader would wait for ever"
