"""Keeps threads that read in a loop from starving the requests of other threads and processes.

An inline read never waits, so it keeps the interpreter lock (GIL) for a whole switch interval. A
request needs that lock again after each of its system calls, and would take ten times as long.
Readers therefore pause now and then, but only while this process is sending or serving requests.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

from dynamo_py.runtime.loop.phases import PhaseQueues
from dynamo_py.runtime.loop.real_clock import RealClock

PAUSE_S = 0.0002
"""Duration of a pause. It is about as long as the gets between two pauses take."""
BUSY_S = 0.01
"""Time after the last sign of a request for which readers keep pausing."""

_node_loops: list[PhaseQueues] = []


@contextmanager
def serving(loop: PhaseQueues) -> Iterator[None]:
    """During the block, make this process's readers pause while a node's ``loop`` has work."""
    _node_loops.append(loop)
    try:
        yield
    finally:
        _node_loops.remove(loop)


class ReaderPauses:
    """Decides when the threads of one client pause. A race only adds or omits a pause."""

    def __init__(self) -> None:
        self._iterations = 0
        self._busy_until_s = -math.inf

    def on_request(self) -> None:
        """Note that a thread of this client is about to wait for the node."""
        self._busy_until_s = RealClock.monotonic() + BUSY_S

    def on_reply(self) -> None:
        """Note that the wait is over. A client's own finished requests are no reason to pause."""
        self._iterations = sum([loop.iteration for loop in _node_loops])
        self._busy_until_s = -math.inf

    def pause_if_busy(self) -> None:
        """Let other threads have the interpreter lock if a request may be waiting for it."""
        iterations = sum([loop.iteration for loop in _node_loops])
        if iterations != self._iterations:
            self._iterations = iterations
            self.on_request()
        if RealClock.monotonic() < self._busy_until_s:
            RealClock.sleep(PAUSE_S)
