"""Runs each compared store in its own process, so that its CPU time includes all its threads."""

from __future__ import annotations

import multiprocessing
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.connection import Connection
from typing import NamedTuple

from bench.embedded.subjects import ROWS, DataSet, Operations

Opener = Callable[[str, DataSet, ExitStack], Operations]


class TimeTaken(NamedTuple):
    """The cost of one operation or row."""

    cpu_s: float
    wall_s: float


class StoreProcess:
    """A process that has a store open, and runs its operations on request."""

    def __init__(
        self, opener: Opener, location: str, records: int, owner: StoreProcess | None
    ) -> None:
        """The CPU time of ``owner`` counts too."""
        self._owner = owner
        context = multiprocessing.get_context("spawn")
        self._pipe, theirs = context.Pipe()
        with theirs:
            self._process = context.Process(target=_serve, args=(theirs, opener, location, records))
            self._process.start()
        self.operations: list[str] = self._pipe.recv()

    def cpu_s(self) -> float:
        """Return the CPU time that the process has used."""
        self._pipe.send(None)
        return float(self._pipe.recv())

    def measure(self, name: str, seconds: float, calls_max: float) -> TimeTaken:
        """Repeat an operation for ``seconds``, but at most ``calls_max`` times."""
        before_s = self._owner.cpu_s() if self._owner else 0.0
        self._pipe.send((name, seconds, calls_max))
        cpu_s, wall_s, calls = self._pipe.recv()
        cpu_s += self._owner.cpu_s() - before_s if self._owner else 0.0
        rows = calls * ROWS.get(name, 1)
        return TimeTaken(cpu_s / rows, wall_s / rows)

    def close(self) -> None:
        """Close the store, and wait for the process to exit."""
        self._pipe.close()
        self._process.join()


def _serve(pipe: Connection, opener: Opener, location: str, records: int) -> None:
    with ExitStack() as opened:
        operations = opener(location, DataSet(records), opened)
        pipe.send(list(operations))
        earlier = Counter[str]()
        while True:
            try:
                asked = pipe.recv()
            except EOFError:
                return
            if asked is None:
                pipe.send(time.process_time())
                continue
            name, seconds, calls_max = asked
            operation, first, calls = operations[name], earlier[name], 0
            cpu_s, wall_s = time.process_time(), time.perf_counter()
            while not calls or (calls < calls_max and time.perf_counter() < wall_s + seconds):
                operation(first + calls)
                calls += 1
            pipe.send((time.process_time() - cpu_s, time.perf_counter() - wall_s, calls))
            earlier[name] += calls
