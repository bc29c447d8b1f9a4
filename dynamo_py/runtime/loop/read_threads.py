"""The threads that wait for disk reads on behalf of the event loop.

Trio's threads would need a task and a turn of trio's own loop for each result. These threads report
through a pipe that the event loop watches, and results that arrive together wake it only once.
Threads and the pipe are created on demand, so a node whose data fits in memory has neither.
"""

from __future__ import annotations

import os
import resource
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue

from dynamo_py.runtime.application.node_threads import for_node, this_thread
from dynamo_py.runtime.environment import READS_MAX
from dynamo_py.runtime.loop.event_loop import event_loop

_THIS_THREAD = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)

_Call = Callable[[], None]


class ReadThreads:
    """The `DiskReads` of a real node."""

    def __init__(self) -> None:
        self._queued: SimpleQueue[tuple[_Call, _Call] | None] = SimpleQueue()
        self._finished: deque[_Call] = deque()
        self._threads: list[threading.Thread] = []
        self._unfinished = 0
        self._pipe: tuple[int, int] | None = None
        self._is_signalled = False

    def blocks_read(self) -> int:
        """See `DiskReads.blocks_read`."""
        return resource.getrusage(_THIS_THREAD).ru_inblock

    def start(self, read: _Call, on_end: _Call, /) -> bool:
        """See `DiskReads.start`."""
        are_all_busy = len(self._threads) <= self._unfinished
        if are_all_busy and len(self._threads) < READS_MAX:
            with suppress(OSError, RuntimeError, MemoryError):  # The process is at a limit.
                self._add_thread()
            # The read can wait for a busy thread, so it fails only if there is no thread at all.
            if not self._threads:
                return False
        self._unfinished += 1
        self._queued.put((read, on_end))
        return True

    def _add_thread(self) -> None:
        """Start one more thread. The first call also creates the pipe that wakes the event loop."""
        if self._pipe is None:
            self._pipe = os.pipe()
            os.set_blocking(self._pipe[0], False)
        read_end, write_end = self._pipe
        event_loop().watch(read_end, self._deliver, finish=self._stop_threads)
        serve = for_node(self._serve) if this_thread.serves_node else self._serve
        thread = threading.Thread(target=serve, name="disk reads", args=(write_end,), daemon=True)
        thread.start()
        self._threads.append(thread)

    def _serve(self, pipe: int) -> None:
        """Run queued reads in this thread until None is queued, and signal results on ``pipe``."""
        while job := self._queued.get():
            read, on_end = job
            read()
            self._finished.append(on_end)
            del job, read, on_end  # An idle thread must not keep the values alive.
            # One byte wakes the event loop for all results that are added until it reads the pipe.
            if not self._is_signalled:
                self._is_signalled = True
                os.write(pipe, b"\0")

    def _deliver(self) -> None:
        """Call ``on_end`` for each finished read. Runs in the event loop, if the pipe has data."""
        assert self._pipe is not None
        with suppress(BlockingIOError):
            # The bytes carry no information. Reading them only keeps the pipe from staying
            # readable.
            os.read(self._pipe[0], READS_MAX)
        self._is_signalled = False  # A result that is added from now on signals again.
        for _ in range(len(self._finished)):
            self._unfinished -= 1
            self._finished.popleft()()

    def _stop_threads(self) -> None:
        """Drop the reads that have not started, and wait until all threads have ended."""
        with suppress(Empty):
            while True:
                self._queued.get_nowait()
        for _ in self._threads:
            self._queued.put(None)  # Each None ends one thread.
        while self._threads:
            self._threads.pop().join()

    def close(self) -> None:
        """See `DiskReads.close`."""
        self._stop_threads()
        if self._pipe is not None:
            event_loop().notify_closing(self._pipe[0])
            for end in self._pipe:
                os.close(end)
            self._pipe = None
