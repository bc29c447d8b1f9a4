"""Finds out at the start whether this node's data directory is an old copy, and refills it if so.

An old copy, from a restored backup or a lost log, cannot know what it lacks. So each node reports
how far its store has come (`dynamo_py.maintenance.recovery.progress`) to the other members, and
asks them for that number at its start:

1. The node serves nobody, and votes are suspended, until a majority of the members, itself counted,
   has answered.
2. If a member has recorded more than was found in the directory, all copies lose their vote until
   they are filled again from the other replicas (`dynamo_py.maintenance.recovery.bootstrap`).
3. If the directory is even older than the last tombstone collection in which this node took part
   (`dynamo_py.replica.tombstones.watermarks`), it may hold deleted values as if they were new. Then
   all records and hints are discarded, except where no other member has a whole copy. A member that
   is down may be lost for good, so one with a whole copy must have answered, or each of the others
   must have answered or been removed. The directory's ownership table is old as well, so a majority
   is asked for theirs first: by the old one this node would keep, as the only holder, partitions
   that it has given away since.
4. Once that is on disk, the node serves, and reports its own progress. It does not report before:
   a low number would replace the ones that the others have recorded.

Reports are sent at most once a second, so a copy that lacks only the last seconds before the
process ended may pass for a current one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio

from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import Peers
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.maintenance.recovery.progress import OwnProgress
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.commits import Commits
from dynamo_py.replica.voting import VotingCopies
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import AskProgress, GetTable, Progress, Table
from dynamo_py.wire.peer.tombstones import AskWatermark, Watermark

REPORT_S = 1.0
"""Shortest time between two reports of a node's progress."""
REPORTS_PER_S_MAX = 10.0
"""Reports of all members together. Each node receives every report, of some fifty bytes."""
ASK_S = 2.0
"""How long a member may take to answer."""
AGAIN_S = 0.2
"""How soon a member that has not answered is asked again."""
STRAGGLERS_S = 3.0
"""How long, once a majority has answered, the other members that are up are waited for."""

log = get_logger(__name__)


class RollbackDetection:
    """Confirms at the start that this node's copies are current; then reports its progress."""

    def __init__(
        self,
        progress: OwnProgress,
        voting_copies: VotingCopies,
        membership: Membership,
        peers: Peers,
        *,
        begin_again: Callable[[], None],
        discard: Callable[[Collection[int]], Awaitable[int]],
    ) -> None:
        """Suspends all votes, unless this node is the only member. Raises `DynamoError`.

        ``begin_again`` takes the vote from every copy; what it submits is on disk with whatever is
        submitted next. ``discard`` removes hints, and the records of all partitions but the given
        ones, and returns how many.
        """
        self._progress = progress
        self._voting_copies = voting_copies
        self._membership = membership
        self._peers = peers
        self._begin_again = begin_again
        self._discard = discard
        self.confirmed = trio.Event()
        """Set once this node may serve."""
        self._answers: dict[tuple[bytes, type[Message]], Message] = {}
        """By member and kind of question."""
        self._unlinked: set[bytes] = set()
        """Members to which there was no connection when they were asked last."""
        self._asked: set[tuple[bytes, type[Message]]] = set()
        """Questions that wait for an answer, by member and kind."""
        self._answered = trio.Event()
        self._reported: int | None = None
        # A node whose last start was not confirmed may have lost the other members since.
        if len(self._view.nodes) > 1 or progress.is_unconfirmed:
            progress.mark_unconfirmed()
            voting_copies.suspend()

    async def run(self) -> None:
        """Confirm the copies, if votes are suspended; then report progress until cancelled."""
        if self._voting_copies.is_suspended:
            await self._ask_until_known()
            await self._settle()
        self.confirmed.set()
        while True:
            self.report()
            await trio.sleep(max(REPORT_S, len(self._view.nodes) / REPORTS_PER_S_MAX))

    def report(self) -> None:
        """Report how far the store has come, if that is confirmed and was not reported yet."""
        now = self._progress.now
        if not self._voting_copies.is_suspended and now != self._reported:
            self._reported = now
            self._membership.publish_progress(now)

    # --- asking -------------------------------------------------------------------------------

    @property
    def _view(self) -> ClusterView:
        return self._membership.view

    @property
    def _is_known(self) -> bool:
        """Whether a majority of the members, this one counted, has answered everything."""
        answered = sum(1 for node in self._view.nodes if self._has_answered(node))
        return answered + 1 > len(self._view.nodes) // 2

    @property
    def _is_too_old(self) -> bool:
        """Whether the directory is older than this node's last part in a tombstone collection."""
        return self._highest(Watermark) > self._progress.opened

    def _highest(self, kind: type[Progress | Watermark]) -> int:
        """How far any member has recorded this node's store to have come, by answers of a kind."""
        found = (each.sequence for each in self._answers.values() if isinstance(each, kind))
        return max(found, default=0)

    def _questions(self) -> list[Message]:
        """The questions to each member."""
        me = self._view.me
        questions: list[Message] = [AskWatermark(me), AskProgress(me)]
        return [*questions, GetTable()] if self._is_too_old else questions

    async def _ask_until_known(self) -> None:
        await self._ask_majority()
        # A split may have kept this node's last report from the majority, but not from all.
        with trio.move_on_after(STRAGGLERS_S):
            while any(self._may_answer(seen.node) for seen in self._view.others_up):
                await self._ask()
        await self._ask_majority()  # The last answers may have made the tables necessary.

    async def _ask_majority(self) -> None:
        while not self._is_known:
            await self._ask()

    def _may_answer(self, node: bytes) -> bool:
        """Whether answers of ``node`` are missing, and there is a connection to it."""
        return not self._has_answered(node) and node not in self._unlinked

    async def _ask(self) -> None:
        """Ask the members that are up; return when one has answered, or after `AGAIN_S`."""
        self._progress.mark_unconfirmed()  # Again, in case it could not be stored.
        self._answered = trio.Event()
        view = self._view
        for seen in view.others_up:
            if seen.peer_address:
                self._ask_member(view, seen.node)
        with trio.move_on_after(AGAIN_S):
            await self._answered.wait()

    def _ask_member(self, view: ClusterView, node: bytes) -> None:
        """Send the questions that ``node`` has not answered, unless they still wait for one."""
        for question in self._questions():
            asked = (node, type(question))
            if asked not in self._answers and asked not in self._asked:
                self._asked.add(asked)
                self._unlinked.discard(node)
                on_reply = partial(self._on_reply, asked)
                self._peers.ask(view, node, question, wait_s=ASK_S, on_reply=on_reply)

    def _on_reply(self, asked: tuple[bytes, type[Message]], reply: Message | DynamoError) -> None:
        node, _ = asked
        self._asked.discard(asked)
        if isinstance(reply, Table):
            # The rest comes by `Membership`, from members that have a say in it.
            self._membership.receive_table(reply, is_authenticated=False)
        if isinstance(reply, Progress | Watermark | Table):
            self._answers[asked] = reply
        elif isinstance(reply, NodeUnavailable) and reply.outcome == "not_applied":
            self._unlinked.add(node)
        if self._has_answered(node):
            self._answered.set()

    def _has_answered(self, node: bytes) -> bool:
        return all((node, type(question)) in self._answers for question in self._questions())

    def _has_copy(self, node: bytes, partition: int) -> bool:
        """Whether ``node`` is known to have all of the partition."""
        answer = self._answers.get((node, AskProgress))
        if not isinstance(answer, Progress) or not self._has_answered(node):
            return False
        return partition not in answer.filling

    async def _last_copies(self) -> list[int]:
        """The partitions that no other member has as a whole; waits until that is known."""
        copies, is_reported = self._voting_copies, False
        # As they are now: who takes over the token of a removed member has no copy to begin with.
        left = {partition: copies.sources(partition) for partition in copies.held()}
        while True:
            left = {
                partition: holders
                for partition, holders in left.items()
                if not any(self._has_copy(node, partition) for node in holders)
            }
            silent = {n for holders in left.values() for n in holders if not self._has_answered(n)}
            awaited = silent & self._view.nodes.keys()
            if not awaited:
                return [partition for partition in left if copies.is_held(partition)]
            if not is_reported:
                is_reported = True
                log.error(
                    "this directory is too old, and the other nodes that have its data are down:"
                    " start them",
                    nodes=sorted(self._view.nodes[node].name for node in awaited),
                )
            await self._ask()

    # --- deciding -----------------------------------------------------------------------------

    async def _settle(self) -> None:
        """Decide whether the directory is an old copy, and let the copies vote accordingly.

        Everything is on disk before the first vote. Raises `StorageError`; then the next call does
        all of it again.
        """
        recorded = max(self._highest(Progress), self._highest(Watermark))
        found = self._progress.opened
        if recorded > found:
            log.error(
                "rolled back: the data directory is empty, or older than what this node had; it has"
                " no vote in reads until its copies are filled from the other nodes",
                found=found,
                recorded=recorded,
            )
            self._begin_again()
        if self._is_too_old:
            discarded = await self._discard(await self._last_copies())
            log.error(
                "rolled back past a tombstone collection: records and hints discarded",
                records=discarded,
            )
        commits = Commits()
        # Submitted after the rows of the copies, so that those are on disk when this is.
        self._progress.confirm(recorded if recorded > found else 0, commits.add())
        await commits.wait()
        self._voting_copies.resume()
