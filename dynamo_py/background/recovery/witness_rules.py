"""Decides whether a new replica may get in sync without some of its sources. No I/O.

A *witness* is a node that has the partition's current placement, and has reported its history
(`dynamo_py.background.copying.history`). It acknowledges nothing under an earlier placement any
more. The witnesses have every write that a majority has acknowledged, if two conditions hold:

1. There is a *base*: a placement in which a majority of the primaries were witnesses in sync.
2. In each placement that a witness mentions and that may be later, a majority of the primaries are
   witnesses that still have all writes that they may have acknowledged under it.

Placements are ordered by the first table entry in which they differ. All lists of a partition start
at the same token, and entries only grow, so each node passes through placements in that order. The
first or last token of a zone or machine can make a list longer or shorter without changing an
entry. Either of two such placements may be the later one.
docs/design/recovery.md has the argument.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.transfers import PastPlacement, ReplicaHistory

Witnesses = Mapping[bytes, ReplicaHistory]


def mentioned(witnesses: Witnesses) -> set[PastPlacement]:
    """Return all placements that the witnesses remember."""
    return {past for each in witnesses.values() for past in (*each.counted, *each.seen)}


def relevant(witnesses: Witnesses) -> set[PastPlacement]:
    """Return the latest bases and the placements that may be later. Without a base, return all."""
    bases = _latest_bases(witnesses)
    return {past for base in bases for past in _from_base(witnesses, base)} or mentioned(witnesses)


def have_every_write(witnesses: Witnesses) -> bool:
    """Return whether a replica that copies all these witnesses needs no other source."""

    def is_enough(base: PastPlacement) -> bool:
        has_kept = partial(_has_kept, base)
        return all(_has_majority(witnesses, past, has_kept) for past in _from_base(witnesses, base))

    return any(map(is_enough, _latest_bases(witnesses)))


def passed_over(witnesses: Witnesses) -> set[bytes]:
    """Return the primaries of earlier placements that may not know the current placement."""
    return {node for past in mentioned(witnesses) for node in past.primaries} - witnesses.keys()


def still_holds(earlier: ReplicaHistory, later: ReplicaHistory) -> bool:
    """Return whether a witness has lost and forgotten nothing between two of its reports."""
    return earlier.since == later.since and set(earlier.counted) <= set(later.counted)


def _precedes(one: Sequence[TableEntry], other: Sequence[TableEntry]) -> bool:
    return tuple(one[: len(other)]) < tuple(other[: len(one)])


def _latest_bases(witnesses: Witnesses) -> list[PastPlacement]:
    bases = [past for past in mentioned(witnesses) if _has_majority(witnesses, past, _has_counted)]
    return [one for one in bases if not any(_precedes(one.entries, each.entries) for each in bases)]


def _from_base(witnesses: Witnesses, base: PastPlacement) -> list[PastPlacement]:
    return [past for past in mentioned(witnesses) if not _precedes(past.entries, base.entries)]


def _has_majority(
    witnesses: Witnesses, past: PastPlacement, test: Callable[[ReplicaHistory, PastPlacement], bool]
) -> bool:
    passed = [node for node in past.primaries if node in witnesses and test(witnesses[node], past)]
    return len(passed) >= majority(len(past.primaries))


def _has_counted(history: ReplicaHistory, past: PastPlacement) -> bool:
    return past in history.counted


def _has_kept(base: PastPlacement, history: ReplicaHistory, past: PastPlacement) -> bool:
    """Return whether a node still has its writes under ``past``, unless ``base`` covers them.

    A history that began no later than ``base`` covers all later placements. And if one entry of
    ``past`` was still unknown when it began, the node cannot have had that placement earlier.
    """
    if _precedes(history.since, base.entries) or history.since == base.entries != past.entries:
        return True
    pairs = zip(past.entries, history.since, strict=False)
    return past in history.counted or any(entry > known for entry, known in pairs)
