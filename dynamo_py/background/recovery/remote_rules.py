"""Makes the decisions of `remote_check`. No I/O, and no state.

the other regions            this node's directory                 outcome
too few have answered        any                                   NO_ANSWER
have a higher watermark      had records at the start              TOO_OLD
have answered                may have copied an unchecked node     UNCHECKED_PEERS
have answered                any other                             PASSED

A node's *progress* counts its store's commits. Its *watermark* is its progress at the last purge in
which it took part, and other nodes store it. In a large region, the *sponsors* are the nodes that
know of the purges in this node's partitions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Set
from enum import Enum, auto
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from dynamo_py.background.recovery.sponsors import SponsorsAnswer
from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.wire.peer.tombstones import Watermark


class UncheckedDirectory(msgspec.Struct, frozen=True, array_like=True):
    """The directory as it was at the first start that no other region has checked. It is stored."""

    progress: int | None
    """None if the store was empty, so that any watermark is acceptable."""
    regions: frozenset[str]
    """The other regions that it listed. They have taken part in all later purges."""
    unchecked_peers: frozenset[bytes] = frozenset()
    """The unchecked nodes of this region from which an empty store may have copied records."""


class RegionAnswer(NamedTuple):
    """The knowledge of one other region about this node."""

    watermark: int
    is_complete: bool
    """Whether enough of the region's nodes have answered to include a witness of each purge."""


class CheckResult(Enum):
    """The result of one attempt. The node tries again unless it is `TOO_OLD` or `PASSED`."""

    NO_ANSWER = auto()
    TOO_OLD = auto()
    UNCHECKED_PEERS = auto()
    PASSED = auto()


def as_empty(
    directory: UncheckedDirectory, local_peers: Iterable[bytes], *, has_other_regions: bool
) -> UncheckedDirectory:
    """Return the state of a directory without old records, which is about to copy its peers."""
    peers = frozenset(local_peers if has_other_regions else ())
    return replace(directory, progress=None, unchecked_peers=peers)


def unchecked_peers(
    before: Set[bytes], *, members: Collection[bytes], passed: Set[bytes], pending: Set[bytes]
) -> frozenset[bytes]:
    """Return the peers to wait for, after some have said that their check has passed or is pending.

    A silent peer keeps its state until it is no longer one of the region's ``members``.
    """
    still_members = frozenset(node for node in before if node in members)
    return still_members.difference(passed).union(pending)


def answer_of_sponsors(
    sponsors: SponsorsAnswer, *, members: FailureUnits[bytes], up: Collection[bytes]
) -> RegionAnswer | None:
    """Return a region's answer, or None if its sponsors leave it to all of its ``members``."""
    # Asking all members helps only if the sponsors have not settled the question, and none that is
    # needed is silent.
    if not (sponsors.is_conclusive or sponsors.awaited):
        return None
    return RegionAnswer(sponsors.watermark, sponsors.is_conclusive and members.is_majority(up))


def answer_of_members(
    sponsors: SponsorsAnswer,
    replies: Mapping[bytes, Watermark],
    *,
    members: FailureUnits[bytes],
    has_neighbourhoods: bool,
) -> RegionAnswer:
    """Return a region's answer. ``has_neighbourhoods`` is this node's knowledge of the cluster."""
    # With neighbourhoods, a majority may have missed a purge. A directory from before the switch
    # has not asked the sponsors, so it must learn of the switch before these replies count.
    watermarks = {
        node: reply.sequence
        for node, reply in replies.items()
        if has_neighbourhoods or not reply.has_neighbourhoods
    }
    is_complete = members.is_majority(watermarks)
    return RegionAnswer(max([sponsors.watermark, *watermarks.values()]), is_complete)


def highest_watermark(
    directory: UncheckedDirectory, answers: Mapping[str, RegionAnswer]
) -> int | None:
    """Return the highest watermark, or None if the answers may have missed a purge.

    ``answers`` has an entry for each other region.
    """
    complete = {region for region, answer in answers.items() if answer.is_complete}
    # A region that is newer than the directory may also be newer than the last purge.
    if complete & directory.regions or complete == answers.keys():
        return max((answer.watermark for answer in answers.values()), default=0)
    return None


def outcome(directory: UncheckedDirectory, watermark: int | None) -> CheckResult:
    """Judge the directory by the result of `highest_watermark`."""
    if watermark is None:
        return CheckResult.NO_ANSWER
    if directory.progress is not None and watermark > directory.progress:
        return CheckResult.TOO_OLD
    if directory.unchecked_peers:
        return CheckResult.UNCHECKED_PEERS
    return CheckResult.PASSED
