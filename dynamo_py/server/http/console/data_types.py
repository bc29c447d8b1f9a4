"""Converts counters, sets and maps for display in the console, and decodes the console's edits."""

from __future__ import annotations

import base64
import binascii
from typing import Any

import msgspec

from dynamo_py.causality.data_types import PATH_SEPARATOR, DataType, Operation, TypeState
from dynamo_py.errors import InvalidRequest
from dynamo_py.server.http.riak.operations import context_of, seen_in, text_of

MEMBERS_MAX = 500
"""Maximum number of set members that are shown. The page also shows the total number."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class Step(msgspec.Struct, forbid_unknown_fields=True):
    """One edit of a counter, set or map. Each operation that is not None is applied."""

    data_type: DataType
    context: str = ""
    """The context from the `document` that the user saw. A removal affects only that data."""
    field: list[str] = []
    """The path of names to a map field. It is empty for a top-level counter or set."""
    amount: int | None = None
    add: str | None = None
    remove: str | None = None
    """The ``id`` of the set member to remove."""
    assign: str | None = None
    flag: bool | None = None
    drop: bool = False
    """Whether to remove the field and all its contents."""

    def change(self) -> Operation:
        """Convert this edit to an `Operation`. Raises `InvalidRequest` if the edit is invalid."""
        is_map = self.data_type == "map"
        has_path = bool(self.field)
        if not all(self.field) or is_map != has_path:
            raise InvalidRequest("a field of a map needs a name")
        name = PATH_SEPARATOR.join(self.field)
        # Each part of an operation is keyed by the path of the field, or by "" outside a map.
        return Operation(
            dropped=frozenset([name] if self.drop else []),
            amounts={} if self.amount is None else {name: self.amount},
            removed={} if self.remove is None else {name: (_from_id(self.remove),)},
            added={} if self.add is None else {name: (_encode(self.add),)},
            values={} if self.assign is None else {name: _encode(self.assign)},
            flags={} if self.flag is None else {name: self.flag},
            seen=seen_in(self.context) if self.context else None,
        )


def document(state: TypeState, data_type: str) -> dict[str, Any]:
    """Return a counter, set or map as a JSON document for the console, including its context.

    An empty ``state`` gives an empty value.
    """
    return {**_parts(state, data_type), "context": context_of(state) if state.parts else ""}


def _parts(state: TypeState, data_type: str) -> dict[str, Any]:
    """Return a value as a tree for the console. A map's fields are nested in ``fields``.

    ``state`` stores them flat, by path. The path "" is the top-level value.
    """
    if data_type != "map":
        return _part(state, "", data_type)
    root = _part(state, "", "map")
    fields_by_path = {"": root["fields"]}
    for path, types in sorted(state.types.items()):  # Sorting puts a map before its fields.
        parent, _, name = path.rpartition(PATH_SEPARATOR)
        for field_type in sorted(types):  # Concurrent writes can give a field several types.
            part = {"name": name, **_part(state, path, field_type)}
            fields_by_path[parent].append(part)
            if field_type == "map":
                fields_by_path[path] = part["fields"]
    return root


def _part(state: TypeState, path: str, data_type: str) -> dict[str, Any]:
    """Describe the value of type ``data_type`` at ``path``. A map's fields are left empty."""
    part: dict[str, Any] = {"type": data_type}
    match data_type:
        case "counter":
            part["text"] = str(state.amount(path))  # JavaScript numbers have only 53 bits.
        case "set":
            members = sorted((text_of(each), each) for each in state.members(path))
            part["total"] = len(members)
            part["members"] = [
                {"text": text, "id": base64.b64encode(member).decode()}
                for text, member in members[:MEMBERS_MAX]
            ]
        case "register":
            value = state.value(path)
            text = text_of(value)
            # A browser's input field would drop line breaks.
            is_text = isinstance(_decode(value), str) and "\n" not in text and "\r" not in text
            part |= {"text": text, "is_text": is_text}
        case "flag":
            part["is_set"] = state.is_set(path)
        case _:  # A map, whose fields the caller adds.
            part["fields"] = []
    return part


def _from_id(member: str) -> bytes:
    try:
        return base64.b64decode(member, validate=True)
    except binascii.Error:
        raise InvalidRequest("not a member: pass the id that came with it") from None
