"""``/health``, ``/status`` and ``/metrics``: for load balancers, Kubernetes, people and Prometheus.

All of it is read when it is asked for. Nothing can be changed here, and no keys or values are
shown.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dynamo_py.http.protocol.exchange import (
    HttpRequest,
    HttpResponse,
    Respond,
    json_response,
    text_response,
)
from dynamo_py.http.serving.descriptions import PAGE, STATUS
from dynamo_py.http.serving.resource import Resource, route
from dynamo_py.http.serving.rights import to_see_the_status
from dynamo_py.observability import output
from dynamo_py.observability.histogram import Histogram
from dynamo_py.runtime import process_limits

Histograms = dict[str, dict[str, Histogram]]


class Health(Resource):
    """The pages about one node."""

    tag = "node"

    @route("GET", "/health", {200: PAGE})
    def get_health(self, request: HttpRequest, respond: Respond) -> None:
        """Whether all is well."""
        node, reason = self.node, self.node.why_not_serving()
        if node.is_drained:
            respond(text_response("drained", 503))
        elif not node.is_ready:
            respond(text_response("starting", 503))
        elif reason:
            respond(text_response(f"not ready: {reason}", 503))
        else:
            full = "\ndisk full: all writes but deletes are refused" if node.is_disk_full else ""
            respond(text_response(f"ready{full}"))

    @route("GET", "/health/live", {200: PAGE})
    def get_live(self, request: HttpRequest, respond: Respond) -> None:
        """Whether the process runs."""
        respond(text_response("live: the event loop runs"))

    @route("GET", "/health/ready", {200: PAGE})
    def get_ready(self, request: HttpRequest, respond: Respond) -> None:
        """Whether it takes requests."""
        respond(self._readiness())

    def _readiness(self) -> HttpResponse:
        if reason := self.node.why_not_serving():
            return text_response(f"not ready: {reason}", 503)
        return text_response("ready: this node serves requests")

    @route("GET", "/status", {200: STATUS}, needs=to_see_the_status)
    async def get_status(self, request: HttpRequest) -> HttpResponse:
        """The cluster as this node sees it."""
        if not self.node.has_cluster:
            return self._readiness()
        status = await self.node.status()
        # With the names of the fields, which the wire format leaves out.
        nodes = [msgspec.structs.asdict(node) for node in status.nodes]
        return json_response(msgspec.structs.asdict(status) | {"nodes": nodes})

    @route("GET", "/metrics", {200: PAGE})
    async def get_metrics(self, request: HttpRequest) -> HttpResponse:
        """Metrics for Prometheus."""
        node = self.node
        if not node.has_cluster:
            return self._readiness()
        # In a thread, since its library takes long to load.
        exposition = await node.environment.offload(_exposition)
        metrics = node.metrics() | self.server.metrics()
        metrics |= process_limits.metrics() | output.metrics()
        return exposition(metrics, node.histograms())


def _exposition() -> Callable[[dict[str, float], Histograms], HttpResponse]:
    from dynamo_py.http.metrics import exposition

    return exposition
