"""Riak's CRDT API at ``/types/T/buckets/B/datatypes/K``, for bucket types with a data type."""

from __future__ import annotations

from urllib.parse import quote

from dynamo_py.causality import decode_record
from dynamo_py.causality.data_types import TypeState, data_type_of, encode_change, merged_state
from dynamo_py.causality.visibility import live_values
from dynamo_py.client.problems.undone_deletes import check_for_undone_delete
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.server.http.protocol.exchange import (
    JSON,
    HttpError,
    HttpRequest,
    HttpResponse,
    json_response,
)
from dynamo_py.server.http.riak.bucket_types import data_type_in
from dynamo_py.server.http.riak.names import DEFAULT_TYPE, key_of, requested_bucket, view_of
from dynamo_py.server.http.riak.operations import IN_STORE, change_in, document_of
from dynamo_py.server.http.serving.descriptions import (
    DATA_TYPE,
    DONE,
    MADE,
    NO_DATA_TYPE,
    OPERATION,
    PAGE,
    READ,
    WRITE,
)
from dynamo_py.server.http.serving.parameters import check_choices, is_chosen, lifetime_in
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import check_key
from dynamo_py.server.http.serving.sub_path import public_path
from dynamo_py.storage.replica.conflicts import shown_key
from dynamo_py.wire.client.values import Fetched
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.limits import check_change_size

PATH = "/types/{type}/buckets/{bucket}/datatypes"


class DataTypeRoutes(Resource):
    """The routes that read and change counters, sets and maps."""

    tag = "data types"

    @route(
        "GET",
        f"{PATH}/{{key}}",
        {200: DATA_TYPE, 301: PAGE, 404: NO_DATA_TYPE},
        query=f"{READ} include_context",
    )
    async def get_data_type(self, request: HttpRequest) -> HttpResponse:
        """Get a counter, set or map."""
        data_type, key = self._type_and_key(request)
        check_choices(request.query)
        state = state_in(key, await self.get(request, key), IN_STORE[data_type])
        if state is None:
            return json_response({"type": data_type, "error": "notfound"}, 404)
        return json_response(document_of(state, data_type, has_context=_has_context(request)))

    @route(
        "POST",
        f"{PATH}/{{key}}",
        {200: DATA_TYPE, 204: DONE, 301: PAGE},
        query=f"{WRITE} ttl returnbody include_context",
        body=OPERATION,
    )
    async def change_data_type(self, request: HttpRequest) -> HttpResponse:
        """Apply an operation to a counter, set or map."""
        return await self._change(request, returns_body=is_chosen(request.query, "returnbody"))

    @route("POST", PATH, {201: MADE, 301: PAGE}, query=f"{WRITE} ttl", body=OPERATION)
    async def change_new_data_type(self, request: HttpRequest) -> HttpResponse:
        """Create a counter, set or map under a generated key.

        The response always contains the value, because Riak clients read the body of a 201 response
        even if they did not ask for one.
        """
        name = self.new_key()
        request.parameters = {**request.parameters, "key": name}
        done = await self._change(request, returns_body=True)
        where = public_path(request, _path(*request.segments, name))
        return HttpResponse(201, done.body, {**dict(done.headers), "Location": where})

    def _type_and_key(self, request: HttpRequest) -> tuple[str, bytes]:
        """Return the data type and routing key that the request addresses.

        Raises `HttpError` if the bucket cannot hold data types.
        """
        parameters = request.parameters
        bucket = requested_bucket(self.node, request).native
        # The default type has no data type, but its buckets can hold counters at another path.
        if parameters["type"] == DEFAULT_TYPE:
            path = _path("buckets", parameters["bucket"], "counters", parameters["key"])
            where = public_path(request, path)
            raise HttpError(301, f"this counter is at {where}", {"Location": where})
        key = routing_key(bucket, key_of(parameters["key"]))
        check_key(key, self.node, request)
        buckets = view_of(self.node).buckets
        data_type = data_type_in(buckets, parameters["type"])
        if data_type is None:
            raise HttpError(403, f"the bucket type {parameters['type']} has no data type")
        if is_last_write_wins(buckets.properties_of(bucket)):
            raise HttpError(403, "data types need a bucket with allow_mult=true")
        return data_type, key

    async def _change(self, request: HttpRequest, *, returns_body: bool) -> HttpResponse:
        """Apply the operation in the request's body. ``returns_body`` asks for the new value."""
        data_type, key = self._type_and_key(request)
        if request.headers.get("content-type", JSON).partition(";")[0].strip() != JSON:
            raise HttpError(406, f"Content-Type: an operation is {JSON}")
        check_choices(request.query)
        if "minimum" in request.query or "maximum" in request.query:
            raise HttpError(
                400, "only a counter at /types/strong/buckets/B/counters/K can have bounds"
            )
        in_store = IN_STORE[data_type]
        check_change_size(data_type, len(request.body))
        change = encode_change(change_in(request.body, data_type))
        lifetime = lifetime_in(request.query)._asdict()
        stored = await self.put(request, key, change, data_type=in_store, **lifetime)
        if not returns_body:
            return HttpResponse(204)
        # The reply to the put has a counter's new value. A set or map has to be read again.
        if data_type == "counter":
            return json_response({"type": data_type, "value": stored.amount})
        try:
            state = state_in(key, await self.get(request, key), in_store) or TypeState()
        except DynamoError:
            # The change has been applied. An error would make the client apply it again.
            return HttpResponse(204)
        return json_response(document_of(state, data_type, has_context=_has_context(request)))


def state_in(key: bytes, fetched: Fetched, data_type: str) -> TypeState | None:
    """Return the merged counter, set or map in a get's reply, or None if the key has no value.

    Raises `WrongState` if the key holds a different kind of value.
    """
    if fetched.record is None:
        return None
    record = decode_record(fetched.record)
    check_for_undone_delete(shown_key(key), record, fetched.now_ms)
    values = live_values(record, fetched.now_ms)
    for sibling in values:
        found = data_type_of(sibling)
        if found != data_type:
            what = f"a {found}" if found else "a plain value"
            raise WrongState(f"this key holds {what}, not a {data_type}")
    return merged_state(values, data_type) if values else None


def _path(*segments: str) -> str:
    return "".join(f"/{quote(each, safe='', errors='surrogateescape')}" for each in segments)


def _has_context(request: HttpRequest) -> bool:
    return request.query.get("include_context") != "false"
