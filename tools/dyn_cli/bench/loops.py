"""Closed and open load loops, which decide when operations start and which ones are counted.

A closed loop keeps a fixed number of operations in flight, and starts a new operation whenever one
finishes. It measures throughput.

An open loop starts a fixed number of operations per second, whether or not earlier ones have
finished. It measures the latency that independent users experience. Latency is measured from the
time at which an operation was due, so a stall shows up in every operation that it delays. Measuring
from the actual start would hide stalls, a mistake known as coordinated omission.

If an operation raises `DynamoError`, the error is counted. Any other exception ends the loop.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable
from itertools import count
from typing import Protocol

import trio

from dyn_cli.bench.workloads import OperationKind
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import in_parallel

KEPT_BITS = 11
"""Number of leading bits kept of each latency, as in Gil Tene's HdrHistogram. This gives a
precision of 0.1 %."""


class OperationLatencies:
    """A histogram of latencies, with a precision of 0.1 % and bounded memory use."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        """The count for each histogram bucket, keyed by the bucket's upper bound in nanoseconds."""
        self.sum_ns = self.highest_ns = 0

    def record(self, latency_ns: int) -> None:
        """Add one latency."""
        # Round the latency up, by setting all bits after the leading `KEPT_BITS` to 1.
        shift = max(0, latency_ns.bit_length() - KEPT_BITS)
        upper_bound_ns = (((latency_ns >> shift) + 1) << shift) - 1
        self._counts[upper_bound_ns] += 1
        self.sum_ns += latency_ns
        self.highest_ns = max(self.highest_ns, latency_ns)

    def add(self, other: OperationLatencies) -> None:
        """Merge another histogram into this one."""
        self._counts += other._counts
        self.sum_ns += other.sum_ns
        self.highest_ns = max(self.highest_ns, other.highest_ns)

    @property
    def count(self) -> int:
        """The number of recorded latencies."""
        return self._counts.total()

    def percentile_ns(self, percent: float) -> int:
        """Return the latency at the given percentile, or 0 if the histogram is empty."""
        wanted, seen = self.count * percent / 100, 0
        for latency_ns, occurrences in sorted(self._counts.items()):
            seen += occurrences
            if seen >= wanted:
                return min(latency_ns, self.highest_ns)
        return self.highest_ns


class OperationRecorder:
    """Records the latencies and errors of the operations within a measurement window.

    In a closed loop, an operation counts if it finishes within the window. In an open loop, it
    counts if it was due within the window, regardless of when it finishes. The time before the
    window is the warm-up, during which connections open and caches fill. The caller passes in all
    times.
    """

    def __init__(
        self, begin_s: float, end_s: float = math.inf, operations_max: int | None = None
    ) -> None:
        """Set the window, which ends at ``end_s`` or after ``operations_max`` operations."""
        assert begin_s <= end_s
        assert end_s < math.inf or operations_max is not None
        self.begin_s = begin_s
        self._end_s = end_s
        self._operations_max = math.inf if operations_max is None else operations_max
        self.latencies: defaultdict[OperationKind, OperationLatencies] = defaultdict(
            OperationLatencies
        )
        """The latencies of successful operations, by kind of operation."""
        self.errors: Counter[str] = Counter()
        """The number of failed operations, by the class of the error."""
        self.operations = 0
        """The number of successful operations."""
        self._last_s = begin_s

    def is_over(self, now_s: float) -> bool:
        """Return whether the window has ended, so that new operations no longer count."""
        return now_s >= self._end_s or self.ended >= self._operations_max

    @property
    def ended(self) -> int:
        """The number of counted operations, including failed ones."""
        return self.operations + sum(self.errors.values())

    def succeeded(self, kind: OperationKind, *, at_s: float, latency_s: float) -> None:
        """Count a successful operation, if ``at_s`` is in the window."""
        if self._counts(at_s):
            self.latencies[kind].record(round(latency_s * 1e9))
            self.operations += 1

    def failed(self, error: str, *, at_s: float) -> None:
        """Count a failed operation, if ``at_s`` is in the window."""
        if self._counts(at_s):
            self.errors[error] += 1

    def _counts(self, at_s: float) -> bool:
        """Return whether an operation at ``at_s`` is in the window, and if so remember its time."""
        if at_s < self.begin_s or self.is_over(at_s):
            return False
        self._last_s = max(self._last_s, at_s)
        return True

    @property
    def seconds(self) -> float:
        """The length of the window. If ``operations_max`` was reached, it ends at the last
        operation."""
        ended_s = self._last_s if self.ended >= self._operations_max else self._end_s
        return ended_s - self.begin_s


IN_FLIGHT_MAX = 10_000
"""Maximum number of concurrent operations in an open loop. Any excess is counted as errors."""
STARTS_PER_CHECKPOINT = 64
"""An open loop that is behind schedule yields to other tasks after starting this many
operations."""
TOO_MANY = "too many under way"


class Work(Protocol):
    """The operations that a load loop executes."""

    @property
    def draw(self) -> Callable[[], OperationKind]:
        """A function that picks the kind of the next operation."""
        ...

    async def execute(self, kind: OperationKind, worker: int) -> None:
        """Execute one operation, in bounded time. ``worker`` is less than the concurrency limit."""
        ...


async def closed_loop(work: Work, recorder: OperationRecorder, *, in_flight: int) -> None:
    """Keep ``in_flight`` operations in flight until the recorder's window ends.

    Operations that are still in flight at that point are awaited, but not counted.
    """
    workers = iter(range(in_flight))

    async def run() -> None:
        worker = next(workers)
        started_s = trio.current_time()
        while not recorder.is_over(started_s):
            kind = work.draw()
            try:
                await work.execute(kind, worker)
            except DynamoError as error:
                recorder.failed(type(error).__name__, at_s=trio.current_time())
                # The operation may have failed without ever yielding, so let other tasks run.
                await trio.lowlevel.checkpoint()
            else:
                now_s = trio.current_time()
                recorder.succeeded(kind, at_s=now_s, latency_s=now_s - started_s)
            started_s = trio.current_time()

    await in_parallel(run, in_flight)


async def open_loop(work: Work, recorder: OperationRecorder, *, per_second: float) -> None:
    """Start operations at a fixed rate until the window ends, then wait for them to finish."""
    in_flight = 0

    async def one(kind: OperationKind, number: int, due_s: float) -> None:
        nonlocal in_flight
        try:
            # An open loop has no fixed workers, so the worker numbers are used in rotation.
            await work.execute(kind, number % IN_FLIGHT_MAX)
        except DynamoError as error:
            recorder.failed(type(error).__name__, at_s=due_s)
        else:
            recorder.succeeded(kind, at_s=due_s, latency_s=trio.current_time() - due_s)
        finally:
            in_flight -= 1

    started_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for number in count():
            # Summing intervals would accumulate rounding errors.
            due_s = started_s + number / per_second
            if recorder.is_over(due_s):
                break
            # Start overdue operations immediately, because real users would have arrived on time.
            if due_s > trio.current_time():
                await trio.sleep_until(due_s)
            elif number % STARTS_PER_CHECKPOINT == 0:
                await trio.lowlevel.checkpoint()
            if in_flight < IN_FLIGHT_MAX:
                in_flight += 1
                nursery.start_soon(one, work.draw(), number, due_s)
            else:
                recorder.failed(TOO_MANY, at_s=due_s)
