"""Counters, sets and maps as JSON in Riak's form: what a client changes, and what it reads.

The name of a map's field ends in its type: ``visits_counter``. In the store it has none of that, so
that programs in Python find ``visits``; and it has one type there.
"""

from __future__ import annotations

import base64
import binascii
from typing import Any

import msgspec
from msgspec.structs import replace

from dynamo_py.causality.data_types import AMOUNT_MAX, DEPTH_MAX, WITHIN, Operation, TypeState
from dynamo_py.errors import UNREADABLE
from dynamo_py.http.protocol.exchange import HttpError

IN_STORE = {"counter": "counter", "set": "set", "gset": "set", "map": "map"}
"""Riak's data types, and what each is in the store: a gset is a set that only grows."""
_OF_FIELDS = ("counter", "set", "register", "flag", "map")
_REMOVALS = {"remove", "remove_all"}
_OF_SETS = ("add", "add_all", "remove", "remove_all")

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode
_seen_times = msgspec.msgpack.Decoder(dict[int, int])


# --- what a client changes ------------------------------------------------------------------------


def change_in(body: bytes, data_type: str) -> Operation:
    """The change that the body of a request describes; raises `HttpError` 400."""
    try:
        operation = msgspec.json.decode(body)
    except UNREADABLE as error:
        raise HttpError(400, f"the body must be an operation as JSON: {error}") from None
    seen = None
    if isinstance(operation, dict) and "context" in operation:
        seen = seen_in(operation.pop("context"))
    if isinstance(operation, dict) and operation.keys() == {"type", "value"}:
        # All that the client `openriak` can send for what is no counter.
        if operation["type"] != data_type:
            raise HttpError(400, f"type: this bucket type holds a {data_type}")
        operation = operation["value"]
    gathered = _Gathered()
    if data_type == "gset" and isinstance(operation, dict) and operation.keys() & _REMOVALS:
        raise _not_an_operation(operation, "gset: nothing can be removed from it")
    gathered.add(IN_STORE[data_type], "", operation)
    return gathered.change(seen)


class _Gathered:
    """A `Operation` while its operations are read. Each goes to the field ``name``."""

    def __init__(self) -> None:
        self._parts = Operation()
        self._dropped: set[str] = set()

    def change(self, seen: dict[int, int] | None) -> Operation:
        """The change by a client that has ``seen`` so much."""
        return replace(self._parts, dropped=frozenset(self._dropped), seen=seen)

    def add(self, data_type: str, name: str, operation: Any) -> None:
        """Add an operation on a value of ``data_type``."""
        match data_type:
            case "counter":
                self._parts.amounts[name] = _amount_in(operation)
            case "set":
                self._add_set(name, operation)
            case "register":
                is_object = isinstance(operation, dict) and operation.keys() == {"assign"}
                value = operation["assign"] if is_object else operation
                if not isinstance(value, str):
                    raise _not_an_operation(operation, 'register: {"assign": "text"}')
                self._parts.values[name] = _encode(value)
            case "flag":
                if operation not in ("enable", "disable"):
                    raise _not_an_operation(operation, 'flag: "enable" or "disable"')
                self._parts.flags[name] = operation == "enable"
            case _:
                self._add_map(name, operation)

    def _add_set(self, name: str, operation: Any) -> None:
        if not isinstance(operation, dict) or not operation or operation.keys() - set(_OF_SETS):
            raise _not_an_operation(operation, f"set: an object with {', '.join(_OF_SETS)}")
        for word, members in operation.items():
            several = members if word.endswith("_all") else [members]
            if not isinstance(several, list) or not all(isinstance(each, str) for each in several):
                raise _not_an_operation(operation, "set: its members are texts")
            changes = self._parts.removed if word in _REMOVALS else self._parts.added
            changes[name] = (*changes.get(name, ()), *map(_encode, several))

    def _add_map(self, name: str, operation: Any) -> None:
        if not isinstance(operation, dict) or operation.keys() - {"update", "remove"}:
            raise _not_an_operation(operation, 'map: {"update": {…}, "remove": […]}')
        updates, removed = operation.get("update", {}), operation.get("remove", [])
        removed = [removed] if isinstance(removed, str) else removed
        if not isinstance(updates, dict) or not isinstance(removed, list):
            raise _not_an_operation(operation, "map: an object to update, a list to remove")
        if name.count(WITHIN) >= DEPTH_MAX - 1:
            raise HttpError(400, f"a field can have at most {DEPTH_MAX - 1} maps around it")
        begin = name + WITHIN if name else ""
        self._dropped.update(begin + _field_of(field)[0] for field in removed)
        for field, inner in updates.items():
            its_name, its_type = _field_of(field)
            self.add(its_type, begin + its_name, inner)


def _amount_in(operation: Any) -> int:
    amount = operation
    if isinstance(operation, dict) and len(operation) == 1:
        ((word, amount),) = operation.items()
        if word == "decrement" and type(amount) in (int, float):
            amount = -amount
        elif word != "increment":
            amount = None
    elif operation in ("increment", "decrement"):
        amount = 1 if operation == "increment" else -1
    if isinstance(amount, float) and amount.is_integer():  # 5.0, which is 5 in JSON.
        amount = int(amount)
    if type(amount) is not int or abs(amount) > AMOUNT_MAX:
        raise _not_an_operation(operation, 'counter: a whole number, or {"increment": 5}')
    return amount


def _field_of(field: Any) -> tuple[str, str]:
    """The name and the type of a map's field."""
    name, _, its_type = field.rpartition("_") if isinstance(field, str) else ("", "", "")
    if not name or WITHIN in name or its_type not in _OF_FIELDS:
        ends = ", ".join(f"_{each}" for each in _OF_FIELDS)
        raise HttpError(400, f"{_shown(field)}: a field is a name that ends in one of {ends}")
    return name, its_type


def seen_in(context: Any) -> dict[int, int]:
    """What the client had seen that sends a `context_of`; raises `HttpError` 400."""
    try:
        return _seen_times.decode(base64.b64decode(context, validate=True))
    except (TypeError, ValueError, binascii.Error, *UNREADABLE):
        raise HttpError(400, "context: pass on, unchanged, what an earlier response had") from None


def _not_an_operation(operation: Any, expected: str) -> HttpError:
    return HttpError(400, f"{_shown(operation)} is no operation on a {expected}")


def _shown(value: Any) -> str:
    text = msgspec.json.encode(value).decode()
    return text if len(text) <= 80 else f"{text[:77]}..."


# --- what a client reads --------------------------------------------------------------------------


def document_of(state: TypeState, data_type: str, *, has_context: bool = True) -> dict[str, Any]:
    """A value as the body of a response. Counters need no context."""
    document = {"type": data_type, "value": _value_of(state, data_type)}
    if has_context and data_type != "counter" and state.parts:
        document["context"] = context_of(state)
    return document


def context_of(state: TypeState) -> str:
    """What a client sends with a removal, so that it removes no more than was there."""
    return base64.b64encode(_encode(state.seen_times)).decode()


def _value_of(state: TypeState, data_type: str) -> Any:
    if data_type == "counter":
        return state.amount()
    if data_type != "map":
        return _members_of(state, "")
    found: dict[str, Any] = {}
    for name, types in sorted(state.types.items()):  # A map comes before its fields.
        *maps, last = name.split(WITHIN)
        inner = found
        for each in maps:
            inner = inner[f"{each}_map"]
        for its_type in types:
            inner[f"{last}_{its_type}"] = _field_value(state, name, its_type)
    return found


def _field_value(state: TypeState, name: str, its_type: str) -> Any:
    match its_type:
        case "counter":
            return state.amount(name)
        case "set":
            return _members_of(state, name)
        case "register":
            return text_of(state.value(name))
        case "flag":
            return state.is_set(name)
    return {}  # A map, which its fields fill.


def _members_of(state: TypeState, name: str) -> list[str]:
    return sorted(map(text_of, state.members(name)))


def text_of(encoded: bytes) -> str:
    """A member or a register as text. Programs in Python may have stored anything."""
    value = _decode(encoded)
    if isinstance(value, str):
        return value
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    return msgspec.json.encode(value).decode()
