"""The storage and the clock of an in-memory node."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import closing, contextmanager

from dynamo_py.client.locks import NODE_DRIFT
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.node.node import Node
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.storage.engine import Engine
from dynamo_py.storage.engines.memory import MemoryEngine


class MemoryStorage:
    """A `NodeStorage` without any files."""

    sync_file = None
    own_directory = None

    def __init__(self, engine: Engine, node_id: bytes) -> None:
        self.engine = engine
        self.node_id = node_id
        self.cluster_id: bytes | None = None
        self.has_fields = False

    def join_cluster(self, cluster_id: bytes, node_id: bytes) -> None:
        """Remember the ids of the cluster and of the node."""
        self.cluster_id, self.node_id = cluster_id, node_id

    def allow_fields(self) -> None:
        """Remember that the engine may hold records with named fields."""
        self.has_fields = True

    def allow_large_table(self) -> None:
        """Do nothing, because the engine stores values of all sizes alike."""


@contextmanager
def memory_storage(environment: Environment) -> Iterator[MemoryStorage]:
    """Provide an empty storage for the duration of a ``with`` block."""
    with closing(MemoryEngine()) as engine:
        yield MemoryStorage(engine, environment.random.randbytes(16))


class MovableClock(RealClock):
    """The machine's clocks, with a wall clock that can be moved forward.

    The monotonic clock stays real. It times requests, which would fail if it jumped.
    """

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def wall_ms(self) -> int:
        """Return the milliseconds since 1970, plus `ahead_s`."""
        return super().wall_ms() + math.ceil(self.ahead_s * 1000)


def advance_clock(node: Node | None, seconds: float) -> None:
    """Make the values and the locks of an in-memory node older. Any thread may call this.

    Raises `WrongState` for any other node. None stands for the node of a shared directory.
    """
    if node is None or not isinstance(clock := node.environment.clock, MovableClock):
        raise WrongState("only the clock of an in-memory node (data_dir=None) can be advanced")
    if not 0 <= seconds < math.inf:
        raise InvalidRequest(f"seconds: a finite number, 0 or more, not {seconds!r}")
    clock.ahead_s += seconds
    # A client allows for a node's clock that runs too fast. Cancel that margin, so that a lock
    # becomes free exactly when its ttl has passed.
    node.copies.lease_ages.advance(seconds * (1 + NODE_DRIFT))
