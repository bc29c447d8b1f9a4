"""Makes the decisions of rollback detection. No I/O, and no state.

Each function takes the `StartFacts` at one moment. `rollback_inquiry` calls the functions of the
first three sections while it asks the other nodes, and `rollback_detection` acts on the
`StartVerdict`:

    highest number that the other nodes have recorded    verdict
    not above the directory's progress                   the directory is current
    a progress report above it                           rolled back: all replicas bootstrap
    a watermark above it                                 too old: the node discards its data too

docs/design/recovery.md explains why these answers are enough.

A node's *progress* counts its store's commits. Its *watermark* is its progress at the last purge in
which it took part, and other nodes store it. The *sponsors* are the nodes that know of the purges
in this node's partitions. In a reply, ``filling`` lists the replicas that are bootstrapping.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Set
from typing import NamedTuple

from dynamo_py.background.recovery.sources import overlap_every_majority
from dynamo_py.background.recovery.sponsors import SponsorsAnswer
from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import AskProgress, GetTable, Progress
from dynamo_py.wire.peer.tombstones import AskWatermark


class StartFacts(NamedTuple):
    """A starting node's knowledge of its directory, its cluster, and the answers so far."""

    me: bytes
    opened: int
    """The progress of this node's store when it was opened."""
    had_replicas: bool
    """Whether the directory listed any replica. A new or wiped directory lists none."""
    is_primary: bool
    """Whether the ownership table makes this node a primary of any partition."""
    joined_with_roster: bool
    """Whether the cluster already used neighbourhoods when this node joined."""

    members: Collection[bytes]
    """The members of this node's region, including this node."""
    units: FailureUnits[bytes]
    """The same members, grouped by machine."""
    up: Set[bytes]
    """The members of all regions that gossip does not report as down."""
    has_other_regions: bool
    has_neighbourhoods: bool

    answered: Set[tuple[bytes, type[Message]]]
    """The requests that have been answered, as pairs of a member and a request type."""
    unconnected: Set[bytes]
    """The members that had no connection to this node when they were last asked."""
    reports: Mapping[bytes, Progress]
    """The members' replies to `AskProgress`."""
    progress: int
    """The highest progress of this node that a member or a sponsor has recorded."""
    watermark: int
    """The highest watermark of this node that a member, a sponsor or a region has recorded."""


class StartVerdict(NamedTuple):
    """The result of comparing the directory with the other nodes' records."""

    recorded: int
    """The highest progress or watermark that any node has recorded for this node."""
    is_rolled_back: bool
    """Whether all replicas must bootstrap again."""
    is_too_old: bool
    """Whether the directory predates a purge, so that the node must also discard its data."""
    may_need_refill: bool
    """Whether the loss of this node's data may have cost its region some acknowledged writes."""
    has_lost_records: bool
    """Whether the node must tell the nodes that bootstrap from it that it may have lost records."""


def needs_check(*, member_count: int, opened: int, watermark: int, is_unconfirmed: bool) -> bool:
    """Return whether a starting node must rule out a rollback before it serves requests.

    ``watermark`` is the node's own, from its directory. ``is_unconfirmed`` means that the last
    start did not finish its check, which matters even if the other members are gone by now.
    """
    # A salvaged store counts from zero again. Later members would inherit its old watermark, and
    # take the store for too old, unless the check raises its progress above that.
    has_lost_count = watermark > opened
    return member_count > 1 or is_unconfirmed or has_lost_count


# --- whom to ask, and what ------------------------------------------------------------------------


def needs_all_watermarks(facts: StartFacts) -> bool:
    """Return whether this node must copy all watermarks from a majority of the members.

    The other nodes receive them from their sponsors, and may skip asking all members.
    """
    if not facts.has_neighbourhoods:
        return True
    # A member from before the switch to neighbourhoods has started with an empty directory.
    return not facts.had_replicas and not facts.joined_with_roster


def open_requests(facts: StartFacts, node: bytes) -> list[Message]:
    """Return the requests that the member ``node`` has yet to answer."""
    requests: list[Message] = [
        AskWatermark(facts.me, needs_all_watermarks(facts)),
        AskProgress(facts.me),
    ]
    if _needs_tables(facts):
        requests.append(GetTable())
    return [each for each in requests if (node, type(each)) not in facts.answered]


def _needs_tables(facts: StartFacts) -> bool:
    """Return whether the node must know its present partitions, to discard or to refill them."""
    may_refill = facts.has_other_regions and facts.progress > facts.opened
    return is_too_old(facts) or may_refill


def members_to_ask(facts: StartFacts, request_counts: Mapping[bytes, int]) -> list[bytes]:
    """Return the other members that are up, starting with those that were sent the fewest requests.

    Silent members thus go last, and cannot use up the limit on unanswered requests.
    """
    others_up = [node for node in _other_members(facts) if node in facts.up]
    return sorted(others_up, key=lambda node: request_counts.get(node, 0))


def should_ask_regions(facts: StartFacts) -> bool:
    """Return whether only another region may know that this directory is too old."""
    # An empty directory has nothing that could be too old.
    if not facts.had_replicas:
        return False
    # If all members that have answered are bootstrapping, they may have lost their watermarks with
    # their disks, and are about to copy this node. The nodes of its own machine are as old as it.
    reports = _reports_of(facts, facts.units.apart_from(facts.me, facts.members))
    if reports and all(report.filling for report in reports):
        return True
    # The directory was rolled back, but does not seem too old. A purge that failed midway may have
    # stored its watermarks only in another region.
    return facts.progress > facts.opened and not is_too_old(facts)


def _other_members(facts: StartFacts) -> list[bytes]:
    return [node for node in facts.members if node != facts.me]


# --- whether enough members have answered ---------------------------------------------------------


def has_answered(facts: StartFacts, node: bytes) -> bool:
    """Return whether the member ``node`` has answered all requests."""
    return not open_requests(facts, node)


def is_majority_up(facts: StartFacts) -> bool:
    """Return whether a majority of this node's region is up."""
    return facts.units.is_majority(facts.up)


def has_majority_answered(facts: StartFacts) -> bool:
    """Return whether the members that have answered form a majority together with this node."""
    answered = [node for node in _other_members(facts) if has_answered(facts, node)]
    return facts.units.is_majority([facts.me, *answered])


def expected_to_answer(facts: StartFacts, nodes: Iterable[bytes]) -> set[bytes]:
    """Return those of ``nodes`` that have requests left to answer, unless they are unconnected."""
    return {node for node in nodes if not (has_answered(facts, node) or node in facts.unconnected)}


def should_wait_for_minority(facts: StartFacts) -> bool:
    """Return whether more answers are worth a short wait, after a majority has answered.

    During a network split, this node's last report may have reached only a minority.
    """
    others = _other_members(facts)
    if expected_to_answer(facts, facts.up & set(others)):
        return True
    if all(has_answered(facts, node) for node in others):
        return False
    reports = _reports_of(facts, others)
    if not facts.had_replicas:
        # There is no data to check. But nodes that join together can form a majority that has no
        # watermarks to pass on.
        is_joining = facts.progress == 0 and needs_all_watermarks(facts)
        return is_joining and all(report.is_starting for report in reports)
    # Wiped or restored nodes can form a majority before gossip shows a healthy member as up.
    return all(report.is_starting or report.filling for report in reports)


def _reports_of(facts: StartFacts, nodes: Iterable[bytes]) -> list[Progress]:
    return [facts.reports[node] for node in sorted(nodes) if node in facts.reports]


# --- whether enough sponsors and gossip partners have answered ------------------------------------


def is_new_node(facts: StartFacts) -> bool:
    """Return whether this node neither had nor should have replicas, and so has sent no reports."""
    return not facts.had_replicas and not facts.is_primary


def are_sponsors_enough(facts: StartFacts, sponsors: SponsorsAnswer) -> bool:
    """Return whether this node may start on the answer of its sponsors alone."""
    is_unknown = facts.progress == 0 and facts.watermark == 0
    return sponsors.is_conclusive and is_new_node(facts) and is_unknown


def other_receivers(
    facts: StartFacts, partners: Collection[bytes], regular_partners: Set[bytes]
) -> set[bytes] | None:
    """Return the members that may have a later report than this node's gossip ``partners``.

    These are the members that a partner has seen fail since its last report from this node. Return
    None if the partners' answers cannot tell, so that all members must be asked.
    """
    reports = _reports_of(facts, partners)
    running_count = sum(not report.is_starting for report in reports)
    if running_count < majority(len(partners)) or _are_all_silent(facts, regular_partners):
        return None
    # `absentees` is None if the partner has received no report since its own start.
    lists = [set(report.absentees) for report in reports if report.absentees is not None]
    if not lists:
        return None
    return min(lists, key=len) - {facts.me}  # Each list is complete, so the shortest is enough.


def are_sponsors_and_partners_enough(
    facts: StartFacts, sponsors: SponsorsAnswer, *, has_asked_receivers: bool
) -> bool:
    """Return whether this node may start without asking all members.

    ``has_asked_receivers`` says that `other_receivers` has not returned None, and that this node
    has asked the members that it returned.
    """
    is_current = max(facts.progress, facts.watermark) <= facts.opened
    has_lost_disk = facts.is_primary and not facts.had_replicas
    return has_asked_receivers and sponsors.is_conclusive and is_current and not has_lost_disk


def partners_with_report(facts: StartFacts, regular_partners: Set[bytes]) -> list[bytes]:
    """Return the regular partners that remember some progress of this node."""
    answered = sorted(regular_partners & facts.reports.keys())
    return [node for node in answered if facts.reports[node].sequence > 0]


def awaited_partners(facts: StartFacts, regular_partners: Set[bytes]) -> Set[bytes]:
    """Return the regular partners if none has answered, because they may have the only reports.

    If they are all on one machine, the other primaries have received the reports too.
    """
    if facts.units.is_single_failure(regular_partners):
        return frozenset()
    return regular_partners if _are_all_silent(facts, regular_partners) else frozenset()


def _are_all_silent(facts: StartFacts, nodes: Set[bytes]) -> bool:
    """Return whether this node has sent reports to ``nodes``, and none of them has answered."""
    return bool(facts.had_replicas and nodes) and not _reports_of(facts, nodes)


def can_regions_replace(sponsors: SponsorsAnswer) -> bool:
    """Return whether sponsors are missing, and an answer from another region would replace them."""
    return bool(sponsors.awaited) and sponsors.has_majorities


def awaited_sponsors(sponsors: SponsorsAnswer, *, have_regions_answered: bool) -> Set[bytes]:
    """Return the silent sponsors without which this node must not start."""
    if can_regions_replace(sponsors) and have_regions_answered:
        return frozenset()
    return frozenset(sponsors.awaited)


# --- the verdict ----------------------------------------------------------------------------------


def is_too_old(facts: StartFacts) -> bool:
    """Return whether the directory predates the last purge in which this node took part."""
    return facts.watermark > facts.opened


def verdict(facts: StartFacts, *, is_region_open: bool, holds_replicas: bool) -> StartVerdict:
    """Judge the directory. ``holds_replicas`` says whether the node has any replicas by now."""
    recorded = max(facts.progress, facts.watermark)
    is_rolled_back = recorded > facts.opened
    # An empty node may have been wiped although no member remembers it. The nodes of a region that
    # is not open yet are different: they all start empty, and are filled without a refill.
    may_be_wiped = not facts.had_replicas and is_region_open
    may_be_wiped_source = may_be_wiped and facts.has_other_regions and holds_replicas
    return StartVerdict(
        recorded=recorded,
        is_rolled_back=is_rolled_back,
        is_too_old=is_too_old(facts),
        may_need_refill=is_rolled_back or may_be_wiped,
        has_lost_records=is_rolled_back or may_be_wiped_source,
    )


def is_unwitnessed(facts: StartFacts, elsewhere: Set[bytes]) -> bool:
    """Return whether the members on other machines are all silent, and no sister can vouch.

    The larger of two machines has a majority on its own, but its nodes are rolled back together.
    """
    # A sister that serves replicas has this node's reports, or has warned at its own start.
    has_witness = any(
        report.in_sync and not (report.is_starting or report.filling)
        for report in facts.reports.values()
    )
    return _are_all_silent(facts, elsewhere) and not has_witness


def is_same_finding(earlier: StartVerdict, later: StartVerdict) -> bool:
    """Return whether two verdicts agree that the directory is current, rolled back or too old."""
    return earlier.is_rolled_back == later.is_rolled_back and earlier.is_too_old == later.is_too_old


def may_have_lost_majority(
    facts: StartFacts, partition: int, primaries: Iterable[bytes], replica_count: int
) -> bool:
    """Return whether the primaries that are in sync may all have missed an acknowledged write.

    A silent primary counts as lost, because it may return empty.
    """
    reports = _reports_of(facts, (node for node in primaries if node in facts.members))
    in_sync_count = sum(partition in report.in_sync for report in reports)
    return not overlap_every_majority(in_sync_count, replica_count)


def progress_floor(judged: StartVerdict, own_watermark: int) -> int:
    """Return the number above which the progress must continue, so that none is used twice."""
    return max(own_watermark, judged.recorded if judged.is_rolled_back else 0)
