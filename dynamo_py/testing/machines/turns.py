"""The order in which the tasks of a slow host use its one processor.

As in `dynamo_py.runtime.loop.event_loop`, the host repeats a *round*: each task that is ready takes
one step, and then the phases run one iteration. A task that becomes ready during a round waits for
the next one. So the more tasks a node has started, the later it reads its input and fires its
timers.
"""

from __future__ import annotations

from collections import deque
from math import inf

from trio.lowlevel import Task

from dynamo_py.testing.machines.processor import Processor

LOOP_TASK = "<event loop>"
"""The name of the task that runs a process's phases."""


class ProcessorTurns:
    """The ready tasks of one slow host."""

    def __init__(self, processor: Processor) -> None:
        self.processor = processor
        self._running: deque[Task] = deque()
        """The rest of the current half of the round."""
        self._tasks: list[Task] = []
        self._loops: list[Task] = []
        self._is_loop_next = False

    def add(self, task: Task) -> None:
        """Queue a task that has become ready."""
        (self._loops if task.name == LOOP_TASK else self._tasks).append(task)

    @property
    def next_step_s(self) -> float:
        """The earliest time of the next step, or `inf` if no task is ready."""
        return self.processor.busy_until_s if self._running or self._tasks or self._loops else inf

    def take_next(self) -> Task:
        """Remove and return the task whose turn it is, and charge its step. One must be ready."""
        while not self._running:
            ready = self._loops if self._is_loop_next else self._tasks
            self._running.extend(ready)
            ready.clear()
            self._is_loop_next = not self._is_loop_next
        self.processor.charge("step")
        return self._running.popleft()
