"""Decides whether a new replica may get in sync without some of its sources. No I/O.

A *witness* is a node that has the partition's current placement, and has reported its history
(`dynamo_py.copying.history`). It acknowledges nothing under an earlier placement any more. The
witnesses have every write that a majority has acknowledged, if two conditions hold:

1. There is a *base*: a placement in which a majority of the primaries were witnesses in sync.
2. In each later placement that a witness mentions, a majority of the primaries are witnesses that
   still have all writes that they may have acknowledged under it.

Placements are ordered by their lists of table entries. All lists of a partition start at the same
token, and entries only grow, so each node passes through placements in that order.
docs/design/recovery.md has the argument.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from dynamo_py.coordinator.replicas.quorum import majority
from dynamo_py.wire.peer.transfers import PastPlacement, ReplicaHistory

Witnesses = Mapping[bytes, ReplicaHistory]


def mentioned(witnesses: Witnesses) -> set[PastPlacement]:
    """Return all placements that the witnesses remember."""
    return {past for each in witnesses.values() for past in (*each.counted, *each.seen)}


def relevant(witnesses: Witnesses) -> set[PastPlacement]:
    """Return the latest base and all later placements. Without a base, return all placements."""
    placements = mentioned(witnesses)
    bases = [past for past in placements if _has_majority(witnesses, past, _has_counted)]
    return {past for past in placements if not bases or past.entries >= max(bases).entries}


def have_every_write(witnesses: Witnesses) -> bool:
    """Return whether a replica that copies all these witnesses needs no other source."""
    placements = relevant(witnesses)
    has_base = any(_has_majority(witnesses, past, _has_counted) for past in placements)
    return has_base and all(_has_majority(witnesses, past, _has_kept) for past in placements)


def still_holds(earlier: ReplicaHistory, later: ReplicaHistory) -> bool:
    """Return whether a witness has lost and forgotten nothing between two of its reports."""
    return earlier.since == later.since and set(earlier.counted) <= set(later.counted)


def _has_majority(
    witnesses: Witnesses, past: PastPlacement, test: Callable[[ReplicaHistory, PastPlacement], bool]
) -> bool:
    passed = [node for node in past.primaries if node in witnesses and test(witnesses[node], past)]
    return len(passed) >= majority(len(past.primaries))


def _has_counted(history: ReplicaHistory, past: PastPlacement) -> bool:
    return past in history.counted


def _has_kept(history: ReplicaHistory, past: PastPlacement) -> bool:
    """Return whether a node still has the writes that it has acknowledged under ``past``, if any.

    If one entry of ``past`` was still unknown when the history began, the node cannot have had that
    placement earlier.
    """
    pairs = zip(past.entries, history.since, strict=False)
    return past in history.counted or any(entry > known for entry, known in pairs)
