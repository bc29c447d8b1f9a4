"""The promises of the store for registers: each checker finds the writes and reads that break one.

In a register workload a value names its write (`dynamo_py.testing.history`). The checkers know only
what clients did and saw, and what each key holds in the end. Each returns a sorted list of readable
lines, one for each violation.

To add one, write a generator of violations in one key's history, below `promise`.

Some hold whatever fails (`ALWAYS`). The others hold while fewer disks are destroyed than have a
write, and once the cluster has healed and repaired itself; those about reads only where neither the
write nor the read was degraded.

They are for buckets that keep siblings, and for values that do not expire: last write wins and
expiry hide values from clients, and so from the checkers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import wraps

from dynamo_py.testing.checkers.key_history import (
    KeyHistory,
    by_key,
    described,
    described_end,
    why_impossible,
)
from dynamo_py.testing.history import History, Outcome, RecordedRead, RecordedWrite

Checker = Callable[[History], list[str]]

ALWAYS: list[Checker] = []
"""The promises that hold whatever fails."""
WITHIN_BOUNDS: list[Checker] = []
"""All promises."""


def promise(*, always: bool = False) -> Callable[[Callable[[KeyHistory], Iterator[str]]], Checker]:
    """Adds a checker, which returns the sorted violations of all keys."""

    def declare(violations: Callable[[KeyHistory], Iterator[str]]) -> Checker:
        @wraps(violations)
        def check(history: History) -> list[str]:
            return sorted(line for each in by_key(history) for line in violations(each))

        WITHIN_BOUNDS.append(check)
        if always:
            ALWAYS.append(check)
        return check

    return declare


# --- whatever fails -----------------------------------------------------------------------------


@promise(always=True)
def check_no_phantoms(history: KeyHistory) -> Iterator[str]:
    """Finds values that nobody wrote, or not yet. O(writes + values found)."""
    for read in history.reads:
        for name in read.found:
            if reason := why_impossible(history, name, by_s=read.ended_s):
                yield f"{history.key}: {described(read)} found {name}, {reason}"
    for name in history.final:
        if reason := why_impossible(history, name, by_s=math.inf):
            yield f"{history.key}: {name} is there in the end, {reason}"


@promise(always=True)
def check_siblings_are_concurrent(history: KeyHistory) -> Iterator[str]:
    """Finds values beside one that superseded them, by a read or in the end.

    O(writes + what they saw) for each read that found siblings.
    """
    found = [(f"{described(read)} found", read.found) for read in history.reads]
    found.append(("in the end there is", history.final))
    for who, names in found:
        if len(names) > 1:
            superseded = history.superseded_by(sorted(names))
            for name in names & superseded.keys():
                newer = superseded[name]
                yield f"{history.key}: {who} {name} beside {newer}, which superseded it"


# --- within bounds: the final state -------------------------------------------------------------


@promise()
def check_nothing_lost(history: KeyHistory) -> Iterator[str]:
    """Finds acknowledged values that are lost. O(writes + what they saw).

    A put is kept if its value is there in the end, or if a write that saw it is kept: one that was
    acknowledged, or that may have happened. A delete leaves no value, so it counts as kept.
    """
    deletes = [write.write for write in history.deletes()]
    kept = {*history.final, *history.superseded_by([*history.final, *deletes])}
    for put in history.acknowledged(are_deletes=False):
        if put.write not in kept:
            yield (
                f"{history.key}: {put.write} of {put.client} was acknowledged"
                f" at {put.ended_s:.3f} s, and is lost"
            )


@promise()
def check_superseded_stays_superseded(history: KeyHistory) -> Iterator[str]:
    """Finds superseded values that are there in the end. O(writes + what they saw).

    A put has taken effect if it was acknowledged, or if its value is there in the end. What deletes
    covered is left to `check_deletes_stay_deleted`.
    """
    took_effect = [put.write for put in history.acknowledged(are_deletes=False)]
    took_effect += sorted(history.final)
    superseded = history.superseded_by(took_effect)
    for name in history.final & superseded.keys():
        newer = history.writes[superseded[name]]
        yield (
            f"{history.key}: {name} was superseded by {newer.write}"
            f" ({described_end(newer)}), and is back"
        )


@promise()
def check_deletes_stay_deleted(history: KeyHistory) -> Iterator[str]:
    """Finds values that an acknowledged delete had seen, and that are there in the end.

    That is what happens if tombstones are collected too early. O(writes + what they saw).
    """
    deletes = history.acknowledged(are_deletes=True)
    superseded = history.superseded_by(delete.write for delete in deletes)
    for name in history.final & superseded.keys():
        delete = history.writes[superseded[name]]
        yield (
            f"{history.key}: {name} was deleted by {delete.write}"
            f" ({described_end(delete)}), and is back"
        )


# --- within bounds: reads -----------------------------------------------------------------------


@promise()
def check_reads_see_acknowledged_writes(history: KeyHistory) -> Iterator[str]:
    """Finds reads that missed a put which was acknowledged before they began.

    A read has seen a put if it found its value, or one that superseded it. It may also find
    nothing, if a delete that saw the put may have taken effect before the read ended.

    O(writes of the key + what they saw) for each read.
    """
    puts = [put for put in history.acknowledged(are_deletes=False) if not put.degraded]
    deleted_s = _possibly_deleted_s(history)
    for read in history.reads:
        if not read.degraded:
            seen = read.found | history.superseded_by(read.found).keys()
            for put in puts:
                is_missed = put.ended_s <= read.began_s and put.write not in seen
                if is_missed and deleted_s.get(put.write, math.inf) > read.ended_s:
                    yield f"{history.key}: {described(read)} misses {_described_put(put, read)}"


def _possibly_deleted_s(history: KeyHistory) -> dict[str, float]:
    """By write, when the first delete that saw it began."""
    deletes = sorted(history.deletes(), key=lambda delete: delete.began_s)
    superseded = history.superseded_by(delete.write for delete in deletes)
    return {name: history.writes[delete].began_s for name, delete in superseded.items()}


def _described_put(put: RecordedWrite, read: RecordedRead) -> str:
    whose = "its own" if put.client == read.client else f"of {put.client}"
    return f"{put.write} ({whose}, acknowledged at {put.ended_s:.3f} s)"


@promise()
def check_reads_show_nothing_superseded(history: KeyHistory) -> Iterator[str]:
    """Finds values that a read found although a write acknowledged before had superseded them.

    This is how a read that missed a delete shows. O(writes + what they saw + values found), and
    sorting.
    """
    acknowledged = [
        write
        for write in history.writes.values()
        if write.outcome is Outcome.ACKNOWLEDGED and not write.degraded
    ]
    # So that `superseded_by` names the first acknowledged write that superseded a value.
    acknowledged.sort(key=lambda write: (write.ended_s, write.write))
    superseded = history.superseded_by(write.write for write in acknowledged)
    for read in history.reads:
        if not read.degraded:
            for name in read.found & superseded.keys():
                newer = history.writes[superseded[name]]
                if newer.ended_s <= read.began_s:
                    verb = "deleted" if newer.is_delete else "superseded"
                    yield (
                        f"{history.key}: {described(read)} found {name}, which {newer.write} of"
                        f" {newer.client} ({described_end(newer)}) had {verb}"
                    )
