"""Pure code that applies changes to a key that holds a CRDT: a counter, a set or a map.

The types themselves are defined in `dynamo_py.causality.data_types`.

An *actor* is a replica that changes a CRDT, and the CRDT's state has one *part* for each actor.
``held`` is always the record that this node has stored for the key.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import reduce

import msgspec

from dynamo_py.causality import Context, Record, Sibling, SiblingWithFields, later
from dynamo_py.causality.data_types import (
    IF_ALIVE,
    PARTS_MAX,
    Operation,
    TypeState,
    data_type_of,
    decode_change,
    decode_state,
    encode_state,
    merged_state,
)
from dynamo_py.causality.excerpts import excerpt_for, with_excerpt
from dynamo_py.causality.races import has_missed_shorter_ttl, has_outlived_version
from dynamo_py.causality.removals import removals_by
from dynamo_py.causality.resets import Resets, is_tracked, merged_resets, reconciled
from dynamo_py.causality.siblings import NEVER_EXPIRES
from dynamo_py.causality.visibility import current_state, live_values, visible_values
from dynamo_py.errors import ConditionFailed, InvalidRequest, ProtocolError, WrongState
from dynamo_py.storage.replica.actors import LatestChange
from dynamo_py.storage.replica.recent_states import RecentStates

COUNTER = "counter"
STATE_BYTES_MAX = 2 * 1024 * 1024
"""Maximum encoded size of a set or map. Each group of changes rewrites the whole value."""
OVERGROWN_FROM_BYTES = STATE_BYTES_MAX // 2
"""Size from which a map that has its counters in several parts causes a warning."""
FOLDED_FROM_BYTES = STATE_BYTES_MAX // 8
"""Size from which a single node folds such a map without waiting for `PARTS_MAX` parts."""
REWRITE = "pause its writers, then remove each counter and add its value again in one change"
"""The remedy for such a map."""
EXCERPT_FROM_BYTES = 1024
"""Size of a value from which changes are applied to an excerpt of it."""
ENDS_EXPIRY = -1
"""The ``expires_ms`` of a change that removes the expiry time, which a change with 0 keeps."""


class TypeDraft:
    """The value of a CRDT while changes are applied to it. It is decoded and encoded only once."""

    def __init__(
        self,
        held: Record,
        data_type: str,
        changes: Sequence[bytes],
        *,
        actor: int | Callable[[TypeState], int],
        now_ms: int,
        on_fold: Callable[[], None] | None = None,
        recent: RecentStates | None = None,
    ) -> None:
        """``changes`` lists all changes that may be applied. ``actor`` may depend on the value.

        Pass ``on_fold`` only if no other node has a replica of the key. It is called if the parts
        of earlier actors are combined. Raises `WrongState` if the key holds another type.
        """
        alive = live_values(held, now_ms)
        for sibling in alive:
            check_type(data_type_of(sibling), data_type)
        self._encode = recent.encode if recent else encode_state
        state = current_state(held, data_type, now_ms, recent.decode if recent else decode_state)
        stored_bytes = sum([len(sibling.value or b"") for sibling in alive])
        actor = actor if isinstance(actor, int) else actor(state)
        # A change must be later than this actor's previous change, even if the clock is behind.
        self._changed_at = state.seen(actor)
        # Without another replica, nothing merges old parts back in, so they can be combined.
        if on_fold is not None:
            is_large = stored_bytes >= FOLDED_FROM_BYTES and state.repeats_counters()
            unfolded, state = state, state.folded(actor, 1 if is_large else PARTS_MAX)
            if state is not unfolded:
                on_fold()
                stored_bytes = len(encode_state(state))
            # The per-actor parts may be combined, so a change must be newer than all of them.
            self._changed_at = max(state.seen_times.values(), default=0)
        self.data_type = data_type
        self._actor = actor
        self._now_ms = now_ms
        self._expiries_ms = [sibling.expires_ms for sibling in alive]
        self.expires_ms = NEVER_EXPIRES
        """The expiry time after the last change."""
        self.resets = merged_resets(held.siblings)
        """The deletes that the value has taken into account."""
        if not alive and self.resets.has_raced:  # The suspect value has expired.
            self.resets = msgspec.structs.replace(self.resets, has_raced=False)
        self.hides_expiry_race = has_outlived_version(held, alive)
        """Whether the changes merge versions from which readers could tell a raced expiry."""
        self._has_missed_shorter_ttl = has_missed_shorter_ttl(alive)
        # A change at or before the actor's reset would count as deleted.
        self._changed_at = max(self._changed_at, self.resets.of(actor).at)
        if alive and len(held.siblings) > 1 and held.has_expired_value(now_ms):
            # The latest total of an actor may be in an expired version.
            latest = merged_state(held.siblings, data_type)
            behind = [each for each in state.parts if state.seen(each) < latest.seen(each)]
            self.resets = self.resets.with_series_ended(behind, later(0, held.timestamp()))
        self._start_from(state)
        self._size_bytes = stored_bytes
        if stored_bytes >= EXCERPT_FROM_BYTES and data_type != COUNTER:
            self._state = self._excerpt = excerpt_for(state, _valid_among(changes))
            size_bytes = stored_bytes if len(alive) == 1 else len(encode_state(state))
            self._omitted_bytes = size_bytes - len(encode_state(self._excerpt))

    def _start_from(self, state: TypeState) -> None:
        self._whole = self._excerpt = self._state = state
        self._omitted_bytes = 0
        own = state.parts.get(self._actor)
        self._filled_at = own.seen if own and own.has_entries else 0
        """The time of the actor's latest change, or 0 if its part is empty."""

    def apply(
        self, change: bytes, timestamp: int, expires_ms: int, *, has_default_ttl: bool = False
    ) -> None:
        """Apply ``change``. After `WrongState` or `InvalidRequest`, the value is unchanged.

        The value keeps its expiry time, unless ``expires_ms`` is a new time or `ENDS_EXPIRY`. A
        counter that has an expiry time gets no new time, so that it counts the events of one fixed
        time window. With ``has_default_ttl``, the new time comes from the bucket, and a permanent
        value stays permanent.
        """
        if NEVER_EXPIRES < self.expires_ms <= self._now_ms:  # The last change has made it expire.
            self._start_from(self._state.emptied().after_expiry(self.expires_ms))
            self._expiries_ms = []
        operation, now = decode_change(change), later(timestamp, self._changed_at)
        if operation.seen == IF_ALIVE and not self._expiries_ms:
            raise ConditionFailed("the counter has expired or was deleted since it was read")
        state = self._state.changed(operation, self._actor, now)
        size_bytes = self._omitted_bytes + len(encode_state(state))
        # A merge can exceed the limit, so a change that only removes must always be possible. Such
        # a change has no ``names``, which are the fields that it creates or updates.
        if size_bytes > STATE_BYTES_MAX and operation.names:
            advice = f"{REWRITE}, or " if self._whole.repeats_counters() else ""
            raise InvalidRequest(
                f"a {self.data_type} has at most {STATE_BYTES_MAX} bytes, and this change would"
                f" make {size_bytes}: {advice}spread it over several keys"
            )
        if operation.dropped:
            removals = removals_by(operation, self._state, self._actor, now)
            self.resets = self.resets.with_removals(removals)
        self._state, self._changed_at, self._size_bytes = state, now, size_bytes
        self.resets = self.resets.after_change(self._actor, self._filled_at, now)
        self._filled_at = now
        self.expires_ms = _expiry_after(
            self._expiries_ms, self.data_type, expires_ms, has_default_ttl=has_default_ttl
        )
        if self._has_missed_shorter_ttl and len(self._expiries_ms) > 1:
            longest_ms = _expiry_after(self._expiries_ms, self.data_type, 0, has_default_ttl=False)
            self.hides_expiry_race |= self.expires_ms == longest_ms and expires_ms != ENDS_EXPIRY
        self._expiries_ms = [self.expires_ms]

    @property
    def is_overgrown(self) -> bool:
        """Whether the value is approaching its size limit, and has counters that it repeats."""
        return self._size_bytes >= OVERGROWN_FROM_BYTES and self._whole.repeats_counters()

    @property
    def is_suspect(self) -> bool:
        """Whether `amount` may be wrong after a race with a delete, a restore or an expiry."""
        if self.data_type != COUNTER:
            return False
        return self.hides_expiry_race or self.resets.is_suspect(self._whole)

    @property
    def latest_change(self) -> LatestChange:
        """The last applied change, with the size that the value had before the changes."""
        entries = sum([1 + len(part.amounts) for part in self._whole.parts.values()])
        return LatestChange(self._actor, self._changed_at, entries)

    def amount(self) -> int:
        """Return the value of a counter, or 0 for another type."""
        return self._state.amount() if self.data_type == COUNTER else 0

    def encode(self) -> bytes:
        """Return the whole value, for storage."""
        if self._excerpt is self._whole:
            return self._encode(self._state)
        return self._encode(with_excerpt(self._whole, self._excerpt, self._state))


def _valid_among(changes: Sequence[bytes]) -> list[Operation]:
    operations = []
    for change in changes:
        with suppress(InvalidRequest):  # `TypeDraft.apply` reports it.
            operations.append(decode_change(change))
    return operations


def check_type(held_type: str, data_type: str) -> None:
    """Raise `WrongState` unless a value of ``held_type`` accepts changes of ``data_type``."""
    if held_type != data_type:
        found = f"a {held_type}" if held_type else "a plain value"
        raise WrongState(
            f"this key holds {found}, not a {data_type}: use another key, or delete it first"
        )


def _expiry_after(
    current_ms: list[int], data_type: str, expires_ms: int, *, has_default_ttl: bool
) -> int:
    """Return the expiry time after a change. ``current_ms`` has one for each live version."""
    if expires_ms == ENDS_EXPIRY:
        return NEVER_EXPIRES
    latest_ms = max(current_ms, default=NEVER_EXPIRES)
    if not expires_ms or (has_default_ttl and NEVER_EXPIRES in current_ms):
        # Readers see no expiry time if any version lacks one, so the change keeps it that way.
        return NEVER_EXPIRES if NEVER_EXPIRES in current_ms else latest_ms
    is_in_window = latest_ms and data_type == COUNTER
    return latest_ms if is_in_window else expires_ms


def kept(held: Record, now_ms: int) -> Sibling:
    """Return the key's current value, so that it can be rewritten with a new expiry time.

    CRDT siblings are merged. If the siblings are plain values, the newest is returned. Raises
    `WrongState` if the key has no value.
    """
    values = visible_values(held, now_ms, is_last_write_wins=True)
    for sibling in values:
        if data_type := data_type_of(sibling):
            value = encode_state(current_state(held, data_type, now_ms))
            return msgspec.structs.replace(sibling, value=value)
    if not values:
        raise WrongState("this key has no value that could get another end")
    return values[0]


def joined(
    held: Record, context: Context, data_type: str, state: bytes, now_ms: int
) -> bytes | None:
    """Merge the CRDT ``state`` that a client puts with changes made since it read the key.

    Those changes are the unexpired siblings that the client's ``context`` does not cover. Returns
    None if the context covers all siblings, or if any other sibling is not of type ``data_type``.
    """
    concurrent = held.siblings_surviving(context)
    if not concurrent or any(data_type_of(sibling) != data_type for sibling in concurrent):
        return None
    dots = {sibling.dot for sibling in concurrent}
    alive = [sibling for sibling in live_values(held, now_ms) if sibling.dot in dots]
    return encode_state(merged_state(alive, data_type).merge(decode_state(state)))


def resets_for_tombstone(held: Record, context: Context) -> Resets | None:
    """Return the resets for a delete, or None if ``held`` shows no sign of a CRDT."""
    if not any(map(is_tracked, held.siblings)):
        return None
    has_newer_value = any(each.value is not None for each in held.siblings_surviving(context))
    if has_newer_value or not held.vector.descends(context.vector):
        return Resets(blind_at=later(0, context.timestamp))
    # Expired versions count too, because their contents may be alive in a concurrent version.
    states = [each.value or b"" for each in reconciled(held.siblings) if data_type_of(each)]
    try:
        deleted = reduce(TypeState.merge, map(decode_state, states), TypeState())
    except ProtocolError:  # An invalid state must remain deletable.
        return None
    return merged_resets(held.siblings).after_delete(deleted)


def resets_for_state(
    held: Record, data_type: str, state: bytes, timestamp: int, now_ms: int
) -> Resets | None:
    """Return the resets for a put of a whole CRDT ``state``, or None if a state is invalid."""
    try:
        old, new = current_state(held, data_type, now_ms), decode_state(state)
    except ProtocolError:
        return None
    return merged_resets(held.siblings).after_assignment(old, new, timestamp)


def reject_sibling_of_data_type(held: Record, context: Context, now_ms: Callable[[], int]) -> None:
    """Raise `WrongState` if a put would add a sibling next to a counter, a set or a map.

    A put whose ``context`` covers the CRDT is allowed, because it replaces the CRDT. So is a put
    next to an expired CRDT.
    """
    for sibling in held.siblings:
        if type(sibling) is SiblingWithFields:
            data_type = data_type_of(sibling)
            is_alive = data_type and sibling.is_value_at(now_ms())
            if is_alive and sibling in held.siblings_surviving(context):
                raise WrongState(
                    f"this key holds a {data_type}: change it as such, or overwrite it"
                )


def amount_of(record: Record, now_ms: int = 0) -> int:
    """Return the value of the counter in ``record``, or 0 if the record holds no counter.

    If the whole counter has expired by ``now_ms``, return its last value, because this is the
    result of an addition that was made in time.
    """
    return merged_state(live_values(record, now_ms) or record.siblings, COUNTER).amount()
