"""The storage and the clock of an in-memory node."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from datetime import timedelta

from dynamo_py.client.locks import NODE_DRIFT
from dynamo_py.client.properties import TTL_S_MAX
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.node.node import Node
from dynamo_py.runtime.environment import ClockAndRandom, Environment
from dynamo_py.runtime.loop.real_clock import RealClock, clock_and_random, uptime_ms
from dynamo_py.storage.engine import Engine
from dynamo_py.storage.engines.memory import InstantEngine

AHEAD_S_MAX = 2 * TTL_S_MAX
"""Maximum total by which a clock can be advanced. It outlasts any TTL, and timestamps still fit."""


class MemoryStorage:
    """A `NodeStorage` without any files."""

    sync_file = None
    own_directory = None
    peers = ()

    def __init__(self, engine: Engine, node_id: bytes) -> None:
        self.engine = engine
        self.node_id = node_id
        self.cluster_id: bytes | None = None
        self.has_fields = False
        self.has_transactions = False

    def join_cluster(self, cluster_id: bytes, node_id: bytes) -> None:
        """Remember the ids of the cluster and of the node."""
        self.cluster_id, self.node_id = cluster_id, node_id

    def keep_peers(self, addresses: Iterable[str]) -> None:
        """Do nothing, because there are no files to replace."""

    def kept_store(self) -> str:
        """Return "", because there are no files to set aside."""
        return ""

    def unchecked_store(self) -> str:
        """Return "", because there are no files to set aside."""
        return ""

    def mark_checked(self) -> None:
        """Do nothing, because there are no files to set aside."""

    def allow_fields(self) -> None:
        """Remember that the engine may hold records with named fields."""
        self.has_fields = True

    def allow_transactions(self) -> None:
        """Remember that the engine may hold intents and marks."""
        self.has_transactions = True

    def allow_large_table(self) -> None:
        """Do nothing, because the engine stores values of all sizes alike."""


@contextmanager
def memory_storage(environment: Environment) -> Iterator[MemoryStorage]:
    """Provide an empty storage for the duration of a ``with`` block."""
    with closing(InstantEngine()) as engine:
        yield MemoryStorage(engine, environment.random.randbytes(16))


class MovableClock(RealClock):
    """The clocks of an in-memory node, with a wall clock that can be moved forward.

    The monotonic clock stays real. It times requests, which would fail if it jumped.

    The machine's wall clock is read only once. Tests often set it back with freezegun or
    time-machine, and values would then outlive their TTL.
    """

    def __init__(self) -> None:
        self.ahead_s = 0.0
        self._boot_ms = super().wall_ms() - uptime_ms()

    def wall_ms(self) -> int:
        """Return the milliseconds since 1970, plus `ahead_s`."""
        return self._boot_ms + uptime_ms() + math.ceil(self.ahead_s * 1000)


class _ClientClock:
    """The clock of an in-memory node's clients. It jumps too, because clients time their leases."""

    def __init__(self, clock: MovableClock) -> None:
        self._clock = clock

    def monotonic(self) -> float:
        return self._clock.monotonic() + self._clock.ahead_s

    def uptime_s(self) -> float:
        return self._clock.uptime_s() + self._clock.ahead_s

    def wall_ms(self) -> int:
        return self._clock.wall_ms()


def client_environment(node: Node | None) -> ClockAndRandom:
    """Return the clock and a new random generator for a client in the same process as ``node``."""
    real = clock_and_random()
    clock = None if node is None else node.environment.clock
    if not isinstance(clock, MovableClock):
        return real
    return ClockAndRandom(_ClientClock(clock), real.random)


def advance_clock(node: Node | None, seconds: object) -> None:
    """Make the values and the locks of an in-memory node older. Any thread may call this.

    Raises `WrongState` for any other node. None stands for the node of a shared directory.
    """
    clock = None if node is None else node.environment.clock
    if node is None or not isinstance(clock, MovableClock):
        raise WrongState("only the clock of an in-memory node (data_dir=None) can be advanced")
    if isinstance(seconds, timedelta):
        seconds = seconds.total_seconds()
    if not isinstance(seconds, int | float) or not 0 <= seconds <= AHEAD_S_MAX - clock.ahead_s:
        raise InvalidRequest(
            f"seconds: a number, 0 or more, and at most {AHEAD_S_MAX} in total, not {seconds!r}"
        )
    clock.ahead_s += seconds
    # A client allows for a node's clock that runs too fast. Cancel that margin, so that a lock
    # becomes free exactly when its ttl has passed.
    node.copies.lease_ages.advance(seconds * (1 + NODE_DRIFT))
