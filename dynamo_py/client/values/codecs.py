"""Codecs: how the values that users put and get become bytes, and back."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Iterable
from inspect import iscoroutine
from itertools import chain
from typing import Any

import cbor2
import msgspec

from dynamo_py.causality.data_types import WITHIN, TypeState
from dynamo_py.client.values.refused_values import reason_and_advice
from dynamo_py.config import CBOR_DEPTH_MAX
from dynamo_py.errors import InvalidRequest


class Codec(msgspec.Struct, frozen=True):
    """A pair of functions between a user's values and bytes."""

    name: str
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


_BYTES = (bytes, bytearray, memoryview)
"""A tuple, since each run of a function would make a new union."""


def _only_bytes(value: Any) -> bytes:
    if not isinstance(value, _BYTES):
        refuse_coroutine(value)
        why = "" if _is_taken_by_json(value) else _why_no_json(value)
        raise InvalidRequest(
            f"a value is bytes, not {type(value).__name__}; for other types name a codec:"
            f' store.bucket("name", codec="json"){why and f". For that one, {why}"}'
        )
    return bytes(value)


def _not_written_by(codec: str, reason: str) -> InvalidRequest:
    return InvalidRequest(
        f'the stored value is not {codec}: read it with the codec that wrote it, or "raw"'
        f" ({reason})"
    )


def refuse_coroutine(value: Any) -> None:
    """Raise `InvalidRequest` for the result of an ``async`` function that nobody awaited."""
    if iscoroutine(value):
        value.close()
        raise InvalidRequest(
            "the value is a coroutine: write `await` before the call that gives it, and give"
            " `update` a plain function, not an `async` one"
        )


def _to_json(value: Any) -> bytes:
    try:
        return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()
    except TypeError as error:
        refuse_coroutine(value)
        why = _why_no_json(value) or error
        raise InvalidRequest(f"the value cannot be written as JSON: {why}") from None
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"the value cannot be written as JSON: {error}") from None


def _why_no_json(value: Any) -> str:
    return reason_and_advice(value, _is_taken_by_json, by_cbor=_is_taken_by_cbor)


def _is_taken_by_json(value: Any) -> bool:
    try:
        json.dumps(value)
    except (TypeError, ValueError, RecursionError):
        return False
    return True


def _is_taken_by_cbor(value: Any) -> bool:
    try:
        _check_depth(value, CBOR_DEPTH_MAX)
        cbor2.dumps(value)
    except (cbor2.CBOREncodeError, ValueError):
        return False
    return True


_decode_start = json.JSONDecoder().raw_decode


def _from_json(data: bytes) -> Any:
    try:
        text = data.decode()
        value, end = _decode_start(text)
        if end == len(text):  # `loads` takes twice as long, to look for blanks and encodings.
            return value
    except (ValueError, RecursionError):
        pass
    try:
        return json.loads(data)
    except (ValueError, RecursionError) as error:
        raise _not_written_by("JSON", str(error)) from None


def _to_cbor(value: Any) -> bytes:
    _check_depth(value, CBOR_DEPTH_MAX)
    try:
        return cbor2.dumps(value)
    except (cbor2.CBOREncodeError, ValueError) as error:
        refuse_coroutine(value)
        why = reason_and_advice(value, _is_taken_by_cbor) or error
        raise InvalidRequest(f"the value cannot be written as CBOR: {why}") from None


def _check_depth(value: Any, depth_left: int) -> None:
    """Refuse what could be written but not read again. cbor2 crashes on far deeper values."""
    if isinstance(value, dict):
        inner: Iterable[Any] = chain(value.keys(), value.values())
    elif isinstance(value, list | tuple | set | frozenset):
        inner = value
    elif isinstance(value, cbor2.CBORTag):
        inner = (value.value,)
    else:
        return
    if not depth_left:
        raise InvalidRequest(f"the value is nested more than {CBOR_DEPTH_MAX} deep")
    for each in inner:
        _check_depth(each, depth_left - 1)


def _from_cbor(data: bytes) -> Any:
    """Decode exactly one item: cbor2 by itself ignores trailing bytes."""
    stream = io.BytesIO(data)
    try:
        value = cbor2.load(stream, max_depth=CBOR_DEPTH_MAX)
    except (cbor2.CBORDecodeError, ValueError) as error:
        raise _not_written_by("CBOR", str(error)) from None
    # For a lone stop code cbor2 5 returns an object of its own.
    if stream.tell() != len(data) or data == b"\xff":
        raise _not_written_by("CBOR", "bytes follow its end")
    return value


RAW = Codec("raw", _only_bytes, lambda data: data)
_CODECS = {
    "raw": RAW,
    "json": Codec("json", _to_json, _from_json),
    "cbor": Codec("cbor", _to_cbor, _from_cbor),
}


def codec_named(name: object) -> Codec:
    """The codec ``name``; raises `InvalidRequest` if there is none."""
    found = _CODECS.get(name) if isinstance(name, str) else None
    if found is None:
        raise InvalidRequest(f'there is no codec {name!r}: use "json", "cbor" or "raw"')
    return found


_decode = msgspec.msgpack.Decoder().decode


def value_of(data_type: str, state: TypeState) -> Any:
    """A counter as an int, a set as a frozenset, a map as a dict.

    A field that two clients made at once as different types is a tuple of its values.
    """
    if data_type == "counter":
        return state.amount()
    if data_type == "set":
        return _members_of(state, "")
    found: dict[str, Any] = {}
    for name, types in sorted(state.types.items()):  # A map comes before its fields.
        *maps, last = name.split(WITHIN)
        inner = found
        for each in maps:
            inner = _map_in(inner[each])
        values = [_READ[each](state, name) for each in sorted(types)]
        inner[last] = values[0] if len(values) == 1 else tuple(values)
    return found


def _map_in(value: Any) -> dict[str, Any]:
    """The map that a field holds, perhaps beside values of other types."""
    if isinstance(value, dict):
        return value
    return next(each for each in value if isinstance(each, dict))


def _members_of(state: TypeState, name: str) -> frozenset[Any]:
    return frozenset(map(_decode, state.members(name)))


_READ: dict[str, Callable[[TypeState, str], Any]] = {
    "counter": TypeState.amount,
    "flag": TypeState.is_set,
    "map": lambda state, name: {},
    "register": lambda state, name: _decode(state.value(name)),
    "set": _members_of,
}
"""How the value of a field is read, by its type. A map is filled by its fields."""
