"""The soak test's cluster and client, whose processes run through `studies.soak.process`."""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from dyn_cli.dev import REPLICAS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.state import DevDirectory, NodeEntry, new_cluster
from dyn_cli.dev.temporary import free_base_port
from dynamo_py.runtime.lifetimes import background
from studies.soak.bounds import SETTINGS
from studies.soak.faults import FILLER
from studies.soak.heap import HeapUse, read_heap
from studies.soak.process import HEAP_SUFFIX
from studies.soak.usage import Census

NODES = 4
STEADY = (1, 2, 3)
"""The nodes that run from start to end. The remaining node is restarted and replaced."""
PARTITIONS = 32
CLIENT = "client"


class Variant(NamedTuple):
    """How the processes differ from those in production."""

    is_shrunk: bool
    has_leak: bool
    """Whether node 1 has a planted leak."""


class Steps(NamedTuple):
    """The results of the client's steps, by feature."""

    succeeded: Counter[str]
    failed: Counter[str]
    last_failures: dict[str, str]


class SoakCluster(DevCluster):
    """A secure dev cluster whose nodes and client can take a census."""

    def __init__(self, directory: Path, first_port: int | None, variant: Variant) -> None:
        entry = new_cluster(
            nodes=NODES,
            base_port=free_base_port(NODES, first=first_port),
            partitions=PARTITIONS,
            replicas=REPLICAS,
            is_secure=True,
        )
        super().__init__(DevDirectory(directory), entry)
        self._variant = variant

    def _arguments(self, node: NodeEntry) -> list[str]:
        arguments = super()._arguments(node)
        program = self._program(node.name, has_leak=self._variant.has_leak and node.number == 1)
        settings = SETTINGS if self._variant.is_shrunk else ()
        return [*program, *arguments[arguments.index("node") :], *settings]

    def _program(self, name: str, *, has_leak: bool = False) -> list[str]:
        program = [sys.executable, "-P", "-m", "studies.soak.process"]
        program += [f"--census={self._census_of(name)}"]
        return program + ["--shrink"] * self._variant.is_shrunk + ["--leak"] * has_leak

    def _census_of(self, name: str) -> Path:
        return self.directory.path / f"{name}.census"

    def censuses(self, name: str) -> list[Census]:
        """Return the censuses that a node or the `CLIENT` has completed."""
        try:
            *lines, _unfinished = self._census_of(name).read_text().split("\n")
        except FileNotFoundError:
            return []
        return [json.loads(line) for line in lines]

    def heap(self, name: str) -> list[HeapUse]:
        """Return the measurements that a node or the `CLIENT` has taken of its memory."""
        return read_heap(self._census_of(name).with_suffix(HEAP_SUFFIX))

    @property
    def steady_addresses(self) -> list[str]:
        return [self.node(number).client for number in STEADY]

    @property
    def environment(self) -> dict[str, str]:
        """The environment of a program that connects as the admin."""
        return {**os.environ, **self.variables, "DYN_NODES": ",".join(self.steady_addresses)}

    @asynccontextmanager
    async def running_client(self) -> AsyncIterator[int]:
        """Run the client that uses every feature, and yield its pid. Its failure ends the block."""
        command = [*self._program(CLIENT), CLIENT, *self.steady_addresses]
        with (self.directory.path / "steps").open("w") as steps:
            async with background() as nursery:
                run = partial(trio.run_process, command, stdout=steps, env=self.environment)
                process = await nursery.start(run)
                assert isinstance(process, trio.Process)
                yield process.pid

    def steps(self) -> Steps:
        """Return the results that the client has printed."""
        steps = Steps(Counter(), Counter(), {})
        for line in (self.directory.path / "steps").read_text().splitlines():
            feature, failure = json.loads(line)
            (steps.failed if failure else steps.succeeded)[feature] += 1
            if failure:
                steps.last_failures[feature] = failure
        return steps

    def stored_bytes(self) -> int:
        """Return the disk space that the files of all nodes occupy."""
        stored_bytes = 0
        for node in self.nodes:
            for file in self.directory.data_of(node).glob("*"):
                if file.name != FILLER:
                    with suppress(FileNotFoundError):  # Log segments can be deleted at any time.
                        # ``st_blocks`` counts the allocated space in units of 512 bytes.
                        stored_bytes += file.stat().st_blocks * 512
        return stored_bytes
