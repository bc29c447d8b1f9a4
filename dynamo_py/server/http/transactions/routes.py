"""The route ``POST /transactions``."""

from __future__ import annotations

from functools import partial

import trio

from dynamo_py.errors import ConditionFailed
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest, HttpResponse
from dynamo_py.server.http.riak.names import view_of
from dynamo_py.server.http.serving.descriptions import CONFLICT, DONE, NOT_COMMITTED
from dynamo_py.server.http.serving.parameters import timeout_s_of
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import check_as
from dynamo_py.server.http.transactions.committing import commit_parts
from dynamo_py.server.http.transactions.document import (
    TransactionDocument,
    encode_parts,
    parse_document,
)
from dynamo_py.wire.client.transactions import Commit
from dynamo_py.wire.messages import Message

_CONDITION_HEADERS = (
    *("if-match", "if-none-match", "if-unmodified-since"),
    *("x-riak-vclock", "x-riak-if-not-modified"),
)


class TransactionRoutes(Resource):
    """The HTTP equivalent of the commit of `Store.transaction`."""

    tag = "objects"

    @route(
        "POST",
        "/transactions",
        {204: DONE, 412: CONFLICT, 503: NOT_COMMITTED},
        query="timeout",
        body=TransactionDocument,
    )
    async def commit_transaction(self, request: HttpRequest) -> HttpResponse:
        """Write several keys of strong buckets atomically, if all conditions hold."""
        _check_options(request)
        parsed = await self.decode(request, partial(parse_document, request.body))
        # Check the user's rights with a dummy commit, before an error can reveal a bucket's codec.
        check_as(Commit([each.part for each in parsed], bytes(16), 0, 0), self.node, request)
        properties_of = view_of(self.node).buckets.properties_of
        parts = await self.decode(request, partial(encode_parts, parsed, properties_of))
        try:
            await commit_parts(
                parts,
                partial(self.node.writes.commit, partial(self.ask, request, kind=Message)),
                monotonic=self.node.environment.clock.monotonic,
                pause=self._pause,
                timeout_s=timeout_s_of(request.query),
            )
        except ConditionFailed as error:
            headers: dict[str, str] = {"X-Dynamo-Outcome": error.outcome}
            if error.part is not None:
                headers["X-Dynamo-Conflict"] = str(error.part)
            raise HttpError(412, error.message, headers) from None
        return HttpResponse(204)

    async def _pause(self, seconds_max: float) -> None:
        await trio.sleep(self.node.environment.random.uniform(0, seconds_max))


def _check_options(request: HttpRequest) -> None:
    """Reject the options of a put, so that no client relies on a guarantee that it does not get."""
    if unknown := request.query.keys() - {"timeout"}:
        raise HttpError(400, f"{min(unknown)[:40]}: a transaction takes only the parameter timeout")
    for name in _CONDITION_HEADERS:
        if name in request.headers:
            raise HttpError(400, f"{name}: put each key's context or if_absent in the document")
