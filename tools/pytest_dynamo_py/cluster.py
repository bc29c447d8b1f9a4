"""The fixture ``dynamo_cluster``: a temporary dev cluster with blocking methods."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import pytest
import trio

from dyn_cli.dev import NODES
from dyn_cli.dev.cluster import READY_S, DevCluster
from dyn_cli.dev.processes import ProcessState
from dyn_cli.dev.temporary import cluster_directory, start_on_free_ports
from dynamo_py import sync
from dynamo_py.config import VARIABLE_PREFIX
from dynamo_py.runtime.loop.event_loop import RealTrioClock

LOG_LINES_MAX = 50
"""Maximum number of lines of each node's log that the report of a failed test shows."""
POLL_S = 0.1


class LocalCluster:
    """Three node processes on this machine, numbered from 1.

    Each method blocks until its change has taken effect. It raises an error if the node is in the
    wrong state, for example if you kill a node twice.
    """

    store: sync.Store
    """A client of the cluster."""
    addresses: tuple[str, ...]
    """The client addresses of the nodes, for `connect`. They stay the same after a restart."""

    def __init__(self, cluster: DevCluster, store: sync.Store) -> None:
        self._cluster = cluster
        self.store = store
        self.addresses = cluster.addresses

    def kill(self, node: int) -> None:
        """Kill a node with SIGKILL, which simulates a crash."""
        _run(partial(self._cluster.kill, self._checked(node)))

    def stop(self, node: int) -> None:
        """Shut a node down gracefully."""
        _run(partial(self._cluster.stop, self._checked(node)))

    def restart(self, node: int) -> None:
        """Start a node again with its data. If it has not exited yet, stop it first.

        If a majority of the nodes is running, wait until the node serves requests.
        """
        if self._cluster.state(self._checked(node)) is not ProcessState.STOPPED:
            self.stop(node)
        _run(partial(self._cluster.start, node))

    def pause(self, node: int) -> None:
        """Freeze a node. Its connections stay open, but it does not respond."""
        _run(partial(self._cluster.pause, self._checked(node)))

    def resume(self, node: int) -> None:
        """Let a paused node continue."""
        _run(partial(self._cluster.resume, self._checked(node)))

    def heal(self) -> None:
        """Restart or resume all nodes, and wait until they have received the writes they missed."""
        _run(self._cluster.up)
        _run(partial(self._cluster.wait_for, "hints", within_s=READY_S, poll_s=POLL_S))

    def _checked(self, node: int) -> int:
        if node not in range(1, NODES + 1):
            raise ValueError(f"the nodes are numbered from 1 to {NODES}, not {node!r}")
        return node


class _LogReporter:
    """A pytest plugin that adds the nodes' logs to the report of a failed test."""

    def __init__(self, cluster: DevCluster) -> None:
        self._cluster = cluster

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, Any]:
        """Wrap pytest's hook. The ``yield`` lets pytest build the report, and receives it."""
        report = (yield).get_result()
        if report.failed:
            for node in self._cluster.nodes:
                # Not `DevCluster.tail`, which omits everything before the last restart.
                log = self._cluster.directory.log_of(node).read_text(errors="replace")
                lines = "\n".join(log.splitlines()[-LOG_LINES_MAX:])
                report.sections.append((f"dynamo_cluster: log of node {node.number}", lines))


@contextmanager
def local_cluster(plugins: pytest.PytestPluginManager) -> Iterator[LocalCluster]:
    """Run a new cluster for the duration of the block."""
    with ExitStack() as cleanup:
        directory = cleanup.enter_context(cluster_directory())
        cluster = _run(partial(start_on_free_ports, directory, cleanup))
        cleanup.callback(_run, cluster.down)
        reporter = _LogReporter(cluster)
        plugins.register(reporter)
        cleanup.callback(plugins.unregister, reporter)
        store = cleanup.enter_context(sync.connect(*cluster.addresses, **cluster.access))
        yield LocalCluster(cluster, store)


def _run[T](work: Callable[[], Awaitable[T]]) -> T:
    """Run ``work`` to its end in another thread, because this thread may have an event loop."""
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as thread:
        # New nodes inherit the environment. Settings for the developer's own node, such as its
        # seeds or certificates, must not reach them.
        for name in [name for name in os.environ if name.startswith(VARIABLE_PREFIX)]:
            patch.delenv(name)
        return thread.submit(lambda: trio.run(work, clock=RealTrioClock())).result()
