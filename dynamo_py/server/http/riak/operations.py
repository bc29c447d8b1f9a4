"""Translates between Riak's JSON format and the operations and values of counters, sets and maps.

In Riak's format, the name of a map field ends in its type, as in ``visits_counter``. The store
omits that suffix, so Python clients see the field as ``visits``. As a result, a field name can have
only one type.
"""

from __future__ import annotations

import base64
import binascii
from typing import Any

import msgspec
from msgspec.structs import replace

from dynamo_py.causality.data_types import (
    AMOUNT_MAX,
    DEPTH_MAX,
    PATH_SEPARATOR,
    Operation,
    TypeState,
)
from dynamo_py.errors import UNREADABLE
from dynamo_py.runtime.observability.printable import shortened
from dynamo_py.server.http.protocol.exchange import HttpError
from dynamo_py.wire.limits import check_change_size

IN_STORE = {"counter": "counter", "set": "set", "gset": "set", "map": "map"}
"""Maps each Riak data type to the store's data type. A gset is a grow-only set."""
_FIELD_TYPES = ("counter", "set", "register", "flag", "map")
_REMOVALS = {"remove", "remove_all"}
_SET_OPERATIONS = ("add", "add_all", "remove", "remove_all")

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode
_seen_times = msgspec.msgpack.Decoder(dict[int, int])


# --- parsing operations ---------------------------------------------------------------------------


def change_in(body: bytes, data_type: str) -> Operation:
    """Parse a request body into an `Operation`.

    Raises `HttpError` 400 if it is invalid, and `InvalidRequest` if its paths are too long.
    """
    try:
        operation = msgspec.json.decode(body)
    except UNREADABLE as error:
        raise HttpError(400, f"the body must be an operation as JSON: {error}") from None
    seen = None
    if isinstance(operation, dict) and "context" in operation:
        seen = seen_in(operation.pop("context"))
    if isinstance(operation, dict) and operation.keys() == {"type", "value"}:
        # The `openriak` client can send operations on sets and maps only in this form.
        if operation["type"] != data_type:
            raise HttpError(400, f"type: this bucket type holds a {data_type}")
        operation = operation["value"]
    builder = _OperationBuilder()
    if data_type == "gset" and isinstance(operation, dict) and operation.keys() & _REMOVALS:
        raise _not_an_operation(operation, "gset: nothing can be removed from it")
    builder.add(IN_STORE[data_type], "", operation)
    return builder.change(seen)


class _OperationBuilder:
    """Builds one `Operation` from the nested operations in a request body.

    In each method, ``name`` is the path of the affected map field, or "" for the top-level value.
    """

    def __init__(self) -> None:
        self._parts = Operation()
        self._dropped: set[str] = set()
        self._prefix_characters = 0

    def change(self, seen: dict[int, int] | None) -> Operation:
        """Return the finished operation. ``seen`` is the client's decoded context, if any."""
        return replace(self._parts, dropped=frozenset(self._dropped), seen=seen)

    def add(self, data_type: str, name: str, operation: Any) -> None:
        """Add an operation on the field ``name``, whose type is ``data_type``."""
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
        """Add the additions and removals in an operation such as ``{"add_all": ["a", "b"]}``."""
        is_object = isinstance(operation, dict)
        if not is_object or not operation or operation.keys() - set(_SET_OPERATIONS):
            raise _not_an_operation(operation, f"set: an object with {', '.join(_SET_OPERATIONS)}")
        for word, members in operation.items():
            several = members if word.endswith("_all") else [members]
            if not isinstance(several, list) or not all(isinstance(each, str) for each in several):
                raise _not_an_operation(operation, "set: its members are texts")
            changes = self._parts.removed if word in _REMOVALS else self._parts.added
            changes[name] = (*changes.get(name, ()), *map(_encode, several))

    def _add_map(self, name: str, operation: Any) -> None:
        """Add a map's removals of fields, and recursively the operations on its fields."""
        if not isinstance(operation, dict) or operation.keys() - {"update", "remove"}:
            raise _not_an_operation(operation, 'map: {"update": {…}, "remove": […]}')
        updates = operation.get("update", {})
        removed = operation.get("remove", [])
        removed = [removed] if isinstance(removed, str) else removed
        if not isinstance(updates, dict) or not isinstance(removed, list):
            raise _not_an_operation(operation, "map: an object to update, a list to remove")
        # The fields of this map are nested one level deeper than the map itself.
        if name.count(PATH_SEPARATOR) >= DEPTH_MAX - 1:
            raise HttpError(400, f"a field can have at most {DEPTH_MAX - 1} maps around it")
        prefix = name + PATH_SEPARATOR if name else ""
        # Each field's path repeats the map's name, so a small body can make a huge change.
        self._prefix_characters += len(prefix) * (len(updates) + len(removed))
        check_change_size("map", self._prefix_characters)
        self._dropped.update(prefix + _field_of(field)[0] for field in removed)
        for field, inner in updates.items():
            its_name, its_type = _field_of(field)
            self.add(its_type, prefix + its_name, inner)


def _amount_in(operation: Any) -> int:
    """Return the signed amount of ``5``, ``"increment"``, ``{"decrement": 5}`` and the like."""
    amount = operation
    if isinstance(operation, dict) and len(operation) == 1:
        ((word, amount),) = operation.items()
        if word == "decrement" and type(amount) in (int, float):
            amount = -amount
        elif word != "increment":
            amount = None  # This is rejected below.
    elif operation in ("increment", "decrement"):
        amount = 1 if operation == "increment" else -1
    if isinstance(amount, float) and amount.is_integer():  # JSON treats 5.0 and 5 as equal.
        amount = int(amount)
    # `isinstance` would also accept `true` and `false`.
    if type(amount) is not int or abs(amount) > AMOUNT_MAX:
        raise _not_an_operation(operation, 'counter: a whole number, or {"increment": 5}')
    return amount


def _field_of(field: Any) -> tuple[str, str]:
    """Split a Riak map field such as ``visits_counter`` into its name and type."""
    name, _, its_type = field.rpartition("_") if isinstance(field, str) else ("", "", "")
    if not name or PATH_SEPARATOR in name or its_type not in _FIELD_TYPES:
        ends = ", ".join(f"_{each}" for each in _FIELD_TYPES)
        raise HttpError(400, f"{_abbreviated(field)}: a field is a name that ends in one of {ends}")
    return name, its_type


def seen_in(context: Any) -> dict[int, int]:
    """Decode a context that `context_of` produced. Raises `HttpError` 400 if it is invalid.

    The result tells which changes the client has read, so that a removal affects only those.
    """
    try:
        return _seen_times.decode(base64.b64decode(context, validate=True))
    except (TypeError, ValueError, binascii.Error, *UNREADABLE):
        raise HttpError(400, "context: pass on, unchanged, what an earlier response had") from None


def _not_an_operation(operation: Any, expected: str) -> HttpError:
    return HttpError(400, f"{_abbreviated(operation)} is no operation on a {expected}")


def _abbreviated(value: Any) -> str:
    return shortened(msgspec.json.encode(value).decode())


# --- formatting values ----------------------------------------------------------------------------


def document_of(state: TypeState, data_type: str, *, has_context: bool = True) -> dict[str, Any]:
    """Return the JSON response body for a counter, set or map. Counters have no context."""
    document = {"type": data_type, "value": _value_of(state, data_type)}
    if has_context and data_type != "counter" and state.parts:
        document["context"] = context_of(state)
    return document


def context_of(state: TypeState) -> str:
    """Return the context for ``state``.

    A client sends it with a removal, so that only the data that the client has read is removed.
    """
    return base64.b64encode(_encode(state.seen_times)).decode()


def _value_of(state: TypeState, data_type: str) -> Any:
    """Return a counter, set or map as Riak's JSON value. A map's flat paths become nested."""
    if data_type == "counter":
        return state.amount()
    if data_type != "map":
        return _members_of(state, "")
    root: dict[str, Any] = {}
    for path, types in sorted(state.types.items()):  # Sorting puts a map before its fields.
        *parent_names, field = path.split(PATH_SEPARATOR)
        parent = root
        for parent_name in parent_names:
            parent = parent[f"{parent_name}_map"]
        for its_type in types:
            parent[f"{field}_{its_type}"] = _field_value(state, path, its_type)
    return root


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
    return {}  # A nested map. The caller adds its fields.


def _members_of(state: TypeState, name: str) -> list[str]:
    return sorted(map(text_of, state.members(name)))


def text_of(encoded: bytes) -> str:
    """Convert a set member or register value to text. Python clients may store other types too."""
    value = _decode(encoded)
    if isinstance(value, str):
        return value
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    return msgspec.json.encode(value).decode()
