"""Closed and open loops: when operations begin, and which of them are counted.

A closed loop keeps a number of operations in flight and begins one when another ends. It measures
throughput.

An open loop begins a number of operations per second, whether or not earlier ones have ended. It
measures what users feel, who do not wait for each other. A latency counts from the moment at which
the operation was due, so that a stall is part of every latency that it delays. (To measure from the
actual start is known as coordinated omission.)

A `DynamoError` of an operation is counted; any other exception ends the loop.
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
"""How many leading bits of a latency are kept, as in HdrHistogram (Gil Tene): 0.1 %."""


class OperationLatencies:
    """Latencies, each exact to 0.1 %, in bounded memory."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        """How often there was a latency of up to so many ns."""
        self.sum_ns = self.highest_ns = 0

    def record(self, latency_ns: int) -> None:
        """Add one latency."""
        shift = max(0, latency_ns.bit_length() - KEPT_BITS)
        self._counts[(((latency_ns >> shift) + 1) << shift) - 1] += 1
        self.sum_ns += latency_ns
        self.highest_ns = max(self.highest_ns, latency_ns)

    def add(self, other: OperationLatencies) -> None:
        """Add all those of another object."""
        self._counts += other._counts
        self.sum_ns += other.sum_ns
        self.highest_ns = max(self.highest_ns, other.highest_ns)

    @property
    def count(self) -> int:
        """The number of latencies."""
        return self._counts.total()

    def percentile_ns(self, percent: float) -> int:
        """The lowest latency that at least ``percent`` per cent do not exceed; 0 without any."""
        wanted, seen = self.count * percent / 100, 0
        for latency_ns, often in sorted(self._counts.items()):
            seen += often
            if seen >= wanted:
                return min(latency_ns, self.highest_ns)
        return self.highest_ns


class OperationRecorder:
    """Latencies and errors of the operations in a window of time.

    In a closed loop those count that end in it; in an open loop those that are due in it, whenever
    they end. Before it the load warms up: connections open, and caches fill. Times are passed in.
    """

    def __init__(
        self, begin_s: float, end_s: float = math.inf, operations_max: int | None = None
    ) -> None:
        """The window ends at ``end_s``, or with so many operations."""
        assert begin_s <= end_s
        assert end_s < math.inf or operations_max is not None
        self.begin_s = begin_s
        self._end_s = end_s
        self._operations_max = math.inf if operations_max is None else operations_max
        self.latencies: defaultdict[OperationKind, OperationLatencies] = defaultdict(
            OperationLatencies
        )
        """Of successful operations."""
        self.errors: Counter[str] = Counter()
        """The number of failed operations, by the class of the error."""
        self.operations = 0
        """The number of successful operations."""
        self._last_s = begin_s

    def is_over(self, now_s: float) -> bool:
        """Whether an operation that begins now would not count."""
        return now_s >= self._end_s or self.ended >= self._operations_max

    @property
    def ended(self) -> int:
        """The number of operations, failed ones included."""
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
        if at_s < self.begin_s or self.is_over(at_s):
            return False
        self._last_s = max(self._last_s, at_s)
        return True

    @property
    def seconds(self) -> float:
        """The length of the window; up to the last operation where their number ended it."""
        ended_s = self._last_s if self.ended >= self._operations_max else self._end_s
        return ended_s - self.begin_s


IN_FLIGHT_MAX = 10_000
"""Operations of an open loop that may be in flight at once. Further ones count as errors."""
STARTS_AT_ONCE_MAX = 64
"""After this many starts without a pause, a late open loop lets the other tasks run."""
TOO_MANY = "too many under way"


class Work(Protocol):
    """The operations that a loop carries out."""

    @property
    def draw(self) -> Callable[[], OperationKind]:
        """Returns the kind of the next operation."""
        ...

    async def carry_out(self, kind: OperationKind, worker: int) -> None:
        """Do one operation, in bounded time. ``worker`` is below the number that is in flight."""
        ...


async def closed_loop(work: Work, recorder: OperationRecorder, *, in_flight: int) -> None:
    """Keep ``in_flight`` operations in flight until the recorder's window is over.

    Operations that are in flight then are awaited, and do not count.
    """
    workers = iter(range(in_flight))

    async def run() -> None:
        worker = next(workers)
        began_s = trio.current_time()
        while not recorder.is_over(began_s):
            kind = work.draw()
            try:
                await work.carry_out(kind, worker)
            except DynamoError as error:
                recorder.failed(type(error).__name__, at_s=trio.current_time())
                # An error may be raised without any wait: let the other tasks run.
                await trio.lowlevel.checkpoint()
            else:
                now_s = trio.current_time()
                recorder.succeeded(kind, at_s=now_s, latency_s=now_s - began_s)
            began_s = trio.current_time()

    await in_parallel(run, in_flight)


async def open_loop(work: Work, recorder: OperationRecorder, *, per_second: float) -> None:
    """Begin ``per_second`` operations a second until the window is over; then wait for them."""
    in_flight = 0

    async def one(kind: OperationKind, number: int, due_s: float) -> None:
        nonlocal in_flight
        try:
            await work.carry_out(kind, number % IN_FLIGHT_MAX)
        except DynamoError as error:
            recorder.failed(type(error).__name__, at_s=due_s)
        else:
            recorder.succeeded(kind, at_s=due_s, latency_s=trio.current_time() - due_s)
        finally:
            in_flight -= 1

    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for number in count():
            due_s = began_s + number / per_second  # A sum of pauses would add up rounding errors.
            if recorder.is_over(due_s):
                break
            # Operations that are overdue begin at once, since their users would have come in time.
            if due_s > trio.current_time():
                await trio.sleep_until(due_s)
            elif number % STARTS_AT_ONCE_MAX == 0:
                await trio.lowlevel.checkpoint()
            if in_flight < IN_FLIGHT_MAX:
                in_flight += 1
                nursery.start_soon(one, work.draw(), number, due_s)
            else:
                recorder.failed(TOO_MANY, at_s=due_s)
