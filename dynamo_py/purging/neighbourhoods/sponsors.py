"""Asks the nodes that would know if this node's directory is older than a collection.

Only the participants of a collection store its watermarks, and pass them on to the nodes that they
sponsor. So a starting node asks the *sponsors* of its partitions, the nodes that are admitted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from dynamo_py.cluster.view import ClusterView
from dynamo_py.purging.neighbourhoods.sharing import RosterSharing
from dynamo_py.purging.neighbourhoods.tally import SponsorTally
from dynamo_py.recovery.testimony import Testimony
from dynamo_py.replica.roster.masks import Mask
from dynamo_py.replica.roster.stored import StoredRoster
from dynamo_py.ring import NEIGHBOURS_MIN


class RosterSponsors:
    """Implements `dynamo_py.recovery.testimony.Sponsors` with the roster."""

    def __init__(
        self,
        stored: StoredRoster,
        sharing: RosterSharing,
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
        self._opened, self._is_empty = opened, is_blank
        self._stored = stored
        self._sharing = sharing
        self._view, self._near = view, near
        self._had_listing = stored.has_listing
        self._handled_at = 0
        """The forgotten withdrawal that the check has dealt with. Later checks must ignore it."""
        # Even a blank node asks about one partition, to learn whether it once had a listing.
        self._at_start: Mask = 1 if is_blank else stored.listed or 1

    @property
    def are_needed(self) -> bool:
        """See `Sponsors.are_needed`."""
        return self._stored.gate.is_active

    def _partitions(self) -> Mask:
        return self._at_start | (self._stored.listed if self._stored.has_listing else 0)

    async def ask(
        self, region: str, recorded: int = 0, keepers: Collection[bytes] = ()
    ) -> Testimony:
        """See `Sponsors.ask`."""
        tally = await self._canvass(region, self._partitions)
        return self._testimony(tally, region, recorded, keepers)

    async def _canvass(self, region: str, partitions: Callable[[], Mask]) -> SponsorTally:
        """Ask the sponsors, and repeat that if this node has gained partitions meanwhile."""
        while True:
            nodes = self._view().nodes_in(region)
            tally = SponsorTally(self._stored.roster, partitions(), len(nodes))
            await self._sharing.canvass(tally, nodes)
            if not partitions() & ~tally.partitions:
                return tally

    def _testimony(
        self, tally: SponsorTally, region: str, recorded: int, keepers: Collection[bytes]
    ) -> Testimony:
        view, replies = self._view(), tally.replies.values()
        nodes = view.nodes_in(region)
        others = {node: seen.zone for node, seen in nodes.items() if node != view.me}
        watermarks = (at for reply in replies for node, at in reply.watermarks if node == view.me)
        forgotten_at = self._stored.forgotten_at
        watermark = max((forgotten_at if forgotten_at > self._handled_at else 0, *watermarks))
        progress = max((reply.progress for reply in replies), default=0)
        # If this node was rolled back, the other starting nodes probably were too.
        is_suspect = not self._is_empty and watermark <= self._opened < max(progress, recorded)
        informed = tally.informed(others, keepers, trusts_starting=not is_suspect)
        # A wiped node has to ask all members of its own region for the count to continue from.
        needs_no_history = self._is_empty and (
            region != view.region or not self._stored.has_listing
        )
        return Testimony(
            watermark,
            progress,
            sorted(tally.silent(others, tally.partitions & ~informed)),
            (self._had_listing or needs_no_history)
            and len(nodes) > NEIGHBOURS_MIN
            and tally.confirmed == tally.partitions,
            not tally.partitions & ~(informed | tally.with_majority),
            tuple(tally.replies),
        )

    async def are_cleared(self) -> bool:
        """See `Sponsors.are_cleared`."""
        if not self.are_needed or len(self._view().local_nodes) <= NEIGHBOURS_MIN:
            return False
        tally = await self._canvass(self._view().region, lambda: self._partitions() | self._near())
        return tally.cleared == tally.partitions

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
