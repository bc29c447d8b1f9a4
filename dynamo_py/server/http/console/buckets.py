"""The console's routes that show and change a bucket's properties."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import msgspec

from dynamo_py.client.properties import (
    QUORUMS,
    change_of,
    check_inherits_no_ttl,
    means_never,
    properties_from,
)
from dynamo_py.config import BUCKET_CODECS, BUCKET_RESOLVERS
from dynamo_py.errors import InvalidRequest
from dynamo_py.server.http.protocol.exchange import (
    HttpRequest,
    HttpResponse,
    body_of,
    json_response,
)
from dynamo_py.server.http.riak.names import view_of
from dynamo_py.server.http.serving.descriptions import DOCUMENT
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import check_as, check_bucket, why_refused
from dynamo_py.wire.client.buckets import (
    INITIAL_PROPERTIES,
    NO_PROPERTIES,
    BucketProperties,
    Buckets,
    SetBucket,
    is_strong,
    type_of,
)
from dynamo_py.wire.keys import bucket_prefix
from dynamo_py.wire.terms import fields_of


class PropertyChanges(msgspec.Struct, forbid_unknown_fields=True):
    """The bucket properties that the user has changed. All other properties keep their values."""

    changes: dict[str, str]
    """The new value of each property, as text. An empty text unsets the property."""


class BucketPage(Resource):
    """The console's routes for the properties of one bucket."""

    tag = "console"

    @route("GET", "/console/data/properties", {200: DOCUMENT}, query="bucket")
    async def console_properties(self, request: HttpRequest) -> HttpResponse:
        """Get a bucket's own properties, and the properties of its bucket type."""
        bucket = request.query.get("bucket", "")
        prefix = bucket_prefix(bucket)
        check_bucket(bucket, self.node, request)
        view = view_of(self.node)
        bucket_type = type_of(bucket)
        entry = view.buckets.get(bucket)
        # A built-in bucket type can have properties before any are stored.
        own = INITIAL_PROPERTIES.get(bucket, NO_PROPERTIES) if entry is None else entry.properties
        # A bucket type is stored under its own prefix, such as `maps/`, and inherits nothing.
        has_type = bucket_type not in ("", bucket)
        inherited = view.buckets.properties_of(bucket_type) if has_type else NO_PROPERTIES
        quorums = [*map(str, range(1, view.ring.replicas_in_force + 1)), "quorum", "all"]
        return json_response(
            {
                "own": _texts(own),
                "inherited": _texts(inherited),
                "indexes": [
                    {"name": name, "fields": fields_of(name)}
                    for name in own.indexed.split(",")
                    if name
                ],
                "type": bucket_type,
                "is_strong": is_strong(prefix),
                "choices": {
                    "codec": BUCKET_CODECS,
                    "resolver": BUCKET_RESOLVERS,
                    **dict.fromkeys(QUORUMS, quorums),
                    "w": [*quorums, "everywhere"],
                },
                "read_only": why_refused(SetBucket(bucket), self.node, request),
            }
        )

    @route("PUT", "/console/data/properties", {200: DOCUMENT}, query="bucket", body=PropertyChanges)
    async def console_set_properties(self, request: HttpRequest) -> HttpResponse:
        """Change some properties of a bucket."""
        bucket = request.query.get("bucket", "")
        bucket_prefix(bucket)  # Validates the name.
        check_as(SetBucket(bucket), self.node, request)
        changes = body_of(request, PropertyChanges).changes
        if means_never(changes.get("ttl")):
            entries = view_of(self.node).buckets.public_entries
            known = {each.bucket: properties_from(each.properties) for each in entries}
            check_inherits_no_ttl(bucket, known)
        change = change_of(bucket, {name: _parsed(name, text) for name, text in changes.items()})
        await self.ask(request, change, Buckets)
        return await self.console_properties(request)


def _texts(properties: BucketProperties) -> dict[str, str]:
    """Return each property as the text of its form field, which is empty if it is unset."""
    values = asdict(properties_from(properties))
    return {
        name: f"{value:.15g}" if isinstance(value, float) else str(value or "")
        for name, value in values.items()
    }


def _parsed(name: str, text: str) -> Any:
    """Convert the text of a form field to an argument of `change_of`, which validates it."""
    if name not in _texts(NO_PROPERTIES):
        raise InvalidRequest(f"a bucket has no property {name!r}")
    try:
        if name == "ttl":
            return None if means_never(text) else float(text)
        return int(text) if name in QUORUMS else text
    except ValueError:  # It is a word such as `quorum`, or empty to unset the property.
        return text or None
