"""Starts the nodes of the regions ``eu`` and ``us``, with a `LongLink` between them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from bench.regions.link import HOST, LongLink
from dyn_cli.bench.servers import used
from dyn_cli.dev.state import PORT_STEP
from dyn_cli.dev.temporary import free_base_port, listens, wait_until
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.wire.reasons.compat import waits_of
from dynamo_py.wire.reasons.kinds import Kind
from dynamo_py.wire.reasons.sentences import wait_line

CLIENT, PEER, RELAY = range(3)
"""The offsets of each node's ports."""
SETTLE_S = 900.0
CAUGHT_UP_S = 1.0
"""The lag below which a region counts as caught up while writes continue."""


class TwoRegions:
    """The processes of both regions. The nodes of ``us`` start with `add_us`."""

    eu: Store

    def __init__(self, directory: Path, options: tuple[str, ...], first_port: int | None) -> None:
        self._directory = directory
        self._options = options
        self._regions = ["eu"] * 3 + ["us"] * 3
        self._base = free_base_port(len(self._regions), first=first_port)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.link = LongLink()
        self.data = dict.fromkeys(self._regions, directory)
        """For each region, the parent of its nodes' data directories."""

    def _port(self, node: int, offset: int) -> int:
        return self._base + PORT_STEP * node + offset

    def _address(self, node: int, offset: int) -> str:
        return f"{HOST}:{self._port(node, offset)}"

    def nodes_in(self, region: str) -> list[int]:
        """Return the numbers of a region's nodes, which count from 0."""
        return [node for node, each in enumerate(self._regions) if each == region]

    def addresses(self, region: str) -> list[str]:
        """Return the client addresses of a region's nodes."""
        return [self._address(node, CLIENT) for node in self.nodes_in(region)]

    def start(self, node: int) -> None:
        """Start a node's process."""
        region = self._regions[node]
        remote = self.nodes_in("us" if region == "eu" else "eu")
        # Connections to the other region go to the link's relay ports instead of the peer ports.
        redirects = {self._address(each, PEER): self._address(each, RELAY) for each in remote}
        command = [sys.executable, "-m", "bench.regions.node", json.dumps(redirects), "node", "run"]
        command += ["--name", f"n{node}", "--region", region]
        command += ["--data", f"{self.data[region]}/{node}"]
        command += ["--listen", self._address(node, CLIENT)]
        command += ["--peer-listen", self._address(node, PEER)]
        command += self._options
        if node > 0:
            command += ["--seed", self._address(0, PEER)]
        with (self._directory / f"{node}.log").open("ab") as log:
            self._processes[node] = subprocess.Popen(command, stdout=log, stderr=log)

    def deprioritize_us(self) -> None:
        """Give ``us`` only spare CPU time, because a real region has machines of its own."""
        for node in self.nodes_in("us"):
            pid = self._processes[node].pid
            # On Linux, each thread has its own priority.
            threads = [int(task.name) for task in Path(f"/proc/{pid}/task").glob("*")]
            for each in threads or [pid]:
                with suppress(ProcessLookupError):
                    os.setpriority(os.PRIO_PROCESS, each, 19)  # The lowest priority.

    def kill(self, node: int) -> None:
        """Kill a node's process."""
        process = self._processes.pop(node)
        process.kill()
        process.wait()

    def memory_bytes(self) -> list[int]:
        """Return the resident memory of each node in ``eu``."""
        usages = (used(self._processes[node].pid) for node in self.nodes_in("eu"))
        return [usage.rss_bytes for usage in usages if usage]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the link and ``eu``, and kill all nodes at the end."""
        nodes = range(len(self._regions))
        with self.link.running({self._port(at, RELAY): self._port(at, PEER) for at in nodes}):
            try:
                for node in self.nodes_in("eu"):
                    self.start(node)
                first = self._address(0, CLIENT)
                await wait_until(lambda: listens(first), "no node listens", within_s=60)
                async with connect(first) as self.eu:
                    await self.wait_settled()
                    yield
            finally:
                for node in list(self._processes):
                    self.kill(node)

    async def add_us(self) -> None:
        """Start the nodes of ``us``, add them as a region, and wait until they have all records."""
        for node in self.nodes_in("us"):
            self.start(node)

        # The nodes of a new region are listed, but wait until `add_region` admits the region.
        async def are_waiting() -> bool:
            regions = await self.eu.admin.regions()
            return sum(len(region.nodes) for region in regions) == len(self._regions)

        await wait_until(are_waiting, "the nodes of us are not waiting", within_s=60)
        await self.eu.admin.add_region("us")
        await self.wait_caught_up()

    async def wait_settled(self) -> None:
        """Wait until all nodes are up, own tokens and are in sync."""

        async def is_settled() -> bool:
            status = await self.eu.admin.status()
            # Tombstones that cannot be purged yet do not keep the cluster from counting as settled.
            waits = [wait_line(n) for n in waits_of(status) if n.kind != Kind.TOMBSTONES_BLOCKED]
            return len(status.nodes) == len(self._processes) and not waits

        await wait_until(is_settled, "the nodes have not settled", within_s=SETTLE_S, poll_s=0.5)

    async def wait_caught_up(self) -> None:
        """Wait until both regions are active and have no backlog."""
        await trio.sleep(CAUGHT_UP_S)  # A backlog that has just appeared shows no lag yet.

        async def is_caught_up() -> bool:
            return all(
                each.state == "active" and not each.down and each.lag_seconds < CAUGHT_UP_S
                for each in await self.eu.admin.regions()
            )

        await wait_until(is_caught_up, "a region is behind", within_s=SETTLE_S, poll_s=0.5)


@asynccontextmanager
async def first_region(*options: str, first_port: int | None = None) -> AsyncIterator[TwoRegions]:
    """Run ``eu`` in a temporary directory, with these options of `dyn-cli node run`."""
    with TemporaryDirectory(prefix="dynamo-") as directory:
        cluster = TwoRegions(Path(directory), options, first_port)
        async with cluster.running():
            yield cluster
