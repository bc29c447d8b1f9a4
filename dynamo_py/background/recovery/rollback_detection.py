"""Detects at startup whether this node's data directory was rolled back, and recovers if it was.

A directory that is out of date, because it was restored from a backup or has lost its log, shows no
sign of what it is missing. So each node reports its store's `progress` to the other members. At
startup, it serves no requests and none of its replicas counts as in sync, until these steps end:

1. Ask the other nodes for the numbers that they have recorded (`rollback_inquiry`).
2. If a node has recorded more progress than the directory shows, make all replicas bootstrap again
   (`bootstrap`), if necessary from another region (`refill`). If the home region has moved, also
   drop the Paxos proposals that were never chosen (`revived_proposals`).
3. If the directory is even older than the last purge in which this node took part
   (`dynamo_py.storage.replica.tombstones.watermarks`), it may hold deleted values that look like
   new writes. Delete its records and hints (`discard`), except for those that would otherwise be
   lost (`last_replicas`).
4. Store the result, together with the watermarks that the other members have reported. A new or
   wiped node has missed earlier purges, and could otherwise not tell another node that its
   directory is too old.

A reply can arrive during any of these steps. If it changes the verdict before the result is
submitted, the node starts again at step 1.

Only after step 4 does the node report its own progress (`reporter`). Otherwise, its low number
would replace the numbers that the other members have recorded. `remote_check` asks the other
regions later. `rollback_rules` makes the decisions of steps 1 and 2.

A node's *progress* counts its store's commits. Its *watermark* is its progress at the last purge in
which it took part, and other nodes store it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from dynamo_py.background.recovery import last_replica_rules
from dynamo_py.background.recovery import rollback_rules as rules
from dynamo_py.background.recovery.discard import Evidence
from dynamo_py.background.recovery.last_replica_rules import NO_HOLDERS, Kept
from dynamo_py.background.recovery.last_replicas import ask_holders
from dynamo_py.background.recovery.member_answers import MemberAnswers
from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.background.recovery.refill import may_refill, remote_sources, replicas_per_write
from dynamo_py.background.recovery.remote_check import RemoteCheck
from dynamo_py.background.recovery.reporter import ProgressReporter
from dynamo_py.background.recovery.rollback_inquiry import RollbackInquiry
from dynamo_py.background.recovery.sponsors import Sponsors
from dynamo_py.background.recovery.stored_reports import StoredReports
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks
from dynamo_py.storage.replica.voting import InSyncReplicas

log = get_logger("dynamo_py.recovery.rollback_detection")


class DirectoryState(NamedTuple):
    """The stored state that rollback detection checks and corrects."""

    progress: OwnProgress
    replicas: InSyncReplicas
    watermarks: Watermarks


class RecoveryActions(NamedTuple):
    """The work that other parts of the node do after a rollback."""

    restart_bootstrap: Callable[[], None]
    """Makes every replica bootstrap again. The changes that it submits must reach the disk no later
    than the next submitted change."""
    discard: Callable[[Kept, Evidence], Awaitable[int]]
    """`discard_all` for this node's store."""
    follow_clocks: Callable[[], Awaitable[None]]
    """Advances the clock of the change log."""
    drop_revived_proposals: Callable[[], Awaitable[None]]
    """`RevivedProposals.drop`."""


class RollbackDetection:
    """Checks at startup that the data directory is current, then keeps reporting its progress."""

    def __init__(
        self,
        directory: DirectoryState,
        membership: Membership,
        peers: Peers,
        sponsors: Sponsors,
        actions: RecoveryActions,
        stored_reports: StoredReports,
    ) -> None:
        """Treat no replica as in sync until the check has ended, unless this is the only member."""
        self._progress = progress = directory.progress
        self._replicas = directory.replicas
        self._watermarks = directory.watermarks
        self._membership = membership
        self._peers = peers
        self._sponsors = sponsors
        self._actions = actions
        self._answers = MemberAnswers(
            progress, membership, peers, sponsors, had_replicas=bool(self._replicas.held())
        )
        self._stored_reports = stored_reports
        self._reporter = ProgressReporter(progress, membership, sponsors, stored_reports)
        self.remote_check = RemoteCheck(progress, peers, lambda: membership.view, sponsors)
        self.confirmed = trio.Event()
        """Set when the check has finished and this node may serve requests."""
        self.was_rolled_back = False
        """Whether this process has found its directory empty or out of date."""
        self.was_too_old = False
        """Whether this process has decided to discard its data, and has restarted its bootstrap."""
        if rules.needs_check(
            member_count=len(self._view.nodes),
            opened=progress.opened,
            watermark=self._watermarks.of(self._view.me),
            is_unconfirmed=progress.is_unconfirmed,
        ):
            progress.mark_unconfirmed()
            self._replicas.suspend()

    @property
    def _view(self) -> ClusterView:
        return self._membership.view

    async def run(self) -> None:
        """Check for a rollback if necessary, then report the store's progress until cancelled.

        Raises `StorageError`, in which case the next call repeats all steps of the check.
        """
        if self._replicas.is_suspended:
            await self._check_directory()
            self._replicas.resume()
        self.confirmed.set()
        await self._reporter.run()

    def report(self) -> None:
        """Report the store's progress, if the check has finished and the number has changed."""
        if not self._replicas.is_suspended:
            self._reporter.report()

    def before_stop(self) -> None:
        """Report the final progress, and submit the reports that this node has yet to store."""
        self.report()
        if not self._replicas.is_suspended:
            self._stored_reports.submit_all()

    async def finds_rollback(self) -> bool:
        """Wait until the check has ended, and return whether it has found a rollback."""
        await self.confirmed.wait()
        return self.was_rolled_back

    async def _check_directory(self) -> None:
        """Repeat the steps until no late reply has changed the verdict, and store the result."""
        elsewhere = self._on_other_machines()  # A member that is found later may not be asked.
        while True:
            verdict = await self._reach_verdict()
            await self._recover(verdict)
            await self.remote_check.prepare(frozenset(self._answers.nodes))
            latest = self._verdict()
            if rules.is_same_finding(verdict, latest):
                break
        await self._submit_result(latest).wait()
        elsewhere &= self._view.local_nodes.keys()
        if rules.is_unwitnessed(self._answers.facts(), elsewhere):
            log.warning(
                "rollback not ruled out: no other machine has answered. If this machine was"
                " restored from a snapshot, it serves old values: stop it until the other is up",
                nodes=sorted(map(self._view.name_of, elsewhere)),
            )

    def _on_other_machines(self) -> set[bytes]:
        members = self._view.local_nodes
        own = members.get(self._view.me)
        if own is None or not own.machine:  # Without sisters, any answer is from another machine.
            return set()
        return {node for node, each in members.items() if each.machine != own.machine}

    def _verdict(self) -> rules.StartVerdict:
        return rules.verdict(
            self._answers.facts(),
            is_region_open=self._view.regions.is_open(self._view.region),
            holds_replicas=bool(self._replicas.held()),
        )

    async def _reach_verdict(self) -> rules.StartVerdict:
        """Ask the other nodes and judge the directory. After a rollback, stop being a sponsor."""
        await RollbackInquiry(self._answers, self._membership, self.remote_check).run()
        verdict = self._verdict()
        if verdict.is_rolled_back:
            self.was_rolled_back = True
            log.error(
                "rolled back: the data directory is empty, or older than what this node had; it has"
                " no vote in reads until its copies are filled from the other nodes",
                found=self._progress.opened,
                recorded=verdict.recorded,
            )
            await self._sponsors.on_rollback(discards=verdict.is_too_old)
        return verdict

    async def _recover(self, verdict: rules.StartVerdict) -> None:
        """Do the work that ``verdict`` calls for. A current directory needs none."""
        if verdict.is_rolled_back:
            self._actions.restart_bootstrap()
        if verdict.may_need_refill:
            self._add_remote_sources()
        if verdict.has_lost_records:
            self._replicas.mark_lost(range(self._view.ring.partitions))
        if verdict.is_too_old:
            await self._discard_old_data()
        if verdict.is_rolled_back:
            # The change log must continue after the cursors that the lost data had issued.
            await self._actions.follow_clocks()
            await self._actions.drop_revived_proposals()

    def _add_remote_sources(self) -> None:
        """Add sources in another region to each partition that may have lost a local majority.

        The remaining minority may have missed acknowledged writes, so copying it is not enough.
        """
        view = self._view
        facts = self._answers.facts()
        for partition in self._replicas.held():
            remote = remote_sources(view, partition)
            if not remote:
                continue
            primaries = view.preference_list(partition).primaries
            if rules.may_have_lost_majority(facts, partition, primaries, replicas_per_write(view)):
                self._replicas.hold(partition, (*self._replicas.sources(partition), *remote))

    async def _discard_old_data(self) -> None:
        """Delete all data that other nodes can replace. This may wait for those nodes."""
        self.was_too_old = True
        store = self._progress.store
        stored: frozenset[int] = frozenset()
        holders = NO_HOLDERS
        # An established replica without records may still have the only proposal of a write.
        was_in_use = self._answers.facts().had_replicas and bool(self._replicas.established)
        if was_in_use or not store.is_empty(Space.RECORDS):
            stored = frozenset(store.occupied(Space.RECORDS, range(self._view.ring.partitions)))
            holders = await ask_holders(self._peers, lambda: self._view, self._replicas, stored)
            # If other regions were among the holders, no region has anything newer than the records
            # that are kept. The remote check must then not stop this node as too old, because no
            # other node could serve them.
            self.remote_check.has_only_last_replicas = may_refill(self._view)
            self._add_remote_sources()  # The cluster may have changed during the wait.
        # Another old node must not rely on a replica that is about to be emptied (D3).
        self._replicas.disown_established()
        evidence = Evidence(
            opened=self._progress.opened,
            watermark=self._answers.facts().watermark,
            is_serving=not self._replicas.is_suspended,
            established=self._replicas.established.intersection(self._replicas.incomplete()),
            stored=stored,
            holders=holders,
        )
        kept = last_replica_rules.kept(holders)
        count = await self._actions.discard(kept, evidence)
        self._replicas.set_blank(holders.holders.keys() - kept.partitions, is_blank=True)
        log.error(
            "rolled back past a tombstone collection: records and hints discarded", records=count
        )

    def _submit_result(self, verdict: rules.StartVerdict) -> Commits:
        """Submit the last changes. Once they are on disk, the next start need not repeat any."""
        commits = Commits()
        reported = sorted(self._answers.all_watermarks)
        # Store the other nodes' watermarks that are higher than those that this node has.
        if missed := [(node, at) for node, at in reported if at > self._watermarks.of(node)]:
            is_removed = self._view.members.is_removed
            self._watermarks.advance(missed, commits.add(), is_removed=is_removed)
        floor = rules.progress_floor(verdict, self._watermarks.of(self._view.me))
        # This is submitted after the replicas' new states, so they reach the disk no later.
        self._progress.confirm(floor, commits.add())
        return commits

    def _check(self) -> None:
        self._progress._check()
        self._answers._check()
        self.remote_check._check()
        # The replicas are suspended until the check has finished, and nothing is reported before.
        reported = self._reporter.reported
        if self._replicas.is_suspended:
            assert not self.confirmed.is_set()
            assert reported is None, "the report has replaced the evidence of a rollback"
        else:
            assert not self._progress.is_unconfirmed
            assert (reported or 0) <= self._progress.now
