"""The console's routes for a single key: show its siblings and replicas, and edit its value."""

from __future__ import annotations

import base64
import json
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import msgspec

from dynamo_py.causality import EMPTY, Sibling, SiblingWithFields, decode_record, encode_context
from dynamo_py.causality.data_types import (
    DATA_TYPES,
    TypeState,
    data_type_of,
    encode_change,
    merged_state,
)
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.client.results import dot_text
from dynamo_py.client.values.codecs import RAW, Codec, codec_named
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.config import LAST_WRITE_WINS
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.http.console import data_types
from dynamo_py.http.protocol.exchange import HttpRequest, HttpResponse, body_of, json_response
from dynamo_py.http.riak.bucket_types import data_type_in
from dynamo_py.http.riak.fields import CONTENT_ENCODING, CONTENT_TYPE
from dynamo_py.http.riak.names import path_of, routing_key_of
from dynamo_py.http.riak.operations import IN_STORE
from dynamo_py.http.serving.descriptions import DOCUMENT
from dynamo_py.http.serving.resource import Resource, route
from dynamo_py.http.serving.rights import check_key
from dynamo_py.resolve import named as resolver_named
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.cluster import Explain, Explanation
from dynamo_py.wire.client.values import Fetched, Stored
from dynamo_py.wire.keys import split_routing_key

TEXT_BYTES_MAX = 256 * 1024
"""Maximum size of an editable value. The console shows only the start of a larger value."""
HEX_BYTES_MAX = 4096


class ObjectEdit(msgspec.Struct, forbid_unknown_fields=True):
    """An edit that replaces the siblings that the console displayed."""

    context: str
    """The causal context that the console received with those siblings."""
    text: str | None = None
    """The new value as text, or None to keep the value of the sibling that ``like`` names."""
    like: str = ""
    """The dot (unique id) of a sibling whose content type and other fields the new value
    inherits."""


class ObjectPage(Resource):
    """The console's routes that read and change individual keys.

    Bucket and key names are passed as query parameters, because a browser would treat a key named
    ``..`` in a path as the parent folder.
    """

    tag = "console"

    @route("GET", "/console/data/object", {200: DOCUMENT}, query="bucket key")
    async def console_object(self, request: HttpRequest) -> HttpResponse:
        """Get all siblings of a key, including tombstones."""
        key = self._key(request)
        found = await self.get(request, key)
        # Use a thread, because decoding and formatting a large value takes several milliseconds.
        document = partial(self._document, key, found)
        return json_response(await self.node.environment.offload(document))

    def _document(self, routing: bytes, found: Fetched) -> dict[str, Any]:
        record = decode_record(found.record) if found.record else EMPTY
        values = record.values(found.now_ms)
        bucket, key = split_routing_key(routing)
        codec, resolver = self._codec(routing), self._properties(routing).resolver
        winner = record.winner(found.now_ms) if resolver == LAST_WRITE_WINS else None
        # Concurrent siblings of a counter, set or map form one value, so show only the newest.
        latest = {data_type_of(each) or each.dot: each for each in _in_order(values)}
        hidden = {each.dot for each in values} - {each.dot for each in latest.values()}
        return {
            "siblings": [
                _sibling(each, found.now_ms, codec, values)
                for each in _in_order(record.siblings)
                if each.dot not in hidden
            ],
            "values": [dot_text(each.dot) for each in latest.values()],
            "winner": dot_text(winner.dot) if winner else None,
            "context": _base64(encode_context(record.context())) if found.record else "",
            "codec": codec.name,
            "merged": _merged(values, codec, resolver),
            "replied": found.replied,
            "degraded": found.degraded,
            "path": path_of(bucket, key),
            "new": [] if values else self._creatable_types(routing, bucket),
        }

    def _creatable_types(self, routing: bytes, bucket: str) -> list[dict[str, Any]]:
        """Return an empty value of each data type that can be created under this unused key."""
        if is_last_write_wins(self._properties(routing)):
            return []
        required = self._required_type(bucket)
        names = [IN_STORE[required]] if required else DATA_TYPES
        return [data_types.document(TypeState(), name) for name in names]

    def _required_type(self, bucket: str) -> str | None:
        """Return the data type that the bucket's type requires, or None if it requires none."""
        bucket_type, found, _ = bucket.partition("/")
        return data_type_in(self.node.view.buckets, bucket_type) if found else None

    @route("PUT", "/console/data/object", {200: DOCUMENT}, query="bucket key", body=ObjectEdit)
    async def console_put(self, request: HttpRequest) -> HttpResponse:
        """Store a value that replaces the displayed siblings.

        The text is encoded with the bucket's codec.
        """
        key, edit = self._key(request), body_of(request, ObjectEdit)
        value, fields = None, {}
        if edit.like:
            found = await self.get(request, key)
            record = decode_record(found.record) if found.record else EMPTY
            like = next((s for s in record.siblings if dot_text(s.dot) == edit.like), None)
            if like is None or data_type_of(like):
                raise WrongState("this value was replaced meanwhile: look at the key again")
            value = like.value
            fields = dict(like.fields) if isinstance(like, SiblingWithFields) else {}
        if edit.text is not None:
            encode = partial(_encoded, edit.text, self._codec(key))
            value = await self.node.environment.offload(encode)
        if value is None:
            raise InvalidRequest("there is nothing to store: send a text, or name a value")
        return _stored_response(
            await self.put(request, key, value, _context_of(edit), fields=fields)
        )

    @route("POST", "/console/data/delete", {200: DOCUMENT}, query="bucket key", body=ObjectEdit)
    async def console_delete(self, request: HttpRequest) -> HttpResponse:
        """Delete the displayed siblings of a key."""
        key, edit = self._key(request), body_of(request, ObjectEdit)
        return _stored_response(await self.put(request, key, None, _context_of(edit)))

    @route(
        "POST", "/console/data/change", {200: DOCUMENT}, query="bucket key", body=data_types.Step
    )
    async def console_change(self, request: HttpRequest) -> HttpResponse:
        """Change a counter, set or map."""
        key, step = self._key(request), body_of(request, data_types.Step)
        if step.remove is not None and self._required_type(split_routing_key(key)[0]) == "gset":
            raise InvalidRequest("nothing can be removed from a set of this bucket type")
        change = encode_change(step.change())
        return _stored_response(await self.put(request, key, change, data_type=step.data_type))

    @route("GET", "/console/data/explain", {200: DOCUMENT}, query="bucket key")
    async def console_explain(self, request: HttpRequest) -> HttpResponse:
        """Show where a key is stored.

        The response lists the nodes that should hold the key, the nodes that do, and how their
        replicas differ.
        """
        found = await self.ask(request, Explain(self._key(request)), Explanation)
        return json_response(
            {
                **msgspec.structs.asdict(found),
                "position": f"{found.position:016x}",  # JavaScript numbers have only 53 bits.
                "verdict": verdict(found),
                "holdings": [msgspec.structs.asdict(holding) for holding in found.holdings],
            }
        )

    def _key(self, request: HttpRequest) -> bytes:
        """Return the request's routing key, after checking that the user may access it."""
        key = routing_key_of(request.query.get("bucket", ""), request.query.get("key", ""))
        check_key(key, self.node, request)
        return key

    def _properties(self, routing: bytes) -> BucketProperties:
        return self.node.view.buckets.properties_of_key(routing)

    def _codec(self, routing: bytes) -> Codec:
        name = self._properties(routing).codec
        return codec_named(name) if name else RAW


def _context_of(edit: ObjectEdit) -> bytes:
    """Decode the causal context of the siblings that the console displayed."""
    try:
        return base64.b64decode(edit.context, validate=True)
    except ValueError:
        raise InvalidRequest("not a context: pass the one that came with the key") from None


def _stored_response(stored: Stored) -> HttpResponse:
    """Return the response that reports a successful write to the console."""
    hinted = [pair._asdict() for pair in stored.hinted]
    return json_response({"acked": stored.acked, "hinted": hinted, "siblings": stored.siblings})


def verdict(found: Explanation) -> str:
    """Summarize in one sentence whether all primaries of a key hold the same version of it."""
    primaries = [holding for holding in found.holdings if holding.role == "primary"]
    known = [each for each in primaries if each.answer in ("record", "hint", "nothing")]
    silent = [each.node for each in primaries if each not in known]
    hinted = sorted({name for each in found.holdings for name in each.hinted_for})
    versions = Counter(frozenset(each.dots) for each in known).most_common()
    parts = []
    if len(versions) > 1 and versions[0][1] > versions[1][1]:
        others = [each.node for each in known if set(each.dots) != versions[0][0]]
        parts.append(f"{_and(others)} {_has(others)} another version than the others")
    elif len(versions) > 1:
        parts.append("the replicas have different versions")
    elif versions and not versions[0][0]:
        parts.append("no replica has this key")
    elif versions:
        all_ = "both" if len(known) == 2 else f"all {len(known)}"
        same = f"{all_} replicas that answered have the same"
        parts.append(same if len(known) > 1 else "the only replica that answered has it")
    if silent:
        parts.append(f"{_and(silent)} did not answer")
    if hinted:
        parts.append(f"a write waits for {_and(hinted)}")
    return "; ".join(parts)


def _and(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def _has(names: Sequence[str]) -> str:
    return "has" if len(names) == 1 else "have"


# --- values as text -------------------------------------------------------------------------------


def _in_order(siblings: Iterable[Sibling]) -> list[Sibling]:
    return sorted(siblings, key=lambda sibling: sibling.timestamp)


def _sibling(each: Sibling, now_ms: int, codec: Codec, values: Sequence[Sibling]) -> dict[str, Any]:
    fields = dict(each.fields) if isinstance(each, SiblingWithFields) else {}
    text, form = _displayed(each, fields, codec)
    if form != "deleted" and not each.is_value_at(now_ms):
        form = "expired"
    return {
        "dot": dot_text(each.dot),
        "written_ms": milliseconds(each.timestamp),
        "expires_s": (each.expires_ms - now_ms) / 1000 if each.expires_ms else None,
        "bytes": len(each.value or b""),
        "content_type": fields.get(CONTENT_TYPE, b"").decode(errors="replace"),
        "form": form,
        "text": text,
        "parts": data_types.document(merged_state(values, form), form)
        if form in DATA_TYPES
        else None,
    }


def _displayed(each: Sibling, fields: dict[str, bytes], codec: Codec) -> tuple[str, str]:
    """Return a sibling's value as text, and the name of its display form.

    Only values in the form ``text`` can be edited.
    """
    data = each.value
    if data is None:
        return "", "deleted"
    if data_type := data_type_of(each):
        return "", data_type
    if len(data) > TEXT_BYTES_MAX:
        return data[:TEXT_BYTES_MAX].decode(errors="replace"), "cut"
    if codec is not RAW:
        try:
            return _decoded(data, codec)
        except InvalidRequest:
            pass  # The value was written with a different codec.
    try:
        if CONTENT_ENCODING not in fields:
            return data.decode(), "text"
    except UnicodeDecodeError:
        pass
    return data[:HEX_BYTES_MAX].hex(" "), "bytes"


def _decoded(data: bytes, codec: Codec) -> tuple[str, str]:
    """Decode a value, and return it as JSON text with the name of its display form.

    A CBOR value that JSON cannot represent exactly can be displayed, but not edited.
    """
    value = codec.decode(data)
    text = _pretty(value)
    is_the_same = codec.encode(json.loads(text)) == codec.encode(value)
    return text, "text" if is_the_same else codec.name


def _encoded(text: str, codec: Codec) -> bytes:
    """Encode edited text with the bucket's codec.

    Unless the codec is raw, the text must be JSON. Otherwise this raises `InvalidRequest`.
    """
    if codec is RAW:
        return text.encode()
    try:
        return codec.encode(json.loads(text))
    except ValueError as error:
        raise InvalidRequest(
            f"values of this bucket are written here as JSON, and this is none: {error}"
        ) from None


_pretty: Callable[[Any], str] = partial(json.dumps, indent=2, ensure_ascii=False, default=str)


def _merged(values: Sequence[Sibling], codec: Codec, resolver: str) -> str | None:
    """Merge the siblings with the bucket's resolver (by default, a union), and return the text.

    Returns None if there is nothing to merge, or if the siblings cannot be merged.
    """
    if len(values) < 2 or any(data_type_of(each) for each in values):
        return None
    try:
        decoded = [codec.decode(each.value or b"") for each in values]
        merged = resolver_named(resolver or "union")(decoded)
        return merged.decode() if isinstance(merged, bytes) else _pretty(merged)
    except (InvalidRequest, UnicodeDecodeError):
        return None


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
