"""Hands the change logs of a former primary to the current primaries.

Only a confirmed transfer moves a log together with its partition. A node can also lose a partition
without one: when concurrent transfers combine, when a moving token displaces a third node, or when
a node without records gives its tokens away. A receiver can also be left with a log whose giver has
already stopped its own. Each of these *former logs* takes these steps:

1. It keeps running, and `Cleanup` keeps its replica.
2. Its node offers it to each primary in turn (`FormerLogs.offer`).
3. A primary extends its own log backwards, fills its gaps, and inherits the downtimes that no
   primary has (`FormerLogs.take`).
4. It stops when all primaries have done so.

Until then, a reader that needs the log waits (`dynamo_py.requests.feed.coordinator`).

A log's `Coverage` says from which time on it is complete. Its *gaps* are the periods in which it
served no readers, and its *downtimes* those in which its node was not running. `OPEN` is the end of
a period that has not ended yet.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Sequence

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.copying.departing_logs import CONCURRENT_LOGS, DepartingLogs
from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import DynamoError, InvalidRequest, ProtocolError
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.replica.change_log.log import ChangeLog
from dynamo_py.storage.replica.change_log.rows import OPEN, Coverage, left_at
from dynamo_py.wire.peer.change_log import LogsTaken, OfferLogs

OFFER_S = 0.25
"""Pause before the logs that a primary has not taken yet are offered again."""

log = get_logger("dynamo_py.copying.former_logs")


class FormerLogs:
    """Offers this node's former logs to their primaries, and takes the offers of other nodes."""

    def __init__(
        self,
        context: BackgroundContext,
        change_log: ChangeLog,
        departing: DepartingLogs,
        *,
        is_receiving: Callable[[int], bool],
    ) -> None:
        """``is_receiving`` returns whether a partition is being transferred to this node."""
        self._log = change_log
        self._peers = context.peers
        self._view = context.view
        self._mirror = context.replica.mirror
        self._departing = departing
        self._is_receiving = is_receiving
        self._offers: dict[int, tuple[bytes, int]] = {}
        """The source and the start of the next log to copy, by partition."""
        self._taken: dict[tuple[int, bytes], tuple[int, Coverage]] = {}
        """The offered start and the resulting own coverage, by partition and source. A damaged log
        reaches back less far than its offer says, and must not be copied again and again."""
        self._may_offer = Signal()
        self._offered = Signal()
        self.on_stopped: Subscribers[[]] = Subscribers()
        """Notified when former logs have stopped, so that their replicas can be deleted."""

    def notify(self) -> None:
        """Look for former logs, because a transfer to this node has ended without a result."""
        self._may_offer.set()

    def on_placement(self, before: Placement) -> None:
        """Resume the logs of the partitions that this node has gained, and offer the others."""
        view = self._view()
        gained = view.placement.partitions_of(view.me) - before.partitions_of(view.me)
        for partition in sorted(gained):
            self._log.adopt(partition)
        self._taken.clear()
        self._may_offer.set()

    def on_replaced(self, partition: int) -> None:
        """Stop a log that this node's successor has confirmed."""
        view = self._view()
        if not view.is_primary(partition, view.me):
            self._log.stop(partition)

    # --- the former primary -----------------------------------------------------------------------

    async def offer(self) -> None:
        """Offer the former logs until all primaries have taken them, and wait for more."""
        while True:
            view = self._view()
            former = sorted(self._log.coverage.keys() - view.placement.partitions_of(view.me))
            if former:
                await self._offer_to_primaries(view, former)
            with trio.move_on_after(OFFER_S if former else math.inf):
                await self._may_offer.wait()

    async def _offer_to_primaries(self, view: ClusterView, former: Sequence[int]) -> None:
        """Offer each of the ``former`` logs once, and stop those that all primaries have taken."""
        offered = {partition: self._log.coverage[partition] for partition in former}
        # The partitions whose primaries are all up, and have accepted every offer so far.
        accepted = [p for p in former if all(map(view.is_up, view.preference_list(p).primaries))]
        taken_by: defaultdict[int, set[bytes]] = defaultdict(set)
        # A log goes to one primary after another, so that only one of them inherits its downtimes.
        for rank in range(view.ring.replicas_in_force):
            for node, partitions in _by_primary(view, accepted, rank):
                starts = [(each, self._log.start_of(offered[each])) for each in partitions]
                taken = await self._offer_to(view, node, starts)
                for partition in taken:
                    taken_by[partition].add(node)
                refused = set(partitions).difference(taken)
                accepted = [partition for partition in accepted if partition not in refused]
        # Stop a log only if its primaries and its coverage are the same as when it was offered, and
        # the partition is not on its way back to this node.
        for partition in accepted:
            if (
                self._view().placement.digest(partition) == view.placement.digest(partition)
                and self._log.coverage.get(partition) is offered[partition]
                and not self._is_receiving(partition)
            ):
                self._stop_taken(partition, taken_by[partition])

    def _stop_taken(self, partition: int, taken_by: set[bytes]) -> None:
        """Stop a former log, which the nodes ``taken_by`` no longer need."""
        view = self._view()
        primaries = view.preference_list(partition).primaries
        assert view.me not in primaries, "a primary keeps its change log running"
        assert taken_by.issuperset(primaries), (
            "a change log keeps running until every current primary has taken it"
        )
        self._log.stop(partition)
        self.on_stopped()

    async def _offer_to(
        self, view: ClusterView, node: bytes, starts: list[tuple[int, int]]
    ) -> list[int]:
        """Return the partitions for which ``node`` no longer needs this node's log."""
        try:
            return (await ask(self._peers, view, node, OfferLogs(view.me, starts))).partitions
        except ProtocolError:  # Its release cannot take a log, and waiting would block a leave.
            return [partition for partition, _ in starts]
        except DynamoError as error:
            log.debug("logs not offered", node=view.name_of(node), reason=error.message)
            return []

    # --- the primary ------------------------------------------------------------------------------

    def answer(self, asked: OfferLogs, reply: OnReply) -> None:
        """Reply with the offered logs that this node does not need, and queue the others.

        `take` copies the queued logs. A later offer of the same log is then answered as taken.
        """
        view = self._view()
        if asked.source == view.me:
            raise InvalidRequest("a node cannot take its own change logs")
        mine = view.placement.partitions_of(view.me)
        self._log.may_have_readers = True  # The sender is about to rely on this node's logs.
        taken = []
        for partition, start in asked.starts:
            own = self._log.coverage.get(partition)
            if own is None or partition not in mine or self._must_wait(partition, own):
                continue  # The sender offers the log again.
            # The start of the last copy from this sender, and the own coverage after that copy.
            taken_from, result = self._taken.get((partition, asked.source), (0, None))
            # The start may be later than at the copy, because the sender trims its log. Copying
            # again each time might never end, since trimming can be faster than the primaries.
            is_copied = result == own and taken_from <= start
            # The own log needs nothing if it starts no later, has no gaps and has never moved. Only
            # a log that has moved has room for another node's downtimes.
            is_longer = own.start <= start and not (own.taken_over or own.gaps)
            if is_copied or is_longer:
                taken.append(partition)
            else:
                self._offers[partition] = asked.source, start
                self._offered.set()
        reply(LogsTaken(taken))

    def _must_wait(self, partition: int, own: Coverage) -> bool:
        """Return whether this primary can neither take nor decline an offered log yet."""
        return (
            # The own log has an open gap until the replica is in sync. The offered log may cover a
            # part of that gap.
            left_at(own.gaps) != OPEN
            # This node is handing the partition on, and its successor may already have finished its
            # copy of the log.
            or self._mirror.covers(partition)
            # An extension of the own log is running, so its earlier start is not on disk yet.
            or self._departing.is_extending(partition)
        )

    async def take(self) -> None:
        """Extend this node's logs with the offered logs, until cancelled."""
        slots = trio.Semaphore(CONCURRENT_LOGS)
        async with background() as nursery:
            while True:
                while self._offers:
                    await slots.acquire()
                    partition = next(iter(self._offers))
                    source, start = self._offers.pop(partition)
                    nursery.start_soon(self._take_one, partition, source, start, slots)
                await self._offered.wait()

    async def _take_one(
        self, partition: int, source: bytes, start: int, slots: trio.Semaphore
    ) -> None:
        try:
            own = await self._departing.inherit(partition, source)
            self._taken[partition, source] = start, own
        except DynamoError as error:
            log.debug("log not taken", partition=partition, reason=error.message)
        finally:
            slots.release()

    def _check(self) -> None:
        me = self._view().me
        assert all(source != me for source, _ in self._offers.values())
        assert all(source != me for _, source in self._taken)


def _by_primary(
    view: ClusterView, partitions: Sequence[int], rank: int
) -> list[tuple[bytes, list[int]]]:
    """Group partitions by the primary that has position ``rank`` in their preference lists."""
    by_node: defaultdict[bytes, list[int]] = defaultdict(list)
    for partition in partitions:
        primaries = view.preference_list(partition).primaries
        if rank < len(primaries):
            by_node[primaries[rank]].append(partition)
    return sorted(by_node.items())
