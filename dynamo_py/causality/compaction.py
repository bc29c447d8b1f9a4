"""Removes the parts of past actors from a CRDT that has several replicas. Pure.

A part can go only when no replica can change it or bring its entries back. That takes three steps,
which ride on clients' changes:

1. A change *closes* idle parts, by adding a mark for each. An actor whose part is closed continues
   in a new part.
2. A change to a counter *folds* the counter's entries in closed parts into one entry. Parts that
   have no entries left are marked as empty.
3. A change drops the parts that are marked as empty.

Setting marks or dropping parts starts a new *generation*. The next step has to wait until that
generation is *confirmed*: every node that has the key has the generation, and no older version is
left anywhere. docs/design/data-types.md explains why this is safe.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from dynamo_py.causality.data_types import AMOUNT_MAX, ActorEntries, TypeState
from dynamo_py.causality.generations import (
    CLOSED,
    CLOSED_AND_EMPTY,
    GENERATION,
    HORIZON,
    LINEAGE,
    MARKS,
    RESERVED,
    STARTED,
    folding_actor,
    lineage_of,
    mark_of,
)
from dynamo_py.causality.hlc import timestamp_at

IDLE_PARTS_MAX = 8
"""Maximum number of idle parts that a change could remove, but leaves as they are."""
IDLE_MS = 3_600_000
"""Time without a change after which a part is idle, and the minimum duration of a generation. It
only prevents useless work, so wrong clocks do no harm."""

Parts = dict[int, ActorEntries]


def compacted(state: TypeState, counters: Collection[str], now: int) -> TypeState:
    """Return ``state``, whose generation is confirmed, after the steps that are due.

    The state must come from `with_true_marks`.

    ``counters`` are the fields that a change at the timestamp ``now`` adds to. Only these are
    folded, because a fold, like an addition, survives a concurrent removal of the field.
    """
    if len(state.parts) <= IDLE_PARTS_MAX and GENERATION not in state.parts:
        return state
    parts = dict(state.parts)
    seen = state.seen_times
    for name in counters:
        _fold(parts, name, folding_actor(seen, name))
    # A generation that starts in the future comes from a clock that was ahead.
    if abs(now - state.seen(STARTED)) >= timestamp_at(IDLE_MS):
        _start_generation_if_useful(parts, counters, now)
    return TypeState(parts)


def with_true_marks(state: TypeState) -> TypeState:
    """Return ``state`` without the claim that a part is empty, for the parts that are not.

    An actor can add to its part until it learns of the mark. Every change has to correct such a
    mark first, or a later removal would make it look as if all replicas had the empty part.
    """
    corrected = {
        mark_of(actor): ActorEntries(CLOSED)
        for actor, part in state.parts.items()
        if state.seen(mark_of(actor)) == CLOSED_AND_EMPTY and not part.is_empty
    }
    return TypeState(state.parts | corrected) if corrected else state


def _fold(parts: Parts, name: str, target: int) -> None:
    """Move the entries of the counter ``name`` from the closed parts into the part ``target``."""
    entries = {
        actor: part.amounts[name]
        for actor, part in parts.items()
        if name in part.amounts and mark_of(actor) in parts
    }
    total = sum(amount for _, amount in entries.values())
    if len(entries) < 2 or target in parts or abs(total) > AMOUNT_MAX:
        return
    for actor in entries:
        others = {each: entry for each, entry in parts[actor].amounts.items() if each != name}
        parts[actor] = replace(parts[actor], amounts=others)
    latest = max(time for time, _ in entries.values())
    parts[target] = ActorEntries(latest, {name: (latest, total)})


def _start_generation_if_useful(parts: Parts, counters: Collection[str], now: int) -> None:
    """Drop the parts that are confirmed to be empty, and mark the parts that can go next."""
    marks = {
        actor: part.seen
        for actor, part in parts.items()
        if actor not in RESERVED and part.seen in MARKS and part.is_empty
    }
    actors = [actor for actor in parts if actor not in RESERVED and actor not in marks]
    dropped = {actor for actor in actors if marks.get(mark_of(actor)) == CLOSED_AND_EMPTY}
    idle_until = now - timestamp_at(IDLE_MS)
    idle = [actor for actor in actors if actor not in dropped and parts[actor].seen <= idle_until]
    empty = [actor for actor in idle if parts[actor].is_empty]
    # A part that has only set members, registers or flags is live data, and stays open.
    closing = [actor for actor in idle if parts[actor].amounts and mark_of(actor) not in marks]
    # A folded part has only one counter, so many counters alone are no reason to fold again.
    foldable = max((sum(name in parts[a].amounts for a in closing) for name in counters), default=0)
    if len(empty) + foldable <= IDLE_PARTS_MAX:
        if not dropped:
            return
        # New marks would lead to another generation, and so on without end.
        closing, empty = [], []

    def stored(reserved: int) -> int:
        return parts[reserved].seen if reserved in parts else 0

    if LINEAGE not in parts:
        oldest = min(actors, key=lambda actor: parts[actor].seen)
        parts[LINEAGE] = ActorEntries(lineage_of(oldest))
    if dropped:
        parts[HORIZON] = ActorEntries(max(stored(HORIZON), *(parts[a].seen for a in dropped)))
    parts[GENERATION], parts[STARTED] = ActorEntries(stored(GENERATION) + 1), ActorEntries(now)
    for actor in dropped:
        del parts[actor]
    for mark in [mark for mark in marks if mark_of(mark) not in parts]:
        del parts[mark]
    parts.update({mark_of(actor): ActorEntries(CLOSED) for actor in closing})
    parts.update({mark_of(actor): ActorEntries(CLOSED_AND_EMPTY) for actor in empty})
