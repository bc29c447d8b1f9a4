"""The form in which an exported file has a key: friendly to people, and nothing is lost.

A value stands under the name of its kind:

    value      JSON, byte by byte as it is stored
    cbor       what a bucket of CBOR holds, as JSON
    text       a text that is no JSON
    base64     other bytes
    counter, set, map    as over HTTP (docs/HTTP.md)

What has no such form without a loss is in ``base64``.
"""

from __future__ import annotations

import binascii
import json
import re
from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping
from typing import Any, Literal

import cbor2
import msgspec
from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import astuple

from dyn_cli.files.json_values import cbor_of, check_decodable, check_width, is_deeper
from dyn_cli.files.readable import is_readable, is_utf_8, may_expand
from dyn_cli.files.stream import ROW_BYTES_MAX
from dynamo_py.backup.format import Base64, Data, bytes_of, data_of
from dynamo_py.backup.restore.values import with_merged_states
from dynamo_py.causality import decode_record
from dynamo_py.causality.data_types import (
    DATA_TYPES,
    TYPE_FIELD,
    Operation,
    TypeState,
    decode_state,
    encode_state,
)
from dynamo_py.client.values.codecs import codec_named, value_of
from dynamo_py.config import KEY_BYTES_MAX
from dynamo_py.errors import UNREADABLE, InvalidRequest, ProtocolError, WrongState
from dynamo_py.replica.data_types import STATE_BYTES_MAX
from dynamo_py.wire.client.backups import SavedValue, saved_value
from dynamo_py.wire.keys import SEPARATOR, bucket_prefix

COLUMNS = ("bucket", "key", "type", "value", "more")
"""Those of an exported table: ``type`` is the kind of the value, ``more`` has the rest as JSON."""
KINDS = ("value", "cbor", "text", "base64", *DATA_TYPES)
EXPIRES_MS_MAX = 2**62
"""The latest expiry time. Nodes can add any clock difference to it without an overflow.

Later times, which are more than 100 million years away, are clamped to it.
"""
_JSON_DEPTH_MAX = 500
"""Deeper JSON is exported as text, because an import's decoders have a recursion limit."""
_LARGE_BYTES = 256 * 1024
"""Smaller values are within the limits of an import in any form."""
_MERGED_STATE_BYTES_MAX = 2 * STATE_BYTES_MAX
"""Concurrent changes can make a set or a map larger than any single change may."""
_FORMULA = re.compile(r"[\t\r\n]|[\s\0-\x1f\ufeff]*+[-=+@\uff0d\uff1d\uff0b\uff20]")
"""The start of a cell that a spreadsheet may compute, also after trimming or in full width."""
_WHITESPACE = b" \t\r\n"
_ACTOR = 1
"""Makes the counters, sets and maps of files. Those of nodes are random, and not so low."""


def are_exported(columns: Collection[str]) -> bool:
    """Whether a table has the columns that `export` writes. ``more`` may have been deleted."""
    return {*COLUMNS[:4]} <= {*columns} <= {*COLUMNS}


class Saved(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """A key with its values. Further values of the key are in ``siblings``, without a key."""

    bucket: str = ""
    key: Data | int = ""
    value: Raw | UnsetType = UNSET
    cbor: Any = UNSET
    text: str | UnsetType = UNSET
    base64: bytes | UnsetType = UNSET
    counter: int | UnsetType = UNSET
    set: list[str] | UnsetType = UNSET
    map: dict[str, Any] | UnsetType = UNSET
    expires_ms: int = 0
    """When it expires, in milliseconds since 1970; 0: never."""
    fields: dict[str, Data] = {}
    """Named fields, such as the content type."""
    siblings: list[Saved] = []

    @property
    def key_bytes(self) -> bytes:
        """The key; a number as its digits."""
        return bytes_of(str(self.key) if isinstance(self.key, int) else self.key)


_encode = msgspec.json.Encoder().encode
_check_json = msgspec.json.Decoder(Raw).decode
_decode = msgspec.json.Decoder(Saved).decode


def from_line(line: bytes) -> Saved:
    """The key in a line of JSON; raises one of `UNREADABLE_ROW`."""
    return _checked(_decode(line))


def _checked(saved: Saved) -> Saved:
    if saved.bucket:
        bucket_prefix(saved.bucket)
    return saved


def to_line(saved: Saved) -> bytes:
    """``saved`` as JSON, without a line break."""
    return _encode(saved)


# --- from the store -------------------------------------------------------------------------------


def saved_key(routing_key: bytes, record: bytes, codec: str | None) -> Saved:
    """Return the form of an encoded record that has a value, in a bucket with this codec."""
    bucket, _, key = routing_key.partition(SEPARATOR)
    # Concurrent states of a counter, set or map cannot be merged from their exported form.
    siblings = with_merged_states([saved_value(each) for each in decode_record(record).values(0)])

    def form(*, is_base64: bool) -> Saved:
        first, *others = (_saved_value(each, codec, is_base64=is_base64) for each in siblings)
        first.bucket, first.key, first.siblings = bucket.decode(), data_of(key), others
        return first

    saved = form(is_base64=False)
    if len(record) > _LARGE_BYTES and not _fits_the_import_limits(saved):
        return form(is_base64=True)
    return saved


def _fits_the_import_limits(saved: Saved) -> bool:
    """Escapes make text up to six times as large, but base64 adds only a third."""
    line = to_line(saved)
    if len(line) + line.count(b'"') > ROW_BYTES_MAX - KEY_BYTES_MAX:  # CSV doubles each quote.
        return False
    try:
        if saved.value is UNSET or saved.siblings:
            check_decodable(line)
    except InvalidRequest:
        return False
    return True


def _saved_value(sibling: SavedValue, codec: str | None, *, is_base64: bool) -> Saved:
    data, fields = sibling.value, sibling.fields
    kind = fields.get(TYPE_FIELD, b"").decode(errors="replace")
    found = _with_data_type(kind, data) if kind in DATA_TYPES and not is_base64 else None
    if found is None:
        found = Saved(base64=data) if is_base64 else _plain(data, codec)
    else:
        fields = {name: each for name, each in fields.items() if name != TYPE_FIELD}
    found.expires_ms = min(sibling.expires_ms, EXPIRES_MS_MAX)
    found.fields = {name: data_of(each) for name, each in fields.items()}
    return found


def _plain(data: bytes, codec: str | None) -> Saved:
    if codec == "cbor":
        if may_expand(data):
            return Saved(base64=data)
        try:
            document = json.loads(json.dumps(cbor2.loads(data), allow_nan=False))
            if cbor2.dumps(document) == data:
                return Saved(cbor=document)
        except (ValueError, TypeError, RecursionError, cbor2.CBORError):
            pass
        return Saved(base64=data)
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return Saved(base64=data)
    is_one_line = b"\n" not in data and b"\r" not in data
    if is_one_line and data and data[0] not in _WHITESPACE and data[-1] not in _WHITESPACE:
        try:
            value = _check_json(data)
            if not is_deeper(data, _JSON_DEPTH_MAX):
                return Saved(value=value)
        except (msgspec.DecodeError, RecursionError):
            pass
    return Saved(text=text)


def _with_data_type(kind: str, data: bytes) -> Saved | None:
    """A counter, a set or a map; None if it has what Riak's form has not, such as bytes."""
    from dynamo_py.http.riak.operations import document_of

    state = decode_state(data)
    found = Saved(**{kind: document_of(state, kind, has_context=False)["value"]})
    try:
        again = decode_state(_state_of(kind, getattr(found, kind)))
    except InvalidRequest:  # Merged replicas can exceed the limits of a single operation.
        return None
    return found if value_of(kind, again) == value_of(kind, state) else None


# --- to the store ---------------------------------------------------------------------------------


def values_of(saved: Saved, codec: str | None) -> list[SavedValue]:
    """The values to store in a bucket with this codec; raises `InvalidRequest`."""
    for each in (saved, *saved.siblings):
        _check_value(each, is_sibling=each is not saved)
    return [
        SavedValue(
            _data_in(each, codec),
            min(each.expires_ms, EXPIRES_MS_MAX),
            {name: bytes_of(data) for name, data in each.fields.items()} | _type_field(each),
        )
        for each in (saved, *saved.siblings)
    ]


def loss_of(saved: Saved) -> str:
    """Describe the part of a valid key that `values_of` leaves out; empty if there is none."""
    for each in (saved, *saved.siblings):
        if each.map is not UNSET and _has_empty_field(each.map):
            return "empty sets and maps inside of a map are left out"
    return ""


def _has_empty_field(fields: dict[str, Any]) -> bool:
    return any(
        each in ([], {}) or (isinstance(each, dict) and _has_empty_field(each))
        for each in fields.values()
    )


def _check_value(saved: Saved, *, is_sibling: bool) -> None:
    """Reject a value that a node cannot take, or of which a part would be ignored."""
    if not 0 <= saved.expires_ms < 2**63:
        raise InvalidRequest("expires_ms: milliseconds since 1970, from 0 to 2^63 - 1")
    kinds = [kind for kind in KINDS if getattr(saved, kind) is not UNSET]
    if len(kinds) > 1:
        raise InvalidRequest(f"it has more than one value: {' and '.join(kinds)}")
    if is_sibling and (saved.bucket or saved.key != "" or saved.siblings):
        raise InvalidRequest("a sibling cannot have a bucket, a key or siblings")


def kind_of(saved: Saved) -> str:
    """The name under which the value stands; raises `InvalidRequest`."""
    for kind in KINDS:
        if getattr(saved, kind) is not UNSET:
            return kind
    raise InvalidRequest(f"there is no value: it is called one of {', '.join(KINDS)}")


def _type_field(saved: Saved) -> dict[str, bytes]:
    kind = kind_of(saved)
    return {TYPE_FIELD: kind.encode()} if kind in DATA_TYPES else {}


def _data_in(saved: Saved, codec: str | None) -> bytes:
    kind = kind_of(saved)
    found = getattr(saved, kind)
    match kind:
        case "value":
            data = bytes(found)
            return cbor_of(data) if codec == "cbor" else data
        case "cbor":
            return codec_named(codec or "cbor").encode(found)
        case "text" | "base64":
            data = found if isinstance(found, bytes) else found.encode()
            if TYPE_FIELD not in saved.fields:
                check_readable(data, codec)
            else:
                _check_state(data)
            return data
    return _state_of(kind, found)


def _check_state(data: bytes) -> None:
    if len(data) > _MERGED_STATE_BYTES_MAX:
        raise InvalidRequest(f"a counter, set or map has at most {_MERGED_STATE_BYTES_MAX} bytes")
    try:
        decode_state(data)
    except ProtocolError as error:
        raise InvalidRequest(f"the field {TYPE_FIELD} is set, but the value is {error}") from None


def check_readable(data: bytes, codec: str | None) -> None:
    """Raise `InvalidRequest` for what programs that use the bucket's codec could not read."""
    if codec is not None and not is_readable(data, codec):
        raise InvalidRequest(f"the bucket holds {codec.upper()}, which this value is not")


def made_by(change: Operation, kind: str) -> SavedValue:
    """A new set or map that has what ``change`` adds; raises `InvalidRequest`."""
    state = encode_state(TypeState().changed(change, _ACTOR, 1))
    if len(state) > STATE_BYTES_MAX:
        raise InvalidRequest(f"a {kind} has at most {STATE_BYTES_MAX} bytes, not {len(state)}")
    return SavedValue(state, 0, {TYPE_FIELD: kind.encode()})


def _state_of(kind: str, value: Any) -> bytes:
    """The state of a new counter, set or map; raises `InvalidRequest`."""
    from dynamo_py.http.protocol.exchange import HttpError
    from dynamo_py.http.riak.operations import change_in

    operation = _encode(_operation(kind, value))
    # Building the state takes much memory, and each member needs several bytes of it.
    if operation.count(b'","') + operation.count(b'":') > STATE_BYTES_MAX // 4:
        raise InvalidRequest(f"a {kind} has at most {STATE_BYTES_MAX} bytes")
    try:
        change = change_in(operation, kind)
    except HttpError as error:
        raise InvalidRequest(error.text) from None
    return made_by(change, kind).value


def _operation(kind: str, value: Any) -> Any:
    """What makes this value of nothing, as a client of Riak would say it."""
    match kind:
        case "set":
            return {"add_all": value}
        case "flag":
            if value not in (True, False):
                raise InvalidRequest("map: a flag is true or false")
            return "enable" if value else "disable"
        case "map":
            if not isinstance(value, dict):
                raise InvalidRequest("map: an inner map is an object")
            return {
                "update": {
                    name: _operation(name.rpartition("_")[2], inner)
                    for name, inner in value.items()
                }
            }
    return value


# --- tables ---------------------------------------------------------------------------------------


class _More(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The content of the column ``more``."""

    key: Data | int | UnsetType = UNSET
    """A key that is not text."""
    expires_ms: int = 0
    fields: dict[str, Data] = {}
    siblings: list[Saved] = []
    escaped: list[Literal["bucket", "key", "value"]] = []
    """The cells that have an apostrophe in front, so that a spreadsheet does not compute them.

    Without this list, such a cell could not be told from a value that starts with an apostrophe,
    which release 0.3 exported as it is.
    """


class _Outline(msgspec.Struct):
    """The members of `_More` or of a sibling that can be large, still as JSON."""

    value: Raw = Raw()
    bucket: Raw = Raw()
    key: Raw = Raw()
    cbor: Raw = Raw()
    text: Raw = Raw()
    base64: Raw = Raw()
    set: Raw = Raw()
    map: Raw = Raw()
    fields: Raw = Raw()
    siblings: Raw = Raw()
    escaped: Raw = Raw()


_decode_outline = msgspec.json.Decoder(_Outline).decode
_decode_outlines = msgspec.json.Decoder(list[_Outline]).decode
_decode_more = msgspec.json.Decoder(_More).decode


def to_cells(saved: Saved, *, escapes_formulas: bool = False) -> tuple[str, str, str, str, str]:
    """Return the cells of a table's row, in the order of `COLUMNS`."""
    kind = kind_of(saved)
    value = getattr(saved, kind)
    match kind:
        case "value":
            cell = bytes(value).decode()
        case "text":
            cell = value
        case "base64":
            cell = b64encode(value).decode()
        case _:
            cell = _encode(value).decode()
    more = _More(UNSET, saved.expires_ms, saved.fields, saved.siblings)
    bucket, key = saved.bucket, saved.key
    if isinstance(key, Base64):
        more.key, key = key, ""
    key = str(key)
    if escapes_formulas:
        if _FORMULA.match(bucket):
            bucket = f"'{bucket}"
            more.escaped.append("bucket")
        if _FORMULA.match(key):
            key = f"'{key}"
            more.escaped.append("key")
        # The other kinds are JSON. It can start with a minus sign only if it is a plain number.
        if kind in ("text", "base64") and _FORMULA.match(cell):
            cell = f"'{cell}"
            more.escaped.append("value")
    rest = _encode(more).decode()
    return bucket, key, "json" if kind == "value" else kind, cell, "" if rest == "{}" else rest


def from_cells(row: Mapping[str, Any]) -> Saved:
    """Return the key in a table's row, whose cells are `str` or UTF-8.

    Raises one of `UNREADABLE_ROW`.
    """
    cells = {name: _bytes_in(name, row.get(name)) for name in COLUMNS}
    if any(len(cells[name]) > KEY_BYTES_MAX + 1 for name in ("bucket", "key", "type")):
        raise InvalidRequest(f"a bucket, key or type is longer than {KEY_BYTES_MAX} bytes")
    if any(cell for name, cell in row.items() if name not in COLUMNS):
        raise InvalidRequest("it has a cell in a column without a name")
    kind = cells["type"].decode()
    kind = "value" if kind == "json" else kind
    if kind not in KINDS:
        raise InvalidRequest(f"type: one of json, {', '.join(KINDS[1:])}, not {kind[:40]!r}")
    more = _more_in(cells["more"] or b"{}")
    for name in set(more.escaped):
        # A spreadsheet may have removed the apostrophe. The original cell never starts with one.
        cells[name] = cells[name].removeprefix(b"'")
    if more.key is not UNSET and cells["key"]:
        raise InvalidRequest("it has a key both in the column key and in the column more")
    saved = _value_in(kind, cells["value"])
    saved.bucket = cells["bucket"].decode()
    saved.key = cells["key"].decode() if more.key is UNSET else more.key
    saved.expires_ms, saved.fields, saved.siblings = more.expires_ms, more.fields, more.siblings
    return _checked(saved)


def _bytes_in(name: str, cell: object) -> bytes:
    if isinstance(cell, bytes):
        return cell
    if isinstance(cell, str | int) and not isinstance(cell, bool):
        return str(cell).encode()
    if cell is None:
        return b""
    raise InvalidRequest(f"{name}: expected text, not {type(cell).__name__}")


def _more_in(cell: bytes) -> _More:
    if len(cell) > _LARGE_BYTES:
        _check_memory(cell)
    return _decode_more(cell)


def _check_memory(more: bytes) -> None:
    """Reject a cell that takes too much memory when decoded. JSON values are never decoded."""
    outline = _decode_outline(more)
    siblings, outline.siblings = outline.siblings, Raw()
    check_width(siblings)
    values = [outline, *_decode_outlines(siblings or b"[]")]
    parts = [part for each in values for part in astuple(each)[1:] if part]
    # A repeated name hides its earlier values from the outline, but they are decoded too.
    outlined_bytes = sum(map(len, parts)) + sum(len(each.value) for each in values)
    is_complete = len(more) - outlined_bytes <= _LARGE_BYTES
    check_decodable(b"{".join(parts) if is_complete else more)


def _value_in(kind: str, cell: bytes) -> Saved:
    try:
        if kind == "base64":
            return Saved(base64=b64decode(cell, validate=True))
        if not is_utf_8(cell):
            raise InvalidRequest("it has bytes that are no text in UTF-8")
        if kind == "text":
            # Both forms store the same bytes, and a `str` may take four times the memory.
            return Saved(base64=cell) if len(cell) > _LARGE_BYTES else Saved(text=cell.decode())
        document = _check_json(cell)
        if kind == "value":
            return Saved(value=document)
        check_decodable(cell)
        return _decode(_encode({kind: document}))
    except (binascii.Error, msgspec.DecodeError) as error:
        raise InvalidRequest(f"value: {error}") from None


UNREADABLE_ROW = (InvalidRequest, WrongState, msgspec.MsgspecError, *UNREADABLE)
"""What a row that is none raises above."""
