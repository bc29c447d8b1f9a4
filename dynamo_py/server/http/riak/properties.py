"""Riak's bucket property routes, and the mapping between Riak's properties and this store's.

Properties that have no effect here are stored as JSON in `BucketProperties.http` and returned
unchanged, because Riak clients expect to read back the values that they have set.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from difflib import get_close_matches
from functools import partial
from typing import Any

import msgspec

from dynamo_py.cluster.maps.buckets import (
    HTTP_PROPERTIES_BYTES_MAX,
    BucketMap,
    check_quorum,
    is_last_write_wins,
)
from dynamo_py.cluster.maps.index_history import without_history
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import LAST_WRITE_WINS, REPLICAS_MAX
from dynamo_py.errors import UNREADABLE, ConditionFailed
from dynamo_py.runtime.observability.shell import command
from dynamo_py.server.http.protocol.exchange import (
    HttpError,
    HttpRequest,
    HttpResponse,
    json_response,
)
from dynamo_py.server.http.riak.lists import Lists
from dynamo_py.server.http.riak.names import (
    DATA_TYPES,
    requested_bucket,
    to_read_the_bucket,
    view_of,
)
from dynamo_py.server.http.serving.descriptions import DONE, PROPERTIES, SET_PROPERTIES
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import check_as
from dynamo_py.wire.client.buckets import INDEX, TYPE_END, BucketProperties, SetBucket, type_of
from dynamo_py.wire.client.values import ALL, EVERYWHERE, MAJORITY
from dynamo_py.wire.limits import TEXT_CHARACTERS_MAX
from dynamo_py.wire.messages import Message

BODY_BYTES_MAX = 64 * 1024
"""Maximum size of a body with properties. It leaves room for all defaults, and for indentation."""
ATTEMPTS_MAX = 100
"""Maximum number of times that a change is computed, if concurrent changes keep preceding it."""

_WORDS: dict[object, int] = {
    "default": 0,
    "one": 1,
    "quorum": MAJORITY,
    "all": ALL,
    "everywhere": EVERYWHERE,
}
_TEXTS = {MAJORITY: "quorum", ALL: "all", EVERYWHERE: "everywhere"}
_QUORUMS = {"r": "quorum", "w": "quorum", "dw": "quorum", "pr": 0, "pw": 0}
"""The quorum properties that this store supports, with their default values."""
_IGNORED_DEFAULTS: dict[str, Any] = {
    "rw": "quorum",
    "notfound_ok": True,
    "basic_quorum": False,
    "precommit": [],
    "postcommit": [],
    "chash_keyfun": {"mod": "riak_core_util", "fun": "chash_std_keyfun"},
    "linkfun": {"mod": "riak_kv_wm_link_walker", "fun": "mapreduce_linkfun"},
    "old_vclock": 86400,
    "young_vclock": 20,
    "big_vclock": 50,
    "small_vclock": 50,
}
"""Riak properties that have no effect here, with the default values that clients expect."""
_IGNORED_QUORUMS = ("rw", "node_confirms")
_FLAGS = ("allow_mult", "last_write_wins", "notfound_ok", "basic_quorum")
_NAMES = (
    *(*_QUORUMS, *_IGNORED_DEFAULTS, *_FLAGS),
    *("name", "n_val", "active", "datatype", "write_once", "consistent"),
    *("node_confirms", "dvv_enabled", "search", "search_index", "backend", "repl", "claimant"),
)
"""The names of all known properties of Riak's buckets and bucket types."""


def document_of(name: str, bucket: str, view: ClusterView) -> dict[str, Any]:
    """Return the properties of ``bucket`` in Riak's format. ``name`` is its name in Riak's API."""
    properties = view.buckets.properties_of(bucket)
    keeps_newest_only = properties.resolver == LAST_WRITE_WINS
    quorums = {}
    for field, default in _QUORUMS.items():
        count = getattr(properties, field)
        # Special counts are shown as words, and 0 means that the property is unset.
        quorums[field] = _TEXTS.get(count, count) or default
    return {
        "name": name,
        "n_val": view.ring.replicas,
        **_IGNORED_DEFAULTS,
        **kept_in(view.buckets, bucket),
        **quorums,
        "allow_mult": not keeps_newest_only,
        "last_write_wins": keeps_newest_only,
    }


def kept_in(buckets: BucketMap, bucket: str) -> dict[str, Any]:
    """Return the bucket's HTTP-only properties, including those inherited from its bucket type."""
    of_type = type_of(bucket)
    data_type = DATA_TYPES.get(of_type.removesuffix(TYPE_END))
    kept = {"datatype": data_type} if data_type else {}
    # The bucket comes last, so that its own properties override those of its type.
    for name in (of_type, bucket):
        entry = buckets.get(name)
        # The `http` property also holds internal records about indexes, which clients do not see.
        if entry is not None and (http := without_history(entry.properties).http):
            kept |= msgspec.json.decode(http)
    return kept


def change_of(
    bucket: str, wanted: dict[str, Any], held: BucketProperties, *, replicas: int
) -> SetBucket:
    """Return the `SetBucket` request that applies the Riak properties in ``wanted``.

    ``held`` contains the bucket's current properties, and ``replicas`` is the number of replicas
    currently in effect. Raises `HttpError` 400 if a property is invalid.
    """
    # Looking for misspelled names is slow, so first reject names that cannot fit anyway. A merge
    # may have left the bucket with more than the limit.
    if sum(map(len, wanted.keys() - _NAMES)) > max(HTTP_PROPERTIES_BYTES_MAX, len(held.http)):
        raise _too_large()
    _check_names(wanted, held.indexed)
    _check_values(wanted, replicas)
    quorums: dict[str, Any] = {
        name: _count_of(name, wanted[name]) for name in _QUORUMS if name in wanted
    }
    http = _new_http_property(bucket, wanted, held)
    # The node checks the exact limit, but would reject a text this long without naming that limit.
    if http is not None and len(http) > TEXT_CHARACTERS_MAX:
        raise _too_large()
    return SetBucket(
        bucket,
        **quorums,
        resolver=_new_resolver(wanted, held),
        http=http,
        # The indexes are stored in `http` too, and this change must not replace them.
        keeps_indexes=None if http is None else True,
    )


def _too_large() -> HttpError:
    return HttpError(
        400,
        "props: a bucket's Riak properties and the names of its indexes have at most"
        f" {HTTP_PROPERTIES_BYTES_MAX} characters together: send fewer or shorter properties",
    )


def _check_values(wanted: dict[str, Any], replicas: int) -> None:
    """Reject invalid flags, and invalid numbers in the properties that have no effect here."""
    for name in _FLAGS:
        if not isinstance(wanted.get(name, True), bool):
            raise HttpError(400, f"{name}: true or false, not {wanted[name]!r}")
    n_val = wanted.get("n_val", 1)
    if type(n_val) is not int or not 0 < n_val <= REPLICAS_MAX:
        raise HttpError(400, f"n_val: 1 to {REPLICAS_MAX}, not {n_val!r}")
    for name in wanted.keys() & set(_IGNORED_QUORUMS):
        check_quorum(name, _count_of(name, wanted[name]), replicas)


def _new_resolver(wanted: dict[str, Any], held: BucketProperties) -> str | None:
    """Return the resolver that Riak's flags select: "" to unset it, or None to keep it."""
    if wanted.get("last_write_wins") or wanted.get("allow_mult") is False:
        return LAST_WRITE_WINS
    wants_siblings = wanted.get("allow_mult") or wanted.get("last_write_wins") is False
    if wants_siblings and held.resolver == LAST_WRITE_WINS:
        return ""
    return None


def _new_http_property(bucket: str, wanted: dict[str, Any], held: BucketProperties) -> str | None:
    """Return the new JSON of the HTTP-only properties, or None if ``wanted`` has none of them."""
    # The quorums and the two flags map to this store's own properties, and the name is implied.
    names = wanted.keys() - {*_QUORUMS, "name", "allow_mult", "last_write_wins"}
    if not names:
        return None
    before = msgspec.json.decode(held.http) if held.http else {}
    kept = {**before, **{name: wanted[name] for name in sorted(names)}}
    inherits_from_type = type_of(bucket) not in ("", bucket)
    if not inherits_from_type:
        # Clients send back every property they read. Omit defaults to keep `Ring` replies small.
        # A bucket with a type keeps them, because they may override the values of its type.
        kept = {name: value for name, value in kept.items() if _IGNORED_DEFAULTS.get(name) != value}
    return msgspec.json.encode(kept).decode() if kept else ""


def _check_names(wanted: dict[str, Any], indexed: str) -> None:
    """Reject property names that would be stored but silently have no effect.

    These are likely misspellings, and this store's own properties, which cannot be set over HTTP.
    ``indexed`` lists the bucket's currently indexed fields, which a client may send back unchanged.
    """
    known = {*_NAMES, INDEX} if wanted.get(INDEX) == indexed else set(_NAMES)
    for name in sorted(wanted.keys() - known):
        if name in ("codec", "resolver", "ttl", INDEX):
            set_it = command("bucket set", "BUCKET", f"{name}=VALUE")
            raise HttpError(400, f"{name}: it is set by {set_it}")
        # An unknown name that resembles no known one is accepted, and stored.
        if near := get_close_matches(name.lower(), _NAMES, n=1, cutoff=0.8):
            raise HttpError(400, f"{name} is no property: did you mean {near[0]}?")


def _count_of(name: str, wanted: object) -> int:
    """Convert a quorum in Riak's format, which is a number or a word, to this store's number."""
    if isinstance(wanted, str) and wanted in _WORDS:
        return _WORDS[wanted]
    if isinstance(wanted, float) and wanted.is_integer():  # JSON treats 2.0 and 2 as equal.
        wanted = int(wanted)
    if type(wanted) is int and wanted >= 0:
        return wanted
    raise HttpError(400, f"{name}: a number, one, quorum, all or default, not {wanted!r}")


def wanted_in(request: HttpRequest) -> dict[str, Any]:
    """Return the ``props`` object from the request's JSON body."""
    if len(request.body) > BODY_BYTES_MAX:
        raise HttpError(
            400,
            f"a body with properties has at most {BODY_BYTES_MAX} bytes, and a bucket stores at"
            f" most {HTTP_PROPERTIES_BYTES_MAX} characters of them: send fewer or shorter ones",
        )
    try:
        return msgspec.json.decode(request.body, type=dict[str, dict[str, Any]])["props"]
    except (*UNREADABLE, KeyError):
        raise HttpError(400, 'the body must be JSON: {"props": {...}}') from None


async def change_properties(
    resource: Resource, request: HttpRequest, change_in: Callable[[ClusterView], SetBucket]
) -> None:
    """Apply a change that depends on the bucket's current properties, with compare-and-set."""

    async def attempt() -> None:
        view = view_of(resource.node)
        change = change_in(view)
        entry = view.buckets.get(change.bucket)
        version = 0 if entry is None else entry.version
        await resource.ask(request, msgspec.structs.replace(change, if_version=version), Message)

    for _ in range(ATTEMPTS_MAX - 1):
        with suppress(ConditionFailed):
            return await attempt()
    return await attempt()


def _bucket_change(bucket: str, wanted: dict[str, Any], view: ClusterView) -> SetBucket:
    buckets = view.buckets
    if wanted.get("allow_mult") and is_last_write_wins(buckets.properties_of(type_of(bucket))):
        raise HttpError(409, "allow_mult: the bucket type has false, and so have its buckets")
    entry = buckets.get(bucket)
    held = BucketProperties() if entry is None else entry.properties
    replicas = view.quorum_max or view.ring.replicas_in_force
    return change_of(bucket, wanted, held, replicas=replicas)


_PATHS = "/buckets/{bucket}/props /types/{type}/buckets/{bucket}/props"


class Properties(Resource):
    """The routes that read and set bucket properties."""

    tag = "properties"

    @route("GET", _PATHS, {200: PROPERTIES}, needs=to_read_the_bucket)
    async def get_properties(self, request: HttpRequest) -> HttpResponse:
        """Get the properties of a bucket."""
        return json_response(self._document(request))

    @route(
        "GET", "/riak/{bucket}", {200: PROPERTIES}, query="keys timeout", needs=to_read_the_bucket
    )
    async def get_properties_and_keys(self, request: HttpRequest) -> HttpResponse:
        """Get the properties of a bucket, and optionally its keys.

        ``props=false`` omits the properties, and the ``keys`` parameter requests the keys.
        """
        listed = await Lists(self.node, self.server).list_keys(request)
        if not isinstance(listed.body, bytes):  # A stream of keys has no room for properties.
            return listed
        properties = self._document(request) if request.query.get("props") != "false" else {}
        return json_response(properties | msgspec.json.decode(listed.body))

    def _document(self, request: HttpRequest) -> dict[str, Any]:
        name, bucket, *_ = requested_bucket(self.node, request)
        return {"props": document_of(name, bucket, view_of(self.node))}

    @route("PUT", f"{_PATHS} /riak/{{bucket}}", {204: DONE}, body=SET_PROPERTIES)
    async def set_properties(self, request: HttpRequest) -> HttpResponse:
        """Change the properties of a bucket."""
        bucket = requested_bucket(self.node, request).native
        check_as(SetBucket(bucket), self.node, request)
        await change_properties(self, request, partial(_bucket_change, bucket, wanted_in(request)))
        return HttpResponse(204)

    @route("DELETE", _PATHS, {204: DONE})
    async def clear_properties(self, request: HttpRequest) -> HttpResponse:
        """Reset all properties of a bucket to their defaults."""
        bucket = requested_bucket(self.node, request).native
        await self.ask(request, SetBucket(bucket, **BucketProperties()._asdict()), Message)
        return HttpResponse(204)
