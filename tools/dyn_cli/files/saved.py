"""The representation of a key in an exported file, which is both human-readable and lossless.

Each value is stored under a name that identifies its *kind*:

    value                JSON, byte for byte as it is stored, or see `STORED_TEXT`
    cbor                 a value from a CBOR bucket, converted to JSON
    text                 text that is not JSON
    base64               any other bytes
    counter, set, map    a CRDT, in the same form as in the HTTP API (docs/reference/http-api.md)

A value is exported as ``base64`` whenever another kind would lose information.
"""

from __future__ import annotations

import binascii
import json
import re
from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, Literal

import cbor2
import msgspec
from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import astuple

from dyn_cli.files.json_values import cbor_of, check_decodable, check_width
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
from dynamo_py.causality.field_merge import merged_by_field, with_explicit_times
from dynamo_py.causality.visibility import live_values
from dynamo_py.client.problems.undone_deletes import check_for_undone_delete
from dynamo_py.client.values.codecs import codec_named, value_of
from dynamo_py.client.values.nesting import is_deeper
from dynamo_py.config import KEY_BYTES_MAX
from dynamo_py.errors import UNREADABLE, InvalidRequest, ProtocolError, WrongState
from dynamo_py.storage.replica.data_types import STATE_BYTES_MAX
from dynamo_py.wire.client.backups import SavedValue, saved_value
from dynamo_py.wire.keys import SEPARATOR, bucket_prefix

COLUMNS = ("bucket", "key", "type", "value", "more")
"""The columns of an exported CSV or Parquet file. ``type`` is the kind of the value, and ``more``
holds everything else, such as the expiry time and siblings, as JSON."""
KINDS = ("value", "cbor", "text", "base64", *DATA_TYPES)
STORED_TEXT = ":text"
"""The entry of `Saved.fields` for JSON that has line breaks or surrounding whitespace. A line of
JSON cannot keep those, so ``value`` is then compact, and this entry has the stored text. It is
not a new member, because earlier releases would then not recognize the file as an export."""
EXPIRES_MS_MAX = 2**62
"""The latest allowed expiry time, chosen so that nodes can add any clock offset without overflow.

Later times, which are more than 100 million years away, are clamped to it.
"""
_JSON_DEPTH_MAX = 500
"""JSON that is nested more deeply than this is exported as text, because the decoders of an import
have a recursion limit."""
_LARGE_BYTES = 256 * 1024
"""Values up to this size are within an import's limits in any representation, so they are not
checked."""
_MERGED_STATE_BYTES_MAX = 2 * STATE_BYTES_MAX
"""Maximum size of an imported CRDT state. Merging concurrent changes can make a set or map larger
than a single change is allowed to."""
_FORMULA = re.compile(r"[\t\r\n]|[\s\0-\x1f\ufeff]*+[-=+@\uff0d\uff1d\uff0b\uff20]")
"""Matches the start of a cell that a spreadsheet may evaluate as a formula, including after leading
whitespace and with full-width characters."""
_ACTOR = 1
"""The actor ID under which imported counters, sets and maps are built. It does not collide with the
actor IDs of nodes, which are random and higher."""


def are_exported(columns: Collection[str]) -> bool:
    """Return whether these are the columns that `export` writes. The column ``more`` is
    optional."""
    return {*COLUMNS[:4]} <= {*columns} <= {*COLUMNS}


class Saved(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """A key and its values, as they appear in an exported file.

    The first value is stored in the attribute for its kind. Any further values are in ``siblings``,
    whose entries have no bucket or key.
    """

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
    """The expiry time in milliseconds since 1970, or 0 if the value never expires."""
    fields: dict[str, Data] = {}
    """Named metadata of the value, such as its content type."""
    siblings: list[Saved] = []

    @property
    def key_bytes(self) -> bytes:
        """The key as bytes. A numeric key is converted to its decimal digits."""
        return bytes_of(str(self.key) if isinstance(self.key, int) else self.key)


_encode = msgspec.json.Encoder().encode
_check_json = msgspec.json.Decoder(Raw).decode
_decode = msgspec.json.Decoder(Saved).decode


def from_line(line: bytes) -> Saved:
    """Decode one line of an exported JSON Lines file.

    Raises one of the exceptions in `UNREADABLE_ROW` if the line is invalid.
    """
    return _checked(_decode(line))


def _checked(saved: Saved) -> Saved:
    if saved.bucket:
        bucket_prefix(saved.bucket)
    return saved


def to_line(saved: Saved) -> bytes:
    """Encode ``saved`` as one line of JSON, without a trailing line break."""
    return _encode(saved)


# --- from the store -------------------------------------------------------------------------------


def saved_key(
    routing_key: bytes,
    record: bytes,
    codec: str | None,
    now_ms: int = 0,
    *,
    is_by_field: bool = False,
) -> Saved:
    """Convert a node's encoded record, which must have at least one value, to its exported form.

    ``codec`` is the codec of the key's bucket. Values that expire by ``now_ms`` are omitted.
    With ``is_by_field``, JSON objects are merged by field.
    """
    bucket, _, key = routing_key.partition(SEPARATOR)
    # Merge concurrent states of a counter, set or map now, because their exported form lacks the
    # information needed to merge them.
    held = decode_record(record)
    check_for_undone_delete(key, held, now_ms)
    live = live_values(held, now_ms)
    values = with_explicit_times(merged_by_field(live) if is_by_field else live)
    siblings = with_merged_states([saved_value(each) for each in values])

    def form(*, is_base64: bool) -> Saved:
        first, *others = (_saved_value(each, codec, is_base64=is_base64) for each in siblings)
        first.bucket, first.key, first.siblings = bucket.decode(), data_of(key), others
        return first

    saved = form(is_base64=False)
    if len(record) > _LARGE_BYTES and not _fits_the_import_limits(saved):
        return form(is_base64=True)
    return saved


def _fits_the_import_limits(saved: Saved) -> bool:
    """Return whether an import can read ``saved`` back within its size and memory limits.

    If it cannot, base64 may still fit: escaping can make text six times as large, whereas base64
    adds only a third.
    """
    line = to_line(saved)
    if len(line) + line.count(b'"') > ROW_BYTES_MAX - KEY_BYTES_MAX:  # CSV doubles each quote.
        return False
    try:
        # An import does not decode a JSON value without siblings. Only the fields count then, which
        # are large if they hold the original text of the value.
        if saved.value is UNSET or saved.siblings:
            check_decodable(line)
        elif STORED_TEXT in saved.fields:
            check_decodable(_encode(saved.fields))
    except InvalidRequest:
        return False
    return True


def _saved_value(sibling: SavedValue, codec: str | None, *, is_base64: bool) -> Saved:
    """Return the exported form of one value, with its expiry time and metadata."""
    data, fields = sibling.value, sibling.fields
    kind = fields.get(TYPE_FIELD, b"").decode(errors="replace")
    # `saved` is None unless the value is a counter, set or map that has a readable form.
    saved = _with_data_type(kind, data) if kind in DATA_TYPES and not is_base64 else None
    if saved is None:
        saved = Saved(base64=data) if is_base64 else _plain(data, codec)
    else:
        # The readable form already shows the type.
        fields = {name: each for name, each in fields.items() if name != TYPE_FIELD}
    saved.expires_ms = min(sibling.expires_ms, EXPIRES_MS_MAX)
    saved.fields = {name: data_of(each) for name, each in fields.items()} | saved.fields
    return saved


def _plain(data: bytes, codec: str | None) -> Saved:
    """Return a value that is not a CRDT in the most readable kind that loses nothing."""
    if codec == "cbor":
        if may_expand(data):
            return Saved(base64=data)
        try:
            # Use the readable form only if converting it back gives exactly the same bytes.
            document = json.loads(json.dumps(cbor2.loads(data), allow_nan=False))
            if cbor2.dumps(document) == data:
                return Saved(cbor=document)
        except ValueError, TypeError, RecursionError, cbor2.CBORError:
            pass
        return Saved(base64=data)
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return Saved(base64=data)
    try:
        value = _check_json(data)
    except msgspec.DecodeError, RecursionError:
        return Saved(text=text)
    if is_deeper(data, _JSON_DEPTH_MAX):
        return Saved(text=text)
    has_outer_whitespace = len(value) != len(data)
    if not has_outer_whitespace and b"\n" not in data and b"\r" not in data:
        return Saved(value=value)
    return Saved(value=Raw(_compact(data)), fields={STORED_TEXT: text})


def _compact(document: bytes) -> bytes:
    return msgspec.json.format(document, indent=-1)


def _stored_json(saved: Saved) -> bytes:
    """Return the ``value`` with its original whitespace, unless the user has edited it."""
    assert saved.value is not UNSET, "the kind is JSON"
    value = bytes(saved.value)
    if STORED_TEXT in saved.fields:
        with suppress(msgspec.DecodeError, RecursionError):
            if _compact(text := bytes_of(saved.fields[STORED_TEXT])) == value:
                return text
    return value


def _own_fields(saved: Saved) -> dict[str, Data]:
    """Return the fields that belong to the stored value."""
    return {name: data for name, data in saved.fields.items() if name != STORED_TEXT}


def _with_data_type(kind: str, data: bytes) -> Saved | None:
    """Return the readable exported form of a counter, set or map.

    Returns None if that form, which is Riak's, cannot represent the value exactly, for example
    because it contains binary data.
    """
    from dynamo_py.server.http.riak.operations import document_of

    state = decode_state(data)
    found = Saved(**{kind: document_of(state, kind, has_context=False)["value"]})
    try:
        round_tripped = decode_state(_state_of(kind, getattr(found, kind)))
    except InvalidRequest:  # Merged replicas can exceed the limits of a single operation.
        return None
    return found if value_of(kind, round_tripped) == value_of(kind, state) else None


# --- to the store ---------------------------------------------------------------------------------


def values_of(saved: Saved, codec: str | None) -> list[SavedValue]:
    """Return the values of an exported key, encoded for a bucket with this ``codec``.

    Raises `InvalidRequest` if a value is invalid.
    """
    for each in (saved, *saved.siblings):
        _check_value(each, is_sibling=each is not saved)
    return [
        SavedValue(
            _data_in(each, codec),
            min(each.expires_ms, EXPIRES_MS_MAX),
            {name: bytes_of(data) for name, data in _own_fields(each).items()} | _type_field(each),
        )
        for each in (saved, *saved.siblings)
    ]


def loss_of(saved: Saved) -> str:
    """Describe the data that `values_of` drops from this key, or return "" if it drops nothing."""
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
    """Raise `InvalidRequest` if a node would reject the value, or if part of it would be
    ignored."""
    if not 0 <= saved.expires_ms < 2**63:
        raise InvalidRequest("expires_ms: milliseconds since 1970, from 0 to 2^63 - 1")
    kinds = [kind for kind in KINDS if getattr(saved, kind) is not UNSET]
    if len(kinds) > 1:
        raise InvalidRequest(f"it has more than one value: {' and '.join(kinds)}")
    if is_sibling and (saved.bucket or saved.key != "" or saved.siblings):
        raise InvalidRequest("a sibling cannot have a bucket, a key or siblings")


def kind_of(saved: Saved) -> str:
    """Return the kind of the value: the name of the attribute that holds it, such as "text".

    Raises `InvalidRequest` if there is no value.
    """
    for kind in KINDS:
        if getattr(saved, kind) is not UNSET:
            return kind
    raise InvalidRequest(f"there is no value: it is called one of {', '.join(KINDS)}")


def _type_field(saved: Saved) -> dict[str, bytes]:
    kind = kind_of(saved)
    return {TYPE_FIELD: kind.encode()} if kind in DATA_TYPES else {}


def _data_in(saved: Saved, codec: str | None) -> bytes:
    """Return the bytes to store for one value, in a bucket with this ``codec``."""
    kind = kind_of(saved)
    content = getattr(saved, kind)
    match kind:
        case "value":
            data = _stored_json(saved)
            return cbor_of(data) if codec == "cbor" else data
        case "cbor":
            return codec_named(codec or "cbor").encode(content)
        case "text" | "base64":
            data = content if isinstance(content, bytes) else content.encode()
            # With this field, the bytes are the encoded state of a counter, set or map.
            if TYPE_FIELD not in saved.fields:
                check_readable(data, codec)
            else:
                _check_state(data)
            return data
    return _state_of(kind, content)


def _check_state(data: bytes) -> None:
    """Raise `InvalidRequest` unless ``data`` is a valid encoded state of a counter, set or map."""
    if len(data) > _MERGED_STATE_BYTES_MAX:
        raise InvalidRequest(f"a counter, set or map has at most {_MERGED_STATE_BYTES_MAX} bytes")
    try:
        decode_state(data)
    except ProtocolError as error:
        raise InvalidRequest(f"the field {TYPE_FIELD} is set, but the value is {error}") from None


def check_readable(data: bytes, codec: str | None) -> None:
    """Raise `InvalidRequest` if programs that use the bucket's ``codec`` could not decode
    ``data``."""
    if codec is not None and not is_readable(data, codec):
        raise InvalidRequest(f"the bucket holds {codec.upper()}, which this value is not")


def new_crdt_value(change: Operation, kind: str) -> SavedValue:
    """Return the value that results from applying ``change`` to an empty CRDT of this ``kind``.

    Raises `InvalidRequest` if the result is too large.
    """
    state = encode_state(TypeState().changed(change, _ACTOR, now=1))
    if len(state) > STATE_BYTES_MAX:
        raise InvalidRequest(f"a {kind} has at most {STATE_BYTES_MAX} bytes, not {len(state)}")
    return SavedValue(state, expires_ms=0, fields={TYPE_FIELD: kind.encode()})


def _state_of(kind: str, value: Any) -> bytes:
    """Return the encoded state of a new counter, set or map that contains ``value``.

    Raises `InvalidRequest` if the value is invalid or too large.
    """
    from dynamo_py.server.http.protocol.exchange import HttpError
    from dynamo_py.server.http.riak.operations import change_in

    operation = _encode(_operation(kind, value))
    # Building the state takes a lot of memory, so first reject a value with too many members to
    # fit. Each member needs several bytes of state.
    if operation.count(b'","') + operation.count(b'":') > STATE_BYTES_MAX // 4:
        raise InvalidRequest(f"a {kind} has at most {STATE_BYTES_MAX} bytes")
    try:
        change = change_in(operation, kind)
    except HttpError as error:
        raise InvalidRequest(error.text) from None
    return new_crdt_value(change, kind).value


def _operation(kind: str, value: Any) -> Any:
    """Return the Riak operation that builds this value from an empty counter, set or map.

    In Riak, the name of a map's field ends in its type, as in ``likes_counter``.
    """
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
    """The content of the ``more`` column in an exported CSV or Parquet file."""

    key: Data | int | UnsetType = UNSET
    """The key, if it is not text and so cannot be written to the ``key`` column."""
    expires_ms: int = 0
    fields: dict[str, Data] = {}
    siblings: list[Saved] = []
    escaped: list[Literal["bucket", "key", "value"]] = []
    """The cells that were prefixed with an apostrophe, so that a spreadsheet does not evaluate them
    as formulas.

    Without this list, an escaped cell would be indistinguishable from a value that really starts
    with an apostrophe, which release 0.3 exported unchanged.
    """


class _Outline(msgspec.Struct):
    """The potentially large members of `_More` or of a sibling, left undecoded so that their memory
    use can be estimated."""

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
    """Return the cells of the CSV or Parquet row for ``saved``, in the order of `COLUMNS`."""
    kind = kind_of(saved)
    value, fields = getattr(saved, kind), saved.fields
    match kind:
        case "value":
            # A cell can keep the line breaks inside a document, but not the whitespace around it.
            data = _stored_json(saved)
            if data == data.strip():
                value, fields = data, _own_fields(saved)
            cell = bytes(value).decode()
        case "text":
            cell = value
        case "base64":
            cell = b64encode(value).decode()
        case _:
            cell = _encode(value).decode()
    more = _More(UNSET, saved.expires_ms, fields, saved.siblings)
    bucket, key = saved.bucket, saved.key
    if isinstance(key, Base64):
        more.key = key
        key = ""
    key = str(key)
    if escapes_formulas:
        if _FORMULA.match(bucket):
            bucket = f"'{bucket}"
            more.escaped.append("bucket")
        if _FORMULA.match(key):
            key = f"'{key}"
            more.escaped.append("key")
        # The other kinds are JSON, which starts with a minus sign only if it is a harmless number.
        if kind in ("text", "base64") and _FORMULA.match(cell):
            cell = f"'{cell}"
            more.escaped.append("value")
    type_cell = "json" if kind == "value" else kind
    more_cell = _encode(more).decode()
    if more_cell == "{}":
        more_cell = ""
    return bucket, key, type_cell, cell, more_cell


def from_cells(row: Mapping[str, Any]) -> Saved:
    """Decode a row of an exported CSV or Parquet file. Its cells may be `str` or UTF-8 bytes.

    Raises one of the exceptions in `UNREADABLE_ROW` if the row is invalid.
    """
    cells = {name: _bytes_in(name, row.get(name)) for name in COLUMNS}
    # The extra byte allows for the apostrophe that escapes a formula.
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
    """Raise `InvalidRequest` if decoding a ``more`` cell would take too much memory.

    Values of the JSON kind do not count, because they are never decoded.
    """
    outline = _decode_outline(more)
    siblings = outline.siblings
    outline.siblings = Raw()
    check_width(siblings)
    values = [outline, *_decode_outlines(siblings or b"[]")]
    # All members except the first, which is ``value``.
    parts = [part for each in values for part in astuple(each)[1:] if part]
    # If a name is repeated, the outline has only its last value, but the decoder would decode them
    # all. So check the whole cell if much of it is missing from the outline.
    outlined_bytes = sum(map(len, parts)) + sum(len(each.value) for each in values)
    is_complete = len(more) - outlined_bytes <= _LARGE_BYTES
    # The joined parts are not valid JSON, but the estimate only counts characters.
    check_decodable(b"{".join(parts) if is_complete else more)


def _value_in(kind: str, cell: bytes) -> Saved:
    """Decode the ``value`` cell of a row whose value is of this ``kind``."""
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
"""The exceptions that the functions in this module raise for an invalid row."""
