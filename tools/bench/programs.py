"""Runs Python programs that use a store (`bench.client_program`), each in a process of its own."""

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
"""How long a program may take to start and to put its records."""
LAST_ANSWERS_S = 15.0
ENDED_S = 10.0


class Program:
    """A running program."""

    def __init__(self, name: str, process: trio.Process) -> None:
        self._name = name
        self._process = process
        self._unread = b""

    async def run(
        self,
        operation: str,
        at_once: int = 1,
        connections: int = 1,
        *,
        warm_up_s: float,
        seconds: float,
    ) -> LoadResult:
        """Have it carry out a load; raises `Failed` where it ends, and `TimedOut`."""
        assert self._process.stdin is not None
        load = {"operation": operation, "at_once": at_once, "connections": connections}
        text = json.dumps({**load, "warm_up_s": warm_up_s, "seconds": seconds})
        await self._process.stdin.send_all(f"{text}\n".encode())
        line = await self.line(warm_up_s + seconds + LAST_ANSWERS_S)
        return msgspec.json.decode(line, type=LoadResult)

    async def line(self, within_s: float) -> bytes:
        """The next line that it prints."""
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
    """Runs a program, its records put, while the body runs; with packages of ``source``, if any."""
    program = str(Path(__file__).with_name("client_program.py"))
    command = [sys.executable, "-P", program, system, way, *addresses]
    if source:
        command = ["/usr/bin/env", python_path(source), *command]
    process = await trio.lowlevel.open_process(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        running = Program(f"{system} in {way}", process)
        await running.line(READY_S)
        yield running
    finally:
        with trio.CancelScope(shield=True):
            assert process.stdin is not None
            await process.stdin.aclose()
            with trio.move_on_after(ENDED_S):
                await process.wait()
            if process.returncode is None:
                process.kill()
                await process.wait()
