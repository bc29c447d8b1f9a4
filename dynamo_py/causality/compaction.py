"""Drops the empty parts of past actors from a CRDT that has several replicas. Pure.

An empty part tells a merge that its entries were removed. It can go only when the state is
*confirmed*: every node that has the key has this state, and no older version is left anywhere.

The rounds of `dynamo_py.purging` prove exactly that before they trim a record. So one change
requests a confirmation, by adding `PENDING` to the state and `UNCONFIRMED` to the version vector.
A later change that finds only `PENDING` drops the parts.
"""

from __future__ import annotations

from dynamo_py.causality.data_types import ActorEntries, TypeState
from dynamo_py.causality.hlc import timestamp_at
from dynamo_py.causality.version_vector import Dot, VersionVector

IDLE_PARTS_MAX = 8
"""Maximum number of parts that may be both empty and idle before a confirmation is requested."""
IDLE_MS = 3_600_000
"""Time without a change after which a part is idle. An active actor would soon add a new part."""
RESERVED = range(2**16)
"""The actor ids that are not random. Their parts are kept."""
PENDING = 0xFF00
"""The reserved actor id of a part without entries, which every release preserves."""
UNCONFIRMED = VersionVector(tuple(Dot(1, life, 1) for life in range(4)))
"""Dots that belong to no write, so that only a trim removes them. With four such dots, every
release trims the record even if its key is never idle."""


def compacted(state: TypeState, now: int, *, is_confirmed: bool) -> TypeState:
    """Return the state to which a change at the timestamp ``now`` applies.

    ``is_confirmed`` means that a record with only this state has no `UNCONFIRMED`. If the result
    `is_pending`, the changed record must get `UNCONFIRMED` again.
    """
    if is_pending(state):
        if not is_confirmed:
            return state
        dropped = {PENDING, *_unused_actors(state, now)}
        return TypeState({a: part for a, part in state.parts.items() if a not in dropped})
    if len(state.parts) > IDLE_PARTS_MAX and len(_unused_actors(state, now)) > IDLE_PARTS_MAX:
        return TypeState(state.parts | {PENDING: ActorEntries(1)})
    return state


def is_pending(state: TypeState) -> bool:
    """Return whether ``state`` waits for a confirmation."""
    return PENDING in state.parts


def _unused_actors(state: TypeState, now: int) -> list[int]:
    """Return the actors whose parts are empty and idle."""
    idle_until = now - timestamp_at(IDLE_MS)
    return [
        actor
        for actor, part in state.parts.items()
        if not (part.amounts or part.members or part.values or part.flags)
        and part.seen <= idle_until
        and actor not in RESERVED
    ]
