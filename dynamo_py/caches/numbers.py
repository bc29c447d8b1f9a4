"""Integers in a cache, stored as CRDT counters that can also be assigned a value. Pure.

The store keeps a counter as one sum for each *actor*, which is normally a node that has accepted
additions (see `dynamo_py.causality.data_types`). The counter's value is the total of these sums. To
assign a value, a client writes one more sum under the reserved actor `ASSIGNING_ACTOR`: the new
value minus all other sums that the client has read. As a result:

- The key's arbiter replaces its counter with the result, and so orders the assignment against its
  own additions. Additions that other nodes accept concurrently are added to the assigned value.
- Among concurrent assignments the newest wins, because a merge keeps the newer of an actor's two
  entries.
- Every reader sees an ordinary counter, including the cache backends of earlier releases.
"""

from __future__ import annotations

from typing import Any

import msgspec

from dynamo_py.causality import EMPTY, Record, Sibling, decode_record, encode_context, later
from dynamo_py.causality.data_types import ASSIGNING_ACTOR, ActorEntries, TypeState, data_type_of
from dynamo_py.causality.hlc import timestamp_at
from dynamo_py.causality.visibility import current_state, visible_values
from dynamo_py.wire.client.values import Fetched

NUMBER_MAX = 2**62
"""Largest magnitude of an integer that is stored as a counter. This keeps all sums in range."""
COUNTER = "counter"


def is_number(value: Any) -> bool:
    """Return whether ``value`` is an integer that is stored as a counter."""
    return type(value) is int and abs(value) <= NUMBER_MAX


def with_value(state: TypeState, value: int, at: int) -> TypeState:
    """Return the counter ``state`` after assigning it ``value`` at the timestamp ``at``."""
    parts = {actor: part for actor, part in state.parts.items() if actor != ASSIGNING_ACTOR}
    # The new assignment must be newer than the previous one, or a merge would discard it.
    at = later(at, state.seen(ASSIGNING_ACTOR))
    own_sum = value - TypeState(parts).amount()
    # An entry is a pair of its time and its sum. A counter outside a map has the field name "".
    return TypeState({**parts, ASSIGNING_ACTOR: ActorEntries(at, {"": (at, own_sum)})})


class HeldValue(msgspec.Struct, frozen=True):
    """The state of a key, as read before replacing its value."""

    record: Record
    now_ms: int
    """The current time of the node that replied."""

    @classmethod
    def of(cls, reply: Fetched) -> HeldValue:
        """Decode a node's reply to a get."""
        return cls(EMPTY if reply.record is None else decode_record(reply.record), reply.now_ms)

    @property
    def context(self) -> bytes:
        """The context with which a write replaces all values that were read."""
        return encode_context(self.record.context())

    @property
    def winner(self) -> Sibling | None:
        """The sibling that readers get, or None if the key has no value."""
        visible = visible_values(self.record, self.now_ms, is_last_write_wins=True)
        return max(visible, key=lambda sibling: sibling.timestamp, default=None)

    @property
    def is_counter(self) -> bool:
        """Whether the key holds a counter and no plain value."""
        alive = self.record.values(self.now_ms)
        return bool(alive) and all(map(data_type_of, alive))

    @property
    def counter(self) -> TypeState:
        """The counter that readers get, or an emptied counter if they get a plain value or none."""
        state = current_state(self.record, COUNTER, self.now_ms)
        winner = self.winner
        return state if winner and data_type_of(winner) else state.emptied()

    def assigned(self, value: int) -> TypeState:
        """Return the state of the counter after assigning it ``value`` now."""
        return with_value(self.counter, value, timestamp_at(self.now_ms))

    def as_counter(self, value: int) -> TypeState:
        """Convert ``value``, the plain integer that readers currently get, to a counter.

        The counter keeps the record's timestamp, so that it cannot override a later assignment.
        """
        return with_value(self.counter, value, self.record.timestamp())

    def ttl_of(self, sibling: Sibling) -> float | None:
        """Return the seconds until ``sibling`` expires, or None if it never expires."""
        return (sibling.expires_ms - self.now_ms) / 1000 if sibling.expires_ms else None
