"""Starts the nodes of a trial on one core, and its generators on the other cores."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from urllib.parse import quote

import msgspec

from bench.clusters import ClusterSetup
from bench.peers import loadgen
from bench.peers.servers import etcd
from bench.programs import LAST_ANSWERS_S, Program, started
from dyn_cli.bench.servers import servers_of, used
from dyn_cli.dev.temporary import free_base_port
from dyn_cli.framework.failures import Failed
from studies.overload.loads import DRAIN_S_MAX, ClosedLoop, Phase, Tally
from studies.overload.processors import limit, pin, split_cores

CALLERS = 32
"""The *capacity* is the rate that this many waiting callers reach."""
WARM_UP_S = 0.5


class StoreSetup(NamedTuple):
    """The nodes that each trial starts."""

    store: str
    """``cluster``, ``file`` or ``etcd``."""
    cluster: ClusterSetup
    quota: float | None
    """The share of a core that each node may use."""


class Nodes(NamedTuple):
    """The addresses and processes of a running store."""

    url: str
    http_addresses: list[str]
    pids: list[int]


@asynccontextmanager
async def _cluster(setup: ClusterSetup) -> AsyncIterator[Nodes]:
    async with setup.started() as cluster:
        pids = [server.pid for server in servers_of(cluster)]
        url = f"dynamo://{','.join(cluster.addresses)}"
        yield Nodes(url, [node.http for node in cluster.nodes], pids)
        for node in cluster.nodes:  # A graceful stop is slow under a quota.
            if cluster.pid(node.number):
                await cluster.kill(node.number)


@asynccontextmanager
async def _file(setup: ClusterSetup) -> AsyncIterator[Nodes]:
    """Let an idle process own a directory, so that the node does not run in a generator."""
    http = f"127.0.0.1:{free_base_port(1, first=setup.first_port)}"
    with TemporaryDirectory(prefix="dynamo-", dir=setup.data_parent) as directory:
        url = f"file:{quote(directory)}?http_listen={http}"
        async with _generator("status", url) as owner:
            yield Nodes(url, [http], [owner.pid])


@asynccontextmanager
async def _etcd(setup: ClusterSetup) -> AsyncIterator[Nodes]:
    async with etcd(loadgen.built(Path("build/bench-peers")), setup.first_port) as system:
        yield Nodes(f"etcd://{system.targets[0]}", [], [server.pid for server in system.servers])
        for server in system.servers:
            os.kill(server.pid, signal.SIGKILL)


def _generator(kind: str, *addresses: str) -> AbstractAsyncContextManager[Program]:
    return started(kind, [sys.executable, "-m", "studies.overload.generator", kind, *addresses])


@asynccontextmanager
async def running(setup: StoreSetup, *kinds: str) -> AsyncIterator[tuple[Nodes, list[Program]]]:
    """Run new nodes, and a generator for each of ``kinds``."""
    node_cores, generator_cores = split_cores()
    start = {"cluster": _cluster, "file": _file, "etcd": _etcd}[setup.store]
    with ExitStack() as quotas:
        async with start(setup.cluster) as nodes, AsyncExitStack() as stack:
            generators = [
                await stack.enter_async_context(_generator(kind, nodes.url, *nodes.http_addresses))
                for kind in kinds
            ]
            await offer(generators[0], [ClosedLoop(CALLERS, WARM_UP_S)])
            for generator in generators:
                pin(generator.pid, generator_cores)
            for pid in nodes.pids:
                pin(pid, node_cores)
                if setup.quota:
                    limit(pid, setup.quota, quotas)
            yield nodes, generators


async def offer(generator: Program, phases: Sequence[Phase]) -> list[Tally]:
    """Run a load, and return a tally for each phase. Raises `Failed` if the generator is stuck."""
    within_s = sum(phase.seconds for phase in phases) + DRAIN_S_MAX + LAST_ANSWERS_S
    line = await generator.ask(msgspec.json.encode(phases), within_s)
    return msgspec.json.decode(line, type=list[Tally])


async def capacity_of(generator: Program, seconds: float) -> float:
    """Return the successful calls per second of `CALLERS`. Raises `Failed` if there are none."""
    (tally,) = await offer(generator, [ClosedLoop(CALLERS, seconds)])
    if not tally.succeeded:
        raise Failed(f"no call of {CALLERS} waiting callers has succeeded: {tally.errors}")
    # Slow calls end in waves, so also count the calls that outlast the phase, and their time.
    waited_s = sum(ms * calls for ms, calls in tally.durations_ms.items()) / 1000 / CALLERS
    return max(tally.goodput, tally.succeeded / max(waited_s, tally.seconds))


def memory_mb(pids: Sequence[int]) -> float:
    """Return the resident memory of the largest process. Raises `Failed` if one has exited."""
    found = [usage.rss_bytes for pid in pids if (usage := used(pid))]
    if len(found) < len(pids):
        raise Failed("a node or a generator has exited")
    return max(found) / 1e6
