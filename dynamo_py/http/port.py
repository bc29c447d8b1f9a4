"""A node's HTTP port: bound before anything else starts, served once the rest runs.

Bound first, so that a port in use stops the start with one line. The modules that serve it are
loaded afterwards, so that clients do not wait for them; or after a second, where the node has to
wait itself: for a seed, for instance.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING

import trio

from dynamo_py.runtime.environment import Listening
from dynamo_py.runtime.lifetimes import background

if TYPE_CHECKING:
    from dynamo_py.http.serving.node_api import NodeApi
    from dynamo_py.http.serving.server import HttpServer

START_S = 1.0
"""How long the start of a node may take before its port is served nevertheless."""


async def serve_http(
    listening: Listening,
    node: NodeApi,
    started: trio.Event,
    on_server: Callable[[HttpServer], None],
) -> None:
    """Serve `dynamo_py.http.application` at ``listening``, until cancelled.

    ``on_server`` gets the server, to bound what it holds.
    """
    with trio.move_on_after(START_S):
        await started.wait()
    await trio.to_thread.run_sync(import_module, "dynamo_py.http.application")
    from dynamo_py.http.application import server_of

    server = server_of(node)
    on_server(server)
    async with background() as loading:
        loading.start_soon(_load_metrics)
        await server.run(listening)


async def _load_metrics() -> None:
    """Load what `/metrics` needs soon: later, the files may be of another release."""
    await trio.sleep(START_S)  # The first requests do not have to share the interpreter.
    with suppress(ImportError):  # The node goes on without `/metrics`.
        await trio.to_thread.run_sync(import_module, "dynamo_py.http.metrics")
