"""The console's routes for a single key: show its siblings and replicas, and edit its value.

A *dot* is the unique id of the write that created a sibling.
"""

from __future__ import annotations

import base64
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from dynamo_py.causality import EMPTY, Record, Sibling, decode_record, encode_context
from dynamo_py.causality.data_types import DATA_TYPES, TypeState, data_type_of, encode_change
from dynamo_py.causality.field_merge import merged_by_field
from dynamo_py.causality.inherited_expiry import encoded_inheritance
from dynamo_py.causality.visibility import live_values, visible_values
from dynamo_py.client.properties import TTL_S_MAX
from dynamo_py.client.results import dot_text
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.config import BY_FIELD, VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.server.http.console import data_types, records, texts
from dynamo_py.server.http.protocol.exchange import (
    HttpRequest,
    HttpResponse,
    body_of,
    json_response,
)
from dynamo_py.server.http.riak.bucket_types import data_type_in
from dynamo_py.server.http.riak.fields import INDEX
from dynamo_py.server.http.riak.names import path_of, routing_key_of, view_of
from dynamo_py.server.http.riak.operations import IN_STORE
from dynamo_py.server.http.serving.descriptions import DOCUMENT
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import check_key, why_refused, write_to
from dynamo_py.server.http.serving.sub_path import public_path
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.cluster import Explain, Explanation, Holding
from dynamo_py.wire.client.values import Fetched, Stored
from dynamo_py.wire.keys import split_routing_key
from dynamo_py.wire.limits import CHANGE_BYTES_MAX
from dynamo_py.wire.locks import LOCK_PREFIX


class ObjectEdit(msgspec.Struct, forbid_unknown_fields=True):
    """An edit that replaces the siblings that the console displayed."""

    context: str
    """The causal context that the console received with those siblings."""
    text: str | None = None
    """The new value as text, or None to keep the value of the sibling that ``like`` names."""
    like: str = ""
    """The dot (unique id) of the edited sibling. The new value inherits its expiry time, its codec,
    its content type and its other fields."""
    merged: list[str] = []
    """The dots of other siblings that were merged into the text. The new value also inherits their
    fields, and the latest of all expiry times."""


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
        document = await self.node.environment.offload(partial(self._document, key, found))
        read_only = why_refused(write_to(key), self.node, request)
        path = public_path(request, document["path"])
        return json_response(document | {"read_only": read_only, "path": path})

    def _document(self, routing: bytes, found: Fetched) -> dict[str, Any]:
        """Return the JSON document that describes a key's record, with all of its siblings."""
        record = _record_in(found)
        properties = self._properties(routing)
        values = live_values(record, found.now_ms)
        bucket, key = split_routing_key(routing)
        concurrency = records.concurrency_of(routing, properties)
        winner = None
        if concurrency == "last_write_wins":
            # Clients see only the newest value, and the console marks it as the winner.
            newest = visible_values(record, found.now_ms, is_last_write_wins=True)
            visible = records.distinct(newest)
            winner = visible[0] if len(visible) == 1 else None
        # The siblings of a counter, set or map form one value, so only one of them is shown.
        shown = records.distinct(values)
        hidden = {each.dot for each in values} - {each.dot for each in shown}
        merged = _proposed_merge(values, properties)
        return {
            "siblings": [
                records.sibling_document(routing, each, values, properties, found.now_ms)
                for each in records.in_order(record.siblings)
                if each.dot not in hidden
            ],
            "values": [dot_text(each.dot) for each in shown],
            "winner": dot_text(winner.dot) if winner else None,
            "context": _base64(encode_context(record.context())) if found.record else "",
            "codec": properties.codec or "raw",
            "concurrency": concurrency,
            "ttl_s": properties.ttl_ms / 1000 or None,
            "is_lock": routing.startswith(LOCK_PREFIX),
            "merged": merged,
            "replied": found.replied,
            "degraded": found.degraded,
            "path": path_of(bucket, key),
            "new": [] if values else self._creatable_types(routing, bucket),
        }

    def _creatable_types(self, routing: bytes, bucket: str) -> list[dict[str, Any]]:
        """Return an empty value of each data type that can be created under this unused key."""
        # A counter, set or map relies on siblings, which such a bucket does not keep.
        if is_last_write_wins(self._properties(routing)):
            return []
        required = self._required_type(bucket)
        names = [IN_STORE[required]] if required else DATA_TYPES
        return [data_types.document(TypeState(), name) for name in names]

    def _required_type(self, bucket: str) -> str | None:
        """Return the data type that the bucket's type requires, or None if it requires none."""
        bucket_type, slash, _ = bucket.partition("/")
        return data_type_in(view_of(self.node).buckets, bucket_type) if slash else None

    @route("PUT", "/console/data/object", {200: DOCUMENT}, query="bucket key", body=ObjectEdit)
    async def console_put(self, request: HttpRequest) -> HttpResponse:
        """Store a value that replaces the displayed siblings.

        An edited value keeps its expiry time, its codec and its fields. A new value gets the codec
        and the TTL of its bucket.
        """
        key = self._key(request)
        edit = body_of(request, ObjectEdit, VALUE_BYTES_MAX)
        properties = self._properties(key)
        offload = self.node.environment.offload
        if not edit.like:  # This is a new value, and no edit of an existing sibling.
            if edit.text is None:
                raise InvalidRequest("there is nothing to store: send a text, or name a value")
            empty = texts.ValueText("", "text", properties.codec or "raw")
            value = await offload(partial(texts.encoded, edit.text, empty))
            return _stored_response(await self.put(request, key, value, _context_of(edit)))
        found = await self.get(request, key)
        # The edited sibling comes last, so that its fields override those of the merged ones.
        sources = _plain_values(found, [*dict.fromkeys(edit.merged), edit.like])
        value = await offload(partial(_edited, sources[-1], edit.text, properties))
        kept = {"fields": _merged_fields(sources), **_same_expiry(sources, found)}
        return _stored_response(await self.put(request, key, value, _context_of(edit), **kept))

    @route("POST", "/console/data/delete", {200: DOCUMENT}, query="bucket key", body=ObjectEdit)
    async def console_delete(self, request: HttpRequest) -> HttpResponse:
        """Delete the displayed siblings of a key."""
        key = self._key(request)
        edit = body_of(request, ObjectEdit, VALUE_BYTES_MAX)
        return _stored_response(await self.put(request, key, None, _context_of(edit)))

    @route(
        "POST", "/console/data/change", {200: DOCUMENT}, query="bucket key", body=data_types.Step
    )
    async def console_change(self, request: HttpRequest) -> HttpResponse:
        """Change a counter, set or map."""
        key = self._key(request)
        step = body_of(request, data_types.Step, CHANGE_BYTES_MAX)
        if step.remove is not None and self._required_type(split_routing_key(key)[0]) == "gset":
            raise InvalidRequest("nothing can be removed from a set of this bucket type")
        change = encode_change(step.change())
        expiry = {}
        if self._properties(key).ttl_ms:  # The bucket's TTL would otherwise start again.
            found = await self.get(request, key)
            if values := _record_in(found).values(found.now_ms):
                expiry = _same_expiry(values, found)
        stored = await self.put(request, key, change, data_type=step.data_type, **expiry)
        return _stored_response(stored)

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
        return view_of(self.node).buckets.properties_of_key(routing)


def _record_in(found: Fetched) -> Record:
    return decode_record(found.record) if found.record else EMPTY


def _proposed_merge(values: tuple[Sibling, ...], properties: BucketProperties) -> str | None:
    """Return the text that the console proposes in place of several siblings, if it has one."""
    if len(values) < 2:
        return None
    if properties.resolver == BY_FIELD:
        by_field = [records.text_of(each, properties) for each in merged_by_field(values)]
        if len(by_field) == 1 and len(by_field[0].text) <= texts.MERGED_CHARACTERS_MAX:
            return texts.for_editor(by_field[0])
        return None
    # A counter, set or map has no text that could be merged with the other siblings.
    if any(map(data_type_of, values)):
        return None
    siblings = [records.text_of(each, properties) for each in values]
    return texts.merged(siblings, properties.resolver)


def _plain_values(found: Fetched, dots: Sequence[str]) -> list[Sibling]:
    """Return the siblings with these dots. Raises `WrongState` if any is no longer a value."""
    record = _record_in(found)
    current = {
        dot_text(each.dot): each
        # `values` comes last, because it has the expiry times that are in effect.
        for each in (*record.siblings, *record.values(found.now_ms))
        if each.is_value_at(found.now_ms) and not data_type_of(each)
    }
    if not current.keys() >= set(dots):
        raise WrongState(
            "nothing was stored, because this value was replaced, deleted or has expired since you"
            " read it: look at the key again"
        )
    return [current[dot] for dot in dots]


def _edited(sibling: Sibling, text: str | None, properties: BucketProperties) -> bytes:
    """Return the sibling's value after an edit. An unchanged text keeps exactly the same bytes."""
    original = records.text_of(sibling, properties)
    if text is None or text == texts.for_editor(original):
        return sibling.value or b""
    return texts.encoded(text, original)


def _merged_fields(siblings: Sequence[Sibling]) -> dict[str, bytes]:
    """Return the fields of all siblings. The last sibling wins, but index terms are combined."""
    merged: dict[str, bytes] = {}
    for sibling in siblings:
        for name, value in records.fields_of(sibling).items():
            if name.startswith(INDEX) and name in merged:
                terms = (term.strip() for term in (merged[name] + b"," + value).split(b","))
                merged[name] = b", ".join(dict.fromkeys(terms))
            else:
                merged[name] = value
    return merged


def _same_expiry(values: Sequence[Sibling], found: Fetched) -> dict[str, Any]:
    """Return the fields of a `Put` whose value expires when the last of ``values`` would.

    If `expire` changes that time after the read that returned ``found``, the new time applies.
    """
    times_ms = [each.expires_ms for each in values]
    # An `expires_ms` of 0 means that the value never expires, even if its bucket has a TTL.
    expires_ms = min(times_ms) and max(times_ms)
    return {
        "expires_ms": expires_ms,
        # A coordinator of release 0.3 understands only `ttl_ms`.
        "ttl_ms": expires_ms and min(expires_ms - found.now_ms, TTL_S_MAX * 1000),
        "expiry_seen": _record_in(found).expiry_timestamp(),
        "inherited_expiry": encoded_inheritance(values, expires_ms),
    }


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
    # Any other answer reports a damaged record, or the error of a node that did not reply.
    known = [each for each in primaries if each.answer in ("record", "hint", "nothing")]
    silent = [each.node for each in primaries if each not in known]
    hinted = sorted({name for each in found.holdings for name in each.hinted_for})
    parts = [_comparison(known)] if known else []
    if silent:
        parts.append(f"{_and(silent)} did not answer")
    if hinted:
        parts.append(f"a write waits for {_and(hinted)}")
    if found.is_held:
        parts.append("an unfinished transaction holds the key")
    return "; ".join(parts)


def _comparison(replicas: Sequence[Holding]) -> str:
    """Say whether the replicas, of which there is at least one, have the same version."""
    # Replicas have the same version if their siblings have the same dots.
    versions = Counter(frozenset(each.dots) for each in replicas).most_common()
    commonest_dots, commonest_count = versions[0]
    if len(versions) > 1:
        _, second_count = versions[1]
        if commonest_count == second_count:
            return "the replicas have different versions"
        others = [each.node for each in replicas if set(each.dots) != commonest_dots]
        return f"{_and(others)} {_has(others)} another version than the others"
    if not commonest_dots:
        return "no replica has this key"
    if len(replicas) == 1:
        return "the only replica that answered has it"
    how_many = "both" if len(replicas) == 2 else f"all {len(replicas)}"
    return f"{how_many} replicas that answered have the same"


def _and(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def _has(names: Sequence[str]) -> str:
    return "has" if len(names) == 1 else "have"


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
