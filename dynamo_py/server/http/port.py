"""Starts serving a node's HTTP port once the rest of the node is running.

The port is bound before anything else starts, so that a port that is already in use aborts the
start with a one-line error. The HTTP modules are imported only after the node has started, so that
the import does not delay clients. If the start takes more than a second, for example because the
node is waiting for a seed, they are imported anyway.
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
    from dynamo_py.server.http.serving.node_api import NodeApi
    from dynamo_py.server.http.serving.server import HttpServer

START_S = 1.0
"""Maximum time to wait for the node to start before serving HTTP anyway."""


async def serve_http(
    listening: Listening,
    node: NodeApi,
    started: trio.Event,
    on_server: Callable[[HttpServer], None],
) -> None:
    """Serve the routes of `dynamo_py.server.http.application` on ``listening`` until cancelled.

    ``on_server`` is called with the new server, so that the caller can limit its memory use.
    """
    with trio.move_on_after(START_S):
        await started.wait()
    # Load the modules in a thread, so that the import statement does not block the event loop.
    await trio.to_thread.run_sync(import_module, "dynamo_py.server.http.application")
    from dynamo_py.server.http.application import server_of

    server = server_of(node)
    on_server(server)
    async with background() as loading:
        loading.start_soon(_load_metrics)
        await server.run(listening)


async def _load_metrics() -> None:
    """Import the modules for ``/metrics`` soon after the start.

    A later import could load the files of a different release, if one has been installed by then.
    """
    await trio.sleep(START_S)  # Wait, so that the import does not compete with the first requests.
    with suppress(ImportError):  # The node can run without `/metrics`.
        await trio.to_thread.run_sync(import_module, "dynamo_py.server.http.metrics")
