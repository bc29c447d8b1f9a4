"""The data for the console's requests view: rates, latencies and errors of client requests."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any
from urllib.parse import quote

from dynamo_py.client.activity import (
    busiest,
    conflict_keys,
    conflicts_per_second,
    held_keys,
    highest,
    latency_us,
    latest_slow,
    past,
    per_second,
    took_us,
    with_transactions,
)
from dynamo_py.server.http.console.history import ChartHistory, rates
from dynamo_py.server.http.console.page import ConsolePage
from dynamo_py.server.http.protocol.exchange import HttpRequest, HttpResponse, json_response
from dynamo_py.server.http.serving.descriptions import DOCUMENT
from dynamo_py.server.http.serving.node_api import NodeApi
from dynamo_py.server.http.serving.resource import route
from dynamo_py.server.http.serving.server import HttpServer
from dynamo_py.wire.client.activity import PAST_STEP_S, Activity, GetActivity, NodeActivity
from dynamo_py.wire.keys import SEPARATOR

AGE_S = 1.0
PERCENTILES = (50, 95, 99)


class RequestsPage(ConsolePage):
    """The route that reports request stats, errors, and unusually busy or large keys."""

    def __init__(self, node: NodeApi, server: HttpServer) -> None:
        super().__init__(node, server)
        # All users share the history, because every user may see latencies and counts of errors.
        self._history = ChartHistory()

    @route("GET", "/console/data/requests", {200: DOCUMENT})
    async def console_requests(self, request: HttpRequest) -> HttpResponse:
        """Get the rates, latencies and errors of client requests."""
        history, monotonic = self._history, self.node.environment.clock.monotonic
        found = await self.ask_cached(
            request,
            GetActivity(),
            Activity,
            age_s=AGE_S,
            on_fresh=lambda activity: history.record(activity, monotonic()),
        )
        charts = {
            "rates": rates(found),
            "latencies": history.latencies(monotonic()),
            "errors": history.errors(monotonic()),
        }
        return json_response({**_document(found), "charts": charts})


def _document(activity: Activity) -> dict[str, Any]:
    """Return the request stats as a JSON document, both in total and for each node.

    ``us`` holds latencies in microseconds. ``past`` has the rates of gets and puts in each recent
    interval of ``past_step_s``. ``swept`` counts the abandoned transactions that a node has
    completed or rolled back.
    """
    nodes = activity.nodes
    return {
        "all": _stats_of(nodes),
        "nodes": [{"name": node.node, **_stats_of([node])} for node in nodes],
        "past": [[count / PAST_STEP_S for count in step] for step in past(nodes)],
        "past_step_s": PAST_STEP_S,
        "errors": _errors(nodes),
        "hot": _keys(busiest(nodes)),
        "large": _keys(highest(node.large for node in nodes)),
        "siblings": _keys(highest(node.siblings for node in nodes)),
        "transactions": [
            {
                "name": node.node,
                "rate": per_second([node], "commits"),
                "us": [latency_us([node], "commits", each) for each in PERCENTILES],
                "conflicts": conflicts_per_second([node]),
                "swept": node.swept,
            }
            for node in with_transactions(nodes)
        ],
        "conflict_keys": _keys(conflict_keys(nodes)),
        "held_keys": _keys(held_keys(nodes)),
        "slow": [
            {
                "node": node,
                "what": each.what,
                **bucket_and_key(each.key),
                "age_ms": each.age_ms,
                "us": took_us(each),
                "stages": each.stages,
            }
            for node, each in latest_slow(nodes)
        ],
        "silent": activity.silent,
    }


def _stats_of(nodes: Sequence[NodeActivity]) -> dict[str, Any]:
    return {
        "in_flight": sum(node.in_flight for node in nodes),
        "gets": {
            "rate": per_second(nodes, "gets"),
            "us": [latency_us(nodes, "gets", each) for each in PERCENTILES],
        },
        "puts": {
            "rate": per_second(nodes, "puts"),
            "us": [latency_us(nodes, "puts", each) for each in PERCENTILES],
        },
    }


def _errors(nodes: Sequence[NodeActivity]) -> list[dict[str, Any]]:
    """Return the count and latest example of each kind of error since the nodes started.

    The kind that occurred most recently comes first.
    """
    errors = [(error.age_ms, node.node, error) for node in nodes for error in node.errors]
    kinds: dict[str, dict[str, Any]] = {}
    for age_ms, node, error in sorted(errors):
        first = {"kind": error.kind, "count": 0, "age_ms": age_ms, "last": error.last, "node": node}
        kinds.setdefault(error.kind, first)["count"] += error.errors
    return list(kinds.values())


def _keys(found: Iterable[tuple[bytes, float]]) -> list[dict[str, Any]]:
    return [{**bucket_and_key(key), "figure": figure} for key, figure in found]


def bucket_and_key(routing: bytes) -> dict[str, str]:
    """Split a routing key into its bucket and key for display.

    The key is percent-encoded, because it may contain arbitrary bytes.
    """
    bucket, _, key = routing.partition(SEPARATOR)
    return {"bucket": bucket.decode(errors="replace"), "key": quote(key, safe="")}
