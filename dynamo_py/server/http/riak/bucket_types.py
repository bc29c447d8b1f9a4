"""Riak's bucket types: the route ``/types/T/props``, and the data type of a type's buckets.

A bucket type exists once it has properties, which are stored under the bucket name ``T/`` (see
`dynamo_py.wire.client.buckets`). The types in `BUILT_IN_TYPES` exist in every cluster. A type
cannot be removed, because its buckets may contain keys.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec.structs import replace

from dynamo_py.cluster.maps.buckets import BucketMap
from dynamo_py.cluster.view import ClusterView
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.server.http.protocol.exchange import (
    HttpError,
    HttpRequest,
    HttpResponse,
    json_response,
)
from dynamo_py.server.http.riak.names import (
    BUILT_IN_TYPES,
    DEFAULT_TYPE,
    bucket_of,
    require_type,
    view_of,
)
from dynamo_py.server.http.riak.operations import IN_STORE
from dynamo_py.server.http.riak.properties import (
    change_of,
    change_properties,
    document_of,
    kept_in,
    wanted_in,
)
from dynamo_py.server.http.serving.descriptions import DONE, PROPERTIES, SET_PROPERTIES
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import check_as, check_bucket
from dynamo_py.wire.client.buckets import TYPE_END, SetBucket

_PATH = "/types/{type}/props"
_FIXED = ("datatype", "write_once", "consistent")
"""Properties that cannot be changed after a bucket type has been created."""


class BucketTypes(Resource):
    """The routes that create, read and change bucket types."""

    tag = "properties"

    @route("GET", _PATH, {200: PROPERTIES})
    async def get_type(self, request: HttpRequest) -> HttpResponse:
        """Get the properties of a bucket type."""
        view = view_of(self.node)
        name = request.parameters["type"]
        require_type(self.node, request, name)
        bucket = bucket_of("", name)
        # The default type has no stored properties, so its name here is empty.
        if bucket:
            check_bucket(bucket, self.node, request)
        document = document_of(name, bucket, view)
        return json_response({"props": {"active": True, **document}})

    @route("PUT", _PATH, {204: DONE}, body=SET_PROPERTIES)
    async def set_type(self, request: HttpRequest) -> HttpResponse:
        """Create a bucket type, or change its properties."""
        name = request.parameters["type"]
        if name == DEFAULT_TYPE:
            raise HttpError(403, "the default type cannot be changed: set its buckets' properties")
        bucket = bucket_of("", name)
        wanted = wanted_in(request)
        check_as(SetBucket(bucket), self.node, request)
        await change_properties(self, request, partial(_type_change, name, wanted))
        return HttpResponse(204)


def _type_change(name: str, wanted: dict[str, Any], view: ClusterView) -> SetBucket:
    bucket = bucket_of("", name)
    entry = view.buckets.get(bucket)
    current = view.buckets.properties_of(bucket) if entry is None else entry.properties
    is_new = entry is None and name not in BUILT_IN_TYPES
    _check(wanted, kept_in(view.buckets, bucket), is_new=is_new)
    replicas = view.quorum_max or view.ring.replicas_in_force
    # A new type exists only once it has stored properties. `active` has no effect here, but storing
    # it ensures that there is at least one.
    change = change_of(bucket, {"active": True, **wanted}, current, replicas=replicas)
    keeps_initial = entry is None and change.resolver is None
    return replace(change, resolver=current.resolver) if keeps_initial else change


def _check(wanted: dict[str, Any], kept: dict[str, Any], *, is_new: bool) -> None:
    """Reject invalid properties, and changes to properties that are fixed at creation.

    ``wanted`` has the requested properties, and ``kept`` has the type's stored Riak properties.
    """
    data_type = wanted.get("datatype", kept.get("datatype"))
    if data_type not in (None, *IN_STORE):  # The JSON may be a list, which has no hash.
        raise HttpError(400, f"datatype: {', '.join(IN_STORE)}, not {excerpt(data_type)}")
    # A counter, set or map relies on siblings to keep concurrent changes.
    forbids_siblings = wanted.get("allow_mult") is False or wanted.get("last_write_wins") is True
    if data_type is not None and forbids_siblings:
        raise HttpError(409, "a type with a datatype has allow_mult=true")
    if is_new:
        return
    for name in _FIXED:
        # A property that is false equals a property that is unset.
        if name in wanted and (wanted[name] or None) != (kept.get(name) or None):
            raise HttpError(409, f"{name} stays as it was when the type was made")


def data_type_in(buckets: BucketMap, bucket_type: str) -> str | None:
    """Return the data type that the buckets of ``bucket_type`` hold, or None for plain values."""
    found: str | None = kept_in(buckets, bucket_type + TYPE_END).get("datatype")
    return found
