"""Changes a key that holds a counter, a set or a map (`dynamo_py.causality.data_types`). Pure."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from dynamo_py.causality import Context, Record, Sibling, SiblingWithFields, later
from dynamo_py.causality.data_types import (
    data_type_of,
    decode_change,
    decode_state,
    encode_state,
    merged_state,
)
from dynamo_py.errors import InvalidRequest, WrongState

COUNTER = "counter"
STATE_BYTES_MAX = 2 * 1024 * 1024
"""How large a set or map may become. A node reads and writes the whole of it for each change."""


class ChangedValue(NamedTuple):
    """The value of a key after a change."""

    value: bytes
    expires_ms: int


def changed(
    held: Record,
    change: bytes,
    data_type: str,
    *,
    actor: int,
    timestamp: int,
    now_ms: int,
    expires_ms: int,
    is_alone: bool = False,
) -> ChangedValue:
    """The value of a key with the record ``held`` after ``change``.

    A value keeps the time when it expires, unless ``expires_ms`` gives another one; that of a
    counter stays, so that it counts what came within one span of time. With ``is_alone`` no other
    node has a copy. Raises `WrongState` if the key holds something else, `InvalidRequest` for a
    wrong change or too large a value.
    """
    alive = held.values(now_ms)
    for sibling in alive:
        other = data_type_of(sibling)
        if other != data_type:
            what = f"a {other}" if other else "a plain value"
            raise WrongState(
                f"this key holds {what}, not a {data_type}: use another key, or delete it first"
            )
    state = merged_state(held.siblings, data_type)
    if not alive:
        state = state.emptied()
    seen = state.seen(actor)
    if is_alone:
        state = state.folded(actor)
        # Later than all parts, since they become one.
        seen = max(state.seen_times.values(), default=0)
    now = later(timestamp, seen)
    value = encode_state(state.changed(decode_change(change), actor, now))
    if len(value) > STATE_BYTES_MAX:
        raise InvalidRequest(
            f"a {data_type} has at most {STATE_BYTES_MAX} bytes, and this change would make"
            f" {len(value)}: spread it over several keys"
        )
    until_ms = max((sibling.expires_ms for sibling in alive), default=0)
    if not expires_ms or (until_ms and data_type == COUNTER):
        expires_ms = until_ms
    return ChangedValue(value, expires_ms)


def kept(held: Record, now_ms: int) -> Sibling:
    """The value that readers get, to be stored again with another end.

    Of plain siblings that is the youngest. Raises `WrongState` if there is none.
    """
    alive = held.values(now_ms)
    for sibling in alive:
        if data_type := data_type_of(sibling):
            value = encode_state(merged_state(held.siblings, data_type))
            return msgspec.structs.replace(sibling, value=value)
    winner = held.winner(now_ms)
    if winner is None:
        raise WrongState("this key has no value that could get another end")
    return winner


def joined(held: Record, context: Context, data_type: str, state: bytes) -> bytes | None:
    """A state that a client puts, with what others have changed since it read the key.

    None where they have left anything but values of the same type.
    """
    left = held.left_by(context)
    if not left or any(data_type_of(sibling) != data_type for sibling in left):
        return None
    return encode_state(merged_state(left, data_type).merge(decode_state(state)))


def refuse_beside_data_type(held: Record, context: Context) -> None:
    """Refuse a value that would become a sibling of a counter, a set or a map.

    Raises `WrongState`. With a context that covers it, it is replaced.
    """
    for sibling in held.siblings:
        if type(sibling) is SiblingWithFields:
            found = data_type_of(sibling)
            if found and sibling in held.left_by(context):
                raise WrongState(f"this key holds a {found}: change it as such, or overwrite it")


def amount_of(record: Record) -> int:
    """The value of a counter; 0 for any other record."""
    return merged_state(record.siblings, COUNTER).amount()
