"""Counters, sets and maps as the page shows them, part by part, and the changes that it makes."""

from __future__ import annotations

import base64
import binascii
from typing import Any

import msgspec

from dynamo_py.causality.data_types import WITHIN, DataType, Operation, TypeState
from dynamo_py.errors import InvalidRequest
from dynamo_py.http.riak.operations import context_of, seen_in, text_of

MEMBERS_MAX = 500
"""Members of a set that are shown; the page says how many there are."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class Step(msgspec.Struct, forbid_unknown_fields=True):
    """One change of a counter, a set or a map. Whatever is not None is done."""

    data_type: DataType
    context: str = ""
    """As in the `document`, which the person has read: a removal takes no more than that."""
    field: list[str] = []
    """Names that lead to a field of a map; none for a counter or a set by itself."""
    amount: int | None = None
    add: str | None = None
    remove: str | None = None
    """The ``id`` of a member."""
    assign: str | None = None
    flag: bool | None = None
    drop: bool = False
    """Whether the field is removed with all that it holds."""

    def change(self) -> Operation:
        """What a node is asked to do; raises `InvalidRequest`."""
        if not all(self.field) or (self.data_type == "map") != bool(self.field):
            raise InvalidRequest("a field of a map needs a name")
        name = WITHIN.join(self.field)
        return Operation(
            frozenset([name] if self.drop else []),
            {} if self.amount is None else {name: self.amount},
            {} if self.remove is None else {name: (_from_id(self.remove),)},
            {} if self.add is None else {name: (_encode(self.add),)},
            {} if self.assign is None else {name: _encode(self.assign)},
            {} if self.flag is None else {name: self.flag},
            seen_in(self.context) if self.context else None,
        )


def document(state: TypeState, data_type: str) -> dict[str, Any]:
    """The value with all of its parts. Without a state it is empty."""
    return {**_parts(state, data_type), "context": context_of(state) if state.parts else ""}


def _parts(state: TypeState, data_type: str) -> dict[str, Any]:
    if data_type != "map":
        return _part(state, "", data_type)
    root = _part(state, "", "map")
    maps = {"": root["fields"]}
    for path, types in sorted(state.types.items()):  # A map comes before its fields.
        parent, _, name = path.rpartition(WITHIN)
        for each in sorted(types):  # Several if clients made the field at once.
            part = {"name": name, **_part(state, path, each)}
            maps[parent].append(part)
            if each == "map":
                maps[path] = part["fields"]
    return root


def _part(state: TypeState, path: str, data_type: str) -> dict[str, Any]:
    found: dict[str, Any] = {"type": data_type}
    match data_type:
        case "counter":
            found["text"] = str(state.amount(path))  # Numbers in JavaScript have 53 bits.
        case "set":
            members = sorted((text_of(each), each) for each in state.members(path))
            found["total"] = len(members)
            found["members"] = [
                {"text": text, "id": base64.b64encode(member).decode()}
                for text, member in members[:MEMBERS_MAX]
            ]
        case "register":
            value = state.value(path)
            found |= {"text": text_of(value), "is_text": isinstance(_decode(value), str)}
        case "flag":
            found["is_set"] = state.is_set(path)
        case _:
            found["fields"] = []
    return found


def _from_id(member: str) -> bytes:
    try:
        return base64.b64decode(member, validate=True)
    except binascii.Error:
        raise InvalidRequest("not a member: pass the id that came with it") from None
