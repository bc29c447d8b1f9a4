"""`shopping-cart web`: runs the nodes and serves the demo page until the user presses Ctrl-C."""

from __future__ import annotations

import logging
import secrets
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from dyn_cli.dev.temporary import until_signal
from dyn_cli.framework.failures import Failed
from dynamo_py import WrongState
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.runtime.environment import Listening
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.event_loop import current_phases
from dynamo_py.server.http.serving.guard import Guard
from dynamo_py.server.http.serving.routes import Routes
from dynamo_py.server.http.serving.server import HttpServer
from shopping_cart.web.cluster import Cluster, running_cluster
from shopping_cart.web.demonstration import Demonstration
from shopping_cart.web.pages import WebPages
from shopping_cart.web.shoppers import DEVICES, shopper

PORT = 7790
PORTS = 9
"""Number of ports to try, starting at `PORT`, because several demos may run concurrently."""
WATCH_S = 0.5
"""Interval between checks that the nodes are still running."""


def run(port: int | None) -> None:
    """Run the demo until a signal arrives. If ``port`` is None, use the first free port."""
    logging.getLogger("dynamo_py").setLevel(logging.ERROR)  # Warnings would only distract.
    with suppress(KeyboardInterrupt):
        trio.run(until_signal, lambda: _serve(port))


async def _serve(port: int | None) -> None:
    """Run the nodes and the web server until cancelled. Raises `Failed` or `DynamoError`."""
    listening = await _listen(port)  # Listen first, so that nothing starts if the port is in use.
    try:
        print("Starting four nodes …", flush=True)
        with TemporaryDirectory(prefix="shopping-cart-") as directory:
            async with AsyncExitStack() as stack:
                cluster = await stack.enter_async_context(running_cluster(Path(directory)))
                demonstration = await _open_shop(cluster, stack)
                print(f"The shop is open at  http://{listening.address}/", flush=True)
                print("Ctrl-C closes it.", flush=True)
                try:
                    await _serve_pages(demonstration, listening, cluster)
                finally:
                    print("\nClosing: the nodes stop, and their data is deleted.", flush=True)
    finally:
        with trio.CancelScope(shield=True):
            await listening.aclose()


async def _listen(port: int | None) -> Listening:
    """Listen on ``port``. If it is None, try `PORTS` ports from `PORT`, and then any free port."""
    transport = real_environment().transport
    if port is not None:
        try:
            return await transport.listen(f"127.0.0.1:{port}")
        except WrongState as error:
            raise Failed(f"{error.message}; choose another port with --port") from None
    for each in range(PORT, PORT + PORTS):
        try:
            return await transport.listen(f"127.0.0.1:{each}")
        except WrongState:
            continue  # The port is in use.
    return await transport.listen("127.0.0.1:0")


async def _open_shop(cluster: Cluster, stack: AsyncExitStack) -> Demonstration:
    """Connect both devices, put the initial items into the cart, and fill the stock."""
    # A device id must never be reused, so each run of the demo adds a random suffix.
    visit = secrets.token_hex(4)
    shoppers = {
        name: await stack.enter_async_context(shopper(name, cluster.side(side), visit=visit))
        for name, side in DEVICES.items()
    }
    demonstration = Demonstration(cluster, shoppers)
    await demonstration.reset()
    await demonstration.restock()
    return demonstration


async def _serve_pages(
    demonstration: Demonstration, listening: Listening, cluster: Cluster
) -> None:
    """Serve the page until cancelled. Raises `Failed` if the nodes stop running."""
    routes, environment = Routes(), real_environment()
    WebPages(demonstration).add_to(routes)
    # Apply a node's own checks of Host and Origin. `is_writable` concerns only other machines, so
    # this machine can still send changes.
    guard = Guard(is_writable=lambda: False, names=lambda: (), is_read_only=lambda: False)
    server = HttpServer(
        routes,
        clock=environment.clock,
        phases=current_phases,
        offload=environment.offload,
        check=guard.check,
        process="shop",
        logins=None,
        upload_quota=lambda: None,
    )
    async with background() as nursery:
        nursery.start_soon(server.run, listening)
        nursery.start_soon(demonstration.follow_changes)
        while True:
            await trio.sleep(WATCH_S)
            cluster.check()
