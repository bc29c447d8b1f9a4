"""Describes a key's record for the console: each sibling in full, or one row of a list."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import quote

import msgspec

from dynamo_py.causality import Sibling, SiblingWithFields, decode_record
from dynamo_py.causality.data_types import DATA_TYPES, data_type_of, merged_state
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.visibility import visible_values
from dynamo_py.client.results import dot_text
from dynamo_py.client.values.codecs import value_of
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.errors import UNREADABLE, DynamoError
from dynamo_py.server.http.console import data_types
from dynamo_py.server.http.console.texts import ValueText, for_editor, value_text
from dynamo_py.server.http.riak import fields
from dynamo_py.wire.client.buckets import BucketProperties, is_strong
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.locks import LOCK_PREFIX, decode_claim

PREVIEW_CHARACTERS_MAX = 240
"""Maximum length of a value's text in a list."""

_HEADERS = {
    fields.CONTENT_ENCODING: "Content-Encoding",
    fields.LINKS: "Link",
    fields.METADATA: "X-Riak-Meta-",
    fields.INDEX: "X-Riak-Index-",
}
_BAD_STATE = (DynamoError, *UNREADABLE, LookupError, TypeError, ValueError)
"""The errors that the state of a counter, set or map can cause. Nodes store a restored state, and
the members of a set, without decoding them."""


def concurrency_of(routing: bytes, properties: BucketProperties) -> str:
    """Return how a key treats concurrent writes: ``strong``, ``last_write_wins`` or
    ``siblings``."""
    if is_strong(routing):
        return "strong"
    return "last_write_wins" if is_last_write_wins(properties) else "siblings"


def fields_of(sibling: Sibling) -> dict[str, bytes]:
    """Return the named fields that are stored with a sibling, such as its content type."""
    return dict(sibling.fields) if isinstance(sibling, SiblingWithFields) else {}


def text_of(sibling: Sibling, properties: BucketProperties) -> ValueText:
    """Return the text of a sibling that is a plain value."""
    return value_text(sibling.value or b"", fields_of(sibling), properties.codec)


def in_order(siblings: Iterable[Sibling]) -> list[Sibling]:
    """Return the siblings, oldest first."""
    return sorted(siblings, key=lambda sibling: sibling.timestamp)


def distinct(values: Iterable[Sibling]) -> list[Sibling]:
    """Return one sibling per value. The siblings of a counter, set or map form a single value."""
    newest = {data_type_of(each) or each.dot: each for each in in_order(values)}
    return list(newest.values())


def sibling_document(
    routing: bytes,
    sibling: Sibling,
    values: Sequence[Sibling],
    properties: BucketProperties,
    now_ms: int,
) -> dict[str, Any]:
    """Return everything that the console shows of one sibling. ``values`` are the key's values."""
    data_type = data_type_of(sibling)
    parts = None
    shown = text_of(sibling, properties)
    if sibling.value is None:
        shown = ValueText("", "deleted")
    elif sibling.write_id not in {each.write_id for each in values}:  # It has expired.
        shown = ValueText("", "expired") if data_type else shown._replace(form="expired")
    elif data_type:
        # Show the raw bytes, unless the state can be decoded as a counter, set or map.
        shown = shown._replace(form="bytes")
        if data_type in DATA_TYPES:
            with suppress(*_BAD_STATE):
                parts = data_types.document(merged_state(values, data_type), data_type)
                shown = ValueText("", data_type)
    stored_fields = fields_of(sibling)
    return {
        "dot": dot_text(sibling.dot),
        **_times(routing, sibling, now_ms),
        "bytes": len(sibling.value or b""),
        "content_type": stored_fields.get(fields.CONTENT_TYPE, b"").decode(errors="replace"),
        # Show the other stored fields under the HTTP headers that a GET would use.
        "headers": [
            (header + name.removeprefix(prefix), value.decode(errors="replace"))
            for name, value in stored_fields.items()
            for prefix, header in _HEADERS.items()
            if name.startswith(prefix)
        ],
        "form": shown.form,
        "codec": shown.codec,
        "text": for_editor(shown),
        "parts": parts,
    }


def row(routing: bytes, stored: bytes, properties: BucketProperties, now_ms: int) -> dict[str, Any]:
    """Return a list's row for one key, with the start of its newest value.

    ``stored`` is the key's encoded record.
    """
    record = decode_record(stored)
    has_one_winner = concurrency_of(routing, properties) == "last_write_wins"
    values = visible_values(record, now_ms, has_one_winner)
    shown = in_order(distinct(values))
    columns = {"key": quote(routing.partition(SEPARATOR)[2], safe=""), "values": len(shown)}
    if not shown:
        return columns | {"text": "", "form": "deleted"}
    newest = shown[-1]
    text, form, *_ = text_of(newest, properties)
    # Show a counter, set or map as JSON. If its state cannot be decoded, keep the raw text.
    if (data_type := data_type_of(newest)) in DATA_TYPES:
        with suppress(*_BAD_STATE):
            value = value_of(data_type, merged_state(values, data_type))
            text, form = msgspec.json.encode(value).decode(), data_type
    if len(text) > PREVIEW_CHARACTERS_MAX:
        text = text[:PREVIEW_CHARACTERS_MAX] + "…"
    return columns | {"text": text, "form": form, **_times(routing, newest, now_ms)}


def _times(routing: bytes, sibling: Sibling, now_ms: int) -> dict[str, Any]:
    """Return a sibling's age and expiry time, and its lease if it is the claim of a lock.

    Durations are computed here because the browser's clock may differ from the cluster's clock.
    """
    written_ms = milliseconds(sibling.timestamp)
    age_s = max(0, now_ms - written_ms) / 1000
    expires_s = (sibling.expires_ms - now_ms) / 1000 if sibling.expires_ms else None
    lock = None
    if routing.startswith(LOCK_PREFIX) and (claim := decode_claim(sibling.value)):
        # The key of a lock has the longest possible TTL. Its value (the claim) names the holder,
        # and says when the lease ends.
        lock = {"holder": claim.holder, "ttl_s": claim.ttl_s, "left_s": claim.ttl_s - age_s}
        expires_s = None
    return {"written_ms": written_ms, "age_s": age_s, "expires_s": expires_s, "lock": lock}
