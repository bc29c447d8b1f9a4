"""The phases of one event loop iteration. Production and the simulator both run this code.

    read      Receive from each connection that has data. Links call the handler of each request.
    begin     Start the gets and puts of clients, which a coordinator executes in batches.
    commit    Write the commit log once, for everything that this iteration has stored.
    send      Send the frames that links have queued.

A handler does little itself, and queues the rest of its work for a later phase. So the more
requests arrive together, the less each of them costs. No task is woken for a request, because that
would cost as much as the request's own work (docs/design/hot-path.md).

The read and begin phases stop after about `PHASE_S`, and resume in the next iteration. Requests in
flight take priority over new ones: no batch is started until every readable connection has been
read once, because any of them may hold a reply from another node. That is one *pass*. It reads only
some of the *deferrable* connections, so that thousands of HTTP clients cannot delay those replies.

This module does no I/O and never waits. Its driver finds the readable connections and calls
`PhaseQueues.run_iteration`: `dynamo_py.runtime.loop.event_loop` in production, and
`dynamo_py.testing.machines.process_loop` in the simulator.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

PHASE_S = 0.005
"""Time limit of the read phase and of the begin phase. Each makes at least one call."""
LONG_PASS_PHASES = 8
"""Factor for the time limit of the read phase, once a pass has taken `LAG_S`."""
DEFERRABLE_READS_MIN = 16
"""Number of deferrable connections that a pass reads even if it has already taken `LAG_S`."""
DEFERRED_SHARE = 1 / 4
"""The share of the deferred connections that a pass reads in addition. Otherwise a long queue could
form on their sockets, where no admission sees it."""
LAG_S = 0.02
"""A process is short of CPU time if its input waits for longer than this on average."""
LAG_PERIOD_S = 0.2
"""Approximate period over which the lag is averaged."""
SMOOTHING = 8
"""Approximate number of batches in the moving average of the time that one takes to start."""


class Reader:
    """The callbacks of one source of input, such as a socket.

    The read phase calls ``read``. If that returns False or raises, the reader ends, and ``on_end``
    is called with None or with the exception. An exception from a call that ``read`` has queued for
    a later phase ends the reader too.
    """

    __slots__ = ("has_ended", "is_cancelled", "is_deferrable", "on_end", "read")

    def __init__(
        self, read: Callable[[], object], on_end: Callable[[Exception | None], None]
    ) -> None:
        self.read = read
        self.on_end = on_end
        self.is_cancelled = False
        """Set this during a call of the reader to end the reader when that call returns."""
        self.has_ended = False
        self.is_deferrable = False
        """Whether the input consists of new requests only, and may wait for a later pass."""


_QueuedCall = tuple[Reader | None, Callable[[], None]]
"""The reader that queued a call for a later phase, and the call."""


class PhaseQueues:
    """The work that waits for each phase in one process.

    ``now_s`` is a monotonic clock. ``on_send_error`` gets each exception from a call that was
    queued with `send_later`, and must not raise.
    """

    def __init__(
        self, now_s: Callable[[], float], on_send_error: Callable[[Exception], None]
    ) -> None:
        self.iteration = 0
        """The number of the current iteration."""
        self.readable: dict[Reader, None] = {}
        """The readers that have input, oldest first. The driver adds to it only while it is empty.
        Otherwise a steady stream of input could keep the begin phase from ever running."""
        self.current_reader: Reader | None = None
        """The reader on whose behalf a call is running."""
        self.is_iterating = False
        """Whether the read, begin or commit phase is running."""
        self._now_s = now_s
        self._on_send_error = on_send_error
        self._to_begin: deque[_QueuedCall] = deque()
        self._to_commit: deque[_QueuedCall] = deque()
        self._to_send: list[Callable[[], None]] = []
        self._begin_interval_s = 0.0
        """The average time from the start of one batch to the start of the next waiting one."""
        self._last_begin_s: float | None = None
        """When the last batch was started, or None if no other batch was waiting then."""
        self.lag_ms = 0.0
        """The average time for which input waited to be read, at the end of the last pass."""
        self._deferred: dict[Reader, None] = {}
        """The readers that the last pass has left out. The next pass begins with them."""
        self._deferrable_reads_left = 0
        self._pass_began_s: float | None = None
        self._pass_ended_s = 0.0

    def run_iteration(self) -> bool:
        """Run each phase once. Return whether work is left for the next iteration."""
        self.iteration += 1
        self.is_iterating = True
        try:
            self._read()
            # New batches wait until all input is read, because it may hold replies for running
            # requests.
            if self._to_begin and not self.readable:
                self._begin()
            if self._to_commit:
                self._commit()
        finally:
            self.is_iterating = False
        self.send_now()
        if not self.readable and self._pass_began_s is not None:
            now_s = self._now_s()
            took_s, self._pass_began_s = now_s - self._pass_began_s, None
            if took_s > PHASE_S or self.lag_ms >= 1:  # Otherwise the lag stays negligible.
                self._update_lag(took_s, now_s)
        return bool(self.readable or self._to_begin or self._deferred)

    def _update_lag(self, took_s: float, now_s: float) -> None:
        """Record a pass. Input that has arrived meanwhile waits about as long as the pass."""
        # With this cap, rare long passes on a mostly idle process stay below `LAG_S`.
        wait_ms = 1000 * min(took_s, 2 * LAG_S)
        period_s = LAG_PERIOD_S + now_s - self._pass_ended_s
        self.lag_ms = (self.lag_ms * LAG_PERIOD_S + wait_ms * took_s) / period_s
        self._pass_ended_s = now_s

    @property
    def lag_s(self) -> float:
        """An estimate of how long a new request would wait to be read and started."""
        until_s = self._now_s() if self._pass_began_s is None else self._pass_began_s
        recent_share = LAG_PERIOD_S / (LAG_PERIOD_S + until_s - self._pass_ended_s)
        return self.lag_ms / 1000 * recent_share + self.begin_wait_s

    def _read(self) -> None:
        """Call the readable readers, oldest first, until all are done or `PHASE_S` has passed."""
        now_s = self._now_s()
        if self._pass_began_s is None:
            self._pass_began_s, self._deferrable_reads_left = now_s, DEFERRABLE_READS_MIN
            if self._deferred:
                self._deferrable_reads_left += int(DEFERRED_SHARE * len(self._deferred))
                self.readable, self._deferred = self._deferred | self.readable, {}
        is_long = now_s - self._pass_began_s > LAG_S
        # Tasks have no time limit, so on a slow processor they could draw a pass out for seconds.
        ends_s = now_s + (LONG_PASS_PHASES * PHASE_S if is_long else PHASE_S)
        readable = self.readable
        while readable:
            reader = next(iter(readable))
            del readable[reader]
            if reader.is_deferrable:
                self._deferrable_reads_left -= 1
                if is_long and self._deferrable_reads_left < 0:
                    self._deferred[reader] = None
                    continue
            self._call(reader, reader.read)
            if readable and self._now_s() >= ends_s:
                return

    def _begin(self) -> None:
        """Start the queued batches in order, until all are started or `PHASE_S` has passed.

        Also update the average interval between two starts, which `begin_wait_s` uses.
        """
        now_s = self._now_s()
        ends_s = now_s + PHASE_S
        while True:
            if self._last_begin_s is not None:
                interval_s = now_s - self._last_begin_s
                self._begin_interval_s += (interval_s - self._begin_interval_s) / SMOOTHING
            queued = self._to_begin.popleft()
            # Measure the next interval only if another batch is waiting, so that idle time is
            # excluded.
            self._last_begin_s = now_s if self._to_begin else None
            self._call(*queued)
            if not self._to_begin or (now_s := self._now_s()) >= ends_s:
                return

    def _commit(self) -> None:
        while self._to_commit:
            self._call(*self._to_commit.popleft())

    # --- queueing work for a later phase ----------------------------------------------------------

    def begin_later(self, call: Callable[[], None]) -> bool:
        """Queue ``call`` for the begin phase. Outside an iteration, do nothing and return False."""
        if self.is_iterating:
            self._to_begin.append((self.current_reader, call))
        return self.is_iterating

    @property
    def begin_wait_s(self) -> float:
        """An estimate of how long a call would wait if `begin_later` queued it now."""
        return len(self._to_begin) * self._begin_interval_s

    def commit_later(self, call: Callable[[], None]) -> bool:
        """Queue ``call`` for the commit phase. Outside an iteration, only return False."""
        if self.is_iterating:
            self._to_commit.append((self.current_reader, call))
        return self.is_iterating

    def send_later(self, call: Callable[[], None]) -> bool:
        """Queue ``call`` for the send phase, and return True.

        Tasks call this between iterations too, so the driver must call `send_now` before it waits.
        """
        self._to_send.append(call)
        return True

    def send_now(self) -> None:
        """Run the send phase immediately."""
        if self._to_send:
            calls, self._to_send = self._to_send, []
            for call in calls:
                try:
                    call()
                except Exception as error:
                    self._on_send_error(error)  # The other connections still get to send.

    # --- readers ----------------------------------------------------------------------------------

    def end(self, reader: Reader, error: Exception | None) -> None:
        """End ``reader`` and call its ``on_end`` with ``error``, unless it has ended already."""
        if not reader.has_ended:
            self.discard(reader)
            reader.on_end(error)

    def discard(self, reader: Reader) -> None:
        """End ``reader`` without calling its ``on_end``. The calls that it has queued still run."""
        reader.has_ended = True
        self.readable.pop(reader, None)
        self._deferred.pop(reader, None)

    def make_deferrable(self) -> None:
        """Set `Reader.is_deferrable` for the connection that is being read, if any."""
        if self.current_reader is not None:
            self.current_reader.is_deferrable = True

    def _call(self, reader: Reader | None, call: Callable[[], object]) -> None:
        """Run ``call``, and end ``reader`` if the call returns False or raises."""
        # Without a live reader to end, an exception propagates to the event loop.
        if reader is None or reader.has_ended:
            call()
            return
        self.current_reader = reader
        try:
            is_finished = call() is False
        except Exception as error:
            # The call itself has ended the reader, so its ``on_end`` cannot take the error.
            if reader.has_ended:
                raise
            self.end(reader, error)
        else:
            if is_finished or reader.is_cancelled:
                self.end(reader, None)
        finally:
            self.current_reader = None
