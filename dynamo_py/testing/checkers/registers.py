"""Checkers for registers, which are keys that clients get, put and delete. Each checker verifies
one guarantee of the store.

In a register workload, each value identifies its write (`dynamo_py.testing.history`). The checkers
know only the clients' operations with their results, and the final values of each key. Each checker
returns a sorted list of readable lines, one per violation.

A write's ``saw`` set names the writes that its client had seen, and whose context it sent. The
write *supersedes* these writes, and all writes that they superseded.

To add a checker, write a generator that yields the violations in one key's history, and decorate it
with `promise`.

Some guarantees hold under any faults (`ALWAYS`). The others require that at least one disk that
stored each write survives, and that the cluster has healed and repaired itself. The guarantees
about reads apply only if neither the write nor the read was degraded, and only in the write's
own region unless it used ``w="everywhere"``.

The checkers require a bucket that keeps siblings, and values that do not expire. Last-write-wins
and expiry hide values from clients, and therefore from the checkers.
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
from dynamo_py.testing.history import History, RecordedRead, RecordedWrite

Checker = Callable[[History], list[str]]

ALWAYS: list[Checker] = []
"""The checkers whose guarantees hold under any faults."""
WITHIN_BOUNDS: list[Checker] = []
"""All checkers. Their guarantees hold under bounded faults, which the store must survive."""


def promise(*, always: bool = False) -> Callable[[Callable[[KeyHistory], Iterator[str]]], Checker]:
    """Return a decorator that turns a per-key generator of violations into a registered checker.

    The checker returns the sorted violations of all keys. It is added to `WITHIN_BOUNDS`, and also
    to `ALWAYS` if ``always`` is true.
    """

    def declare(violations: Callable[[KeyHistory], Iterator[str]]) -> Checker:
        @wraps(violations)
        def check(history: History) -> list[str]:
            return sorted(line for each in by_key(history) for line in violations(each))

        WITHIN_BOUNDS.append(check)
        if always:
            ALWAYS.append(check)
        return check

    return declare


# --- under any faults -----------------------------------------------------------------------------


@promise(always=True)
def check_no_phantoms(history: KeyHistory) -> Iterator[str]:
    """Find values that appeared although no client had written them yet.

    The cost is O(writes + values found).
    """
    for read in history.reads:
        for name in read.found:
            if reason := why_impossible(history, name, by_s=read.ended_s):
                yield f"{history.key}: {described(read)} found {name}, {reason}"
    for name in history.final:
        if reason := why_impossible(history, name, by_s=math.inf):
            yield f"{history.key}: {name} is there in the end, {reason}"


@promise(always=True)
def check_siblings_are_concurrent(history: KeyHistory) -> Iterator[str]:
    """Find siblings of which one supersedes the other, in a read or in the final state.

    The cost is O(writes + their ``saw`` sets) for each read that returned siblings.
    """
    found = [(f"{described(read)} found", read.found) for read in history.reads]
    found.append(("in the end there is", history.final))
    for who, names in found:
        if len(names) > 1:
            superseded = history.superseded_by(sorted(names))
            # ``superseded`` maps each superseded write to the sibling that superseded it.
            for name in names & superseded.keys():
                newer = superseded[name]
                yield f"{history.key}: {who} {name} beside {newer}, which superseded it"


# --- under bounded faults: the final state --------------------------------------------------------


@promise()
def check_nothing_lost(history: KeyHistory) -> Iterator[str]:
    """Find acknowledged puts that were lost.

    A put has survived if its value is in the final state, or if a surviving write superseded it.
    That write may have been acknowledged, or have an unknown outcome. A delete leaves no value to
    look for, so it counts as surviving.

    The cost is O(writes + their ``saw`` sets).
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
    """Find values that are in the final state although a put that took effect superseded them.

    A put has taken effect if it was acknowledged, or if its value is in the final state.
    `check_deletes_stay_deleted` checks the values that deletes superseded.

    The cost is O(writes + their ``saw`` sets).
    """
    took_effect = [put.write for put in history.acknowledged(are_deletes=False)]
    took_effect += sorted(history.final)
    superseded = history.superseded_by(took_effect)
    # ``superseded`` maps each superseded write to the put that superseded it.
    for name in history.final & superseded.keys():
        newer = history.writes[superseded[name]]
        yield (
            f"{history.key}: {name} was superseded by {newer.write}"
            f" ({described_end(newer)}), and is back"
        )


@promise()
def check_deletes_stay_deleted(history: KeyHistory) -> Iterator[str]:
    """Find values that are in the final state although an acknowledged delete covered them.

    This happens if tombstones are collected too early. The cost is O(writes + their ``saw`` sets).
    """
    deletes = history.acknowledged(are_deletes=True)
    superseded = history.superseded_by(delete.write for delete in deletes)
    # ``superseded`` maps each deleted write to the delete that covered it.
    for name in history.final & superseded.keys():
        delete = history.writes[superseded[name]]
        yield (
            f"{history.key}: {name} was deleted by {delete.write}"
            f" ({described_end(delete)}), and is back"
        )


# --- under bounded faults: reads ------------------------------------------------------------------


@promise()
def check_reads_see_acknowledged_writes(history: KeyHistory) -> Iterator[str]:
    """Find reads that missed a put that was acknowledged before they started.

    A read has seen a put if it returned the put's value, or a value that superseded it. The value
    may also be missing if a delete that covered it may have taken effect before the read ended.

    The cost is O(the key's writes + their ``saw`` sets) for each read.
    """
    puts = history.acknowledged(are_deletes=False)
    deleted_s = _possibly_deleted_s(history)
    for read in history.reads:
        if read.degraded:
            continue
        seen = read.found | history.superseded_by(read.found).keys()
        for put in puts:
            if put.write in seen:
                continue
            is_promised = put.ended_s <= read.began_s and put.is_promised_in(read.region)
            may_be_deleted = deleted_s.get(put.write, math.inf) <= read.ended_s
            if is_promised and not may_be_deleted:
                yield f"{history.key}: {described(read)} misses {_described_put(put, read)}"


def _possibly_deleted_s(history: KeyHistory) -> dict[str, float]:
    """Map each write that a delete covered to the start time of the earliest such delete."""
    # `superseded_by` names the first matching delete, so put the earliest first.
    deletes = sorted(history.deletes(), key=lambda delete: delete.began_s)
    superseded = history.superseded_by(delete.write for delete in deletes)
    return {name: history.writes[delete].began_s for name, delete in superseded.items()}


def _described_put(put: RecordedWrite, read: RecordedRead) -> str:
    whose = "its own" if put.client == read.client else f"of {put.client}"
    return f"{put.write} ({whose}, acknowledged at {put.ended_s:.3f} s)"


@promise()
def check_reads_show_nothing_superseded(history: KeyHistory) -> Iterator[str]:
    """Find reads that returned a value although an earlier acknowledged write had superseded it.

    This also detects reads that missed a delete. The cost is O(writes + their ``saw`` sets + values
    found), plus sorting.
    """
    for region in sorted({read.region for read in history.reads}):
        yield from _superseded_reads(history, region)


def _superseded_reads(history: KeyHistory, region: str) -> Iterator[str]:
    """Yield a violation for each read in ``region`` that returned an outdated value.

    A value is outdated if a write that the region's reads must see had superseded it before the
    read started.
    """
    acknowledged = [write for write in history.writes.values() if write.is_promised_in(region)]
    # Sort by end time, so that `superseded_by` names the first acknowledged write that superseded
    # each value.
    acknowledged.sort(key=lambda write: (write.ended_s, write.write))
    superseded = history.superseded_by(write.write for write in acknowledged)
    for read in history.reads:
        if read.region == region and not read.degraded:
            for name in read.found & superseded.keys():
                newer = history.writes[superseded[name]]
                if newer.ended_s <= read.began_s:
                    verb = "deleted" if newer.is_delete else "superseded"
                    yield (
                        f"{history.key}: {described(read)} found {name}, which {newer.write} of"
                        f" {newer.client} ({described_end(newer)}) had {verb}"
                    )
