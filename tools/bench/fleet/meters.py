"""Measures the messages and the CPU time of a simulated cluster."""

from __future__ import annotations

import gc
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from dynamo_py.testing.machines.virtual_time import host_of
from dynamo_py.wire.frames import HEAD, REPLY
from dynamo_py.wire.messages import DECLARED

LENGTH_BYTES = 4
"""Size of a frame's length field, which the length itself does not include."""
NEW_OBJECTS = 200_000
"""The number of new objects after which Python collects garbage."""
NOISE_SHARE = 0.25
"""CPU time that exceeds the CPU time at rest by less than this share cannot be told from noise."""


class WorkClock:
    """The CPU time of this process without garbage collections, which walk all nodes' objects."""

    def __init__(self) -> None:
        self._collecting_s = 0.0
        self._collection_started_s = 0.0

    def __call__(self) -> float:
        """Return the time in seconds."""
        return time.process_time() - self._collecting_s

    @contextmanager
    def running(self) -> Iterator[None]:
        """Make garbage collections rare, and leave them out, during the block."""
        thresholds = gc.get_threshold()
        gc.set_threshold(NEW_OBJECTS)
        gc.callbacks.append(self._on_collection)
        try:
            yield
        finally:
            gc.callbacks.remove(self._on_collection)
            gc.set_threshold(*thresholds)

    def _on_collection(self, phase: str, _: Mapping[str, int]) -> None:
        if phase == "start":
            self._collection_started_s = time.process_time()
        else:
            self._collecting_s += time.process_time() - self._collection_started_s


@dataclass
class Interval:
    """The work of all nodes and clients in a period. Traffic is listed by kind of request."""

    bytes: Counter[str] = field(default_factory=Counter)
    messages: Counter[str] = field(default_factory=Counter)
    cpu_s: float = 0.0
    virtual_s: float = 0.0


class OperationCost(NamedTuple):
    """The cost of one operation for the whole cluster."""

    bytes: float
    direct_bytes: float
    """The part of `bytes` in kinds of messages that do not occur at rest. It has no noise."""
    messages: float
    cpu_s: float | None
    """None if it cannot be told from noise."""
    by_kind: Mapping[str, float]


def cost_above(rest: Interval, work: Interval, operations: float) -> OperationCost:
    """Return the cost of one operation, without the work that a cluster does at rest.

    ``work`` was measured during ``operations`` operations, and ``rest`` in the idle cluster. The
    cost at rest is scaled to the duration of ``work``, and then subtracted.
    """
    scale = work.virtual_s / rest.virtual_s

    def excess(counts: Counter[str], at_rest: Counter[str]) -> dict[str, float]:
        return {k: max(0, count - at_rest[k] * scale) / operations for k, count in counts.items()}

    by_kind = excess(work.bytes, rest.bytes)
    rest_cpu_s = rest.cpu_s * scale
    cpu_s = work.cpu_s - rest_cpu_s
    return OperationCost(
        bytes=sum(by_kind.values()),
        direct_bytes=sum(count for kind, count in by_kind.items() if kind not in rest.bytes),
        messages=sum(excess(work.messages, rest.messages).values()),
        cpu_s=cpu_s / operations if cpu_s > NOISE_SHARE * rest_cpu_s else None,
        by_kind=by_kind,
    )


class TrafficMeter:
    """Counts the frames on the simulated network. A reply counts under its request's kind."""

    def __init__(self, clock: WorkClock) -> None:
        self._clock = clock
        self._interval = Interval()
        self._kinds = {declared.number: kind.__name__ for kind, declared in DECLARED.items()}
        self._asked: dict[tuple[str, str, int], str] = {}
        """The kind of each unanswered request, by its source, its target and its request id."""
        self._incomplete: dict[tuple[str, str], bytes] = {}
        """The start of a frame whose end has not been sent yet, by source and target."""

    def on_send(self, source: str, target: str, data: bytes) -> None:
        """Count the frames that ``data`` completes, which ``source`` is sending to ``target``."""
        data = self._incomplete.pop((source, target), b"") + data
        start = 0
        while start + HEAD.size <= len(data):
            length, number, flags, request_id, _, _ = HEAD.unpack_from(data, start)
            size = LENGTH_BYTES + length
            kind = self._kinds[number]
            if start + size > len(data):
                break
            if flags & REPLY:
                kind = self._asked.pop((target, source, request_id), kind)
            elif request_id:  # The id 0 marks a message that gets no reply.
                self._asked[source, target, request_id] = kind
            self._interval.bytes[kind] += size
            self._interval.messages[kind] += 1
            start += size
        if start < len(data):
            self._incomplete[source, target] = data[start:]

    @contextmanager
    def measuring(self) -> Iterator[Interval]:
        """Provide an interval that is complete when the block ends."""
        self._interval = interval = Interval()
        cpu_before_s = self._clock()
        started_s = trio.current_time()
        yield interval
        interval.cpu_s += self._clock() - cpu_before_s
        interval.virtual_s = trio.current_time() - started_s
        self._interval = Interval()

    @contextmanager
    def unmeasured(self) -> Iterator[None]:
        """Leave out the CPU time of a block that only inspects the nodes."""
        started_s = self._clock()
        yield
        self._interval.cpu_s -= self._clock() - started_s


class StallMeter(trio.abc.Instrument):
    """Times each step of one host's tasks. A step blocks the event loop until it ends."""

    def __init__(self, host: str, clock: WorkClock) -> None:
        self._host = host
        self._clock = clock
        self._started_s: float | None = None
        self.total_s = self.longest_s = 0.0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Start timing, if the task belongs to the host."""
        self._started_s = self._clock() if host_of(task) == self._host else None

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Record the step's duration."""
        if self._started_s is not None:
            step_s = self._clock() - self._started_s
            self.total_s += step_s
            self.longest_s = max(self.longest_s, step_s)
