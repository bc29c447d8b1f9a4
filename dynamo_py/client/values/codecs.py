"""The codecs that serialize users' values (``raw``, ``json``, ``cbor``, custom), and CRDTs."""

from __future__ import annotations

import io
import json
import operator
from collections.abc import Callable, Iterable, Sequence
from inspect import getattr_static, iscoroutine, isfunction
from itertools import chain
from typing import Any, NoReturn, Protocol

import cbor2
import msgspec

from dynamo_py.causality.data_types import PATH_SEPARATOR, TypeState
from dynamo_py.causality.field_changes import Digests, digests_of
from dynamo_py.client.values.exact_numbers import keep_digits
from dynamo_py.client.values.markers import DELETE, UNCHANGED
from dynamo_py.client.values.nesting import JSON_DEPTH_MAX, is_deeper
from dynamo_py.client.values.origins import Origins
from dynamo_py.client.values.refused_values import reason_and_advice
from dynamo_py.client.values.stored_forms import Form, keep_mark
from dynamo_py.config import CBOR_DEPTH_MAX
from dynamo_py.errors import InvalidRequest, UnreadableValue
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.value_types import V

KeepUnknown = Callable[[bytes, Sequence[bytes]], bytes]


class ValueCodec(Protocol[V]):
    """The interface of a custom codec, which you can pass as ``codec`` to `Store.bucket`."""

    def encode(self, value: V, /) -> bytes:
        """Return the bytes to store for ``value``."""
        ...

    def decode(self, data: bytes, /) -> V:
        """Return the value for the stored bytes ``data``."""
        ...


class Codec(msgspec.Struct, frozen=True):
    """A named pair of functions that convert a user's values to bytes and back."""

    name: str
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    keep_unknown: KeepUnknown | None = None
    """Adds the fields, digits and mark that ``decode`` ignores in the values that an update
    replaces to the update's encoded result. None if ``decode`` ignores nothing."""
    model: object = None
    """The type of the values, if this is the codec of a typed bucket."""
    are_same: Callable[[Any, Any], bool] = operator.eq
    """Tests whether two siblings with different bytes hold the same data. The ``==`` of a user's
    class is unsuitable, because it may compare only an id."""
    recipe: Callable[[], tuple[object, ...]] | None = None
    """Returns the function and the arguments that build a custom or typed codec."""
    mark: Form | None = None
    """The form with which a typed codec marks its values, if they need a mark."""
    digests: Callable[[Any], Digests | None] | None = None
    """Hashes the fields of an instance, if this is the codec of a typed bucket."""
    stored_digests: Callable[[bytes], Digests | None] = digests_of
    """Hashes the fields of stored JSON without decoding it, for comparison with ``digests``."""
    keep_unknown_of_edit: Callable[[Origins, Any], KeepUnknown] | None = None
    """Builds the ``keep_unknown`` of `for_edit`, if this is the codec of a typed bucket."""
    leaf_classes: frozenset[type] | None = None
    """The classes that `origins_in` does not look into, if this is the codec of a typed bucket."""
    shows: Callable[[Any, bytes], bool] | None = None
    """Tests whether a decoded instance has exactly the content of its JSON, if there is a model."""

    def origins_in(self, read: Any) -> Origins | None:
        """Note the objects of a decoded value before a function edits it, for `for_edit`."""
        return None if self.leaf_classes is None else Origins(self.leaf_classes, read)

    def for_edit(self, origins: Origins | None, value: Any) -> Codec:
        """Return a codec that recognizes the objects of ``origins`` in ``value``."""
        if origins is None or self.keep_unknown_of_edit is None:
            return self
        return msgspec.structs.replace(self, keep_unknown=self.keep_unknown_of_edit(origins, value))

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the codec as the call that builds it, because its functions may be closures."""
        return self.recipe() if self.recipe else (codec_named, (self.name,))


_BYTES = (bytes, bytearray, memoryview)
"""A tuple rather than a union, because a union in a function is rebuilt on every call."""


def _only_bytes(value: Any) -> bytes:
    """Encode a value for the raw codec. If it is not bytes, suggest a suitable codec."""
    if not isinstance(value, _BYTES):
        refuse_non_value(value)
        # The error suggests the JSON codec, so add advice if that would reject the value too.
        why = "" if _is_json_encodable(value) else _why_no_json(value)
        advice = f". For that one, {why}" if why else ""
        raise InvalidRequest(
            f"a value is bytes, not {type(value).__name__}; for other types name a codec:"
            f' store.bucket("name", codec="json"){advice}'
        )
    return bytes(value)


def _not_written_by(codec: str, reason: str) -> InvalidRequest:
    return InvalidRequest(
        f'the stored value is not {codec}: read it with the codec that wrote it, or "raw"'
        f" ({reason})"
    )


def refuse_non_value(value: Any) -> None:
    """Raise `InvalidRequest` if ``value`` is a coroutine, `DELETE` or `UNCHANGED`."""
    if value is DELETE or value is UNCHANGED:
        raise InvalidRequest(
            f"value: {value.name} cannot be stored: only the function of update may return it"
        )
    refuse_coroutine(value)


def refuse_coroutine(value: Any) -> None:
    """Raise `InvalidRequest` if ``value`` is a coroutine, which indicates a missing ``await``."""
    if iscoroutine(value):
        value.close()
        raise InvalidRequest(
            "the value is a coroutine: write `await` before the call that gives it, and give"
            " `update` a plain function, not an `async` one"
        )


# `json.dumps` would create an encoder for each call with these options.
_encode_json = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode


def _to_json(value: Any) -> bytes:
    try:
        data = _encode_json(value).encode()
    except TypeError as error:
        refuse_non_value(value)
        why = _why_no_json(value) or error
        raise InvalidRequest(f"the value cannot be written as JSON: {why}") from None
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"the value cannot be written as JSON: {error}") from None
    if is_deeper(data, JSON_DEPTH_MAX):
        raise InvalidRequest(f"the value is nested more than {JSON_DEPTH_MAX} deep")
    return data


def _why_no_json(value: Any) -> str:
    return reason_and_advice(value, _is_json_encodable, cbor_can_encode=_is_cbor_encodable)


def _is_json_encodable(value: Any) -> bool:
    try:
        json.dumps(value)
    except TypeError, ValueError, RecursionError:
        return False
    return True


def _is_cbor_encodable(value: Any) -> bool:
    try:
        _check_depth(value, CBOR_DEPTH_MAX)
        cbor2.dumps(value)
    except cbor2.CBOREncodeError, ValueError:
        return False
    return True


_decode_start = json.JSONDecoder().raw_decode


def _from_json(data: bytes) -> Any:
    """Decode JSON. The usual case, UTF-8 without surrounding whitespace, takes a fast path."""
    try:
        text = data.decode()
        value, end = _decode_start(text)
        if end == len(text):  # `loads` is half as fast, as it checks whitespace and encodings.
            return value
    except ValueError, RecursionError:
        pass
    try:
        return json.loads(data)
    except (ValueError, RecursionError) as error:
        raise _not_written_by("JSON", str(error)) from None


def _keep_digits_and_mark(data: bytes, replaced: Sequence[bytes]) -> bytes:
    return keep_mark(keep_digits(data, replaced), replaced)


def _to_cbor(value: Any) -> bytes:
    _check_depth(value, CBOR_DEPTH_MAX)
    try:
        return cbor2.dumps(value)
    except (cbor2.CBOREncodeError, ValueError) as error:
        refuse_non_value(value)
        why = reason_and_advice(value, _is_cbor_encodable) or error
        raise InvalidRequest(f"the value cannot be written as CBOR: {why}") from None


def _check_depth(value: Any, depth_left: int) -> None:
    """Reject a value that is nested too deeply to be decoded again.

    This check also protects cbor2, which crashes on much deeper values.
    """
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
    """Decode exactly one CBOR item, and reject trailing bytes, which cbor2 would ignore."""
    stream = io.BytesIO(data)
    try:
        value = cbor2.load(stream, max_depth=CBOR_DEPTH_MAX)
    except (cbor2.CBORDecodeError, ValueError) as error:
        raise _not_written_by("CBOR", str(error)) from None
    # For a lone "break" stop code, cbor2 5 returns an internal object instead of failing.
    if stream.tell() != len(data) or data == b"\xff":
        raise _not_written_by("CBOR", "bytes follow its end")
    return value


RAW = Codec("raw", _only_bytes, lambda data: data)
_CODECS = {
    "raw": RAW,
    "json": Codec("json", _to_json, _from_json, _keep_digits_and_mark),
    "cbor": Codec("cbor", _to_cbor, _from_cbor),
}


def _refuse_cbor(_: object) -> NoReturn:
    raise InvalidRequest(
        'a model is stored as JSON, but this bucket has the property codec="cbor": use a bucket'
        ' with codec="json", or leave out model='
    )


MODEL_IN_CBOR = Codec("cbor", _refuse_cbor, _refuse_cbor)
"""Replaces a model's codec in a CBOR bucket, whose other readers could not decode JSON."""


def codec_named(name: object) -> Codec:
    """Return the codec called ``name``. Raises `InvalidRequest` if there is none."""
    found = _CODECS.get(name) if isinstance(name, str) else None
    if found is None:
        raise InvalidRequest(f'there is no codec {excerpt(name)}: use "json", "cbor" or "raw"')
    return found


def codec_from(given: str | ValueCodec[Any]) -> Codec:
    """Return the codec for a name or a `ValueCodec`. Raises `InvalidRequest` for anything else."""
    has_methods = hasattr(given, "encode") and hasattr(given, "decode")
    if isinstance(given, type):
        name = given.__name__
        if not has_methods:
            raise InvalidRequest(f"{name} is not a codec: pass model={name}")
        if isfunction(getattr_static(given, "decode")):  # Not a static method or a class method.
            raise InvalidRequest(f"codec: pass an instance, as in codec={name}()")
    # `codec_named` also raises the error for an object that is neither a name nor a codec.
    if isinstance(given, str) or not has_methods:
        return codec_named(given)

    def encode(value: Any) -> bytes:
        refuse_non_value(value)
        try:
            data: object = given.encode(value)
        except Exception as error:
            raise InvalidRequest(f"the codec cannot encode the value: {error!r}") from error
        if not isinstance(data, _BYTES):
            raise InvalidRequest(f"the codec's encode returned {type(data).__name__}, not bytes")
        return bytes(data)

    def decode(data: bytes) -> Any:
        try:
            return given.decode(data)
        except InvalidRequest:  # Callers may catch a subclass that the codec has chosen.
            raise
        except Exception as error:
            raise UnreadableValue(f"cannot be decoded: {type(error).__name__}: {error}") from error

    def recipe() -> tuple[object, ...]:
        return codec_from, (given,)

    # Nothing is known about a custom codec's values, so only equal bytes count as the same.
    return Codec("custom", encode, decode, are_same=lambda first, second: False, recipe=recipe)


_decode = msgspec.msgpack.Decoder().decode


def value_of(data_type: str, state: TypeState) -> Any:
    """Convert a CRDT's state to an int (counter), a frozenset (set) or a dict (map).

    If two clients concurrently created a map field with different types, the field is returned as a
    tuple of its values.
    """
    if data_type == "counter":
        return state.amount()
    if data_type == "set":
        # A set that is not inside a map has the empty field name.
        return _members_of(state, "")
    # The state lists all fields by their full paths. Rebuild the nested dicts from them.
    found: dict[str, Any] = {}
    for name, types in sorted(state.types.items()):  # Sorting puts each map before its fields.
        *maps, last = name.split(PATH_SEPARATOR)
        inner = found
        for each in maps:
            inner = _map_in(inner[each])
        values = [_READ[each](state, name) for each in sorted(types)]
        inner[last] = values[0] if len(values) == 1 else tuple(values)
    return found


def _map_in(value: Any) -> dict[str, Any]:
    """Return the nested map in a field, which may also hold values of other types."""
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
"""The function that reads each type of field. A map starts empty, and its fields are added
later."""
