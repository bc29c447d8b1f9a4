"""Whole numbers of a cache: counters of the store that can also be given a value. Pure.

Theory. The store keeps a counter as one sum for each node that has taken additions
(`dynamo_py.causality.data_types`), and these merge. A client that gives the number a value writes
one more sum, always for the same actor, `GIVEN`: the value less all other sums that it has read. So

- what others add at the same time comes on top, whichever node takes it,
- of values that are given at the same time the latest one counts, since a merge takes the later of
  one actor's two entries,
- every reader sees an ordinary counter, also the caches of earlier releases.
"""

from __future__ import annotations

from typing import Any

import msgspec

from dynamo_py.causality import EMPTY, Record, Sibling, decode_record, encode_context, later
from dynamo_py.causality.data_types import ActorEntries, TypeState, data_type_of, merged_state
from dynamo_py.causality.hlc import timestamp_at
from dynamo_py.wire.client.values import Fetched

GIVEN = 0
"""The actor of the values that clients give. Nodes draw theirs from 64 random bits."""
NUMBER_MAX = 2**62
"""Numbers up to this size are counters: no sum of theirs can then leave its range."""
COUNTER = "counter"


def is_number(value: Any) -> bool:
    """Whether a value is stored as a counter."""
    return type(value) is int and abs(value) <= NUMBER_MAX


def with_value(state: TypeState, value: int, at: int) -> TypeState:
    """``state`` after a client has given it ``value`` at the timestamp ``at``."""
    parts = {actor: part for actor, part in state.parts.items() if actor != GIVEN}
    at = later(at, state.seen(GIVEN))
    return TypeState(
        {**parts, GIVEN: ActorEntries(at, {"": (at, value - TypeState(parts).amount())})}
    )


class HeldValue(msgspec.Struct, frozen=True):
    """What a key holds, as it was read to be replaced."""

    record: Record
    now_ms: int
    """The time of the node that has answered."""

    @classmethod
    def of(cls, reply: Fetched) -> HeldValue:
        """What a node has answered to a get."""
        return cls(EMPTY if reply.record is None else decode_record(reply.record), reply.now_ms)

    @property
    def context(self) -> bytes:
        """Covers all that is held."""
        return encode_context(self.record.context())

    @property
    def winner(self) -> Sibling | None:
        """The value that readers get; None if there is none."""
        alive = self.record.values(self.now_ms)
        if any(map(data_type_of, alive)):
            return max(alive, key=lambda sibling: sibling.timestamp)
        return self.record.winner(self.now_ms)

    @property
    def is_counter(self) -> bool:
        """Whether there is a counter, and nothing else."""
        alive = self.record.values(self.now_ms)
        return bool(alive) and all(map(data_type_of, alive))

    @property
    def counter(self) -> TypeState:
        """The counter that readers get, else one without additions."""
        state = merged_state(self.record.siblings, COUNTER)
        winner = self.winner
        return state if winner and data_type_of(winner) else state.emptied()

    def given(self, value: int) -> TypeState:
        """The counter after a client has given it ``value`` now."""
        return with_value(self.counter, value, timestamp_at(self.now_ms))

    def as_counter(self, value: int) -> TypeState:
        """A counter that has ``value``, which is what readers get.

        It is as old as that, and so replaces none that is given later.
        """
        return with_value(self.counter, value, self.record.timestamp())

    def ttl_of(self, sibling: Sibling) -> float | None:
        """The seconds until a value expires; None for never."""
        return (sibling.expires_ms - self.now_ms) / 1000 if sibling.expires_ms else None
