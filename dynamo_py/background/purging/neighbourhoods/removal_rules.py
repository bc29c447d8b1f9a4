"""Decides when the listing of a removed node may be cleared (N7). No I/O, and no state.

    function    question
    to_settle   Which removals does this node have to settle?
    to_ask      Which members should it ask now?
    confirms    Does an answer count?
    to_clear    Which listings may it clear?
    blocking    Which removals make purges ask every member?
    awaited     Which dead members hold these removals up?

docs/design/neighbourhoods.md gives the reasons, under "Removed members".

A node's *listing* names the partitions of which it may have records. To *settle* a removal is to
get it confirmed by all members, and then to *clear* the removed node's listing by making it empty.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple


class RemovalAnswer(NamedTuple):
    """The answer of a member that has stored some removals, and has sent its roster."""

    is_starting: bool
    """Whether the member has yet to rule out that its directory was rolled back."""
    its_members: int
    """The digest of the member's list of members."""
    own_members: int
    """The digest of this node's list when the answer arrived."""


class RemovalFacts(NamedTuple):
    """This node's knowledge of the members and the removed nodes at one moment."""

    me: bytes
    members: Set[bytes]
    up: Set[bytes]
    uncleared: Sequence[bytes]
    """The removed nodes whose listings have not been cleared, even if those listings are empty."""
    unsettled: Set[bytes]
    """The removed nodes that have no empty listing."""
    listed: Set[bytes]
    """The nodes that have a listing, or count as listed because they are old members."""
    confirmed_by: Mapping[bytes, Set[bytes]]
    """For each removal that this node is settling, the other members whose answers count."""


def to_settle(facts: RemovalFacts) -> Sequence[bytes]:
    """Return the removed nodes about which this node has to ask the members.

    Only the live member with the lowest id does that. A node that has withdrawn from everything
    before its removal needs no settling on its own. But it can enter again through another removed
    node, so it is included whenever another removal is settled.
    """
    is_lowest = facts.me == min({facts.me, *facts.up})
    return facts.uncleared if is_lowest and facts.unsettled else []


def to_ask(facts: RemovalFacts) -> list[bytes]:
    """Return the live members that have yet to confirm one of the removals."""
    asked: set[bytes] = set()
    for removed in facts.confirmed_by:
        asked |= facts.up & _unconfirmed(facts, removed)
    return sorted(asked)


def confirms(answer: RemovalAnswer) -> bool:
    """Return whether an answer counts.

    A starting member may have forgotten listings. A member with another list of members may know of
    a joiner whose only sponsors are the removed nodes.
    """
    return not answer.is_starting and answer.its_members == answer.own_members


def to_clear(facts: RemovalFacts) -> list[bytes]:
    """Return the removed nodes whose listings may be cleared together.

    Every member must have confirmed their removal. So must every other removed node, because it may
    have been sponsored and have sponsored others, unless it is cleared already or at the same time.
    """
    cleared = set(facts.confirmed_by)
    # Start with all removals, and drop each one that lacks a confirmation from a node outside the
    # set. Repeat that, because the others may now lack the dropped node's confirmation.
    while waiting := {removed for removed in cleared if _unconfirmed(facts, removed) - cleared}:
        cleared -= waiting
    return sorted(cleared)


def blocking(facts: RemovalFacts) -> Set[bytes]:
    """Return the removed nodes in whose partitions a purge needs every member."""
    return facts.unsettled & facts.listed


def awaited(facts: RemovalFacts) -> dict[bytes, set[bytes]]:
    """Return the dead members whose answer is missing, for each removal that blocks purges."""
    removals = facts.confirmed_by.keys() & blocking(facts)
    dead = facts.members - facts.up
    return {removed: _unconfirmed(facts, removed).intersection(dead) for removed in removals}


def _unconfirmed(facts: RemovalFacts, removed: bytes) -> set[bytes]:
    """Return the other members and uncleared nodes that have not confirmed a removal."""
    return {*facts.members, *facts.uncleared} - {facts.me, *facts.confirmed_by[removed]}
