"""The routes ``/``, ``/ping`` and ``/stats``, which Riak clients use to discover features."""

from __future__ import annotations

from dynamo_py.server.http.console.files import PAGE_FILE, file_response
from dynamo_py.server.http.protocol.exchange import (
    TEXT,
    HttpRequest,
    HttpResponse,
    Respond,
    json_response,
)
from dynamo_py.server.http.serving.descriptions import DOCUMENT, PAGE, answer, as_json
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import to_see_the_status
from dynamo_py.server.http.serving.sub_path import public_path

RESOURCES = {
    "riak_kv_wm_bucket_type": "/types",
    "riak_kv_wm_buckets": "/buckets",
    "riak_kv_wm_counter": "/buckets",
    "riak_kv_wm_index": "/buckets",
    "riak_kv_wm_keylist": "/buckets",
    "riak_kv_wm_object": "/buckets",
    "riak_kv_wm_preflist": "/buckets",
    "riak_kv_wm_ping": "/ping",
    "riak_kv_wm_props": "/buckets",
    "riak_kv_wm_raw": "/riak",
    "riak_kv_wm_stats": "/stats",
}
RIAK_VERSION = "2.1.0"
"""The Riak KV version that the node reports. Clients use it to decide which features to use."""


class Root(Resource):
    """The routes that tell a client which features this server offers."""

    tag = "node"

    @route("GET", "/ping", {200: PAGE})
    def ping(self, request: HttpRequest, respond: Respond) -> None:
        """Check whether the node responds."""
        respond(HttpResponse(200, b"OK", {"Content-Type": TEXT}))

    @route(
        "GET",
        "/",
        {
            200: answer(
                "The path of each resource, by name.",
                as_json({"type": "object"}) | {"text/html": {}},
            )
        },
    )
    async def get_resources(self, request: HttpRequest) -> HttpResponse:
        """List the Riak resources of this server, or show the console to a browser."""
        if "text/html" in request.headers.get("accept", ""):
            return file_response(PAGE_FILE, request)
        return json_response({name: public_path(request, at) for name, at in RESOURCES.items()})

    @route(
        "GET",
        "/stats",
        {200: DOCUMENT | {"description": "Metrics by name."}},
        needs=to_see_the_status,
    )
    async def get_stats(self, request: HttpRequest) -> HttpResponse:
        """Get the node's metrics as JSON."""
        metrics = self.node.metrics() if self.node.has_cluster else {}
        return json_response({"riak_kv_version": RIAK_VERSION, **metrics})
