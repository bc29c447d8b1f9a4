"""The monitoring routes ``/health``, ``/status`` and ``/metrics``.

They serve load balancers, Kubernetes probes, operators and Prometheus. Each response is computed
when it is requested. The routes are read-only and never reveal keys or values.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dynamo_py.runtime import process_limits
from dynamo_py.runtime.observability import output
from dynamo_py.runtime.observability.histogram import Histogram
from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.server.http.protocol.exchange import (
    HttpRequest,
    HttpResponse,
    Respond,
    json_response,
    text_response,
)
from dynamo_py.server.http.serving.descriptions import PAGE, STATUS
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import to_see_the_status

Histograms = dict[str, dict[str, Histogram]]


class Health(Resource):
    """The routes that report a node's health, status and metrics."""

    tag = "node"

    @route("GET", "/health", {200: PAGE})
    def get_health(self, request: HttpRequest, respond: Respond) -> None:
        """Check whether the node is ready, is fully in sync, and reaches a quorum."""
        node = self.node
        if node.is_drained:
            respond(text_response("drained", 503))
        elif node.is_damaged:
            respond(text_response("damaged: `dyn-cli scrub` shows the details", 503))
        elif not node.is_ready:
            respond(text_response("starting", 503))
        elif node.why_not_ready():
            respond(self._readiness())
        elif not node.has_quorum:
            respond(text_response("no quorum: this node reaches no majority of its region", 503))
        else:
            full = "\ndisk full: all writes but deletes are refused" if node.is_disk_full else ""
            respond(text_response(f"ready{full}"))

    @route("GET", "/health/live", {200: PAGE})
    def get_live(self, request: HttpRequest, respond: Respond) -> None:
        """Check whether the process is running (liveness probe)."""
        respond(text_response("live: the event loop runs"))

    @route("GET", "/health/ready", {200: PAGE})
    def get_ready(self, request: HttpRequest, respond: Respond) -> None:
        """Check whether the node accepts requests and has its data (readiness probe)."""
        respond(self._readiness())

    def _readiness(self) -> HttpResponse:
        if reason := self.node.why_not_ready():
            return text_response(f"not ready: {reason}", 503)
        return text_response("ready: this node serves requests")

    @route("GET", "/status", {200: STATUS}, needs=to_see_the_status)
    async def get_status(self, request: HttpRequest) -> HttpResponse:
        """Get the status of the cluster as this node sees it."""
        if not self.node.has_cluster:
            return self._readiness()
        status = await self.node.status()
        # Convert to dicts, because messages are otherwise encoded without their field names.
        nodes = [
            msgspec.structs.asdict(node) | {"jobs": [job._asdict() for job in node.jobs]}
            for node in status.nodes
        ]
        lost = [each._asdict() for each in status.lost_majorities]
        nested = {"nodes": nodes, "lost_majorities": lost}
        document = msgspec.structs.asdict(status) | nested
        del document["wait_reasons"], document["warning_reasons"]  # They only repeat the lines.
        return json_response(document)

    @route("GET", "/metrics", {200: PAGE})
    async def get_metrics(self, request: HttpRequest) -> HttpResponse:
        """Get the node's metrics in Prometheus format."""
        node = self.node
        if not node.has_cluster:
            return self._readiness()
        # Import in a thread, because the Prometheus library is slow to load.
        exposition = await node.environment.offload(_exposition)
        metrics = node.metrics() | self.server.metrics()
        metrics |= process_limits.metrics() | output.metrics()
        return exposition(metrics, node.histograms(), node.table_usage())


def _exposition() -> Callable[[dict[str, float], Histograms, list[TableUsage]], HttpResponse]:
    from dynamo_py.server.http.metrics import exposition

    return exposition
