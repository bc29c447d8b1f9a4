"""Decides whether enough sponsors have answered. No I/O, and no state.

A *sponsor* of a partition is a node that is admitted to it. Each function takes the `SponsorFacts`
of one poll, and answers one question:

    function             question
    next_to_ask          Which nodes should the poll ask next?
    for_entering         Which partitions may this node enter?
    for_starting         Do the answers rule out that this node's directory predates a purge?
    for_other_regions    Have other regions checked the nodes that an empty node would copy?

A set of partitions is a bit mask, so each rule is evaluated for all partitions at once. Every
threshold has to be met by machines as well as by nodes. docs/design/neighbourhoods.md gives the
reasons for the thresholds, under "Lost disks" and "Old data directories".

A node is *listed* for the partitions of which it may have records. A sponsor is *running* once it
has ruled out a rollback of its own directory, and *starting* until then. A *silent* node has not
answered. A node's *progress* counts its store's commits. Its *watermark* is its progress at the
last purge in which it took part, and other nodes store it.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping, Set
from typing import NamedTuple

from dynamo_py.background.recovery.sponsors import SponsorsAnswer
from dynamo_py.storage.replica.roster.masks import Mask

SPONSORS = 3
"""Number of running sponsors that have to answer. The proof needs one of them to keep its disk."""
STARTING_SPONSORS = 5
"""Replaces `SPONSORS` among starting nodes, because a whole zone may have been rolled back."""
LISTED_SUBSTITUTES = 7
"""Number of listed nodes that have to answer if too few sponsors are running."""
MACHINES_MIN = 2
"""Minimum number of machines that several sponsors must be on, however small their region is."""
ZONES_MIN = 3
"""Minimum number of zones or machines at which a starting node does not wait for a silent one."""
_ALL_PARTITIONS: Mask = -1


class SponsorAnswer(NamedTuple):
    """One node's answer to a poll. The node has stored this node's listing."""

    admitted: Mask
    """The partitions of which the node is a sponsor."""
    is_starting: bool
    """Whether the node has yet to rule out that its own directory was rolled back."""
    is_cleared: bool
    """Whether the other regions have checked the node for a rollback."""
    watermark: int
    """The watermark that the node has stored for this node, or 0."""
    progress: int
    """The progress that this node has last reported to the node, or 0."""


class SponsorFacts(NamedTuple):
    """The state of one poll."""

    partitions: Mask
    """The partitions that the poll is about."""
    region_size: int
    """The number of members in the region of the sponsors."""
    region_machines: int
    """The number of `FailureUnits` in that region."""
    machines: Mapping[bytes, Hashable]
    """The unit of failure of each member. A node without an entry is alone on its machine."""
    own_machine: Hashable
    others: Mapping[bytes, str]
    """The other members whose answers may be needed, each with its zone."""
    listings: Mapping[bytes, Mask]
    """The roster. In this module, a node without a listing counts as listed for all partitions."""
    asked: Set[bytes]
    answers: Mapping[bytes, SponsorAnswer]


class DirectoryFacts(NamedTuple):
    """The knowledge that a starting node has of its own data directory."""

    opened: int
    """The progress of the store when the node started."""
    is_empty: bool
    """Whether the directory was blank, or the node is discarding its data."""
    had_listing: bool
    """Whether the directory had a listing of this node."""
    has_listing: bool
    """Whether the roster has such a listing now. It may have come from another node."""
    forgotten_at: int
    """The progress at a withdrawal of which the directory knew nothing, or 0."""
    recorded: int
    """The highest progress of this node that any member has reported outside the poll."""
    partners: Collection[bytes]
    """The regular gossip partners that remember this node's progress."""


class EntryDecision(NamedTuple):
    """The result of `for_entering`."""

    sponsored: Mask
    """The partitions that this node may enter."""
    awaited: list[bytes]
    """The silent nodes that keep this node from entering the other partitions."""
    needs_every_member: bool
    """Whether a partition has no sponsor left, so that every member has to store the listing."""


# --- the decisions --------------------------------------------------------------------------------


def next_to_ask(facts: SponsorFacts, candidates: Iterable[bytes]) -> list[bytes]:
    """Return the first ``candidates`` that would complete the poll if they were all sponsors."""
    useful = [mask for mask in _running_sponsors(facts).values() if mask]
    # Ask more nodes after each useless answer, so that the number of round trips stays small.
    expected = _Counts(_capped(facts, SPONSORS) + len(facts.asked) - len(useful))
    for mask in useful:
        expected.add(mask)
    lacking = facts.partitions & ~_with_enough_sponsors(facts)
    chosen = []
    for node in candidates:
        listed = _listed_by(facts, node) & lacking
        if listed and node not in facts.asked:
            chosen.append(node)
            expected.add(listed)
            # Stop looking for the partitions that would now have enough answers.
            lacking &= ~expected.reached
    return chosen


def for_entering(facts: SponsorFacts) -> EntryDecision:
    """Decide which partitions this node may enter (N3)."""
    has_heard_all = facts.others.keys() <= facts.answers.keys()
    sponsored = facts.partitions if has_heard_all else _vouched_for(facts)
    # All nodes that list these partitions have answered, and none of them is a sponsor.
    without_sponsor = _with_all_listed(facts) & ~_at_least(1, _all_sponsors(facts))
    # Such a partition can only be entered with the answers of all members.
    lacking = _ALL_PARTITIONS if without_sponsor else facts.partitions & ~sponsored
    return EntryDecision(sponsored, _silent(facts, lacking), bool(without_sponsor))


def for_starting(
    facts: SponsorFacts, directory: DirectoryFacts, *, is_own_region: bool, is_large_region: bool
) -> SponsorsAnswer:
    """Report what the sponsors in one region know about this node's directory.

    ``is_large_region`` says that the region has more members than one neighbourhood.
    """
    answers = facts.answers.values()
    watermark = max([directory.forgotten_at, *(answer.watermark for answer in answers)])
    progress = max((answer.progress for answer in answers), default=0)

    # The partitions for which some answer must know of the last purge.
    known = _vouched_for(facts) | _with_all_listed(facts)
    # If this node was rolled back, the other starting nodes probably were too. That does not
    # matter if it has no data, or is going to discard its data anyway.
    was_rolled_back = directory.opened < max(progress, directory.recorded)
    # A watermark above the progress at the start would make the node discard its data.
    keeps_data = not directory.is_empty and watermark <= directory.opened
    if not (was_rolled_back and keeps_data):
        known |= _known_to_starting_sponsors(facts, directory.partners)
    unknown = facts.partitions & ~known

    # A wiped node has to ask all members of its own region for the progress to continue from.
    needs_no_history = directory.is_empty and not (is_own_region and directory.has_listing)
    may_skip_members = is_large_region and (directory.had_listing or needs_no_history)
    with_most_listed = _with_enough(facts, LISTED_SUBSTITUTES, _listed_answers(facts))
    return SponsorsAnswer(
        watermark=watermark,
        progress=progress,
        awaited=sorted(_silent(facts, unknown)),
        is_conclusive=may_skip_members and _with_enough_sponsors(facts) == facts.partitions,
        # True if each unknown partition has answers from enough listed nodes.
        has_majorities=not unknown & ~with_most_listed,
        answered=tuple(facts.answers),
    )


def for_other_regions(facts: SponsorFacts) -> bool:
    """Return whether each partition has enough sponsors, one of them checked by other regions."""
    sponsors = _all_sponsors(facts)
    cleared = {node: mask for node, mask in sponsors.items() if facts.answers[node].is_cleared}
    return (_with_enough_sponsors(facts) & _at_least(1, cleared)) == facts.partitions


# --- the partitions that meet each rule -----------------------------------------------------------


def _with_enough_sponsors(facts: SponsorFacts) -> Mask:
    """Return the partitions for which `SPONSORS` running sponsors have answered."""
    return _with_enough(facts, SPONSORS, _running_sponsors(facts))


def _vouched_for(facts: SponsorFacts) -> Mask:
    """Like `_with_enough_sponsors`, but listed nodes may substitute for all sponsors but one."""
    with_one_sponsor = _at_least(1, _running_sponsors(facts))
    with_many_listed = _at_least(LISTED_SUBSTITUTES, _by_machine(facts, _listed_answers(facts)))
    with_substitutes = with_one_sponsor & (with_many_listed | _with_all_listed(facts))
    return _with_enough_sponsors(facts) | with_substitutes


def _known_to_starting_sponsors(facts: SponsorFacts, partners: Collection[bytes]) -> Mask:
    """Return the partitions that have enough sponsors if starting nodes count too.

    ``partners`` remember this node's progress, which every purge raises. They may lack its last
    seconds, so they substitute for all sponsors but one.
    """
    sponsors = _all_sponsors(facts)
    with_partners = sponsors | dict.fromkeys(partners, facts.partitions)
    with_enough = _at_least(_capped(facts, STARTING_SPONSORS), with_partners)
    # If this node was rolled back, so were the other nodes of its machine.
    machines_needed = min(STARTING_SPONSORS, max(1, facts.region_machines // 2))
    with_enough &= _at_least(machines_needed, _on_other_machines(facts, with_partners))
    with_one_sponsor = _at_least(1, _on_other_machines(facts, sponsors))
    with_enough |= _with_all_listed_outside_one_zone(facts)
    return with_one_sponsor & (with_enough | _with_all_listed_outside_one_machine(facts))


def _with_all_listed(facts: SponsorFacts) -> Mask:
    """Return the partitions whose listed nodes have all answered."""
    silent = {node: _listed_by(facts, node) for node in _silent(facts, facts.partitions)}
    return facts.partitions & ~_at_least(1, silent)


def _with_all_listed_outside_one_zone(facts: SponsorFacts) -> Mask:
    """Return the partitions whose silent listed nodes are all in one of several zones."""
    silent_by_zone = dict.fromkeys(facts.others.values(), 0)
    if len(silent_by_zone) < ZONES_MIN:
        return 0
    for node in _silent(facts, facts.partitions):
        silent_by_zone[facts.others[node]] |= _listed_by(facts, node)
    # Leave out the partitions that have silent nodes in two or more zones.
    return facts.partitions & ~_at_least(2, silent_by_zone)


def _with_all_listed_outside_one_machine(facts: SponsorFacts) -> Mask:
    """Like `_with_all_listed_outside_one_zone`, if machines run several nodes."""
    if not ZONES_MIN <= facts.region_machines < facts.region_size:
        return 0
    silent = {node: _listed_by(facts, node) for node in _silent(facts, facts.partitions)}
    return facts.partitions & ~_at_least(2, _by_machine(facts, silent))


# --- the nodes that count, each with the partitions for which it counts ---------------------------


def _all_sponsors(facts: SponsorFacts) -> dict[bytes, Mask]:
    return {node: answer.admitted & facts.partitions for node, answer in facts.answers.items()}


def _running_sponsors(facts: SponsorFacts) -> dict[bytes, Mask]:
    sponsors = _all_sponsors(facts)
    return {node: mask for node, mask in sponsors.items() if not facts.answers[node].is_starting}


def _listed_answers(facts: SponsorFacts) -> dict[bytes, Mask]:
    return {node: _listed_by(facts, node) for node in facts.answers}


def _silent(facts: SponsorFacts, partitions: Mask) -> list[bytes]:
    """Return the members that list one of ``partitions``, and have not answered."""
    unanswered = (node for node in facts.others if node not in facts.answers)
    return [node for node in unanswered if _listed_by(facts, node) & partitions]


def _listed_by(facts: SponsorFacts, node: bytes) -> Mask:
    return facts.listings.get(node, _ALL_PARTITIONS)


# --- counting -------------------------------------------------------------------------------------


def _capped(facts: SponsorFacts, threshold: int) -> int:
    """Return ``threshold``, or half of the members of a region that is too small for it."""
    return min(threshold, max(1, facts.region_size // 2))


def _with_enough(facts: SponsorFacts, threshold: int, masks: Mapping[bytes, Mask]) -> Mask:
    """Return the partitions for which ``threshold`` nodes on different machines count.

    In a small region, half of the members on half of the machines are enough.
    """
    nodes_needed = _capped(facts, threshold)
    machines_needed = min(nodes_needed, max(MACHINES_MIN, facts.region_machines // 2))
    return _at_least(nodes_needed, masks) & _at_least(machines_needed, _by_machine(facts, masks))


def _by_machine(facts: SponsorFacts, masks: Mapping[bytes, Mask]) -> dict[Hashable, Mask]:
    """Return, for each machine, the partitions for which any of its nodes counts."""
    merged: dict[Hashable, Mask] = {}
    for node, mask in masks.items():
        machine = facts.machines.get(node, node)
        merged[machine] = merged.get(machine, 0) | mask
    return merged


def _on_other_machines(facts: SponsorFacts, masks: Mapping[bytes, Mask]) -> dict[Hashable, Mask]:
    merged = _by_machine(facts, masks)
    merged.pop(facts.own_machine, None)
    return merged


def _at_least[Counted: Hashable](threshold: int, masks: Mapping[Counted, Mask]) -> Mask:
    """Return the partitions for which at least ``threshold`` nodes, machines or zones count."""
    counts = _Counts(threshold)
    for mask in masks.values():
        counts.add(mask)
    return counts.reached


class _Counts:
    """One counter for each partition, which stops at a threshold."""

    def __init__(self, threshold: int) -> None:
        self._above: list[Mask] = [0] * threshold
        """Item i has the partitions whose count is above i."""

    def add(self, partitions: Mask) -> None:
        """Add one to the counts of ``partitions``."""
        carried = partitions
        for count, above in enumerate(self._above):
            self._above[count] = above | carried
            carried &= above

    @property
    def reached(self) -> Mask:
        """The partitions whose count has reached the threshold."""
        return self._above[-1]
