"""Copies the partitions that a token's owner transfers to this node.

    `CopyPartition`   compare hash trees with the owner, fetch what differs; answer when it is done
    `ConfirmCopy`     compare once more while the owner mirrors its writes, fsync, then confirm
    new table entry   arrives from the owner: this node is a primary, and its copy may vote

Only differences are sent, so a copy that was interrupted continues where it was, after a restart
too. A confirmation is kept in memory and holds for one placement: after a restart, a lost record or
a failed commit it is void. (docs/design/ownership-transfer.md)
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable

import msgspec
import trio

from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded
from dynamo_py.maintenance.anti_entropy.exchange import AntiEntropy
from dynamo_py.maintenance.recovery.proposals import ProposalCopies
from dynamo_py.net.links.link import OnReply
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.commits import commit
from dynamo_py.replica.store import RowStore
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.wire.client.cluster import TransferFigures
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.transfers import ConfirmCopy, CopyConfirmed, CopyPartition, CopyProgress

COPIES_MAX = 3
"""Partitions that are copied at the same time."""
KEEP_S = 10.0
"""How long a copy is kept after the last request for it; then `Cleanup` may remove it.

Longer than the sender waits for its slowest receiver (`sender.CONFIRM_S`), since the copies of the
other receivers must still exist when the owner changes.
"""
CHECK_S = 1.0
"""How often copies are checked for their last request."""
ANSWER_WITHIN_S = 2.0
"""`CopyPartition` is answered when the partition is copied, or else after about this time.

An immediate answer would have the sender ask again and again, which costs both nodes more than
copying a small partition.
"""
CONFIRMATIONS_MAX = 256
"""Confirmations that are waiting or being made; the sender repeats those that are refused."""

COPYING = "copying"
COPIED = "copied"

log = get_logger(__name__)


class _Copy(msgspec.Struct):
    """The copy of one partition that another node transfers to this one."""

    sender: bytes
    keys: int
    """The number that the sender held, by its last request."""
    bytes: int
    started_s: float
    requested_s: float
    """When the sender last asked for the copy."""
    is_copied: bool = False
    is_in_flight: bool = False
    problem: str = ""
    """Why the last attempt failed. The next request starts another one."""
    is_problem_reported: bool = False
    replies: list[OnReply] = msgspec.field(default_factory=list)
    """The requests to answer; there is more than one if several tokens need this partition."""

    def answer(self) -> None:
        """Answer all waiting requests with the progress so far."""
        replies, self.replies = self.replies, []
        for reply in replies:
            self.is_problem_reported = bool(self.problem)
            reply(CopyProgress(self.is_copied, self.problem))


class TransferReceiver:
    """The loop that makes the copies, and the answers to the nodes that ask for them."""

    def __init__(
        self, anti_entropy: AntiEntropy, store: RowStore, proposals: ProposalCopies
    ) -> None:
        self._anti_entropy = anti_entropy
        self._trees = anti_entropy.tree_builder.trees
        self._view = anti_entropy.view
        self._monotonic = anti_entropy.clock.monotonic
        self._store = store
        self._proposals = proposals
        self._copies: dict[int, _Copy] = {}
        self._confirmed: dict[int, int] = {}
        """By partition, the placement digest under which the confirmed copy may vote at once."""
        self._confirming: dict[int, ConfirmCopy] = {}
        """By partition, the confirmation being made; removing it makes the confirmation fail."""
        self._to_confirm: deque[Callable[[], Awaitable[None]]] = deque()
        self._started_s = self._monotonic()
        self._work = Signal()
        self.on_abandoned: Subscribers[[]] = Subscribers()
        """Called when no node asks for some copy any more, so that it can be removed."""

    # --- requests from senders ------------------------------------------------------------------

    def copy_partition(self, request: CopyPartition, reply: OnReply) -> None:
        """Copy the partition unless that is done; ``reply`` gets a `CopyProgress`."""
        view = self._view()
        if view.is_primary(request.partition, view.me):
            reply(CopyProgress(is_copied=True, problem=""))  # By the transfer of another token.
            return
        now_s = self._monotonic()
        copy = self._copies.get(request.partition)
        # Two nodes may ask for the same partition, each for its own token: one source is enough.
        if copy is None or (copy.problem and copy.sender != request.giver):
            copy = _Copy(request.giver, request.keys, request.bytes, now_s, now_s)
            self._copies[request.partition] = copy
            self._trees.want(request.partition)
        copy.keys, copy.bytes, copy.requested_s = request.keys, request.bytes, now_s
        copy.replies.append(reply)
        if copy.is_copied or (copy.problem and not copy.is_problem_reported):
            copy.answer()
        copy.problem, copy.is_problem_reported = "", False
        if not copy.is_copied:
            self._work.set()

    def confirm_copy(self, request: ConfirmCopy, reply: OnReply) -> None:
        """Compare once more; ``reply`` gets `CopyConfirmed` or an error. Raises `Overloaded`."""
        if len(self._to_confirm) + len(self._confirming) >= CONFIRMATIONS_MAX:
            raise Overloaded("too many copies are being confirmed", retry_after=1.0)
        partition, now_s = request.partition, self._monotonic()
        self._confirmed.pop(partition, None)
        self._confirming[partition] = request
        # A node that has just restarted may know nothing of the copy on its disk.
        copy = self._copies.setdefault(partition, _Copy(request.giver, 0, 0, now_s, now_s))
        copy.requested_s = now_s
        self._to_confirm.append(lambda: self._confirm(request, reply))
        self._work.set()

    # --- what other parts of the node ask -------------------------------------------------------

    def is_confirmed(self, partition: int, placement_digest: int) -> bool:
        """Whether the copy was confirmed to have everything, for a transfer to this placement."""
        return self._confirmed.get(partition) == placement_digest

    def is_receiving(self, partition: int) -> bool:
        """Whether another node is transferring the partition to this one."""
        return partition in self._copies

    def is_recently_started(self) -> bool:
        """Whether requests may still come for copies that were made before the last restart."""
        return self._monotonic() - self._started_s < KEEP_S

    def discard_confirmation(self, partition: int) -> None:
        """Make the partition's confirmation void, since a record of the copy is lost."""
        self._confirmed.pop(partition, None)
        self._confirming.pop(partition, None)

    def discard_confirmations(self) -> None:
        """Make all confirmations void and start all copies again, since a commit has failed."""
        self._confirmed.clear()
        self._confirming.clear()
        copies = list(self._copies.values())
        self._copies.clear()
        for copy in copies:
            copy.is_copied = False
            copy.answer()

    def on_placement(self) -> None:
        """Forget the transfers that are complete: this node has become a primary by them.

        Their confirmations go too, since the same placement may return when the copy is outdated.
        """
        self._end_transfers()

    def transfers(self) -> list[TransferFigures]:
        """The progress of each partition that is transferred to this node."""
        view, now_s = self._view(), self._monotonic()
        found = []
        for partition, copy in sorted(self._copies.items()):
            keys, size = self._trees.size(partition)
            found.append(
                TransferFigures(
                    partition,
                    view.name_of(copy.sender),
                    view.name_of(view.me),
                    keys,
                    max(keys, copy.keys),
                    size,
                    max(size, copy.bytes),
                    int((now_s - copy.started_s) * 1000),
                    COPIED if copy.is_copied else copy.problem or COPYING,
                )
            )
        return found

    # --- the loop -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Copy and confirm what is asked for, until cancelled."""
        for copy in self._copies.values():
            copy.is_in_flight = False  # The loop has failed and was restarted.
        async with trio.open_nursery() as nursery:
            while True:
                while self._to_confirm:
                    nursery.start_soon(self._to_confirm.popleft())
                self._end_transfers()
                for partition in self._partitions_to_copy():
                    self._copies[partition].is_in_flight = True
                    nursery.start_soon(self._copy, partition, self._copies[partition])
                with trio.move_on_after(CHECK_S if self._copies else math.inf):
                    await self._work.wait()

    def _end_transfers(self) -> None:
        """Forget copies that are complete, or that nobody has asked for lately."""
        view, now_s = self._view(), self._monotonic()
        for partition in [p for p in self._confirmed if view.is_primary(p, view.me)]:
            del self._confirmed[partition]
        is_any_abandoned = False
        for partition, copy in list(self._copies.items()):
            is_primary = view.is_primary(partition, view.me)
            if is_primary or now_s - copy.requested_s > ANSWER_WITHIN_S:
                copy.answer()
            is_over = is_primary or now_s - copy.requested_s > KEEP_S
            if is_over and not copy.is_in_flight and partition not in self._confirming:
                del self._copies[partition]
                self._confirmed.pop(partition, None)  # From here on the copy may be removed.
                is_any_abandoned |= not is_primary
        if is_any_abandoned:
            self.on_abandoned()

    def _partitions_to_copy(self) -> list[int]:
        copies = self._copies
        room = COPIES_MAX - sum(copy.is_in_flight for copy in copies.values())
        waiting = [
            partition
            for partition, copy in sorted(copies.items())
            if not (copy.is_copied or copy.is_in_flight or copy.problem)
            and partition not in self._confirming
        ]
        return waiting[: max(0, room)]

    async def _copy(self, partition: int, copy: _Copy) -> None:
        try:
            await self._anti_entropy.exchange(partition, copy.sender)
            copy.is_copied = True
        except DynamoError as error:
            copy.problem = error.message
            log.debug("partition not copied", partition=partition, reason=error.message)
        finally:
            copy.is_in_flight = False
            copy.answer()
            self._work.set()

    async def _confirm(self, request: ConfirmCopy, reply: OnReply) -> None:
        partition = request.partition
        answer: Message | DynamoError = CopyConfirmed()
        try:
            await self._compare_again(request)
        except DynamoError as error:
            answer = error
        else:
            if request.next_placement:
                self._confirmed[partition] = request.next_placement
            self._copies[partition].requested_s = self._monotonic()
        finally:
            if self._confirming.get(partition) is request:
                del self._confirming[partition]
        reply(answer)

    async def _compare_again(self, request: ConfirmCopy) -> None:
        """Fetch what the copy lacks, and sync to disk; raises if it may still lack anything."""
        # The other node accepts no proposals while it waits.
        if not await self._proposals.take_over(request.giver, [request.partition]):
            raise NodeUnavailable("the ring is changing")
        # Not at the pace of background work: writes wait at the sender until this is done.
        outcome = await self._anti_entropy.exchange(
            request.partition, request.giver, is_urgent=True
        )
        if outcome.failed:
            raise NodeUnavailable("some records could not be copied")
        # With any durability setting, since the sender will drop its own copy.
        await commit(self._store, (), durable=True)
        if self._confirming.get(request.partition) is not request:
            raise NodeUnavailable("a record was lost meanwhile, or a newer request has come")
