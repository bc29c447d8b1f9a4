"""Runs the Python load generator (`bench.client_program`) in separate processes."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import trio

from bench.peers.loadgen import LoadResult
from dyn_cli.dev.cluster import python_path
from dyn_cli.framework.failures import Failed, TimedOut

READY_S = 30.0
"""Maximum time for a program to start and write its records."""
LAST_ANSWERS_S = 15.0
ENDED_S = 10.0


class Program:
    """A running load generator, which answers each line of its input with one line."""

    def __init__(self, name: str, process: trio.Process) -> None:
        self._name = name
        self._process = process
        self._unread = b""
        self.pid = process.pid

    async def run(
        self,
        operation: str,
        concurrency: int = 1,
        connections: int = 1,
        *,
        warm_up_s: float,
        seconds: float,
    ) -> LoadResult:
        """Run a load in the program, and return the result.

        Raises `Failed` if the program exits, and `TimedOut` if it does not reply in time.
        """
        load = {"operation": operation, "concurrency": concurrency, "connections": connections}
        text = json.dumps({**load, "warm_up_s": warm_up_s, "seconds": seconds})
        line = await self.ask(text.encode(), warm_up_s + seconds + LAST_ANSWERS_S)
        return msgspec.json.decode(line, type=LoadResult)

    async def ask(self, line: bytes, within_s: float) -> bytes:
        """Send a line to the program, and return its reply."""
        assert self._process.stdin is not None
        await self._process.stdin.send_all(line + b"\n")
        return await self.line(within_s)

    async def line(self, within_s: float) -> bytes:
        """Return the next line of the program's output."""
        assert self._process.stdout is not None
        with trio.move_on_after(within_s):
            while b"\n" not in self._unread:
                part = await self._process.stdout.receive_some()
                if not part:
                    raise Failed(f"the program for {self._name} has ended by itself")
                self._unread += part
            line, _, self._unread = self._unread.partition(b"\n")
            return line
        raise TimedOut(f"the program for {self._name} has not answered within {within_s:g} s")


@asynccontextmanager
async def running(
    system: str, way: str, addresses: Sequence[str], source: Path | None = None
) -> AsyncIterator[Program]:
    """Run `bench.client_program` during the block, which starts once its records are written.

    ``system`` is "store", "etcd" or "valkey", and ``way`` is "threads", "asyncio", "trio" or
    "http". If ``source`` is given, the program imports its packages from that source tree.
    """
    program = str(Path(__file__).with_name("client_program.py"))
    # -P keeps the program's own folder out of the import path.
    command = [sys.executable, "-P", program, system, way, *addresses]
    if source:
        command = ["/usr/bin/env", python_path(source), *command]
    async with started(f"{system} in {way}", command) as ready:
        yield ready


@asynccontextmanager
async def started(name: str, command: Sequence[str]) -> AsyncIterator[Program]:
    """Run a load generator during the block, which starts once the generator is ready."""
    process = await trio.lowlevel.open_process(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        running = Program(name, process)
        await running.line(READY_S)  # An empty line says that the records are written.
        yield running
    finally:
        with trio.CancelScope(shield=True):
            assert process.stdin is not None
            # The program exits at the end of its input.
            await process.stdin.aclose()
            with trio.move_on_after(ENDED_S):
                await process.wait()
            if process.returncode is None:
                process.kill()
                await process.wait()
