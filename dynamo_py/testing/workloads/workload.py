"""The interface of workloads, which define the steps that clients take and check the results.

All clients share one workload object. Each client takes one step at a time, but the steps of
different clients overlap.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from dynamo_py.client.bucket import Store
from dynamo_py.client.results import Fetched
from dynamo_py.cluster.maps.regions import DEFAULT_NAME
from dynamo_py.errors import DynamoError
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.history import Outcome
from dynamo_py.wire.client.buckets import STRONG

TIMEOUT_S = 5.0
"""The timeout of each call, in virtual seconds."""

FinalReader = Callable[[str, str], Awaitable[Fetched]]
"""A function that takes a bucket and a key, and returns the key's final values from the whole
cluster, as bytes."""


@dataclass(frozen=True, slots=True)
class Client:
    """A simulated client.

    ``now`` returns the virtual time in seconds, which is the same for all clients.
    """

    name: str
    store: Store
    random: random.Random
    now: Callable[[], float]
    timeout_s: float = TIMEOUT_S
    """The timeout of this client's calls. Some workloads always use `TIMEOUT_S` instead."""
    region: str = DEFAULT_NAME
    has_other_regions: bool = False
    everywhere_share: float = 0.0
    """The share of this client's writes to ordinary registers that use ``w="everywhere"``."""


@dataclass(slots=True)
class Statistics:
    """Counts of gets and writes by their outcome."""

    acknowledged: int = 0
    unknown: int = 0
    """Writes that may have taken effect, or may still do so."""
    not_applied: int = 0
    """Writes that were rejected, and gets that failed."""
    degraded: int = 0
    """Acknowledged operations with weaker guarantees (`Stored.degraded`, `Fetched.degraded`)."""
    snapshots: int = 0
    """Snapshots in which every read succeeded."""
    snapshots_failed: int = 0
    """Snapshots that were refused or lost."""

    @property
    def operations(self) -> int:
        """The total number of operations."""
        return self.acknowledged + self.unknown + self.not_applied

    def count(self, outcome: Outcome, *, operations: int = 1, degraded: bool = False) -> None:
        """Count ``operations`` with this outcome.

        ``degraded`` is ignored unless they were acknowledged.
        """
        # Each outcome has the attribute of the same name.
        name = outcome.name.lower()
        setattr(self, name, getattr(self, name) + operations)
        if degraded and outcome is Outcome.ACKNOWLEDGED:
            self.degraded += operations

    def count_snapshot(self, outcome: Outcome) -> None:
        """Count a snapshot, in addition to its `count` as an operation."""
        if outcome is Outcome.ACKNOWLEDGED:
            self.snapshots += 1
        else:
            self.snapshots_failed += 1


class Workload:
    """A family of client operations on a separate set of keys, and the checks of their results."""

    def __init__(self, name: str) -> None:
        """``name`` is also the name of the bucket."""
        self.name = name
        self.statistics = Statistics()
        self.is_strong = name.startswith(STRONG)

    async def step(self, client: Client) -> None:
        """Make ``client`` perform one or a few operations. This never raises `DynamoError`."""
        raise NotImplementedError

    async def read_final(self, read: FinalReader) -> None:
        """Read the final state of each key. Call this once, after all clients have finished."""
        raise NotImplementedError

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return the violations of the store's guarantees, as sorted lines.

        Call this after `read_final`. Register workloads apply ``checkers``, so pass only the
        checkers whose guarantees hold under the run's faults. Counters, sets and carts have their
        own rules. If ``is_lossless`` is false, these rules allow acknowledged writes to be lost and
        removed elements to reappear.
        """
        raise NotImplementedError

    async def settle(
        self,
        change: Awaitable[object],
        on_outcome: Callable[[Outcome], None],
        *,
        operations: int = 1,
    ) -> None:
        """Await the write ``change``, count it, and call ``on_outcome`` with its outcome.

        A `DynamoError` becomes the outcome, and is not raised. ``operations`` is the number of gets
        and writes that ``change`` consists of.

        The outcome is also counted and reported if the write is cancelled.
        """
        outcome, degraded = Outcome.UNKNOWN, True
        try:
            # Some calls return a result without this attribute, such as None.
            degraded = getattr(await change, "degraded", False)
            outcome = Outcome.ACKNOWLEDGED
        except DynamoError as error:
            outcome = outcome_of(error)
        finally:
            # An update that was not applied may have failed at its get, before any put.
            made = 1 if outcome is Outcome.NOT_APPLIED else operations
            self.statistics.count(outcome, operations=made, degraded=degraded)
            on_outcome(outcome)


def outcome_of(error: DynamoError) -> Outcome:
    """Return the outcome of a write that failed with ``error``."""
    return Outcome.UNKNOWN if error.outcome == "unknown" else Outcome.NOT_APPLIED
