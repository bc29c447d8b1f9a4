"""Removes the parts of past actors from a CRDT that has several replicas. Pure.

A part can go only when no replica can change it or bring its entries back. That takes a cycle of
four steps. Each step is made by a client's change, and starts a new *generation* of the value:

1. *Close* all parts. Every actor that learns of this continues in a new part.
2. *Stamp* the closed parts that have counters: raise their ``seen`` to the time of the closing.
3. *Fold* each counter's entries in the stamped parts into one of these entries.
4. *Drop* the closed parts that are empty.

A step has to wait until the previous generation is *confirmed*: every node that has the key has
that generation, and no older version is left anywhere. docs/design/data-types.md gives the reasons.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from msgspec.structs import replace

from dynamo_py.causality.data_types import AMOUNT_MAX, ActorEntries, TypeState
from dynamo_py.causality.generations import (
    CLOSED_AT,
    GENERATION,
    HORIZON,
    LINEAGE,
    RESERVED,
    STAMPED_AT,
    lineage_of,
)
from dynamo_py.causality.hlc import later, timestamp_at

IDLE_PARTS_MAX = 8
"""Maximum number of idle parts that compaction could shrink or remove, but leaves as they are."""
IDLE_MS = 3_600_000
"""Time without a change after which a part is idle. A fold waits as long after the stamping,
because only a removal that has seen the stamp covers the folded entry."""
_CLOSE, _STAMP, _FOLD, _DROP = _STEPS = range(4)

Parts = dict[int, ActorEntries]


def stepped(state: TypeState, now: int, *, may_fold: bool) -> TypeState:
    """Return ``state``, which must be confirmed, after its next step, or itself if none is due."""
    step = _next_step(state)
    if step == _CLOSE:
        parts = _first_step(state, now) if _is_worth_a_cycle(state, now, may_fold) else None
    elif step == _STAMP:
        parts = _stamped(state, now)
    elif step == _DROP:
        parts = _without_empty_parts(state)
    # A stamp in the future comes from a clock that was ahead.
    elif abs(now - state.seen(STAMPED_AT)) >= timestamp_at(IDLE_MS):
        parts = _folded(state) if may_fold else dict(state.parts)
        parts[HORIZON] = state.parts[CLOSED_AT]
    else:
        parts = None
    if parts is None:
        return state
    # A client can put any number, and the result must still fit into the encoding.
    return TypeState(parts | {GENERATION: ActorEntries((state.seen(GENERATION) + 1) % 2**32)})


def closed(state: TypeState, now: int) -> TypeState:
    """Return ``state`` with all its parts closed. This alone starts no generation."""
    return TypeState(state.parts | {CLOSED_AT: ActorEntries(later(now, state.seen(CLOSED_AT)))})


def must_stay_unchanged(state: TypeState) -> bool:
    """Return whether the next step needs exactly the state that was confirmed.

    Any change before such a step needs another confirmation.
    """
    return _next_step(state) in (_STAMP, _DROP)


def with_whole_counters(before: TypeState, after: TypeState, seen: Mapping[int, int]) -> TypeState:
    """Undo a removal's effect on each stamped counter of which it has ``seen`` only some entries.

    Another node may concurrently fold the unseen entries into a removed one, and so lose them.
    """
    if _next_step(before) != _FOLD:
        return after
    stamped = _stamped_parts(before)
    partly_seen = {
        name
        for actor, part in stamped.items()
        for name, (time, _) in part.amounts.items()
        if time > seen.get(actor, 0)
    }
    parts = dict(after.parts)
    for actor, part in stamped.items():
        kept = {name: part.amounts[name] for name in partly_seen.intersection(part.amounts)}
        parts[actor] = replace(parts[actor], amounts=parts[actor].amounts | kept)
    return TypeState(parts)


def _next_step(state: TypeState) -> int:
    # A client can put any state, including one that claims a generation without a closing.
    return state.seen(GENERATION) % len(_STEPS) if CLOSED_AT in state.parts else _CLOSE


def _is_worth_a_cycle(state: TypeState, now: int, may_fold: bool) -> bool:
    """Return whether many idle parts are empty, or have a counter that another of them has too."""
    if len(state.parts) <= IDLE_PARTS_MAX:
        return False
    idle_until = now - timestamp_at(IDLE_MS)
    counters: set[str] = set()
    useless = 0
    for actor, part in state.parts.items():
        if actor not in RESERVED and part.seen <= idle_until:
            useless += part.is_empty or (may_fold and not counters.isdisjoint(part.amounts))
            counters.update(part.amounts)
    return useless > IDLE_PARTS_MAX


def _first_step(state: TypeState, now: int) -> Parts:
    # Parts keep their order, so every earlier copy of the value has the first one.
    creator = next(actor for actor in state.parts if actor not in RESERVED)
    lineage = state.seen(LINEAGE) or lineage_of(creator)
    return closed(state, now).parts | {LINEAGE: ActorEntries(lineage)}


def _stamped(state: TypeState, now: int) -> Parts:
    closed_at = state.seen(CLOSED_AT)
    stamped = {
        actor: replace(part, seen=closed_at)
        for actor, part in state.parts.items()
        if actor not in RESERVED and part.amounts and part.seen < closed_at
    }
    return state.parts | stamped | {STAMPED_AT: ActorEntries(now)}


def _stamped_parts(state: TypeState) -> Parts:
    closed_at = state.seen(CLOSED_AT)
    return {
        actor: part
        for actor, part in state.parts.items()
        if actor not in RESERVED and part.seen == closed_at
    }


def _folded(state: TypeState) -> Parts:
    """Return the parts after moving each counter's stamped amounts to the lowest of their actors.

    The sum gets the time of the stamp. It thus replaces the earlier entry in a merge, but does not
    survive a concurrent removal.
    """
    stamped = _stamped_parts(state)
    amounts = {actor: dict(part.amounts) for actor, part in stamped.items()}
    holders: defaultdict[str, list[int]] = defaultdict(list)
    for actor in sorted(stamped):
        for name in amounts[actor]:
            holders[name].append(actor)
    for name, (first, *others) in holders.items():
        total = sum(amounts[actor][name][1] for actor in (first, *others))
        if others and abs(total) <= AMOUNT_MAX:
            amounts[first][name] = (state.seen(CLOSED_AT), total)
            for actor in others:
                del amounts[actor][name]
    return state.parts | {a: replace(part, amounts=amounts[a]) for a, part in stamped.items()}


def _without_empty_parts(state: TypeState) -> Parts:
    closed_at = state.seen(CLOSED_AT)
    return {
        actor: part
        for actor, part in state.parts.items()
        if actor in RESERVED or part.seen > closed_at or not part.is_empty
    }
