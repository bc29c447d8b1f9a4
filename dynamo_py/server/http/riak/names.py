"""Translates between Riak's bucket and key names and this store's names.

Riak's bucket ``b`` of the default type is the bucket ``b`` in this store. The bucket ``b`` of any
other type ``t`` is the bucket ``t/b``, and Python clients open it under that name. The name of a
bucket type therefore cannot contain a ``/``.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple
from urllib.parse import quote

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import InvalidRequest, NodeUnavailable
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.serving.node_api import NodeApi
from dynamo_py.server.http.serving.rights import check_bucket
from dynamo_py.wire.client.buckets import NO_SIBLINGS, SORTED, STRONG, TYPE_END
from dynamo_py.wire.keys import bucket_prefix, routing_key

DEFAULT_TYPE = "default"
DATA_TYPES = {"counters": "counter", "gsets": "gset", "maps": "map", "sets": "set"}
"""The built-in bucket types for CRDTs, and the data type that each one holds."""
BUILT_IN_TYPES = (
    *DATA_TYPES,
    *(each.removesuffix(TYPE_END) for each in (NO_SIBLINGS, STRONG, SORTED)),
)
"""All built-in bucket types except the default type."""


def bucket_of(bucket: str, bucket_type: str = DEFAULT_TYPE) -> str:
    """Return this store's name for a Riak bucket of the given type.

    Raises `InvalidRequest` if the type's name is invalid.
    """
    if bucket_type == DEFAULT_TYPE:
        return bucket
    if not bucket_type or "/" in bucket_type:
        raise InvalidRequest(f"{bucket_type!r} is no name of a bucket type")
    return f"{bucket_type}/{bucket}"


def key_of(segment: str) -> bytes:
    """Convert a decoded path segment to a key. Percent-encoding lets a key contain any bytes."""
    return segment.encode("utf-8", "surrogateescape")


def text_of(key: bytes) -> str:
    """Convert a key to text for a listing. Bytes that are not valid UTF-8 are escaped."""
    return key.decode("utf-8", "backslashreplace")


def routing_key_of(bucket: str, key: str, bucket_type: str = DEFAULT_TYPE) -> bytes:
    """Return the routing key for the bucket, key and type in a URL path.

    Raises `InvalidRequest` if a name is invalid.
    """
    return routing_key(bucket_of(bucket, bucket_type), key_of(key))


class RiakBucket(NamedTuple):
    """The different names of one bucket in Riak's API and in this store."""

    bucket: str
    """The bucket's name within its type."""
    native: str
    """The bucket's name in this store."""
    prefix: bytes
    """The prefix of the bucket's routing keys."""
    path: str
    """The bucket's URL path, which is the prefix of its objects' paths."""


def requested_bucket(node: NodeApi, request: HttpRequest) -> RiakBucket:
    """Return the bucket that the request's path names. See `require_type` for the errors."""
    bucket_type = request.parameters.get("type", DEFAULT_TYPE)
    if bucket_type != DEFAULT_TYPE:
        require_type(node, request, bucket_type)
    return _riak_bucket(request.parameters["bucket"], bucket_type)


@lru_cache(256)
def _riak_bucket(bucket: str, bucket_type: str) -> RiakBucket:
    native = bucket_of(bucket, bucket_type)
    path = path_of(bucket, bucket_type=bucket_type)
    return RiakBucket(bucket, native, bucket_prefix(native), path)


def to_read_the_bucket(node: NodeApi, request: HttpRequest) -> None:
    """Raise `PermissionDenied` unless the user may read at least part of the request's bucket."""
    check_bucket(requested_bucket(node, request).native, node, request)


def require_type(node: NodeApi, request: HttpRequest, bucket_type: str) -> None:
    """Raise `HttpError` 404 if the bucket type does not exist.

    If the user may not read any bucket of that type, raise `PermissionDenied` instead, so that they
    cannot find out whether the type exists.
    """
    view = view_of(node)
    if bucket_type in (DEFAULT_TYPE, *BUILT_IN_TYPES):
        return
    check_bucket(bucket_type + TYPE_END, node, request)
    if view.buckets.get(bucket_type + TYPE_END) is None:
        raise HttpError(404, f"there is no bucket type {bucket_type}")


def types_in(view: ClusterView) -> set[str]:
    """Return the names of all bucket types except the default type, each with a trailing slash."""
    created = {entry.bucket for entry in view.buckets.entries if entry.bucket.endswith(TYPE_END)}
    return created | {name + TYPE_END for name in BUILT_IN_TYPES}


def view_of(node: NodeApi) -> ClusterView:
    """Return the node's view of the cluster. Raises `NodeUnavailable` if it has no cluster yet."""
    if not node.has_cluster:
        raise NodeUnavailable(node.why_not_serving(), outcome="not_applied")
    return node.view


def path_of(bucket: str, key: str | bytes = "", bucket_type: str = DEFAULT_TYPE) -> str:
    """Return the URL path of a bucket, or of the object ``key`` in that bucket."""
    type_path = "" if bucket_type == DEFAULT_TYPE else f"/types/{quote(bucket_type, safe='')}"
    key_path = f"/keys/{quote(key, safe='')}" if key else ""
    return f"{type_path}/buckets/{quote(bucket, safe='')}{key_path}"
