"""Deletes the values that an HTTP request has read, by the same steps as the Python client."""

from __future__ import annotations

import trio

from dynamo_py.causality import decode_outline
from dynamo_py.causality.data_types import has_data_type
from dynamo_py.client.routing.requests import Countdown
from dynamo_py.client.updates.deletes import delete_after_conflict, delete_if_unchanged
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.errors import ConditionFailed
from dynamo_py.server.http.protocol.exchange import HttpRequest
from dynamo_py.server.http.scans import LocalRequester
from dynamo_py.server.http.serving.parameters import read_quorum, timeout_s_of, write_quorum
from dynamo_py.server.http.serving.resource import Resource
from dynamo_py.wire.client.values import Fetched, Put
from dynamo_py.wire.messages import Message


class _Deleter(LocalRequester):
    """Sends the requests of a delete to the local node."""

    def __init__(self, resource: Resource, request: HttpRequest) -> None:
        super().__init__(resource.node, request)
        self._resource = resource
        self.writes = resource.node.writes

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        return await self._resource.ask(self._request, message, Message, timeout_s=timeout_s)

    async def pause(self, seconds_max: float) -> None:
        await trio.sleep(self._node.environment.random.uniform(0, seconds_max))


async def delete_found(
    resource: Resource, request: HttpRequest, key: bytes, reply: Fetched, context: bytes
) -> None:
    """Delete the values in ``reply``, whose context is ``context``, and those derived from them.

    Raises `ConditionFailed` if another client has deleted the key.
    """
    requests = _Deleter(resource, request)
    left = Countdown(requests, timeout_s_of(request.query))
    # A change of a CRDT carries the whole value, so it must not survive as a sibling. Under
    # last-write-wins, the tombstone would hide any sibling.
    is_typed = has_data_type(decode_outline(reply.record or b""))
    replaces_all = is_typed or is_last_write_wins(resource.node.view.buckets.properties_of_key(key))
    put = Put(
        key,
        None,
        context,
        write_id=b"",  # `Writes.put` assigns the id.
        attempt=0,
        quorum=write_quorum(request.query),
        ring=0,
        if_unchanged=True,
        replaces_all=replaces_all,
    )
    if await delete_if_unchanged(requests, put, left()):
        return
    done = await delete_after_conflict(requests, put, read_quorum(request.query), left)
    if isinstance(done, Fetched):
        raise ConditionFailed("another client has deleted the key")
