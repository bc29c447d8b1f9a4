"""Counts the sponsors of many partitions at once. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from dynamo_py.replica.roster.masks import Mask, decode_mask
from dynamo_py.replica.roster.roster import Roster
from dynamo_py.wire.peer.roster import RosterShared

SPONSORS = 3
"""Number of running, admitted nodes that have to answer. The proof needs one to keep its disk."""
STARTING_SPONSORS = 5
"""Replaces `SPONSORS` among starting nodes, because a whole zone may have been rolled back."""
LISTED_SUBSTITUTES = 7
"""Number of listed nodes that have to answer if too few sponsors are running."""
ZONES_MIN = 3
"""Minimum number of zones at which a starting node does not wait for one silent zone."""


def covered(masks: Iterable[Mask], times: int) -> Mask:
    """Return the partitions that are in at least ``times`` of the masks."""
    levels = [0] * times
    for mask in masks:
        _add(levels, mask)
    return levels[-1]


def _add(levels: list[Mask], mask: Mask) -> None:
    """Count ``mask``. ``levels[i]`` has the partitions that were counted more than i times."""
    for at, level in enumerate(levels):
        levels[at], mask = level | mask, level & mask


class SponsorTally:
    """The replies to one question about ``partitions``, in a region of ``members`` nodes."""

    def __init__(self, roster: Roster, partitions: Mask, members: int) -> None:
        self._roster = roster
        self.partitions = partitions
        self._half = max(1, members // 2)
        self._needed = min(SPONSORS, self._half)
        self.asked: set[bytes] = set()
        self.replies: dict[bytes, RosterShared] = {}

    def _admitted(self, *, counts_starting: bool = False) -> list[Mask]:
        counted = (r for r in self.replies.values() if counts_starting or not r.is_starting)
        return [decode_mask(reply.admitted) & self.partitions for reply in counted]

    def choose(self, candidates: Iterable[bytes]) -> list[bytes]:
        """Return the first candidates that would complete the tally if they were admitted."""
        admitted = self._admitted()
        lacking = self.partitions & ~covered(admitted, self._needed)
        # Ask more nodes after each useless reply, so that the number of rounds stays small.
        levels = [0] * (self._needed + len(self.asked) - sum(map(bool, admitted)))
        for mask in filter(None, admitted):
            _add(levels, mask)
        chosen = []
        for node in candidates:
            if node not in self.asked and (listed := self._roster.partitions_of(node) & lacking):
                chosen.append(node)
                _add(levels, listed)
                lacking &= ~levels[-1]
        return chosen

    def silent(self, others: Iterable[bytes], partitions: Mask) -> list[bytes]:
        """Return the nodes that list one of ``partitions``, and have not answered."""
        listed = self._roster.partitions_of
        return [node for node in others if node not in self.replies and listed(node) & partitions]

    def _exhausted(self, others: Iterable[bytes]) -> Mask:
        """Return the partitions whose listed nodes have all answered."""
        silent = self.silent(others, self.partitions)
        return self.partitions & ~covered(map(self._roster.partitions_of, silent), 1)

    @property
    def confirmed(self) -> Mask:
        """The partitions for which enough running, admitted nodes have answered."""
        return covered(self._admitted(), self._needed)

    @property
    def with_majority(self) -> Mask:
        """The partitions for which most of a neighbourhood has answered, admitted or not."""
        listed = map(self._roster.partitions_of, self.replies)
        return covered(listed, min(LISTED_SUBSTITUTES, self._half))

    def sponsored(self, others: set[bytes]) -> Mask:
        """Return the partitions that this node may enter. ``others`` are all other members."""
        if others <= self.replies.keys():
            return self.partitions
        return self._vouched_for(others)

    def _vouched_for(self, others: set[bytes]) -> Mask:
        """Like `confirmed`, but listed nodes may substitute for all but one admitted node."""
        stored = covered(map(self._roster.partitions_of, self.replies), LISTED_SUBSTITUTES)
        return self.confirmed | ((stored | self._exhausted(others)) & covered(self._admitted(), 1))

    def orphaned(self, others: set[bytes]) -> Mask:
        """Return the partitions to which no node is admitted."""
        return self._exhausted(others) & ~covered(self._admitted(counts_starting=True), 1)

    @property
    def cleared(self) -> Mask:
        """The `confirmed` partitions with a sponsor that another region has checked."""
        cleared = (reply for reply in self.replies.values() if reply.is_cleared)
        return self.confirmed & covered((decode_mask(reply.admitted) for reply in cleared), 1)

    def _exhausted_but_for_a_zone(self, zones: Mapping[bytes, str]) -> Mask:
        """Return the partitions whose silent listed nodes are all in one of several zones."""
        silent = dict.fromkeys(zones.values(), 0)
        for node in self.silent(zones, self.partitions):
            silent[zones[node]] |= self._roster.partitions_of(node)
        return self.partitions & ~covered(silent.values(), 2) if len(silent) >= ZONES_MIN else 0

    def informed(
        self, zones: Mapping[bytes, str], keepers: Collection[bytes] = (), *, trusts_starting: bool
    ) -> Mask:
        """Return the partitions of whose collections the replies must know.

        ``zones`` has the zone of each other member. ``keepers`` remember this node's progress,
        which every collection raises. They may lack its last seconds, so they substitute for all
        starting sponsors but one.
        """
        others, by_starting = set(zones), 0
        if trusts_starting:
            masks = {node: decode_mask(reply.admitted) for node, reply in self.replies.items()}
            with_keepers = masks | dict.fromkeys(keepers, self.partitions)
            enough = covered(with_keepers.values(), min(STARTING_SPONSORS, self._half))
            enough |= self._exhausted_but_for_a_zone(zones)
            by_starting = enough & covered(masks.values(), 1)
        return self._vouched_for(others) | by_starting | self._exhausted(others)
