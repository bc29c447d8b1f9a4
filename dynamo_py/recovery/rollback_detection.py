"""Detects at startup whether this node's data directory was rolled back, and recovers if it was.

A directory that is out of date, because it was restored from a backup or has lost its log, shows no
sign of what it is missing. So each node reports its store's *progress*, a count of committed
batches (`dynamo_py.recovery.progress`), to the other members. At startup, it asks them
for the number that they have recorded:

1. Until a majority of the members (including this node) has answered, the node serves no requests
   and none of its replicas counts as in sync.
2. If a member has recorded more progress than the directory shows, all replicas bootstrap again
   from the other replicas (`dynamo_py.recovery.bootstrap`).
3. If the directory is even older than the last tombstone collection in which this node took part
   (`dynamo_py.replica.tombstones.watermarks`), it may hold deleted values that look like new
   writes. The node then discards its records and hints, as described below.
4. When the result is on disk, the node starts serving and reports its own progress. It must not
   report earlier, because its low number would replace the numbers that the other members have
   recorded.

Step 3 keeps the records that would otherwise be lost (`last_replicas`). The directory's
ownership table is out of date too, so the node first asks a majority for their tables. With the old
table, it might consider itself the only holder of partitions that it has since given away, and keep
them.

Step 4 also stores the watermarks that the other members have reported. A new or wiped node has
missed earlier collections, and could otherwise not tell another node that its directory is too old.

Only the members of this node's region are asked. `remote_check` asks the other regions later. If
all local peers are bootstrapping, they may have lost their watermarks along with their disks, and
are about to copy this directory. The node then waits briefly for the other regions before step 3.
It also waits if step 2 has found a rollback, because it can no longer discard its data later.

In a cluster with neighbourhoods, only the *sponsors* of this node's partitions know of its
collections, and only its gossip partners receive and store each report. Both are asked first, as
are the partners' *absentees* (`dynamo_py.cluster.progress_reports`). If a majority is up, and none
of these nodes knows of a rollback, the other members are not asked.

Progress is reported at most once a second, so a rollback of only the last few seconds before the
process ended may go undetected.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio

from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView, NodeView
from dynamo_py.coordinator.replicas.peers import Peers
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.observability.log import get_logger
from dynamo_py.recovery.discard import Kept
from dynamo_py.recovery.last_replicas import last_replicas
from dynamo_py.recovery.progress import OwnProgress
from dynamo_py.recovery.refill import may_refill, overlap_every_majority, remote_sources
from dynamo_py.recovery.remote_check import RemoteCheck
from dynamo_py.recovery.testimony import Sponsors, Testimony
from dynamo_py.replica.commits import Commits
from dynamo_py.replica.tombstones.watermarks import Watermarks
from dynamo_py.replica.voting import InSyncReplicas
from dynamo_py.storage.engine import Space
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import AskProgress, GetTable, Progress, Table
from dynamo_py.wire.peer.tombstones import AskWatermark, Watermark

REPORT_S = 1.0
"""Minimum time between two reports of a node's progress."""
REPORTS_PER_S_MAX = 10.0
"""Maximum number of progress reports per second from all members together, in a cluster without
neighbourhoods. There, every node receives every report, which takes about fifty bytes."""
ASK_S = 2.0
"""Timeout for a member's reply."""
IN_FLIGHT_MAX = 128
"""Number of unanswered requests at which no further member is asked."""
RETRY_S = 0.2
"""Pause before a member that has not answered is asked again."""
SPONSORS_RETRY_S = 1.0
"""Pause before the sponsors are asked again."""
STRAGGLERS_S = 3.0
"""How long to wait for the remaining members that are up, after a majority has answered."""
REMOTE_S = 3.0
"""How long to wait for the other regions if this region may lack a watermark."""

log = get_logger(__name__)


class RollbackDetection:
    """Checks at startup that the data directory is current, then keeps reporting its progress."""

    def __init__(
        self,
        progress: OwnProgress,
        in_sync_replicas: InSyncReplicas,
        membership: Membership,
        peers: Peers,
        *,
        watermarks: Watermarks,
        sponsors: Sponsors,
        save_reports: Callable[[], Awaitable[bool]],
        restart_bootstrap: Callable[[], None],
        follow_clocks: Callable[[], Awaitable[None]],
        discard: Callable[[Kept], Awaitable[int]],
    ) -> None:
        """Treat no replica as in sync until the check has finished, unless this is the only member.

        ``restart_bootstrap`` makes every replica bootstrap again. The changes that it submits must
        reach the disk no later than the next submitted change. ``discard`` is `discard_all`.
        ``follow_clocks`` advances the clock of the change log. ``save_reports`` is
        `StoredReports.save`.
        """
        self._progress = progress
        self._in_sync_replicas = in_sync_replicas
        self._membership = membership
        self._peers, self._sponsors, self._watermarks = peers, sponsors, watermarks
        self._restart_bootstrap = restart_bootstrap
        self._follow_clocks = follow_clocks
        self._discard, self._save_reports = discard, save_reports
        self.confirmed = trio.Event()
        """Set when the check has finished and this node may serve requests."""
        self.was_too_old = False
        """Whether this process has decided to discard its data, and has restarted its bootstrap."""
        self._answers: dict[tuple[bytes, type[Message]], Message] = {}
        """The replies received so far, by member and request type."""
        self._sequences: dict[type[Message], int] = {Progress: 0, Watermark: 0}
        """The highest progress in these replies, by reply type."""
        self._answered_sponsors: set[bytes] = set()
        self._tries: Counter[bytes] = Counter()
        self._unconnected: set[bytes] = set()
        """Members that had no connection to this node when they were last asked."""
        self._asked: set[tuple[bytes, type[Message]]] = set()
        """The (member, request type) pairs that are waiting for a reply."""
        self._answered = trio.Event()
        self._reported: int | None = None
        self._is_with_substitutes = False
        """Whether the last report has also been sent to substitutes for silent partners."""
        self._was_blank = not in_sync_replicas.held()
        self.remote_check = RemoteCheck(progress, peers, lambda: membership.view, sponsors)
        # A salvaged store counts from zero again, and later members would inherit its watermark.
        has_lost_count = watermarks.of(self._view.me) > progress.opened
        # If the last start did not finish its check, the check is needed even if the other members
        # have disappeared since.
        if len(self._view.nodes) > 1 or progress.is_unconfirmed or has_lost_count:
            progress.mark_unconfirmed()
            in_sync_replicas.suspend()

    async def run(self) -> None:
        """Check for a rollback if necessary, then report the store's progress until cancelled."""
        if self._in_sync_replicas.is_suspended:
            await self._ask_until_known()
            await self._recover_and_resume()
        self.confirmed.set()
        while True:
            self.report()
            if self._sponsors.are_needed:
                await self._secure_reports()
            reporters = 1 if self._sponsors.are_needed else len(self._view.nodes)
            await trio.sleep(max(REPORT_S, reporters / REPORTS_PER_S_MAX))

    def report(self) -> None:
        """Report the store's progress, if the check has finished and the number has changed."""
        now = self._progress.now
        if not self._in_sync_replicas.is_suspended and now != self._reported:
            self._reported, self._is_with_substitutes = now, False
            self._membership.publish_progress(now)

    async def _secure_reports(self) -> None:
        """Keep a split from losing this node's report, and a crash from losing its partners'."""
        if self._reported is None:
            return
        if not self._is_with_substitutes:
            self._is_with_substitutes = self._membership.send_progress_if_cut_off()
        if await self._save_reports():
            # A report of that batch would make the partners write too, and so on forever.
            self._reported = min(self._reported + 1, self._progress.now)

    # --- asking the other members -----------------------------------------------------------------

    @property
    def _view(self) -> ClusterView:
        return self._membership.view

    @property
    def _local_peers(self) -> list[NodeView]:
        """The other members of this region that are up."""
        local = self._view.local_nodes
        return [seen for seen in self._view.others_up if seen.node in local]

    @property
    def _has_majority_answered(self) -> bool:
        """Whether a majority of this region, including this node, has answered all requests."""
        answered = sum(1 for node in self._view.local_nodes if self._has_answered(node))
        return answered + 1 > len(self._view.local_nodes) // 2

    @property
    def _is_too_old(self) -> bool:
        """Whether the directory predates the last tombstone collection that included this node."""
        return self._highest(Watermark) > self._progress.opened

    def _highest(self, kind: type[Progress | Watermark]) -> int:
        """Return the highest progress of this node that any reply of type ``kind`` reports."""
        return self._sequences[kind]

    def _questions(self) -> list[Message]:
        """Return the requests that each member has to answer."""
        me = self._view.me
        questions: list[Message] = [AskWatermark(me, self._needs_watermarks), AskProgress(me)]
        return [*questions, GetTable()] if self._needs_tables else questions

    @property
    def _needs_watermarks(self) -> bool:
        """Whether this node may serve partitions without receiving the watermarks of sponsors."""
        if not self._sponsors.are_needed:
            return True
        entry = self._view.members.get(self._view.me)
        return self._was_blank and not (entry and entry.joined_with_roster)

    @property
    def _needs_tables(self) -> bool:
        # A node also has to know its partitions before it can decide which of them to refill.
        is_rolled_back = self._highest(Progress) > self._progress.opened
        return self._is_too_old or (bool(self._view.remote) and is_rolled_back)

    async def _ask_until_known(self) -> None:
        if not self._needs_watermarks and await self._is_cleared_by_sponsors():
            return
        await self._ask_members()
        if self._sponsors.are_needed:  # A member's reply may have brought that news.
            await self._wait_for_sponsors()
            await self._ask_majority()

    async def _is_cleared_by_sponsors(self) -> bool:
        """Return whether running sponsors know of no rollback, so that no others are needed."""
        while 2 * len(self._view.local_up) <= len(self._view.local_nodes):
            await self._membership.changed.wait()
        if self._is_without_replicas():  # A new node has no reports to ask for.
            is_conclusive = (await self._wait_for_sponsors()).is_conclusive
            if is_conclusive and self._is_without_replicas() and not any(self._sequences.values()):
                return True
        have_partners_answered = await self._ask_partners()
        testimony = await self._ask_sponsors()
        is_current = max(self._sequences.values()) <= self._progress.opened
        is_conclusive = have_partners_answered and testimony.is_conclusive
        return is_conclusive and is_current and (self._is_without_replicas() or not self._was_blank)

    def _is_without_replicas(self) -> bool:
        return self._was_blank and not self._view.placement.partitions_of(self._view.me)

    async def _ask_partners(self) -> bool:
        """Ask the receivers of this node's reports. Return whether that has reached them all."""
        keepers = self._membership.progress_keepers
        await self._ask_briefly(keepers)
        answers = self._reports_of(keepers()).values()
        lists = [set(each.absentees) for each in answers if each.absentees is not None]
        running = sum(not each.is_starting for each in answers)
        if not lists or 2 * running <= len(keepers()) or self._awaited_partners():
            return False
        absentees = min(lists, key=len) - {self._view.me}  # Each list is complete.
        await self._ask_briefly(lambda: absentees & self._view.local_up)
        return True

    async def _ask_briefly(self, nodes: Callable[[], Collection[bytes]]) -> None:
        with trio.move_on_after(STRAGGLERS_S):
            while awaited := set(filter(self._may_answer, nodes())):
                await self._ask(awaited)

    def _reports_of(self, nodes: Collection[bytes]) -> dict[bytes, Progress]:
        answers = {node: self._answers.get((node, AskProgress)) for node in sorted(nodes)}
        return {node: each for node, each in answers.items() if isinstance(each, Progress)}

    def _awaited_partners(self) -> set[bytes]:
        """Return the regular partners if none has answered. They may have the only reports."""
        partners = self._membership.regular_partners()
        return set() if self._was_blank or self._reports_of(partners) else partners

    async def _ask_sponsors(self) -> Testimony:
        self._progress.mark_unconfirmed()
        reports = self._reports_of(self._membership.regular_partners())
        keepers = [node for node, report in reports.items() if report.sequence]
        testimony = await self._sponsors.ask(self._view.region, self._highest(Progress), keepers)
        self._answered_sponsors.update(testimony.answered)
        for kind, sequence in ((Watermark, testimony.watermark), (Progress, testimony.progress)):
            self._sequences[kind] = max(self._sequences[kind], sequence)
        return testimony

    async def _wait_for_sponsors(self) -> Testimony:
        reported: list[str] = []
        while True:
            testimony = await self._ask_sponsors()
            awaited = self._awaited_partners()
            if testimony.awaited and not (testimony.has_majorities and await self._ask_regions()):
                awaited.update(testimony.awaited)
            if not awaited:
                return testimony
            down = sorted(self._view.name_of(node) for node in awaited if node not in self._view.up)
            if down and down != reported:
                reported = down
                log.warning("too few nodes are up to rule out a rollback", nodes=down)
            await trio.sleep(SPONSORS_RETRY_S)
            self._unconnected.clear()
            await self._ask_briefly(lambda: self._membership.regular_partners() & self._view.up)

    async def _ask_regions(self) -> bool:
        """Return whether other regions have reported this node's watermark within `REMOTE_S`."""
        if self._view.remote:
            with trio.move_on_after(REMOTE_S):
                watermark = await self.remote_check.wait_for_watermark()
                self._sequences[Watermark] = max(self._sequences[Watermark], watermark)
                return True
        return False

    async def _ask_members(self) -> None:
        await self._ask_majority()
        # During a network split, this node's last report may have reached only a minority.
        with trio.move_on_after(STRAGGLERS_S):
            while self._has_stragglers():
                await self._ask()
        if not self._was_blank and self._may_lack_watermark():
            await self._ask_regions()
        # The last replies may have shown that the ownership tables are needed too.
        await self._ask_majority()

    def _has_stragglers(self) -> bool:
        """Return whether a member that has not answered is worth waiting for."""
        if any(self._may_answer(seen.node) for seen in self._local_peers):
            return True
        # Wiped or restored nodes can form a majority before gossip shows a healthy member as up.
        others = self._view.local_nodes.keys() - {self._view.me}
        reports = self._reports_of(others).values()
        is_doubtful = all(each.is_starting or each.filling for each in reports)
        return is_doubtful and not self._was_blank and not all(map(self._has_answered, others))

    def _may_lack_watermark(self) -> bool:
        """Return whether only another region may know that this directory is too old."""
        filling = [each.filling for each in self._answers.values() if isinstance(each, Progress)]
        if filling and all(filling):
            return True
        # A collection that failed midway may have stored its watermarks only in another region.
        return self._highest(Progress) > self._progress.opened and not self._is_too_old

    async def _ask_majority(self) -> None:
        while not self._has_majority_answered:
            await self._ask()

    def _may_answer(self, node: bytes) -> bool:
        """Return whether ``node`` has requests left to answer and is connected."""
        return not self._has_answered(node) and node not in self._unconnected

    async def _ask(self, only: Collection[bytes] | None = None) -> None:
        """Ask the members that are up. Return when some have answered, or after `RETRY_S`."""
        self._progress.mark_unconfirmed()  # Retry, in case storing the mark failed earlier.
        self._answered = trio.Event()
        view = self._view
        members = [seen for seen in self._local_peers if only is None or seen.node in only]
        # Silent members go last, so that they cannot keep the other members from being asked.
        for seen in sorted(members, key=lambda seen: self._tries[seen.node]):
            if len(self._asked) >= IN_FLIGHT_MAX:
                break
            if seen.peer_address and not self._has_answered(seen.node):
                self._ask_member(view, seen.node)
        with trio.move_on_after(RETRY_S):
            await self._answered.wait()

    def _ask_member(self, view: ClusterView, node: bytes) -> None:
        """Send ``node`` each request that it has not answered and that is not still in flight."""
        for question in self._questions():
            asked = (node, type(question))
            if asked not in self._answers and asked not in self._asked:
                self._asked.add(asked)
                self._tries[node] += 1
                self._unconnected.discard(node)
                on_reply = partial(self._on_reply, asked)
                self._peers.ask(view, node, question, wait_s=ASK_S, on_reply=on_reply)

    def _on_reply(self, asked: tuple[bytes, type[Message]], reply: Message | DynamoError) -> None:
        node, _ = asked
        self._asked.discard(asked)
        if isinstance(reply, Table):
            # The rest of the cluster's state arrives through `Membership`, from members that are
            # authorized to change it.
            self._membership.receive_table(reply, is_authenticated=False)
        elif isinstance(reply, Progress | Watermark):
            self._sequences[type(reply)] = max(self._sequences[type(reply)], reply.sequence)
        if (
            isinstance(reply, Watermark)
            and reply.has_neighbourhoods
            and not self._sponsors.are_needed
        ):
            self._membership.state.merge((), (), has_neighbourhoods=True)
        if isinstance(reply, Progress | Watermark | Table):
            self._answers[asked] = reply
        elif isinstance(reply, NodeUnavailable) and reply.outcome == "not_applied":
            self._unconnected.add(node)
        # Each wake-up visits all members, so let the replies of a large cluster accumulate.
        if self._has_answered(node) and len(self._asked) <= IN_FLIGHT_MAX // 4:
            self._answered.set()

    def _has_answered(self, node: bytes) -> bool:
        answers = self._answers
        has_numbers = (node, AskWatermark) in answers and (node, AskProgress) in answers
        return has_numbers and ((node, GetTable) in answers or not self._needs_tables)

    # --- deciding -----------------------------------------------------------------------------

    async def _recover_and_resume(self) -> None:
        """Decide whether the directory was rolled back, recover if so, and end the suspension.

        All changes are on disk before any replica counts as in sync. Raises `StorageError`, in
        which case the next call repeats all steps.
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
            await self._sponsors.on_rollback(discards=self._is_too_old)
            self._restart_bootstrap()
        # The nodes of a new region start empty, and are filled without a refill.
        if recorded > found or (self._was_blank and self._view.regions.is_open(self._view.region)):
            self._fill_remotely()
            if recorded > found or (self._view.remote and self._in_sync_replicas.held()):
                self._in_sync_replicas.mark_lost(range(self._view.ring.partitions))
        if self._is_too_old:
            await self._discard_old_data()
        if recorded > found:
            await self._follow_clocks()
        peers = {node for node, _ in self._answers}
        await self.remote_check.prepare(peers | self._answered_sponsors)
        commits = Commits()
        if missed := self._missed_watermarks():
            self._watermarks.advance(
                missed, commits.add(), is_removed=self._view.members.is_removed
            )
        floor = max(self._watermarks.of(self._view.me), recorded if recorded > found else 0)
        # This is submitted after the replicas' new states, so they reach the disk no later.
        self._progress.confirm(floor, commits.add())
        await commits.wait()
        self._in_sync_replicas.resume()

    def _missed_watermarks(self) -> list[tuple[bytes, int]]:
        """Return the reported watermarks that are higher than the stored ones, in rising order."""
        replies = (each for each in self._answers.values() if isinstance(each, Watermark))
        reported = {pair for reply in replies for pair in reply.all_nodes}
        return sorted((node, at) for node, at in reported if at > self._watermarks.of(node))

    async def _discard_old_data(self) -> None:
        replicas, kept = self._in_sync_replicas, Kept()
        self.was_too_old = True
        was_in_use = bool(replicas.established) and not self._was_blank
        if was_in_use or not self._progress.store.is_empty(Space.RECORDS):
            stored = self._progress.store.occupied(Space.RECORDS, range(self._view.ring.partitions))
            kept = await last_replicas(self._peers, lambda: self._view, replicas, list(stored))
            # The other regions have nothing newer, so stopping would leave no node to serve it.
            self.remote_check.has_only_last_replicas = may_refill(self._view)
            self._fill_remotely()  # The cluster may have changed during the wait.
        replicas.disown_established()
        log.error(
            "rolled back past a tombstone collection: records and hints discarded",
            records=await self._discard(kept),
        )

    def _fill_remotely(self) -> None:
        """Add sources in another region to each partition that may have lost a local majority.

        The remaining minority may have missed acknowledged writes, so copying it is not enough. A
        silent primary counts as lost, because it may return empty.
        """
        replicas = self._in_sync_replicas
        for partition in replicas.held():
            local, remote = replicas.sources(partition), remote_sources(self._view, partition)
            if remote and self._may_have_lost_majority(partition):
                replicas.hold(partition, (*local, *remote))

    def _may_have_lost_majority(self, partition: int) -> bool:
        primaries = self._view.preference_list(partition).primaries
        answers = (
            self._answers.get((node, AskProgress))
            for node in primaries
            if node in self._view.local_nodes
        )
        count = sum(isinstance(each, Progress) and partition in each.in_sync for each in answers)
        return not overlap_every_majority(self._view, count)

    def _check(self) -> None:
        self._progress._check()
        self.remote_check._check()
        assert self._asked.isdisjoint(self._answers)
        if self._in_sync_replicas.is_suspended:
            assert not self.confirmed.is_set()
            assert self._reported is None, "the report has replaced the evidence of a rollback"
        else:
            assert not self._progress.is_unconfirmed
            assert (self._reported or 0) <= self._progress.now
