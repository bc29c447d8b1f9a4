"""Temporary dev clusters that are stopped when a program is done, and helpers for waiting.

Demos, benchmarks, studies and tests use this module to start their nodes.
"""

from __future__ import annotations

import errno
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from dyn_cli.dev import NODES, PARTITIONS, REPLICAS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.state import PORT_STEP, PORTS_PER_NODE, STATE_FILE, DevDirectory, new_cluster
from dyn_cli.framework.failures import Refused, TimedOut
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.runtime.lifetimes import background

FIRST_PORT, LAST_PORT = 20_000, 32_000
"""The port range for temporary clusters. It lies above the default ports of `dyn-cli dev`, and
below the ephemeral ports that the operating system assigns to outgoing connections."""
PORT_MAX = 65_535
TRIES = 5
MARKER_OFFSET = PORT_STEP - 1
"""The offset of an unused port among each node's ports. The owner of a temporary cluster keeps that
port bound, to mark the node's ports as taken."""


def free_base_port(
    nodes: int, *, first: int | None = None, ports_per_node: int = PORTS_PER_NODE
) -> int:
    """Find a base port at which all ports of a cluster with this many nodes are free.

    The search goes upwards from ``first``. By default, it covers `FIRST_PORT` to `LAST_PORT`.
    Raises `Refused` if it finds none.
    """
    width = PORT_STEP * nodes
    lowest, highest = (first, PORT_MAX) if first else (FIRST_PORT, LAST_PORT)
    # Round up to a multiple of `PORT_STEP`. Only then do all clusters agree on which ports are
    # markers, the ports that owners keep bound to reserve a node's range (`MARKER_OFFSET`).
    first_base = lowest + (-lowest % PORT_STEP)
    bases = range(first_base, highest - width + 1, width)
    # Vary by pid, so that two programs that start concurrently do not try the same ports.
    start = 0 if first else os.getpid()
    offsets = (*range(ports_per_node), MARKER_OFFSET)
    for slot in range(len(bases)):
        base = bases[(start + slot) % len(bases)]
        ports = (base + PORT_STEP * node + offset for node in range(nodes) for offset in offsets)
        if all(_is_free(port) for port in ports):
            return base
    raise Refused(f"no free ports from {lowest} to {highest}")


def reserve_ports(
    reservation: ExitStack,
    nodes: int,
    *,
    first: int | None = None,
    ports_per_node: int = PORTS_PER_NODE,
) -> int:
    """Like `free_base_port`, but make all processes skip the ports until ``reservation`` is closed.

    A port that is merely free may be found by another process before a node listens on it.
    """
    while True:
        base = free_base_port(nodes, first=first, ports_per_node=ports_per_node)
        with ExitStack() as markers:
            try:
                for node in range(nodes):
                    marker = markers.enter_context(socket.socket())
                    marker.bind(("127.0.0.1", base + PORT_STEP * node + MARKER_OFFSET))
            except OSError as error:  # Another process may have reserved them since the search.
                if error.errno != errno.EADDRINUSE:
                    raise
                first = base + PORT_STEP * nodes
            else:
                reservation.push(markers.pop_all())
                return base


def _is_free(port: int) -> bool:
    """Return whether the port can be bound. Lingering closed connections do not count."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


async def until_signal[T](work: Callable[[], Awaitable[T]]) -> T:
    """Run ``work`` and return its result, unless SIGINT, SIGTERM or SIGHUP arrives first.

    A signal cancels ``work``, which lets it stop any processes that it has started. This function
    then raises `KeyboardInterrupt` with the signal as its argument.
    """
    received: list[int] = []
    wanted = {signal.SIGINT, signal.SIGTERM}
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores SIGHUP.
        wanted.add(signal.SIGHUP)
    with trio.open_signal_receiver(*wanted) as signals:
        async with background() as nursery:

            async def cancel_at_signal() -> None:
                async for each in signals:
                    received.append(each)
                    nursery.cancel_scope.cancel()

            nursery.start_soon(cancel_at_signal)
            return await work()
    raise KeyboardInterrupt(*received)


async def wait_until(
    holds: Callable[[], Awaitable[bool]], otherwise: str, *, within_s: float, poll_s: float = 0.1
) -> None:
    """Poll until ``holds`` returns True, or raise `TimedOut` with the message ``otherwise``."""
    with trio.move_on_after(within_s):
        while not await holds():  # noqa: ASYNC110 - it comes from other processes
            await trio.sleep(poll_s)
        return
    raise TimedOut(f"{otherwise} after {within_s:g} s")


async def listens(address: str) -> bool:
    """Return whether a program accepts TCP connections at ``host:port``."""
    try:
        async with await trio.open_tcp_stream(*split_address(address)):
            return True
    except OSError:
        return False


@asynccontextmanager
async def stopped_afterwards(cluster: DevCluster) -> AsyncIterator[DevCluster]:
    """Stop the cluster when the block exits. Nodes that do not stop in time are killed."""
    try:
        yield cluster
    finally:
        with trio.CancelScope(shield=True):
            await cluster.down()


@asynccontextmanager
async def temporary_cluster(
    *,
    nodes: int = 3,
    partitions: int = PARTITIONS,
    replicas: int = REPLICAS,
    parent: Path | None = None,
    first_port: int | None = None,
    is_secure: bool = False,
    source: Path | None = None,
) -> AsyncIterator[DevCluster]:
    """Run a cluster for the duration of the block, in a temporary directory under ``parent``.

    The cluster uses the first free ports from ``first_port`` upwards. With ``is_secure``, it uses
    certificates. With ``source``, the nodes run the code of that source tree.

    Raises the same errors as `DevCluster.up`.
    """
    with cluster_directory(parent) as directory, ExitStack() as reservation:
        cluster = await start_on_free_ports(
            directory,
            reservation,
            nodes=nodes,
            partitions=partitions,
            replicas=replicas,
            first_port=first_port,
            is_secure=is_secure,
            source=source,
        )
        async with stopped_afterwards(cluster):
            yield cluster


@contextmanager
def cluster_directory(parent: Path | None = None) -> Iterator[Path]:
    """Provide a temporary directory for a cluster that must not outlive this process.

    Nodes run in sessions of their own, so they would survive if this process were killed. A shell
    therefore waits for the end of a pipe from this process, and then runs `dyn-cli dev down`.
    """
    with TemporaryDirectory(prefix="dynamo-", dir=parent) as directory:
        down = [sys.executable, "-P", "-m", "dyn_cli", "dev", "down", "--purge", "--dir", directory]
        with subprocess.Popen(
            # `read` returns when the pipe closes, and the shell then runs the command `down`.
            ["/bin/sh", "-c", 'read -r _; exec "$@"', "sh", *down],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            # Variables such as DYN_NODES are left out, because an invalid one would fail `down`.
            env={name: value for name, value in os.environ.items() if not name.startswith("DYN_")},
            start_new_session=True,
        ) as watchdog:
            try:
                yield Path(directory)
            finally:
                if (Path(directory) / STATE_FILE).exists() and _has_live_nodes(Path(directory)):
                    # An interruption has left nodes running. Close the pipe, and wait until the
                    # shell has stopped them.
                    watchdog.communicate()
                watchdog.kill()


def _has_live_nodes(directory: Path) -> bool:
    cluster = DevCluster.open(directory)
    return any(cluster.pid(node.number) for node in cluster.nodes)


async def start_on_free_ports(
    directory: Path,
    reservation: ExitStack,
    *,
    nodes: int = NODES,
    partitions: int = PARTITIONS,
    replicas: int = REPLICAS,
    first_port: int | None = None,
    is_secure: bool = False,
    source: Path | None = None,
) -> DevCluster:
    """Start a new cluster in ``directory``. See `temporary_cluster` for the options and errors.

    Until ``reservation`` is closed, `free_base_port` skips the cluster's ports in all processes,
    even while its nodes are stopped.
    """
    tries_left = TRIES
    while True:
        tries_left -= 1
        with ExitStack() as attempt:
            base_port = reserve_ports(attempt, nodes, first=first_port)
            wanted = new_cluster(
                nodes=nodes,
                base_port=base_port,
                partitions=partitions,
                replicas=replicas,
                is_secure=is_secure,
            )
            cluster = DevCluster(DevDirectory(directory), wanted, source=source)
            try:
                await cluster.up()
            except Refused as error:  # A program that ignores the markers may have taken a port.
                if not tries_left or "in use" not in error.message:
                    raise
                first_port = base_port + PORT_STEP * nodes
            else:
                reservation.push(attempt.pop_all())
                return cluster
