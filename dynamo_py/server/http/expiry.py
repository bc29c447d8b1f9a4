"""The routes that read and change the TTL of a key: ``/buckets/B/keys/K/ttl``."""

from __future__ import annotations

from functools import partial
from typing import Literal

import msgspec

from dynamo_py.client.properties import ttl_ms
from dynamo_py.client.results import fetched
from dynamo_py.client.updates.expiry import change_expiry, expiry_change, ttl_of
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.server.http.protocol.exchange import (
    HttpError,
    HttpRequest,
    HttpResponse,
    body_of,
    json_response,
)
from dynamo_py.server.http.riak.names import key_of, requested_bucket, view_of
from dynamo_py.server.http.serving.descriptions import DONE, NOT_FOUND, READ, TTL, WRITE
from dynamo_py.server.http.serving.parameters import timeout_s_of, write_quorum
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.wire.keys import prefixed_key
from dynamo_py.wire.messages import Message

_PATHS = "/buckets/{bucket}/keys/{key}/ttl /types/{type}/buckets/{bucket}/keys/{key}/ttl"


class NewTtl(msgspec.Struct, forbid_unknown_fields=True):
    """The number of seconds after which the key expires, or `never` or null for no expiry."""

    ttl: float | Literal["never"] | None


class ExpiryRoutes(Resource):
    """The HTTP equivalents of `Bucket.ttl` and `Bucket.expire`."""

    tag = "objects"

    @route("GET", _PATHS, {200: TTL, 404: NOT_FOUND}, query=READ)
    async def get_ttl(self, request: HttpRequest) -> HttpResponse:
        """Get the number of seconds until a key expires."""
        key = self._key(request)
        reply = await self.get(request, key)
        found = fetched(key, reply, bytes, is_last_write_wins=self._is_last_write_wins(key))
        if not found.exists:
            raise HttpError(404, "not found")
        return json_response({"ttl": ttl_of(found)})

    @route("PUT", _PATHS, {204: DONE, 404: NOT_FOUND}, query=WRITE, body=NewTtl)
    async def set_ttl(self, request: HttpRequest) -> HttpResponse:
        """Change when a key expires, without writing its value again."""
        key = self._key(request)
        monotonic = self.node.environment.clock.monotonic
        new = body_of(request, NewTtl)
        lifetime_ms = 0 if new.ttl == "never" else ttl_ms(new.ttl)
        deadline = monotonic() + timeout_s_of(request.query)
        exists = await change_expiry(
            partial(self.ask, request, kind=Message),
            self.node.writes,
            expiry_change(key, lifetime_ms, write_quorum(request.query), ring=0),
            lambda: max(0.0, deadline - monotonic()),
            is_last_write_wins=self._is_last_write_wins(key),
        )
        if not exists:
            raise await self.not_found(request, key)
        return HttpResponse(204)

    def _key(self, request: HttpRequest) -> bytes:
        prefix = requested_bucket(self.node, request).prefix
        return prefixed_key(prefix, key_of(request.parameters["key"]))

    def _is_last_write_wins(self, key: bytes) -> bool:
        return is_last_write_wins(view_of(self.node).buckets.properties_of_key(key))
