"""Bootstraps this node's incomplete replicas from other nodes, until they are in sync.

A replica that is not in sync does not count towards read quorums. A replica has to bootstrap in
five cases:

- This node has become a primary of the partition.
- Some of the replica's records have been lost.
- Primaries have left, and a majority of the remaining primaries could now be missing a write
  (`dynamo_py.cluster.changes.majorities`).
- A former primary returns that may not know that it was displaced
  (`dynamo_py.background.copying.displaced`).
- This node has missed a step of a change of N, or the primaries change again during the handover
  that follows a step down (`dynamo_py.cluster.changes.replica_count`).

The replica is in sync again when it has completed an anti-entropy exchange with each of its
*sources*, their records are committed, and its new state is on disk.
`dynamo_py.storage.replica.voting` keeps the list of sources, `sources` decides which nodes are on
it, and `dynamo_py.background.copying.copier` copies them.

After a change of placement, the sources are all primaries from before and after the change. All of
them are copied, because a single change can give a partition more than one new primary. If one of
them fails, `witnesses` can finish the bootstrap without it.

This node does not wait for a source to recover the records that the source has lost. But a depleted
replica does wait for a new primary to copy the former primaries, which it does not know itself.

If this region has lost the partition, the replica also has sources in the other regions (`refill`).

A step up of N is a simpler case, because it adds exactly one primary. If a source is down, a
majority of the earlier primaries is enough, provided that they are in sync. Otherwise, one failure
during a step from 3 to 4 would leave only two replicas that count.

In the *handover* after a step down of N, the remaining primaries fetch missing writes from the
former primaries. A replica is *established* if it has been in sync, or has copied an undamaged,
established replica. It is *depleted* if it bootstraps because records were lost.
"""

from __future__ import annotations

from collections.abc import Collection, Set
from contextlib import suppress
from functools import partial

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.copying.copier import PARTITIONS_MAX, PartitionCopier
from dynamo_py.background.copying.displaced import DisplacedPrimaries
from dynamo_py.background.copying.history import HistoryInquiry
from dynamo_py.background.copying.remote_puller import is_remote
from dynamo_py.background.ownership_transfer.receiver import TransferReceiver
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.recovery import sources as rules
from dynamo_py.background.recovery.last_replicas import replicas_on
from dynamo_py.background.recovery.refill import Refill
from dynamo_py.background.recovery.sources import Nodes, ReplicaFacts, SourcePlan
from dynamo_py.cluster.changes.replica_count import handover_placement, has_skipped, is_handing_over
from dynamo_py.cluster.view import Placement
from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.levels import LEVEL_WITH_HISTORIES
from dynamo_py.wire.peer.ballots import AskPromise

RETRY_S = 0.2
"""Pause before retrying an exchange that failed although its source was up."""
STALLED_S = 1.0
"""Pause before a refill asks again which local replicas are in sync."""
QUARANTINED_S = 5.0
"""Pause between exchanges of quarantined replicas (`dynamo_py.background.scrub.quarantine`)."""

log = get_logger("dynamo_py.recovery.bootstrap")


class Bootstrap:
    """The background loop that copies data to this node's replicas that are not in sync yet."""

    def __init__(
        self,
        context: BackgroundContext,
        in_sync_replicas: InSyncReplicas,
        trees: Trees,
        copier: PartitionCopier,
        receiver: TransferReceiver,
        displaced: DisplacedPrimaries,
    ) -> None:
        """``receiver`` knows which replicas an ownership transfer has already copied completely."""
        self._in_sync_replicas = in_sync_replicas
        self._trees = trees
        self._context = context
        self._view = context.view
        self._receiver = receiver
        self._displaced = displaced
        self._copier = copier
        self._refill = Refill(context, in_sync_replicas)
        self._work = Signal()
        view = self._view()
        self._count = view.regions[view.region].current
        self._holders = handover_placement(view.placement, self._count)
        """During a handover, the placement before the step down. Otherwise the current one."""
        self._added_by_step: dict[int, int] = {}
        """The placement digest of each replica that bootstraps only because of a step up of N."""
        self._damaged: set[int] = set()
        """The partitions that are copying their live sources because of damage."""
        self._searched: set[int] = set()
        """The partitions whose current bootstrap has looked for forgotten successors."""
        self._search_lock = trio.Lock()
        self.current_sources: Nodes = ()
        """The source that the loop is copying, if there is any."""
        in_sync_replicas.on_dropped.subscribe(self._damaged.discard)

    def on_placement(self, before: Placement) -> None:
        """Bootstrap the replicas that a new placement adds, and stop tracking those it removes."""
        view = self._view()
        after = view.placement
        # The count is the region's N, with a version that reveals any step that this node missed.
        count_before = self._count
        holders_before = self._holders
        self._count = view.regions[view.region].current
        self._holders = handover_placement(after, self._count)
        is_step_down = self._count != count_before and is_handing_over(self._count)
        self._follow_primaries(before, after, is_step_down=is_step_down)
        is_skipped = has_skipped(count_before, self._count)
        if self._count.replicas > count_before.replicas and not is_skipped:
            self._record_step_up(before, after)
        if is_skipped or is_handing_over(self._count):
            self._follow_step(holders_before, after, is_skipped=is_skipped)

    def _follow_step(
        self, holders_before: Placement, after: Placement, *, is_skipped: bool
    ) -> None:
        """Add sources after a missed step of N, or after a change during a handover.

        ``holders_before`` is the placement whose primaries had the writes until now.
        """
        for partition in sorted(after.partitions_of(self._view().me)):
            was = holders_before.preference_list(partition).primaries
            if plan := rules.after_step(self._facts(partition, was), was, is_skipped=is_skipped):
                self._follow(partition, plan)

    def _record_step_up(self, before: Placement, after: Placement) -> None:
        """Remember the new replicas whose only change of primaries is the addition of this node."""
        if self._in_sync_replicas.is_suspended:
            # This node is starting. Its replicas may have counted in quorums since this step, and
            # then been lost with its disk, so a majority of their sources is not enough.
            return
        me = self._view().me
        self._added_by_step = {
            p: after.digest(p)
            for p in sorted(after.partitions_of(me) - before.partitions_of(me))
            if {me, *before.preference_list(p).primaries} == set(after.preference_list(p).primaries)
        }

    def _follow_primaries(self, before: Placement, after: Placement, *, is_step_down: bool) -> None:
        """Drop or replan each replica whose primaries have changed."""
        view = self._view()
        gained = after.partitions_of(view.me) - before.partitions_of(view.me)
        self._mark_blank([p for p in gained if not self._receiver.is_confirmed(p, after.digest(p))])
        for partition in sorted(before.partitions_of(view.me) | after.partitions_of(view.me)):
            old = before.preference_list(partition)
            new = after.preference_list(partition)
            if old is new or old == new:
                continue
            if view.me not in new.primaries:
                self._drop(partition)
            elif plan := rules.after_change(
                self._facts(partition, old.primaries),
                old.primaries,
                is_confirmed=self._receiver.is_confirmed(partition, after.digest(partition)),
                is_step_down=is_step_down,
            ):
                self._follow(partition, plan)
                # Rebuild the Merkle tree of a copy that is left from an earlier time as a primary,
                # because reading it reveals any damage. A transfer's copy is not read again.
                if view.me not in old.primaries and not self._receiver.is_receiving(partition):
                    self._trees.mark_dirty(partition)
            self._follow_returns(partition, old.primaries)

    def _mark_blank(self, partitions: Collection[int]) -> None:
        """Mark the new replicas that begin without any record."""
        view, replicas = self._view(), self._in_sync_replicas
        # The replicas of a region that is not open yet are filled without a bootstrap.
        if view.regions.is_open(view.region):
            replicas.set_blank(replicas.without_records(partitions), is_blank=True)

    def _follow_returns(self, partition: int, was: Nodes) -> None:
        returned = self._displaced.returned(partition)
        if returned and self._in_sync_replicas.is_held(partition):
            self._follow(partition, rules.after_return(self._facts(partition, was), was, returned))

    def on_damage(self, partition: int) -> None:
        """Handle a lost record by bootstrapping its replica again from the other primaries."""
        replicas = self._in_sync_replicas
        if not replicas.is_held(partition):
            # This node is not a primary, so it has nothing to bootstrap. The mark makes the nodes
            # that bootstrap from it copy the other regions too.
            if self._view().remote:
                replicas.mark_lost([partition])
                self._work.set()
        # A bootstrap restarts too, because the record may have come from a finished source. It does
        # so once per pass over its live sources, because the exchanges report the damage again.
        elif not replicas.sources(partition) or partition not in self._damaged:
            log.error("damaged record", partition=partition)
            self._damaged.add(partition)
            self._follow(partition, rules.after_damage(self._facts(partition)))

    def on_replacing_damage(self, partition: int) -> None:
        """Ask all sources again, because the record that hides the damage may be an older one."""
        if self._in_sync_replicas.is_held(partition):
            self._follow(partition, rules.after_damage(self._facts(partition)))

    def restart_all(self) -> None:
        """Bootstrap all replicas from the other primaries, after the data was rolled back."""
        for partition in self._in_sync_replicas.held():
            self._reset(partition)

    def start_missing(self) -> None:
        """At startup, bootstrap each of this node's partitions that has no recorded replica.

        Also drop the replicas of other partitions. A crash can leave them recorded, because a node
        stores its own change of the ownership table before it acts on that change.
        """
        view = self._view()
        own = view.placement.partitions_of(view.me)
        self._mark_blank(own.difference(self._in_sync_replicas.held()))
        if self._displaced.has_lost_successors:  # The nodes that copy this one must look for them.
            self._in_sync_replicas.mark_lost(set(range(view.ring.partitions)) - own)
        for partition in sorted(own.union(self._in_sync_replicas.held())):
            primaries = view.preference_list(partition).primaries
            if view.me in primaries and not self._in_sync_replicas.is_held(partition):
                self._reset(partition)
            elif view.me not in primaries and self._in_sync_replicas.is_held(partition):
                self._drop(partition)
            self._follow_returns(partition, ())

    def _reset(self, partition: int) -> None:
        self._follow(partition, rules.after_reset(self._facts(partition)))
        self._trees.mark_dirty(partition)

    def _drop(self, partition: int) -> None:
        self._refill.before_drop(partition)
        self._in_sync_replicas.drop(partition)

    def _facts(self, partition: int, was: Nodes = ()) -> ReplicaFacts:
        holders = self._holders.preference_list(partition).primaries
        return self._refill.facts(partition, was, holders if is_handing_over(self._count) else ())

    def _follow(self, partition: int, plan: SourcePlan) -> None:
        """Replace the replica's sources. Exchanges that are already running no longer count."""
        self._added_by_step.pop(partition, None)
        self._searched.discard(partition)
        self._in_sync_replicas.hold(partition, plan.sources, has_loss=plan.has_loss)
        self._forget_damage_if_done(partition)
        if plan.is_depleted:
            self._in_sync_replicas.mark_depleted(partition)
        self._work.set()

    def _forget_damage_if_done(self, partition: int) -> None:
        # `on_in_sync` cannot tell, because a damaged replica may stay out of sync afterwards.
        if not self._in_sync_replicas.sources(partition):
            self._damaged.discard(partition)

    def _update_remote_sources(self) -> None:
        self._refill.update_sources()
        for partition in list(self._damaged):
            self._forget_damage_if_done(partition)

    def notify(self) -> None:
        """Wake the loop, because a replica may have new sources or a source may be reachable."""
        self._update_remote_sources()
        self._work.set()

    def is_bootstrapping(self, partition: int) -> bool:
        """Return whether this node's replica of ``partition`` still needs a source that is up."""
        view = self._view()
        return any(view.is_up(source) for source in self._in_sync_replicas.sources(partition))

    def new_replicas(self) -> dict[int, Nodes]:
        """Return the sources of each replica that bootstraps only because tokens have moved."""
        replicas = self._in_sync_replicas
        return {p: replicas.sources(p) for p in replicas.incomplete() if self._is_new(p)}

    def _is_new(self, partition: int) -> bool:
        replicas = self._in_sync_replicas
        is_intact = replicas.has_kept_writes(partition) and partition not in replicas.quarantined
        return is_intact and rules.may_skip_sources(self._facts(partition))

    async def skip_sources(self, partition: int, placement: Placement) -> None:
        """Finish the bootstrap of a new replica that has all writes from before ``placement``."""
        digest = placement.digest(partition)
        with suppress(StorageError):
            while self._view().placement.digest(partition) == digest and self._is_new(partition):
                sources = self._in_sync_replicas.sources(partition)
                await self._record_exchanged(sources[0], {partition: sources})

    async def run(self) -> None:
        """Bootstrap replicas from the sources that are up, and wait for more, until cancelled."""
        while True:
            self._update_remote_sources()
            await self._drop_removed_sources()
            for source in self._reachable_sources():
                self.current_sources = (source,)
                try:
                    await self._bootstrap_from(source)
                except DynamoError as error:
                    name = self._view().name_of(source)
                    log.debug("copies not filled", source=name, reason=error.message)
            self.current_sources = ()
            # A replica that has copied all its live sources restarts at the next damage.
            self._damaged -= {p for p in self._damaged if not self.is_bootstrapping(p)}
            # These replicas were added by a step up of N, and wait only for sources that are down.
            stalled = list(filter(self._stand_ins, self._added_by_step))
            if stalled:
                await for_each(stalled, self._bootstrap_from_majority, at_once=PARTITIONS_MAX)
            await self._refill.use_local_majorities()
            await self._refill.clear_losses()
            await self._wait_for_work()

    async def _wait_for_work(self) -> None:
        if self._reachable_sources() or any(map(self._stand_ins, self._added_by_step)):
            await self._pause_before_retry()
        elif self._refill.stalled() or self._refill.left_to_others():
            with trio.move_on_after(STALLED_S):  # No event tells when another node gets in sync.
                await self._work.wait()
        else:
            await self._work.wait()

    async def _pause_before_retry(self) -> None:
        """Pause briefly, or for longer if all incomplete replicas are in quarantine.

        Such replicas cannot finish their bootstrap anyway.
        """
        await trio.sleep(RETRY_S)
        replicas = self._in_sync_replicas
        if replicas.quarantined and replicas.quarantined.issuperset(replicas.incomplete()):
            with trio.move_on_after(QUARANTINED_S):
                await self._work.wait()

    def _stand_ins(self, partition: int) -> list[bytes]:
        """Return the primaries that can replace the dead sources of a replica added by a step."""
        is_added = self._added_by_step.get(partition) == self._view().placement.digest(partition)
        return rules.stand_ins(self._facts(partition)) if is_added else []

    async def _bootstrap_from_majority(self, partition: int) -> None:
        """Finish a step up without the sources that are down, if the other ones are in sync."""
        view = self._view()
        stand_ins = self._stand_ins(partition)
        # This request is only a probe for the reply's `complete` flag, which says whether the node
        # is in sync. Ballot 0 promises nothing, and no key starts with this byte.
        probe = AskPromise(partition, view.placement.digest(partition), 0, view.me, b"\xff")
        fetched: list[int] = []

        async def record(partitions: list[int]) -> None:
            if partitions:
                await self._copier.sync()
                fetched.extend(partitions)

        try:
            for node in stand_ins:
                if not (await ask(self._context.peers, view, node, probe)).complete:
                    # That node needs the dead sources too, so retrying would not help.
                    self._added_by_step.pop(partition, None)
                    return
                # Fetch again, because the node may not have been in sync at the first exchange.
                await self._copier.catch_up(node, [partition], record)
            has_copied_all = bool(stand_ins) and len(fetched) == len(stand_ins)
            # Strike the dead sources off one by one, unless the situation changes meanwhile.
            while has_copied_all and self._stand_ins(partition):
                sources = self._in_sync_replicas.sources(partition)
                await self._record_exchanged(sources[0], {partition: sources})
        except DynamoError as error:
            log.debug("not exchanged", partition=partition, reason=error.message)

    async def _drop_removed_sources(self) -> None:
        """Stop waiting for sources that have been removed from the cluster."""
        for partition in self._in_sync_replicas.incomplete():
            facts = self._facts(partition)
            if plan := rules.after_removal(facts):
                self._follow(partition, plan)
            for source in facts.sources:
                if source in rules.gone(facts):
                    log.info("source removed", partition=partition, source=source.hex())
                    self._in_sync_replicas.mark_depleted(partition)
                    # Counting the source as exchanged removes it from the list.
                    await self._record_exchanged(
                        source, {partition: self._in_sync_replicas.sources(partition)}
                    )

    def _reachable_sources(self) -> list[bytes]:
        """Return the live nodes that any of this node's replicas still has to copy."""
        view = self._view()
        sources = {
            source
            for partition in self._in_sync_replicas.incomplete()
            for source in self._in_sync_replicas.sources(partition)
        }
        # Local sources come first, so that only the remaining records cross the long link.
        # Each node starts after its own id, or all nodes of a large join would queue at one source.
        up = filter(view.is_up, sources)
        return sorted(up, key=lambda node: (is_remote(view, node), node < view.me, node))

    async def _bootstrap_from(self, source: bytes) -> None:
        """Run an exchange with ``source`` for each partition that still needs it as a source."""
        await self._refill.check_source(source)
        wanted = {
            partition: sources
            for partition in self._in_sync_replicas.incomplete()
            if source in (sources := self._in_sync_replicas.sources(partition))
        }
        for partition in await self._postponed(source, wanted.keys()):
            del wanted[partition]
        # A quarantined replica exchanges records too, but must not finish its bootstrap.
        counted = wanted.keys() - self._in_sync_replicas.quarantined
        # These new replicas become established once they have copied the source.
        inherited = await self._established_on(source, counted)
        last = [p for p in counted if wanted[p] == (source,)]

        async def record(partitions: list[int]) -> None:
            await self._refill.check_source(source)  # It may have just detected a rollback.
            ending = [p for p in partitions if wanted[p] == (source,)]
            if ending:
                await self._record_unaware_members(last)
            # A source may have named displaced nodes after the primaries were copied.
            untold = await self._displaced.tell_primaries(ending)
            exchanged = {p: wanted[p] for p in partitions if p in counted and p not in untold}
            await self._record_exchanged(source, exchanged)

        await self._copier.catch_up(source, wanted, record)
        # Ask again, because the source may have lost its disk during the exchanges.
        for partition in sorted(await self._established_on(source, inherited)):
            remaining = tuple(node for node in wanted[partition] if node != source)
            # The exchange has counted if this source, and no other, has left the list.
            if self._in_sync_replicas.sources(partition) == remaining:
                self._in_sync_replicas.mark_established(partition)

    async def _record_unaware_members(self, partitions: Collection[int]) -> None:
        """Before a bootstrap after a loss ends, record the members that may be unknown successors.

        A node that has lost data or was removed may have handed its replica over to any member,
        without another node having heard of it.
        """
        follows_loss = self._in_sync_replicas.follows_loss
        async with self._search_lock:
            if due := [p for p in partitions if p not in self._searched and follows_loss(p)]:
                sources = {p: self._in_sync_replicas.sources(p) for p in due}
                self._displaced.add(await self._displaced.unaware_members(due))
                # A new plan may follow another loss, which needs another search.
                self._searched.update(
                    p for p in due if self._in_sync_replicas.sources(p) is sources[p]
                )

    async def _postponed(self, source: bytes, partitions: Set[int]) -> list[int]:
        """Return the depleted replicas for which ``source`` has yet to copy a former primary.

        That former primary may have the only remaining copy of a write that this node has lost.
        """
        view = self._view()
        depleted = [p for p in partitions if not self._in_sync_replicas.is_intact(p)]
        seen = view.local_nodes.get(source)
        older = view.members_last_seen_below(LEVEL_WITH_HISTORIES)
        if not depleted or seen is None or seen.name in older:
            return []
        inquiry = HistoryInquiry(self._context, view)
        await inquiry.ask_node(source, depleted)

        def is_ready(partition: int) -> bool:
            history = inquiry.witnesses[partition].get(source)
            return history is not None and not any(
                node in view.local_up and not view.is_primary(partition, node)
                for node in history.awaited
            )

        return [partition for partition in depleted if not is_ready(partition)]

    async def _established_on(self, source: bytes, partitions: Set[int]) -> Set[int]:
        """Return the new replicas among ``partitions`` that copying ``source`` establishes."""
        replicas = self._in_sync_replicas
        new = {
            partition
            for partition in partitions - replicas.established
            # A replica without another source gets in sync instead.
            if any(node != source for node in replicas.sources(partition))
        }
        if new:
            with suppress(DynamoError):
                held = await replicas_on(self._context.peers, self._view(), source)
                # A copy of a damaged replica would hide that records are missing.
                return new & (held.established - held.damaged)
        return frozenset()

    async def _record_exchanged(
        self, source: bytes, exchanged: dict[int, tuple[bytes, ...]]
    ) -> None:
        """Record on disk that these partitions have completed their exchange with ``source``.

        ``exchanged`` maps each partition to the sources that it had before the exchange. If its
        sources have changed since then, the exchange does not count.

        The received records were submitted to the store earlier, so if their commit fails, this
        update fails with it. Raises `StorageError`.
        """
        commits = Commits()

        def on_stored(partition: int, on_commit: OnCommit, error: StorageError | None) -> None:
            self._forget_damage_if_done(partition)
            on_commit(error)

        for partition, sources in exchanged.items():
            # Any new plan replaces the tuple, even if it has the same nodes.
            if self._in_sync_replicas.sources(partition) is sources:
                on_commit = partial(on_stored, partition, commits.add())
                self._in_sync_replicas.done(partition, source, on_commit)
        await commits.wait()

    def _check(self) -> None:
        self._refill._check()
        replicas, view = self._in_sync_replicas, self._view()
        assert set(replicas.held()) == view.placement.partitions_of(view.me)
        incomplete = replicas.incomplete()
        assert replicas.voting().isdisjoint(incomplete)
        assert not any(view.me in replicas.sources(each) for each in incomplete)
        assert self._damaged.issubset(incomplete), "further damage would not restart the bootstrap"
