"""Deletes the values that an HTTP request has read, by the same steps as the Python client."""

from __future__ import annotations

import trio

from dynamo_py.client.routing.requests import Countdown
from dynamo_py.client.updates.deletes import delete_after_conflict, delete_if_unchanged
from dynamo_py.errors import ConditionFailed
from dynamo_py.server.http.protocol.exchange import HttpRequest
from dynamo_py.server.http.scans import LocalRequester
from dynamo_py.server.http.serving.parameters import read_quorum, timeout_s_of, write_quorum
from dynamo_py.server.http.serving.resource import Resource
from dynamo_py.wire.client.values import Put, Stored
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
    resource: Resource,
    request: HttpRequest,
    key: bytes,
    context: bytes,
    *,
    replaces_all: bool,
    is_conditional: bool,
) -> None:
    """Delete the values that ``context`` covers, and the values that are derived from them.

    Raises `ConditionFailed` if another client has deleted the key. With ``is_conditional``, it does
    so after any concurrent write.
    """
    requests = _Deleter(resource, request)
    left = Countdown(requests, timeout_s_of(request.query))
    quorum = write_quorum(request.query)
    # `writes.put` assigns the write id.
    put = Put(key, None, context, b"", 0, quorum, 0, if_unchanged=True, replaces_all=replaces_all)
    done: Message | None = await delete_if_unchanged(requests, put, left())
    if done is None and not is_conditional:
        done = await delete_after_conflict(requests, put, read_quorum(request.query), left)
    if not isinstance(done, Stored):
        raise ConditionFailed("the key has changed since it was read")
