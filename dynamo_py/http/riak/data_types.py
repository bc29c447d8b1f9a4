"""Riak's data types: ``/types/T/buckets/B/datatypes/K``, in bucket types that have one."""

from __future__ import annotations

from urllib.parse import quote

from dynamo_py.causality import decode_record
from dynamo_py.causality.data_types import TypeState, data_type_of, encode_change, merged_state
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.http.protocol.exchange import (
    JSON,
    HttpError,
    HttpRequest,
    HttpResponse,
    json_response,
)
from dynamo_py.http.riak.bucket_types import data_type_in
from dynamo_py.http.riak.names import DEFAULT_TYPE, key_of, place_of
from dynamo_py.http.riak.operations import IN_STORE, change_in, document_of
from dynamo_py.http.serving.descriptions import (
    DATA_TYPE,
    DONE,
    MADE,
    NO_DATA_TYPE,
    OPERATION,
    PAGE,
    READ,
    WRITE,
)
from dynamo_py.http.serving.parameters import check_choices, is_chosen
from dynamo_py.http.serving.resource import Resource, route
from dynamo_py.http.serving.rights import check_key
from dynamo_py.wire.client.values import Fetched
from dynamo_py.wire.keys import routing_key

PATH = "/types/{type}/buckets/{bucket}/datatypes"


class DataTypeRoutes(Resource):
    """Reads and changes counters, sets and maps."""

    tag = "data types"

    @route(
        "GET",
        f"{PATH}/{{key}}",
        {200: DATA_TYPE, 301: PAGE, 404: NO_DATA_TYPE},
        query=f"{READ} include_context",
    )
    async def get_data_type(self, request: HttpRequest) -> HttpResponse:
        """A counter, set or map."""
        data_type, key = self._place(request)
        check_choices(request.query)
        state = state_in(await self.get(request, key), IN_STORE[data_type])
        if state is None:
            return json_response({"type": data_type, "error": "notfound"}, 404)
        return json_response(document_of(state, data_type, has_context=_has_context(request)))

    @route(
        "POST",
        f"{PATH}/{{key}}",
        {200: DATA_TYPE, 204: DONE, 301: PAGE},
        query=f"{WRITE} returnbody include_context",
        body=OPERATION,
    )
    async def change_data_type(self, request: HttpRequest) -> HttpResponse:
        """Change a counter, set or map."""
        return await self._change(request, is_shown=is_chosen(request.query, "returnbody"))

    @route("POST", PATH, {201: MADE, 301: PAGE}, query=WRITE, body=OPERATION)
    async def change_new_data_type(self, request: HttpRequest) -> HttpResponse:
        """Make a change to a new counter, set or map.

        Clients read a body with a 201, whether they have asked for one or not.
        """
        name = self.new_key()
        request.parameters = {**request.parameters, "key": name}
        done = await self._change(request, is_shown=True)
        where = _path(*request.segments, name)
        return HttpResponse(201, done.body, {**dict(done.headers), "Location": where})

    def _place(self, request: HttpRequest) -> tuple[str, bytes]:
        """The data type, and the routing key; raises `HttpError` where there is none."""
        parameters = request.parameters
        bucket = place_of(self.node, request).native
        if parameters["type"] == DEFAULT_TYPE:
            where = _path("buckets", parameters["bucket"], "counters", parameters["key"])
            raise HttpError(301, f"this counter is at {where}", {"Location": where})
        key = routing_key(bucket, key_of(parameters["key"]))
        check_key(key, self.node, request)
        buckets = self.node.view.buckets
        data_type = data_type_in(buckets, parameters["type"])
        if data_type is None:
            raise HttpError(403, f"the bucket type {parameters['type']} has no data type")
        if is_last_write_wins(buckets.properties_of(bucket)):
            raise HttpError(403, "data types need a bucket with allow_mult=true")
        return data_type, key

    async def _change(self, request: HttpRequest, *, is_shown: bool) -> HttpResponse:
        data_type, key = self._place(request)
        if request.headers.get("content-type", JSON).partition(";")[0].strip() != JSON:
            raise HttpError(406, f"Content-Type: an operation is {JSON}")
        check_choices(request.query)
        in_store = IN_STORE[data_type]
        change = encode_change(change_in(request.body, data_type))
        stored = await self.put(request, key, change, data_type=in_store)
        if not is_shown:
            return HttpResponse(204)
        if data_type == "counter":
            return json_response({"type": data_type, "value": stored.amount})
        try:
            state = state_in(await self.get(request, key), in_store) or TypeState()
        except DynamoError:
            # The change is made. An error would have the client make it again.
            return HttpResponse(204)
        return json_response(document_of(state, data_type, has_context=_has_context(request)))


def state_in(fetched: Fetched, data_type: str) -> TypeState | None:
    """The counter, set or map that a get has found; None if it has found nothing.

    Raises `WrongState` where the key holds something else.
    """
    if fetched.record is None:
        return None
    values = decode_record(fetched.record).values(fetched.now_ms)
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
