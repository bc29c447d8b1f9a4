"""Measures the resource usage of server processes during a benchmark.

CPU, memory and disk usage come from Linux (/proc), and commit counts from the servers' metrics.
This works only for processes on this machine, such as the nodes of a dev cluster.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import cache
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from ssl import SSLContext
from typing import TYPE_CHECKING, NamedTuple

import trio

from dyn_cli.bench.results import ServerCost
from dyn_cli.framework.failures import Refused

if TYPE_CHECKING:
    from dyn_cli.dev.cluster import DevCluster
    from dynamo_py.client.arguments import ConnectOptions

COMMITS = "dynamo_commits_total"
METRICS_S = 5.0
"""Timeout for fetching a node's metrics."""


class Used(NamedTuple):
    """A process's cumulative resource usage and its current memory use. Unknown values are None."""

    cpu_s: float
    """User and system time of all threads."""
    rss_bytes: int
    anonymous_bytes: int
    """Resident memory that is not backed by a file: the heap and the stacks."""
    written_bytes: int | None
    """Bytes written to disk, or None if the kernel does not allow reading this counter."""
    commits: float | None = None


def used(pid: int) -> Used | None:
    """Return the resource usage of a process, or None if it has exited."""
    process = Path("/proc", str(pid))
    written = None
    try:
        with suppress(PermissionError):
            written = named_numbers((process / "io").read_text())["write_bytes"]
        status = named_numbers((process / "status").read_text())
        # A zombie (exited, but not yet reaped) has no memory fields, which raises KeyError.
        rss_bytes = status["VmRSS"] * 1024
        anonymous_bytes = status["RssAnon"] * 1024  # Both fields are in KiB.
        return Used(cpu_s(pid), rss_bytes, anonymous_bytes, written)
    except OSError, KeyError:
        return None


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process. Raises `OSError` if it has exited."""
    # The clock id is computed in the same way as by clock_getcpuclockid(3).
    return time.clock_gettime(~pid << 3 | 2)


def named_numbers(text: str) -> dict[str, int]:
    """Parse the ``name: number unit`` lines of a file in /proc.

    >>> named_numbers("Name: python 3\\nVmRSS:      12 kB")
    {'VmRSS': 12}
    """
    numbers = {}
    for line in text.splitlines():
        name, _, rest = line.partition(":")
        words = rest.split()
        if words and words[0].isdigit():
            numbers[name] = int(words[0])
    return numbers


class Server(NamedTuple):
    """A server process that handles the benchmark's requests."""

    name: str
    pid: int
    http: str | None = None
    """The ``host:port`` at which the server serves /metrics, or None if it has no metrics."""
    access: ConnectOptions | None = None
    """The credential and TLS settings for /metrics, if it requires them."""


def servers_of(cluster: DevCluster) -> tuple[Server, ...]:
    """Return the running nodes of a dev cluster."""
    pids = [(node, cluster.pid(node.number)) for node in cluster.nodes]
    return tuple(
        Server(node.name, pid, node.http, cluster.access) for node, pid in pids if pid is not None
    )


def servers_at(directory: Path, addresses: Sequence[str]) -> tuple[Server, ...]:
    """Return the nodes of the dev cluster in ``directory``, or () unless it is at ``addresses``."""
    from dyn_cli.dev.cluster import DevCluster

    try:
        cluster = DevCluster.open(directory)
    except Refused:
        return ()
    return () if set(addresses).isdisjoint(cluster.addresses) else servers_of(cluster)


async def take_samples(servers: Sequence[Server]) -> list[Used | None]:
    """Return each server's cumulative resource usage."""
    samples = []
    for server in servers:
        usage = used(server.pid)
        commits = metric(await metrics_page(server), COMMITS)
        samples.append(None if usage is None else usage._replace(commits=commits))
    return samples


async def metrics_page(server: Server) -> str:
    """Fetch the server's /metrics page. Return "" if it has none or does not respond in time."""
    if server.http is None:
        return ""
    return await trio.to_thread.run_sync(_get_metrics, server.http, server.access)


def _get_metrics(address: str, access: ConnectOptions | None) -> str:
    """Fetch /metrics with blocking calls. Return "" on any network error."""
    connection = HTTPConnection(address, timeout=METRICS_S)
    if access and access["tls"]:
        context = _context(str(access["tls"]), str(access["credential"]))
        connection = HTTPSConnection(address, timeout=METRICS_S, context=context)
    with closing(connection), suppress(OSError, HTTPException):
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode()
    return ""


@cache
def _context(trusted: str, credential: str) -> SSLContext:
    """Create a TLS context for a dev cluster, whose credential is always a certificate.

    The context is cached, because creating it would count towards the client's CPU time.
    """
    from dynamo_py.net.tls.core import connecting_context

    return connecting_context(trusted, credential.removeprefix("cert:"))


def metric(page: str, name: str) -> float | None:
    """Return the value of an unlabelled metric on a Prometheus page, or None if it is missing."""
    for line in page.splitlines():
        found, _, value = line.partition(" ")
        if found == name:
            return float(value)
    return None


def costs(
    servers: Sequence[Server],
    before: Sequence[Used | None],
    after: Sequence[Used | None],
    *,
    operations: int,
) -> tuple[ServerCost, ...]:
    """Compute each server's usage per operation from samples taken before and after a run."""
    return tuple(
        _cost(server.name, was, now, operations)
        for server, was, now in zip(servers, before, after, strict=True)
    )


def _cost(name: str, was: Used | None, now: Used | None, operations: int) -> ServerCost:
    """Return a server's usage per operation between the samples ``was`` and ``now``.

    All figures are unknown if a sample is missing, or if there were no operations.
    """
    if was is None or now is None or not operations:
        return ServerCost(name=name)

    def per_operation(was: float | None, now: float | None) -> float | None:
        return None if was is None or now is None else (now - was) / operations

    return ServerCost(
        name=name,
        cpu_us_per_operation=(now.cpu_s - was.cpu_s) / operations * 1e6,
        rss_bytes=now.rss_bytes,
        anonymous_bytes=now.anonymous_bytes,
        written_bytes_per_operation=per_operation(was.written_bytes, now.written_bytes),
        commits_per_operation=per_operation(was.commits, now.commits),
    )
