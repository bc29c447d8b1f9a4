"""Finishes the bootstrap of new primaries without the sources that have fallen silent.

A bootstrap normally copies all its sources. If one of them fails while tokens move, a partition can
be left without a majority in sync. Each new primary of such a partition then takes these steps:

1. Ask its sources and the primaries for their histories, and then the nodes that these mention.
2. Check that the nodes that have answered, the *witnesses*, have every write (`witness_rules`).
3. Copy all witnesses, even those that it has copied before, which may have caught up since.
   This also tells them of the silent former primaries (`dynamo_py.background.copying.displaced`).
4. Ask them again, because a witness may have lost its data during step 3.
5. Record that the replica is in sync.

These steps are safe even if the silent nodes are running. But they would add to the load of nodes
that are merely slow, so they wait for a suspicion or a lost link, or under overload until a node is
down. They have their own loop, because `Bootstrap` may be waiting for a silent node's reply.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.copying.copier import PartitionCopier
from dynamo_py.background.copying.displaced import DisplacedPrimaries
from dynamo_py.background.copying.history import HistoryInquiry
from dynamo_py.background.recovery import witness_rules as rules
from dynamo_py.background.recovery.bootstrap import Bootstrap
from dynamo_py.cluster.liveness import is_doubted, while_up
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.levels import LEVEL_WITH_HISTORIES

CHECK_S = 0.5
"""Interval at which a node with new replicas checks whether their sources seem to have failed."""
UNSUSPECTED_S, UNSUSPECTED_S_MAX = 10.0, 60.0
"""Without a sign of a failure, the sources are asked with a backoff between these two pauses."""
OVERLOADED_SLOWDOWN = 3
"""Gossip's slowdown above which late replies and suspicions are too common to show a failure."""
COPIED_NODES_MAX = 4
"""Maximum number of witnesses that are copied concurrently."""

log = get_logger("dynamo_py.recovery.witnesses")


class WitnessedBootstrap:
    """The background loop that restores the majorities that a failure during a move has cost."""

    def __init__(
        self,
        context: BackgroundContext,
        bootstrap: Bootstrap,
        copier: PartitionCopier,
        displaced: DisplacedPrimaries,
    ) -> None:
        self._context = context
        self._view = context.view
        self._bootstrap = bootstrap
        self._copier = copier
        self._displaced = displaced
        self._work = Signal()

    def notify(self) -> None:
        """Wake the loop, because this node may have new replicas."""
        self._work.set()

    async def run(self) -> None:
        """Watch the bootstraps of new replicas until cancelled."""
        while True:
            backoff = Backoff(UNSUSPECTED_S, UNSUSPECTED_S_MAX)
            while self._bootstrap.new_replicas():
                with trio.move_on_after(backoff.take_pause_s() * self._context.slowdown()):
                    await self._wait_for_failure()
                if not self._view().members_last_seen_below(LEVEL_WITH_HISTORIES):
                    await self._rescue(self._needed_nodes())
            await self._work.wait()

    def _needed_nodes(self) -> dict[int, set[bytes]]:
        """Return, for each new replica, the nodes whose failure could cost it its majority."""
        view, sources = self._view(), self._bootstrap.new_replicas()
        # A silent source also delays the replicas that do not need it.
        busy = self._bootstrap.current_sources
        return {p: {*sources[p], *view.route(p).primaries, *busy} for p in sources}

    async def _wait_for_failure(self) -> None:
        """Return when a needed node seems to have failed, or when no node is needed any more."""
        while True:
            await trio.sleep(CHECK_S * self._context.slowdown())
            needed = set().union(*self._needed_nodes().values())
            if not needed or any(map(self._seems_failed, sorted(needed))):
                return

    def _seems_failed(self, node: bytes) -> bool:
        view = self._view()
        if self._is_overloaded():  # Busy nodes also refuse TLS handshakes, and lose links.
            return not view.is_up(node)
        return is_doubted(view, node) or self._context.peers.watch_process(view, node) is None

    def _are_only_slow(self, silent: Collection[bytes]) -> bool:
        return self._is_overloaded() and all(map(self._view().is_up, silent))

    def _is_overloaded(self) -> bool:
        return self._context.slowdown() > OVERLOADED_SLOWDOWN

    async def _rescue(self, needed: Mapping[int, Collection[bytes]]) -> None:
        """Take all steps once, starting with the ``needed`` nodes of each new replica."""
        view = self._view()
        inquiry = HistoryInquiry(self._context, view)
        witnesses = inquiry.witnesses
        await inquiry.ask(needed)
        if self._are_only_slow(inquiry.silent):
            return
        stalled = [p for p in needed if inquiry.silent and not inquiry.has_majority_in_sync(p)]
        while await inquiry.ask({p: _further_nodes(witnesses[p]) for p in stalled}):
            pass
        if self._are_only_slow(inquiry.silent):  # Gossip may have noticed the overload meanwhile.
            return
        provable = {p: witnesses[p] for p in stalled if rules.have_every_write(witnesses[p])}
        self._displaced.add({p: rules.passed_over(witnesses[p]) for p in provable})
        # A node that is passed over may have handed its replica to a successor that no witness has
        # heard of, which could be any member.
        if incomplete := [p for p in provable if rules.passed_over(witnesses[p])]:
            self._displaced.add(await self._displaced.unaware_members(incomplete))
        copied = await self._copy(provable)
        again = HistoryInquiry(self._context, view)
        await again.ask({p: witnesses[p] for p in copied})
        finished = [p for p in copied if _all_still_hold(witnesses[p], again.witnesses[p])]
        finish = partial(self._bootstrap.skip_sources, placement=view.placement)
        await for_each(finished, finish, at_once=len(finished))

    async def _copy(self, witnesses: Mapping[int, Collection[bytes]]) -> list[int]:
        """Copy each partition from its witnesses. Return the partitions that have copied all."""
        left = {partition: set(nodes) - {self._view().me} for partition, nodes in witnesses.items()}

        async def copy(node: bytes) -> None:
            async def record(partitions: list[int]) -> None:
                await self._copier.sync()
                for partition in partitions:
                    left[partition].discard(node)

            try:
                async with while_up(self._view, node):
                    wanted = [partition for partition in left if node in left[partition]]
                    await self._copier.catch_up(node, wanted, record, is_urgent=True)
            except DynamoError as error:
                log.debug("not exchanged", source=self._view().name_of(node), reason=error.message)

        await for_each(sorted(set().union(*left.values())), copy, at_once=COPIED_NODES_MAX)
        return [partition for partition, nodes in left.items() if not nodes]


def _further_nodes(witnesses: rules.Witnesses) -> set[bytes]:
    """Return the nodes whose histories could complete the proof."""
    if rules.have_every_write(witnesses):
        return set()
    return {node for past in rules.relevant(witnesses) for node in past.primaries}


def _all_still_hold(earlier: rules.Witnesses, later: rules.Witnesses) -> bool:
    return all(node in later and rules.still_holds(earlier[node], later[node]) for node in earlier)
