"""Starts and stops the web demo's nodes and the network between them."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import trio

import dynamo_py
from dyn_cli.dev.temporary import reserve_ports, wait_until
from dyn_cli.framework.failures import Failed
from dynamo_py.runtime.lifetimes import background
from shopping_cart.web.network import CuttableNetwork
from shopping_cart.web.sides import NODES, PORTS_PER_NODE, DemoNode, demo_nodes

READY_S = 30.0
"""Maximum time for the nodes to form a cluster."""
STOP_S = 12.0
"""Maximum time for the nodes to stop before their process is killed."""
POLL_S = 0.1
LOG_LINES = 15
PORT_TAKEN = "cannot listen on"
"""The text that a node logs if another program took its port after the port was chosen."""


class Cluster:
    """Four nodes, two on each side of a network that can be cut."""

    def __init__(self, directory: Path, base_port: int) -> None:
        self.nodes = demo_nodes(base_port)
        self.network = CuttableNetwork(self.nodes)
        self._log = directory / "nodes.log"
        arguments = [str(directory), str(base_port), str(os.getpid())]
        # The kernel stops the nodes when the thread that started them exits. This rules out
        # `trio.run_process`, which starts processes from a short-lived thread.
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "shopping_cart.web.nodes", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Ctrl-C must reach only the web server, which then stops the nodes.
                start_new_session=True,
            )

    def side(self, name: str) -> tuple[DemoNode, ...]:
        """Return the nodes on one side of the network."""
        return tuple(node for node in self.nodes if node.side == name)

    async def wait_ready(self) -> None:
        """Wait until the nodes form one cluster and each has received its share of the keys.

        Raises `Failed` if the nodes cannot run.
        """
        await wait_until(self._is_ready, "the nodes are not ready", within_s=READY_S)

    def check(self) -> None:
        """Raise `Failed` if a node's port is taken or the nodes' process has exited."""
        for line in self._log.read_text(errors="replace").splitlines():
            if PORT_TAKEN in line:
                raise Failed(f"another program has just taken a port: start again ({line})")
        if self._process.poll() is not None:
            raise Failed("the nodes have ended")

    async def _is_ready(self) -> bool:
        """Return whether all nodes are up, agree, own part of the ring, and have copied its
        data."""
        self.check()
        try:
            async with dynamo_py.connect(self.nodes[0].client) as store:
                status = await store.admin.status()
        except dynamo_py.DynamoError:
            return False
        return (
            status.converged
            and len(status.nodes) == len(self.nodes)
            and all(n.state == "up" and n.tokens > 0 and not n.incomplete for n in status.nodes)
        )

    async def stop(self) -> None:
        """Stop the nodes, and wait until they have stopped."""
        self._process.terminate()
        with trio.move_on_after(STOP_S):
            while self._process.poll() is None:  # noqa: ASYNC110 - another process ends.
                await trio.sleep(POLL_S)
        if self._process.poll() is None:
            self._process.kill()

    def log_end(self) -> str:
        """Return the last lines of the nodes' log."""
        return "\n".join(self._log.read_text(errors="replace").splitlines()[-LOG_LINES:])


@asynccontextmanager
async def running_cluster(directory: Path) -> AsyncIterator[Cluster]:
    """Start the nodes with their data in ``directory``, and yield the cluster once it is ready.

    The nodes are always stopped on exit. Raises `Failed` if they cannot run.
    """
    with ExitStack() as reservation:
        base_port = reserve_ports(reservation, NODES, ports_per_node=PORTS_PER_NODE)
        cluster = Cluster(directory, base_port)
        try:
            async with background() as nursery:
                await nursery.start(cluster.network.run)
                await cluster.wait_ready()
                yield cluster
        except Failed:
            print(cluster.log_end(), file=sys.stderr)
            raise
        finally:
            with trio.CancelScope(shield=True):
                await cluster.stop()
