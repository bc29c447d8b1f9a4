"""How Riak's names of things become those of this store, and back.

The bucket ``b`` of the default type is the bucket ``b`` of this store. The bucket ``b`` of another
type ``t`` is the bucket ``t/b``, which programs in Python open by that name. So a type's name has
no ``/``.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple
from urllib.parse import quote

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import InvalidRequest, NodeUnavailable
from dynamo_py.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.http.serving.node_api import NodeApi
from dynamo_py.http.serving.rights import check_bucket
from dynamo_py.wire.client.buckets import LAST_ALONE, SORTED, STRONG, TYPE_END
from dynamo_py.wire.keys import bucket_prefix, routing_key

DEFAULT_TYPE = "default"
DATA_TYPES = {"counters": "counter", "gsets": "gset", "maps": "map", "sets": "set"}
"""Bucket types that are there from the start, and the data type of each."""
FIRST_TYPES = (*DATA_TYPES, *(each.removesuffix(TYPE_END) for each in (LAST_ALONE, STRONG, SORTED)))
"""All bucket types that are there from the start, but the default one."""


def bucket_of(bucket: str, bucket_type: str = DEFAULT_TYPE) -> str:
    """The name in this store of a bucket of a type; raises `InvalidRequest`."""
    if bucket_type == DEFAULT_TYPE:
        return bucket
    if not bucket_type or "/" in bucket_type:
        raise InvalidRequest(f"{bucket_type!r} is no name of a bucket type")
    return f"{bucket_type}/{bucket}"


def key_of(segment: str) -> bytes:
    """The key that a segment of a path names. It may be any bytes, percent-encoded."""
    return segment.encode("utf-8", "surrogateescape")


def text_of(key: bytes) -> str:
    """A key in a list. One that is no UTF-8 is shown with escapes."""
    return key.decode("utf-8", "backslashreplace")


def routing_key_of(bucket: str, key: str, bucket_type: str = DEFAULT_TYPE) -> bytes:
    """The routing key of an object, by the segments of its path; raises `InvalidRequest`."""
    return routing_key(bucket_of(bucket, bucket_type), key_of(key))


class RiakBucket(NamedTuple):
    """A bucket, by the names that it has."""

    bucket: str
    """The bucket's name within its type."""
    native: str
    """The bucket's name in this store."""
    prefix: bytes
    """What its routing keys begin with."""
    path: str
    """What the paths of its objects begin with."""


def place_of(node: NodeApi, request: HttpRequest) -> RiakBucket:
    """The bucket of a request, by the segments that its route names; raises as `require_type`."""
    bucket_type = request.parameters.get("type", DEFAULT_TYPE)
    if bucket_type != DEFAULT_TYPE:
        require_type(node, request, bucket_type)
    return _place(request.parameters["bucket"], bucket_type)


@lru_cache(256)
def _place(bucket: str, bucket_type: str) -> RiakBucket:
    native = bucket_of(bucket, bucket_type)
    path = path_of(bucket, bucket_type=bucket_type)
    return RiakBucket(bucket, native, bucket_prefix(native), path)


def to_read_the_bucket(node: NodeApi, request: HttpRequest) -> None:
    """The right to read some key of a bucket."""
    check_bucket(place_of(node, request).native, node, request)


def require_type(node: NodeApi, request: HttpRequest, bucket_type: str) -> None:
    """Raise `HttpError` 404 for a bucket type that does not exist.

    Raises `PermissionDenied` first where the user may read no bucket of that type: whether there is
    such a type is not for him to know.
    """
    view = view_of(node)
    if bucket_type in (DEFAULT_TYPE, *FIRST_TYPES):
        return
    check_bucket(bucket_type + TYPE_END, node, request)
    if view.buckets.get(bucket_type + TYPE_END) is None:
        raise HttpError(404, f"there is no bucket type {bucket_type}")


def types_in(view: ClusterView) -> set[str]:
    """All bucket types but the default one, each with the slash after its name."""
    made = {entry.bucket for entry in view.buckets.entries if entry.bucket.endswith(TYPE_END)}
    return made | {name + TYPE_END for name in FIRST_TYPES}


def view_of(node: NodeApi) -> ClusterView:
    """The cluster as ``node`` sees it; raises `NodeUnavailable` while it knows none."""
    if not node.has_cluster:
        raise NodeUnavailable(node.why_not_serving(), outcome="not_applied")
    return node.view


def path_of(bucket: str, key: str | bytes = "", bucket_type: str = DEFAULT_TYPE) -> str:
    """The path of a bucket, or of an object in it."""
    begin = "" if bucket_type == DEFAULT_TYPE else f"/types/{quote(bucket_type, safe='')}"
    end = f"/keys/{quote(key, safe='')}" if key else ""
    return f"{begin}/buckets/{quote(bucket, safe='')}{end}"
