"""Asks the nodes that would know if this node's directory is older than a purge.

Only the participants of a purge store its watermarks, and they pass them on to the nodes that they
sponsor. So a starting node polls the sponsors of its partitions. `tally` evaluates the answers, and
rollback detection (`dynamo_py.background.recovery`) acts on the result.

A *sponsor* of a partition is a node that is admitted to it, which means that it may store its
records. A node's *listing* names the partitions of which it may have records. A node's *progress*
counts its store's commits. Its *watermark* is its progress at the last purge in which it took part,
and other nodes store it. A *forgotten withdrawal* is one that the other nodes know of and this
directory does not, which shows that the directory is an old copy.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from dynamo_py.background.purging.neighbourhoods import tally
from dynamo_py.background.purging.neighbourhoods.polls import SponsorPoll, SponsorPolls
from dynamo_py.background.recovery.sponsors import SponsorsAnswer
from dynamo_py.cluster.view import ClusterView
from dynamo_py.ring import NEIGHBOURS_MIN
from dynamo_py.storage.replica.roster.masks import Mask
from dynamo_py.storage.replica.roster.stored import StoredRoster

_FIRST_PARTITION: Mask = 1


class RosterSponsors:
    """Implements rollback detection's `Sponsors` with the roster."""

    def __init__(
        self,
        stored: StoredRoster,
        polls: SponsorPolls,
        view: Callable[[], ClusterView],
        near: Callable[[], Mask],
        *,
        is_blank: bool,
        opened: int,
    ) -> None:
        """``is_blank`` means that the directory has no records, and is admitted nowhere.

        ``opened`` is the progress of its store at the start. ``near`` returns the partitions whose
        neighbour this node is, or is about to become.
        """
        self._stored = stored
        self._polls = polls
        self._view = view
        self._near = near
        self._opened = opened
        self._is_empty = is_blank
        self._had_listing = stored.has_listing
        self._handled_at = 0
        """The forgotten withdrawal that the check has dealt with. Later checks must ignore it."""
        # Even a blank node asks about one partition, to learn whether it once had a listing.
        self._at_start = _FIRST_PARTITION if is_blank or not stored.listed else stored.listed

    @property
    def are_needed(self) -> bool:
        """See `Sponsors.are_needed`."""
        return self._stored.gate.is_active

    async def ask(
        self, region: str, recorded: int = 0, partners: Collection[bytes] = ()
    ) -> SponsorsAnswer:
        """Ask the live sponsors in ``region`` once about this node. See `Sponsors.ask`."""
        poll = await self._poll(region, self._partitions)
        view = self._view()
        members = view.nodes_in(region)
        return tally.for_starting(
            self._polls.facts(poll, members),
            self._directory(recorded, partners),
            is_own_region=region == view.region,
            is_large_region=len(members) > NEIGHBOURS_MIN,
        )

    async def have_passed_remote_check(self) -> bool:
        """See `Sponsors.have_passed_remote_check`."""
        if not self.are_needed or len(self._view().local_nodes) <= NEIGHBOURS_MIN:
            return False
        poll = await self._poll(self._view().region, lambda: self._partitions() | self._near())
        return tally.for_other_regions(self._polls.facts(poll, self._view().local_nodes))

    def _partitions(self) -> Mask:
        """Return the partitions of which the directory may have records."""
        return self._at_start | (self._stored.listed if self._stored.has_listing else 0)

    async def _poll(self, region: str, partitions: Callable[[], Mask]) -> SponsorPoll:
        """Ask the sponsors, and repeat that if this node has gained partitions meanwhile."""
        while True:
            members = self._view().nodes_in(region)
            poll = SponsorPoll(partitions(), region)
            await self._polls.ask_listed(poll, members)
            # The poll is complete if it has covered all current partitions.
            if not partitions() & ~poll.partitions:
                return poll

    def _directory(self, recorded: int, partners: Collection[bytes]) -> tally.DirectoryFacts:
        """Return this node's knowledge of its own directory, for `tally.for_starting`."""
        forgotten_at = self._stored.forgotten_at
        return tally.DirectoryFacts(
            opened=self._opened,
            is_empty=self._is_empty,
            had_listing=self._had_listing,
            has_listing=self._stored.has_listing,
            forgotten_at=forgotten_at if forgotten_at > self._handled_at else 0,
            recorded=recorded,
            partners=partners,
        )

    async def end_check(self) -> None:
        """Treat any forgotten withdrawal that the check has not acted on as a missed rollback."""
        self._handled_at = self._stored.forgotten_at
        if not self._is_empty:
            await self._stored.keep_data(self._opened)

    async def on_rollback(self, *, discards: bool) -> None:
        """See `Sponsors.on_rollback`."""
        self._is_empty |= discards
        if self.are_needed:
            await self._stored.forfeit()
