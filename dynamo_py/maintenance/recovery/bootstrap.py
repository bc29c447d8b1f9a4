"""Fills this node's non-voting copies from the other replicas, until they may vote.

A copy becomes non-voting when this node gains a partition, when records of it are lost, and when so
many primaries go that a majority of the rest could miss a write
(`dynamo_py.cluster.changes.majorities`). It may vote again once it was exchanged with each of its
*sources*, their records are committed, and that fact is on disk. After a change of the placement,
the sources are the primaries before and after the change: all of them, since a single change may
give the partition more than one new primary. A source that is non-voting itself counts like any
other; records that it has lost are not waited for.

`dynamo_py.replica.voting` keeps the list of sources.
"""

from __future__ import annotations

import trio

from dynamo_py.cluster.changes.majorities import must_catch_up
from dynamo_py.cluster.view import Placement
from dynamo_py.errors import DynamoError
from dynamo_py.maintenance.anti_entropy.exchange import AntiEntropy
from dynamo_py.maintenance.ownership_transfer.receiver import TransferReceiver
from dynamo_py.maintenance.recovery.proposals import ProposalCopies
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.commits import Commits
from dynamo_py.replica.voting import VotingCopies
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal

FILLS_MAX = 3
"""Partitions that are filled at the same time."""
RETRY_S = 0.2
"""How soon an exchange is repeated that failed although the source was up."""

log = get_logger(__name__)


class Bootstrap:
    """Fills the copies of this node that may not vote yet."""

    def __init__(
        self,
        voting_copies: VotingCopies,
        anti_entropy: AntiEntropy,
        receiver: TransferReceiver,
        proposals: ProposalCopies,
    ) -> None:
        """``receiver`` knows which copies an ownership transfer has already filled."""
        self._voting_copies = voting_copies
        self._anti_entropy = anti_entropy
        self._view = anti_entropy.view
        self._receiver = receiver
        self._proposals = proposals
        self._work = Signal()

    def on_placement(self, before: Placement) -> None:
        """Start the copies that this node gains by a new placement, and drop those it loses."""
        view = self._view()
        after = view.placement
        pairs = zip(before.preference_lists, after.preference_lists, strict=True)
        for partition, (old, new) in enumerate(pairs):
            if old is new:
                continue
            was, now = old.primaries, new.primaries
            if view.me in now and view.me not in was:
                if self._inherits_vote(partition, was, after):
                    self._voting_copies.hold(partition, ())
                else:
                    self._begin(partition, (*was, *now))
            elif view.me not in now:
                self._voting_copies.drop(partition)
            elif must_catch_up(len(was), len(now)):
                self._wait_for(partition, (*was, *now, *self._voting_copies.sources(partition)))
            else:
                self._add_sources(partition, [node for node in now if node not in was])

    def _inherits_vote(self, partition: int, was: tuple[bytes, ...], after: Placement) -> bool:
        """Whether this node replaces a primary that has handed its copy over."""
        # A giver of release 0.3 or earlier also confirms the copy of an additional primary.
        is_same_count = len(was) == len(after.preference_list(partition).primaries)
        return is_same_count and self._receiver.is_confirmed(partition, after.digest(partition))

    def _add_sources(self, partition: int, gaining: list[bytes]) -> None:
        """Make the partition's new primaries sources as well, if this copy still has some.

        A source may have handed its copy over to them and cleaned up since: this node may have an
        old table, if it has lost its disk.
        """
        sources = self._voting_copies.sources(partition)
        if sources and gaining:
            self._voting_copies.hold(partition, (*sources, *gaining))
            self._work.set()

    def on_damage(self, partition: int) -> None:
        """A record of a copy is lost: fill it from the other primaries before it votes again."""
        voting_copies = self._voting_copies
        if voting_copies.is_held(partition) and not voting_copies.sources(partition):
            log.error("damaged record", partition=partition)
            self._begin(partition, self._view().preference_list(partition).primaries)

    def begin_again(self) -> None:
        """The data directory was rolled back: fill all copies from all other primaries."""
        for partition in self._voting_copies.held():
            primaries = self._view().preference_list(partition).primaries
            self._begin(partition, (*primaries, *self._voting_copies.sources(partition)))

    def begin_what_is_missing(self) -> None:
        """At the start: fill the partitions of this node for which no copy is recorded."""
        view = self._view()
        for partition in range(view.ring.partitions):
            primaries = view.preference_list(partition).primaries
            if view.me in primaries and not self._voting_copies.is_held(partition):
                self._begin(partition, primaries)

    def _begin(self, partition: int, holders: tuple[bytes, ...]) -> None:
        self._wait_for(partition, holders)
        self._anti_entropy.tree_builder.trees.mark_dirty(partition)

    def _wait_for(self, partition: int, holders: tuple[bytes, ...]) -> None:
        """Let the copy vote only after an exchange with each of ``holders``."""
        view = self._view()
        others = [node for node in holders if node != view.me and not view.members.is_removed(node)]
        self._voting_copies.hold(partition, others)
        self._work.set()

    def notify(self) -> None:
        """Look for work again: a copy may have got new sources, or a source may be reachable."""
        self._work.set()

    def is_bootstrapping(self, partition: int) -> bool:
        """Whether this node's copy of ``partition`` has a source that is up."""
        view = self._view()
        return any(view.is_up(source) for source in self._voting_copies.sources(partition))

    async def run(self) -> None:
        """Fill copies from the sources that are up, and wait for more to do, until cancelled."""
        while True:
            await self._drop_removed_sources()
            for source in self._reachable_sources():
                try:
                    await self._fill_from(source)
                except DynamoError as error:
                    name = self._view().name_of(source)
                    log.debug("copies not filled", source=name, reason=error.message)
            if self._reachable_sources():
                await trio.sleep(RETRY_S)
            else:
                await self._work.wait()

    async def _drop_removed_sources(self) -> None:
        """Go without the sources that were removed from the cluster."""
        view = self._view()
        for partition in self._voting_copies.incomplete():
            for source in self._voting_copies.sources(partition):
                if view.members.is_removed(source):
                    log.info("source removed", partition=partition, source=source.hex())
                    await self._done(source, {partition: self._voting_copies.sources(partition)})

    def _reachable_sources(self) -> list[bytes]:
        view = self._view()
        sources = {
            source
            for partition in self._voting_copies.incomplete()
            for source in self._voting_copies.sources(partition)
        }
        return sorted(source for source in sources if view.is_up(source))

    async def _fill_from(self, source: bytes) -> None:
        """Exchange with ``source`` all partitions of which it is a source."""
        wanted = {
            partition: sources
            for partition in self._voting_copies.incomplete()
            if source in (sources := self._voting_copies.sources(partition))
        }
        taken = await self._proposals.take_over(source, wanted.keys())
        wanted = {partition: wanted[partition] for partition in taken}
        roots = await self._anti_entropy.compare_roots(source, list(wanted))
        await self._done(source, {p: wanted[p] for p in roots.equal})

        async def fill(partition: int) -> None:
            try:
                await self._anti_entropy.exchange(partition, source)
                await self._done(source, {partition: wanted[partition]})
            except DynamoError as error:
                log.debug("not exchanged", partition=partition, reason=error.message)

        await for_each([p for p in wanted if p not in roots.equal], fill, at_once=FILLS_MAX)

    async def _done(self, source: bytes, exchanged: dict[int, tuple[bytes, ...]]) -> None:
        """Record that these partitions were exchanged with ``source``. Raises `StorageError`.

        ``exchanged`` has the sources that each copy had before. If a copy has got new ones since,
        the exchange does not count. What was received was submitted earlier, and a commit that
        fails takes both with it.
        """
        commits = Commits()
        for partition, sources in exchanged.items():
            if self._voting_copies.sources(partition) is sources:
                self._voting_copies.done(partition, source, commits.add())
        await commits.wait()
