"""The receiving side of an ownership transfer: copies partitions from a token's current owner.

The owner drives the transfer with three messages:

1. `CopyPartition`: compare Merkle trees with the owner, fetch the differences, and reply when the
   copy is complete.
2. `ConfirmCopy`: compare once more while the owner mirrors its writes to this node, fsync, and
   confirm that nothing is missing.
3. The new ownership table entry: this node is now a primary, and its confirmed replica counts
   towards read quorums.

Only differences are sent, so an interrupted copy resumes where it stopped, even after a restart. A
confirmation is kept only in memory, and is valid for one placement. A restart, a lost record or a
failed commit invalidates it. (docs/design/ownership-transfer.md)

The owner is also called the *sender* or the *giver*.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable

import msgspec
import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.copying.copier import PartitionCopier
from dynamo_py.background.ownership_transfer.widths import widening
from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.wire.client.cluster import TransferFigures
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.transfers import ConfirmCopy, CopyConfirmed, CopyPartition, CopyProgress

COPIES_MAX = 3
"""Maximum number of partitions that are copied concurrently, unless they are small."""
KEEP_S = 10.0
"""How long a copied partition is kept after the sender's last request for it, and after that
sender's last request for any partition. After that, `Cleanup` may delete it.

This must be longer than the sender waits for its slowest receiver (`sender.CONFIRM_S`), because the
other receivers must still have their data when the token changes owner.
"""
CHECK_S = 1.0
"""Interval between checks of how long ago the sender last asked about each incoming partition."""
PROMPT_COPIES_MAX = 32
"""Number of incoming partitions up to which that check also follows every request."""
ANSWER_WITHIN_S = 2.0
"""Approximate time after which `CopyPartition` is answered even if the copy is not finished.

If it were answered immediately, the sender would have to poll, which costs both nodes more than
copying a small partition.
"""
CONFIRMATIONS_MAX = 256
"""Maximum number of queued or running `ConfirmCopy` requests. The sender retries rejected
requests."""

COPYING = "copying"
COPIED = "copied"

log = get_logger("dynamo_py.ownership_transfer.receiver")


class _IncomingPartition(msgspec.Struct):
    """The state of one partition that another node is transferring to this node."""

    sender: bytes
    keys: int
    """Number of keys in the sender's replica, according to its last request."""
    bytes: int
    started_s: float
    requested_s: float
    """The time of the sender's last request for this partition."""
    widening: int = 1
    """The factor by which `COPIES_MAX` may be exceeded for partitions of this size."""
    is_copied: bool = False
    is_in_flight: bool = False
    problem: str = ""
    """The reason that the last attempt to copy failed. The next request starts a new attempt."""
    is_problem_reported: bool = False
    replies: list[OnReply] = msgspec.field(default_factory=list)
    """Callbacks of the waiting requests. There are several if several tokens need this
    partition."""

    def answer(self) -> None:
        """Answer all waiting requests with the progress so far."""
        replies, self.replies = self.replies, []
        for reply in replies:
            self.is_problem_reported = bool(self.problem)
            reply(CopyProgress(self.is_copied, self.problem))


class TransferReceiver:
    """Copies the partitions that are being transferred to this node, and answers their senders."""

    def __init__(self, context: BackgroundContext, copier: PartitionCopier, trees: Trees) -> None:
        self._copier = copier
        self._trees = trees
        self._view = context.view
        self._monotonic = context.clock.monotonic
        self._copies: dict[int, _IncomingPartition] = {}
        self._uncopied: set[int] = set()
        """The incoming partitions that may be waiting for their copy, or being copied."""
        self._checked_s = -math.inf
        self._confirmed: dict[int, int] = {}
        """For each confirmed partition, the digest of the placement under which its replica is in
        sync immediately, without bootstrapping."""
        self._confirming: dict[int, ConfirmCopy] = {}
        """The running confirmation of each partition. Removing an entry makes it fail."""
        self._busy_s: dict[bytes, float] = {}
        """The time of each sender's last request. A sender works on a few copies at a time,
        and does not ask for the others meanwhile, although it still needs them."""
        self._to_confirm: deque[Callable[[], Awaitable[None]]] = deque()
        self._started_s = self._monotonic()
        self._work = Signal()
        self.on_abandoned: Subscribers[[]] = Subscribers()
        """Notified when a sender has stopped asking for a partition, so its data can be deleted."""

    # --- requests from senders ------------------------------------------------------------------

    def copy_partition(self, request: CopyPartition, reply: OnReply) -> None:
        """Copy the partition unless it is already copied. Call ``reply`` with a `CopyProgress`."""
        view = self._view()
        if view.is_primary(request.partition, view.me):
            # The transfer of another token has already made this node a primary.
            reply(CopyProgress(is_copied=True, problem=""))
            return
        now_s = self._monotonic()
        copy = self._copies.get(request.partition)
        # Two nodes may send the same partition, each for its own token. One source is enough.
        if copy is None or (copy.problem and copy.sender != request.giver):
            copy = _IncomingPartition(
                request.giver, request.keys, request.bytes, started_s=now_s, requested_s=now_s
            )
            self._copies[request.partition] = copy
            self._trees.want(request.partition)
        copy.keys = request.keys
        copy.bytes = request.bytes
        copy.requested_s = now_s
        # A request from `prefetch` has the digest 0. It does not show that a sender is active.
        if request.placement_digest:
            self._busy_s[request.giver] = now_s
            copy.widening = widening(view.ring.partitions, request.keys, request.bytes)
        self._uncopied.add(request.partition)
        copy.replies.append(reply)
        # Reply now if there is news. Otherwise the reply waits until the copy ends, or until
        # `ANSWER_WITHIN_S` has passed.
        if copy.is_copied or (copy.problem and not copy.is_problem_reported):
            copy.answer()
        # A failure has been reported by now, so this request starts a new attempt.
        copy.problem = ""
        copy.is_problem_reported = False
        if not copy.is_copied:
            self._work.set()

    def confirm_copy(self, request: ConfirmCopy, reply: OnReply) -> None:
        """Compare with the sender once more, then call ``reply`` with `CopyConfirmed` or an error.

        A request makes the partition's running confirmation fail. Two senders could fail each other
        for ever, so the sender with the lower id goes first. Raises `NodeUnavailable` for the other
        sender, and `Overloaded` if too many confirmations are pending.
        """
        running = self._confirming.get(request.partition)
        if running is not None and running.giver < request.giver:
            raise NodeUnavailable(f"{self._view().name_of(running.giver)} is transferring it first")
        if len(self._to_confirm) + len(self._confirming) >= CONFIRMATIONS_MAX:
            raise Overloaded("too many copies are being confirmed", retry_after=1.0)
        partition, now_s = request.partition, self._monotonic()
        self._confirmed.pop(partition, None)
        self._confirming[partition] = request
        # A node that has just restarted may have the data on disk, but no entry for the transfer.
        copy = self._copies.setdefault(
            partition,
            _IncomingPartition(request.giver, keys=0, bytes=0, started_s=now_s, requested_s=now_s),
        )
        copy.sender = request.giver
        copy.requested_s = self._busy_s[request.giver] = now_s
        self._uncopied.add(partition)
        self._to_confirm.append(lambda: self._confirm(request, reply))
        self._work.set()

    # --- calls from other parts of the node -------------------------------------------------------

    def prefetch(self, partition: int, source: bytes) -> CopyProgress:
        """Copy a partition on this node's own initiative, and return the progress so far.

        Repeat the call within `KEEP_S` to keep the copy, or to retry after a problem.
        """
        copy = self._copies.get(partition)
        progress = (
            CopyProgress(copy.is_copied, copy.problem)
            if copy
            else CopyProgress(is_copied=False, problem="")
        )
        if copy is None or copy.problem:
            request = CopyPartition(partition, placement_digest=0, giver=source, keys=0, bytes=0)
            self.copy_partition(request, ignore)
        else:
            copy.requested_s = self._monotonic()
            # A sender's waiting request is normally answered when `requested_s` is old enough.
            # These calls keep renewing that time, so answer it now.
            copy.answer()
        return progress

    def is_confirmed(self, partition: int, placement_digest: int) -> bool:
        """Return whether the replica was confirmed as complete for a transfer to this placement."""
        return self._confirmed.get(partition) == placement_digest

    def is_receiving(self, partition: int) -> bool:
        """Return whether another node is transferring the partition to this node."""
        return partition in self._copies

    def partitions(self) -> list[int]:
        """Return the partitions for which `is_receiving` is true."""
        return list(self._copies)

    def is_recently_started(self) -> bool:
        """Return whether senders may still resume transfers from before this node's restart."""
        return self._monotonic() - self._started_s < KEEP_S

    def discard_confirmation(self, partition: int) -> None:
        """Invalidate the partition's confirmation, because one of its records has been lost."""
        self._confirmed.pop(partition, None)
        self._confirming.pop(partition, None)

    def discard_confirmations(self) -> None:
        """Invalidate all confirmations and restart all copies, because a commit has failed."""
        self._confirmed.clear()
        self._confirming.clear()
        copies = list(self._copies.values())
        for partition in self._copies:
            self._copier.end(partition)
        self._copies.clear()
        for copy in copies:
            copy.is_copied = False
            copy.answer()

    def on_placement(self) -> None:
        """Drop the state of the finished transfers, which have made this node a primary.

        Their confirmations are dropped too, because the same placement may come back later, when
        the replica is out of date.
        """
        self._end_transfers()

    def transfers(self) -> list[TransferFigures]:
        """Return the progress of each partition that is being transferred to this node."""
        view, now_s = self._view(), self._monotonic()
        found = []
        for partition, copy in sorted(self._copies.items()):
            keys, size = self._trees.size(partition)
            found.append(
                TransferFigures(
                    partition,
                    view.name_of(copy.sender),
                    view.name_of(view.me),
                    keys=keys,
                    keys_total=max(keys, copy.keys),
                    bytes=size,
                    bytes_total=max(size, copy.bytes),
                    age_ms=int((now_s - copy.started_s) * 1000),
                    state=COPIED if copy.is_copied else copy.problem or COPYING,
                )
            )
        return found

    # --- the loop -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Copy and confirm partitions as their senders request, until cancelled."""
        for copy in self._copies.values():
            copy.is_in_flight = False  # The loop may have been restarted after a failure.
        async with trio.open_nursery() as nursery:
            while True:
                while self._to_confirm:
                    nursery.start_soon(self._to_confirm.popleft())
                # `_end_transfers` visits every incoming partition. If there are many, it therefore
                # runs only periodically, and not after each request.
                is_due = self._monotonic() - self._checked_s >= CHECK_S / 2
                if is_due or len(self._copies) <= PROMPT_COPIES_MAX:
                    self._end_transfers()
                for partition in self._partitions_to_copy():
                    self._copies[partition].is_in_flight = True
                    nursery.start_soon(self._copy, partition, self._copies[partition])
                with trio.move_on_after(CHECK_S if self._copies else math.inf):
                    await self._work.wait()

    def _end_transfers(self) -> None:
        """Drop the transfers that are complete, or that their sender has stopped asking about.

        Also answer the requests that have waited for longer than `ANSWER_WITHIN_S`.
        """
        view, now_s = self._view(), self._monotonic()
        for partition in [p for p in self._confirmed if view.is_primary(p, view.me)]:
            del self._confirmed[partition]
        self._busy_s = {node: at for node, at in self._busy_s.items() if now_s - at <= KEEP_S}
        self._checked_s = now_s
        is_any_abandoned = False
        for partition, copy in list(self._copies.items()):
            is_primary = view.is_primary(partition, view.me)
            if is_primary or now_s - copy.requested_s > ANSWER_WITHIN_S:
                copy.answer()
            is_idle = now_s - copy.requested_s > KEEP_S and copy.sender not in self._busy_s
            is_running = copy.is_in_flight or partition in self._confirming
            if (is_primary or is_idle) and not is_running:
                self._confirmed.pop(partition, None)
                del self._copies[partition]  # From now on, `Cleanup` may delete the data.
                self._copier.end(partition)
                is_any_abandoned |= not is_primary
        if is_any_abandoned:
            self.on_abandoned()

    def _partitions_to_copy(self) -> list[int]:
        """Return the partitions whose copy should start now."""
        copies = {
            partition: self._copies[partition]
            for partition in self._uncopied
            if partition in self._copies and not self._copies[partition].is_copied
        }
        self._uncopied = set(copies)
        # The limit is raised only if all unfinished copies are small.
        slots = COPIES_MAX * min([copy.widening for copy in copies.values()], default=1)
        free_slots = slots - sum(copy.is_in_flight for copy in copies.values())
        waiting = [
            partition
            for partition, copy in sorted(copies.items())
            if not (copy.is_in_flight or copy.problem) and partition not in self._confirming
        ]
        return waiting[: max(0, free_slots)]

    async def _copy(self, partition: int, copy: _IncomingPartition) -> None:
        """Copy the partition from its sender, and answer the waiting requests with the outcome."""
        try:
            await self._copier.copy_ahead(partition, copy.sender)
            copy.is_copied = True
        except DynamoError as error:
            copy.problem = error.message
            log.debug("partition not copied", partition=partition, reason=error.message)
        finally:
            copy.is_in_flight = False
            copy.answer()
            self._work.set()

    async def _confirm(self, request: ConfirmCopy, reply: OnReply) -> None:
        """Complete the replica, and reply with `CopyConfirmed` or with the error."""
        partition = request.partition
        answer: Message | DynamoError = CopyConfirmed()
        try:
            await self._compare_again(request)
        except DynamoError as error:
            answer = error
        else:
            # This is 0 unless this node replaces the sender. Only then is the replica in sync
            # immediately under the next placement.
            if request.next_placement:
                self._confirmed[partition] = request.next_placement
            self._copies[partition].requested_s = self._monotonic()
        finally:
            if self._confirming.get(partition) is request:
                del self._confirming[partition]
        reply(answer)

    async def _compare_again(self, request: ConfirmCopy) -> None:
        """Fetch the remaining records and fsync. Raise if the replica may still be incomplete."""
        partition = request.partition
        has_kept_proposals = await self._copier.take_over(
            partition, request.giver, replaces_giver=bool(request.next_placement)
        )
        if not has_kept_proposals:
            self.discard_confirmation(partition)
            raise NodeUnavailable("proposals from an earlier transfer had to be dropped first")
        if self._confirming.get(request.partition) is not request:
            raise NodeUnavailable("a record was lost meanwhile, or a newer request has come")
