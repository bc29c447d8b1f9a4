"""The counter API of Riak 1.4 at ``/buckets/B/counters/K``, which sends numbers as plain text."""

from __future__ import annotations

import re
from collections.abc import Mapping

from dynamo_py.causality.data_types import AMOUNT_MAX, Operation, encode_change
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.server.http.protocol.exchange import TEXT, HttpError, HttpRequest, HttpResponse
from dynamo_py.server.http.riak.data_types import state_in
from dynamo_py.server.http.riak.names import key_of, requested_bucket, view_of
from dynamo_py.server.http.serving.descriptions import CHANGED, COUNT, DONE, NUMBER, READ, WRITE
from dynamo_py.server.http.serving.parameters import check_choices, is_chosen, lifetime_in
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import check_key
from dynamo_py.wire.client.values import CounterBounds
from dynamo_py.wire.keys import routing_key

_COUNTER = "counter"
PATH = "/buckets/{bucket}/counters/{key} /types/{type}/buckets/{bucket}/counters/{key}"
_AMOUNT = re.compile(rb"[+-]?\d{1,20}")


class CounterRoutes(Resource):
    """The routes that read and change counters. They also work in strong buckets."""

    tag = "data types"

    @route("GET", PATH, {200: COUNT}, query=READ)
    async def get_counter(self, request: HttpRequest) -> HttpResponse:
        """Get the value of a counter."""
        key = self._key(request)
        state = state_in(key, await self.get(request, key), _COUNTER)
        if state is None:
            raise HttpError(404, "not found")
        return _number(state.amount())

    @route(
        "POST",
        PATH,
        {200: COUNT, 204: DONE, 412: CHANGED},
        query=f"{WRITE} ttl returnvalue minimum maximum",
        body=NUMBER,
    )
    async def add_to_counter(self, request: HttpRequest) -> HttpResponse:
        """Add a positive or negative number to a counter."""
        key = self._key(request)
        # The empty path stands for the counter itself, as opposed to a field of a map.
        change = encode_change(Operation(amounts={"": _amount_in(request.body)}))
        bounds = _bounds_in(request.query)
        lifetime = lifetime_in(request.query)._asdict()
        stored = await self.put(request, key, change, data_type=_COUNTER, bounds=bounds, **lifetime)
        returns_value = is_chosen(request.query, "returnvalue")
        return _number(stored.amount) if returns_value else HttpResponse(204)

    def _key(self, request: HttpRequest) -> bytes:
        check_choices(request.query)
        bucket = requested_bucket(self.node, request).native
        key = routing_key(bucket, key_of(request.parameters["key"]))
        check_key(key, self.node, request)
        if is_last_write_wins(view_of(self.node).buckets.properties_of(bucket)):
            raise HttpError(409, "counters need a bucket with allow_mult=true")
        return key


def _bounds_in(query: Mapping[str, str]) -> CounterBounds | None:
    minimum, maximum = (
        _amount_in(query[name].encode(errors="replace"), name) if name in query else None
        for name in ("minimum", "maximum")
    )
    return None if minimum is None and maximum is None else CounterBounds(minimum, maximum)


def _amount_in(body: bytes, name: str = "the body") -> int:
    text = body.strip()
    if _AMOUNT.fullmatch(text):
        amount = int(text)
        if abs(amount) <= AMOUNT_MAX:
            return amount
    raise HttpError(400, f"{name} must be a whole number up to {AMOUNT_MAX}")


def _number(value: int) -> HttpResponse:
    return HttpResponse(200, str(value).encode(), {"Content-Type": TEXT})
