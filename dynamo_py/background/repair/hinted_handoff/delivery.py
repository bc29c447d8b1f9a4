"""Delivers the hints that this node stores, as soon as their target nodes are up.

A hint is a write that this node stores on behalf of a primary, the hint's *target*. Each target
that is up or removed has its own task, which works in rounds. A round reads the target's hints in
order of partition and key, and sends each hint as a `HandOff`. The reply decides what happens next:

- `Done` means that the target has the record on disk. The target is removed from the hint, unless
  the hint has received a newer record since it was sent.
- After any other reply, the hint is kept for the next round.

The task ends when its target has no hints left or goes down. A target that comes back gets a new
task. `dynamo_py.background.repair.hinted_handoff.flow_control` limits the hints in flight to each
target, and the throttle limits the total rate.

If a target is no longer a primary, because its token has moved or it was removed, all current
primaries replace it, and each of them must acknowledge the hint. If this node is one of those
primaries, it first merges the record durably into its own replica.

After a restart, the stored hints are counted before any are sent. The ids of all targets are
published to the other nodes, because a read whose quorum includes a target is reported as degraded.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec
import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.pages import Pages
from dynamo_py.background.repair.hinted_handoff.flow_control import Rate, Window
from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.replica.hints import Hint, HintPage
from dynamo_py.wire.client.cluster import HintFigures, HintsKept
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.replicas import HandOff, OtherPlacement, ReplicaPut

PAGE_ROWS = 100
"""Number of hints read per throttle permit."""
SENT_ROWS = 16
"""Number of hints sent per throttle permit. With their acknowledgements, they take 1 or 2 ms."""
HAND_OFF_S = 10.0
"""Timeout for a target to acknowledge a hint."""
FAILURES_MAX = 3
"""Number of consecutive failures after which a round of deliveries stops."""
PAUSE_FIRST_S = 0.2
PAUSE_MAX_S = 5.0
"""Maximum pause between two rounds of deliveries to one target. The pause doubles after each round
in which no hint was acknowledged."""
PUBLISH_PAUSE_S = 0.2
"""Minimum time between two announcements of this node's hint targets to the other nodes."""
AGE_MS_MAX = 2**53
"""The highest hint age that a message can carry. Only a wrong clock produces a higher age."""

log = get_logger("dynamo_py.repair.hinted_handoff.delivery")


class _Target(msgspec.Struct):
    """The state of the delivery to one node. It exists as long as there are hints for that node."""

    node: bytes
    window: Window = msgspec.field(default_factory=Window)
    rate: Rate = msgspec.field(default_factory=Rate)
    confirmed: int = 0
    failures_in_row: int = 0
    answered: trio.Event = msgspec.field(default_factory=trio.Event)

    def wake(self) -> None:
        """Wake the target's delivery task, which is waiting for replies."""
        self.answered.set()
        self.answered = trio.Event()


class HintDelivery:
    """The background loop that sends hints to the primaries that they are meant for."""

    def __init__(
        self,
        context: BackgroundContext,
        *,
        publish_targets: Callable[[tuple[bytes, ...]], None],
    ) -> None:
        """Whenever the set of target nodes changes, ``publish_targets`` is called with the new set,
        to announce it to the other nodes."""
        self._replica = context.replica
        self._hints = context.replica.hints
        self._peers = context.peers
        self._throttle = context.throttle
        self._view = context.view
        self._publish_targets = publish_targets
        self._published: tuple[bytes, ...] | None = None
        self._work = Signal()
        self._targets: dict[bytes, _Target] = {}
        self._running: set[bytes] = set()
        self._is_retargeting_due = True
        """Whether some target may no longer be a primary. Initially True, until the first check."""
        self._is_retargeting = False
        self._has_retargeting_failed = False
        """Whether replacing the targets has failed, so that the next attempt should pause first."""
        self._confirmed = 0
        self._failed = 0
        self._hints.on_targets.subscribe(self.notify)

    def notify(self) -> None:
        """Wake the loop, because a node may be back up or there may be a hint for a new target."""
        self._work.set()

    def on_placement(self) -> None:
        """Check for targets that are no longer primaries, after a change of the ownership table."""
        self._is_retargeting_due = True
        self._work.set()

    # --- the loop -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Deliver hints until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    await self._count()
                    self._drop_damaged()
                    await self._publish()
                    if self._is_retargeting_due and not self._is_retargeting:
                        self._is_retargeting = True
                        nursery.start_soon(self._retarget_all)
                    for node in self._hints.targets():
                        if node not in self._running and self._is_due(node):
                            self._running.add(node)
                            nursery.start_soon(self._deliver, self._target(node))
                    await self._work.wait()
        finally:
            self._running.clear()
            self._is_retargeting = False

    def _is_due(self, node: bytes) -> bool:
        """Return whether the hints for ``node`` can be delivered, or need other targets."""
        # A put that began before a removal can store its hint after the last change of the table.
        return self._view().is_up(node) or self._view().members.is_removed(node)

    def _target(self, node: bytes) -> _Target:
        return self._targets.setdefault(node, _Target(node))

    async def _count(self) -> None:
        """Count the stored hints, if that has not been done yet."""
        while not self._hints.is_counted:
            await self._throttle.permit()
            self._hints.count_page(self._view().ring.partitions)

    def _drop_damaged(self) -> None:
        """Drop unreadable hints. Their targets must get those records from other replicas."""
        dropped = self._hints.drop_damaged() if self._hints.has_damaged else 0
        if dropped:
            log.error("damaged hints dropped", count=dropped)
            self._work.set()  # The hints have to be counted again.

    async def _publish(self) -> None:
        """Announce the set of target nodes to the other nodes, if it has changed."""
        targets = self._hints.targets()
        for node in [node for node in self._targets if node not in targets]:
            if node not in self._running:
                del self._targets[node]
        # The first announcement is made even if the set is empty, because other nodes may remember
        # the targets from before a restart.
        if targets != self._published:
            self._published = targets
            self._publish_targets(targets)
            await trio.sleep(PUBLISH_PAUSE_S)

    # --- delivery to one target -----------------------------------------------------------------

    async def _deliver(self, target: _Target) -> None:
        """Send rounds of hints to one target, until no hints are left or the target is down."""
        log.info("hinted handoff started", node=self._name(target), hints=self._hints_left(target))
        backoff = Backoff(PAUSE_FIRST_S, PAUSE_MAX_S)
        try:
            while self._hints_left(target) and self._is_due(target.node):
                confirmed = target.confirmed
                target.failures_in_row = 0
                await self._send_round(target)
                while target.window.in_flight:
                    await target.answered.wait()
                if self._hints_left(target):
                    is_progress = target.confirmed > confirmed
                    if is_progress:
                        backoff.reset()
                    else:
                        backoff.double()
                    await trio.sleep(backoff.pause_s)
        finally:
            self._running.discard(target.node)
        # Wake the main loop, which starts a new task if needed. Since the last check of the loop
        # condition, the target may have come back or received another hint.
        self._work.set()
        log.info(
            "hinted handoff ended", node=self._name(target), hints_left=self._hints_left(target)
        )

    async def _send_round(self, target: _Target) -> None:
        """Send each hint for the target once."""
        for partition in self._hints.partitions_for(target.node):
            async for page in self._pages(partition):
                rows = [
                    (key, hint.record) for key, hint in page.rows if target.node in hint.targets
                ]
                if self._hints.has_damaged:
                    self._work.set()  # The main loop drops the damaged hints.
                await self._send_rows(target, partition, rows)
                if not self._may_continue(target):
                    return

    def _pages(self, partition: int) -> Pages[HintPage]:
        read = partial(self._hints.page, partition, limit=PAGE_ROWS)
        return Pages(self._throttle.permit, self._replica.prefetch, read)

    async def _send_rows(
        self, target: _Target, partition: int, rows: list[tuple[bytes, bytes]]
    ) -> None:
        """Send each (key, record) pair as soon as the target's window has room for it."""
        for number, (key, record) in enumerate(rows, start=1):
            while not target.window.can_send(len(record)):
                await target.answered.wait()
            if not self._may_continue(target):
                return
            self._send(target, partition, key, record)
            if number % SENT_ROWS == 0:
                await self._throttle.permit()

    def _may_continue(self, target: _Target) -> bool:
        return target.failures_in_row < FAILURES_MAX and self._is_due(target.node)

    def _send(self, target: _Target, partition: int, key: bytes, record: bytes) -> None:
        """Send one hint. If its target is no longer a primary, have the target replaced instead."""
        view = self._view()
        route = view.route(partition)
        if target.node not in route.primaries or view.members.is_removed(target.node):
            self._is_retargeting_due = True
            self._work.set()
            return
        target.window.sent(len(record))
        self._peers.ask(
            view,
            target.node,
            HandOff(partition, key, route.placement_digest, record),
            wait_s=HAND_OFF_S,
            on_reply=partial(self._on_reply, target, partition, key, record, trio.current_time()),
        )

    def _on_reply(
        self,
        target: _Target,
        partition: int,
        key: bytes,
        record: bytes,
        sent_at_s: float,
        reply: Message | DynamoError,
    ) -> None:
        """Handle the target's reply to one hint, and adjust its window."""
        # Wake the delivery task first, so that it resumes even if this callback fails. It cannot
        # run before the callback has returned.
        target.wake()
        now_s = trio.current_time()
        if isinstance(reply, Done):
            target.window.acked(len(record), now_s - sent_at_s)
            target.rate.record(now_s)
            target.failures_in_row = 0
            self._confirmed += 1
            self._remove_target(target, partition, key, record, reply)
        elif isinstance(reply, OtherPlacement):
            # This node's ownership table was out of date, and has now been updated. The next round
            # sends the hint again.
            target.window.released(len(record))
        else:
            self._record_failure(target, record, reply)

    def _remove_target(
        self, target: _Target, partition: int, key: bytes, record: bytes, reply: Message
    ) -> None:
        """Remove the target from the key's hint, because it has acknowledged ``record``."""
        assert isinstance(reply, Done), "a hint stays until its target has stored the record"
        # On failure, the target stays in the hint and is sent the record again.
        with suppress(DynamoError):
            self._hints.replace_targets(partition, key, record, removed=(target.node,))
            target.confirmed += 1

    def _record_failure(self, target: _Target, record: bytes, reply: Message | DynamoError) -> None:
        """Count a failed delivery, and shrink the target's window."""
        # A non-retryable error concerns only this record, so other hints may still succeed.
        is_about_the_node = not isinstance(reply, DynamoError) or reply.retryable
        self._failed += 1
        target.window.failed(len(record))
        if is_about_the_node:
            target.failures_in_row += 1
        reason = reply.message if isinstance(reply, DynamoError) else type(reply).__name__
        log.debug("hint not delivered", node=self._name(target), reason=reason)

    # --- targets that are no longer primaries -----------------------------------------------------

    async def _retarget_all(self) -> None:
        """In all hints, replace the targets that are no longer primaries."""
        self._is_retargeting_due = False
        try:
            if self._has_retargeting_failed:
                self._has_retargeting_failed = False
                await trio.sleep(PAUSE_MAX_S)
            for partition in self._hints.partitions():
                async for page in self._pages(partition):
                    for key, hint in page.rows:
                        self._retarget(partition, key, hint)
        except DynamoError as error:
            self._retargeting_failed(error)
        except BaseException:  # Cancelled. If the loop is restarted, it must repeat this work.
            self._is_retargeting_due = True
            raise
        self._is_retargeting = False
        self._work.set()  # There may be new targets, or the table may have changed again.

    def _retargeting_failed(self, error: DynamoError) -> None:
        """Schedule a retry after a pause. If the disk is full, deliveries free space meanwhile."""
        if not self._has_retargeting_failed:
            log.warning("hints keep former primaries as targets", reason=error.message)
        self._has_retargeting_failed = self._is_retargeting_due = True
        self._work.set()

    def _retarget(self, partition: int, key: bytes, hint: Hint) -> None:
        """If a hint's target is no longer a primary, replace it with all current primaries.

        If this node is one of those primaries, it first merges the record into its own replica, and
        changes the hint only after that commit.
        """
        view = self._view()
        primaries = view.route(partition).primaries
        # This node cannot deliver a hint to itself, so it is replaced as a target too.
        removed = [node for node in hint.targets if node not in primaries or node == view.me]
        if not removed:
            return
        added = [node for node in primaries if node != view.me]

        def replace(*, is_stored_here: bool) -> None:
            served = {*added, view.me} if is_stored_here else set(added)
            assert served.issuperset(primaries), "all current primaries replace a hint's target"
            self._hints.replace_targets(partition, key, hint.record, removed=removed, added=added)

        def on_commit(error: StorageError | None) -> None:
            try:
                if error is not None:
                    raise error
                replace(is_stored_here=error is None)
            except DynamoError as failure:
                self._retargeting_failed(failure)

        if view.me in primaries:
            put = ReplicaPut(partition, key, view.placement.digest(partition), hint.record)
            self._replica.merge([put], on_commit, durable=True)
        else:
            replace(is_stored_here=False)

    # --- stats ----------------------------------------------------------------------------------

    def report(self) -> HintFigures:
        """Return each target's backlog and delivery rate, for the hints counted so far."""
        view, now_s = self._view(), trio.current_time()
        me = view.name_of(view.me)
        kept = []
        for node in self._hints.targets():
            backlog = self._hints.backlog(node)
            rate = self._target(node).rate.per_second(now_s)
            kept.append(
                HintsKept(
                    me,
                    view.name_of(node),
                    backlog.count,
                    backlog.bytes,
                    min(backlog.age_ms, AGE_MS_MAX),
                    round(rate * 60),  # Per minute.
                    # -1 means that too few hints are being acknowledged to estimate the time.
                    math.ceil(backlog.count / rate) if rate > 0.01 else -1,
                )
            )
        counting = [] if self._hints.is_counted else [me]
        return HintFigures(kept, self._hints.lost, counting, [])

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return {
            "hint_bytes": self._hints.size_bytes,
            "hints_lost_total": self._hints.lost,
            "hints_refused_total": self._hints.refused,
            "hints_delivered_total": self._confirmed,
            "hint_delivery_failures_total": self._failed,
        }

    def _hints_left(self, target: _Target) -> int:
        return self._hints.backlog(target.node).count

    def _name(self, target: _Target) -> str:
        return self._view().name_of(target.node)

    def _check(self) -> None:
        for target in self._targets.values():
            target.window._check()
