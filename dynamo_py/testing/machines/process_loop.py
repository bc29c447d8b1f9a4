"""The event loop of a simulated process, which runs the production phases on simulated connections.

It takes the place of `dynamo_py.runtime.loop.event_loop`. Instead of asking a selector, it is told
by the simulated network which connections have input.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import copy_context

import trio

from dynamo_py.runtime.loop.phases import PhaseQueues, Reader
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.testing.machines.processor import Processor
from dynamo_py.testing.machines.turns import LOOP_TASK


class ProcessLoop:
    """Drives the event loop phases of one process, in a task that starts when work first arrives.

    That task belongs to the same host as the task that creates this object, so pausing the host
    pauses the loop. ``on_error`` gets each exception that has no other task to be raised in, such
    as an exception from the send phase. It must not raise.
    """

    def __init__(self, processor: Processor, on_error: Callable[[Exception], None]) -> None:
        self.processor = processor
        self.phases = PhaseQueues(processor.now, on_error)
        self._on_error = on_error
        self._with_input: dict[Reader, None] = {}
        """The readers that a selector would report, in the order in which their input arrived."""
        self._has_work = Signal()
        self._context = copy_context()
        self._is_started = False
        self._is_stopped = False

    def report_input(self, reader: Reader) -> None:
        """Make the read phase call ``reader`` once."""
        self._with_input[reader] = None
        self._wake()

    def send_later(self, call: Callable[[], None]) -> bool:
        """Queue ``call`` for the send phase, and return True."""
        if not self.phases.is_iterating:
            self._wake()
        return self.phases.send_later(call)

    def stop(self) -> None:
        """Stop the loop, because its process has ended."""
        self._is_stopped = True
        self._has_work.set()

    def _wake(self) -> None:
        self._has_work.set()
        if not self._is_started:
            self._is_started = True
            trio.lowlevel.spawn_system_task(self._run, name=LOOP_TASK, context=self._context)

    async def _run(self) -> None:
        """Run one iteration of the phases whenever there is work, until the loop is stopped."""
        phases = self.phases
        while True:
            await self._has_work.wait()
            if self._is_stopped:
                return
            # The frames that tasks have queued must not wait for an iteration that takes time.
            if self.processor.slowdowns:
                phases.send_now()
            # Hand over new input only after the read phase has finished its previous readers.
            if not phases.readable:
                reported, self._with_input = self._with_input, {}
                phases.readable.update((each, None) for each in reported if not each.has_ended)
            try:
                has_work_left = phases.run_iteration()
            except Exception as error:
                # Trio would turn an exception from a system task into a `TrioInternalError`.
                self._on_error(error)
                has_work_left = True
            if has_work_left or self._with_input:
                self._has_work.set()
                await trio.lowlevel.checkpoint()  # The other tasks get their turn.
