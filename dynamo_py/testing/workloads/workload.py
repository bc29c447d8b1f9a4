"""The interface of workloads: steps that clients take, and the violations that they find.

All clients share a workload. Each takes one step at a time; steps of different clients overlap.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from dynamo_py.client.bucket import Store
from dynamo_py.client.results import Fetched
from dynamo_py.errors import DynamoError
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.history import Outcome
from dynamo_py.wire.client.buckets import STRONG

TIMEOUT_S = 5.0
"""The timeout of each call, in virtual seconds."""

FinalReader = Callable[[str, str], Awaitable[Fetched]]
"""Returns what the whole cluster holds of a bucket's key in the end, with values as bytes."""


@dataclass(frozen=True, slots=True)
class Client:
    """A client of the store. ``now`` returns virtual time in seconds, the same for all clients."""

    name: str
    store: Store
    random: random.Random
    now: Callable[[], float]
    timeout_s: float = TIMEOUT_S
    """The timeout of its calls on registers and strong counters."""


@dataclass(slots=True)
class Statistics:
    """Counts of gets and writes by their outcome."""

    acknowledged: int = 0
    unknown: int = 0
    """Writes that may have happened, or may still happen."""
    not_applied: int = 0
    """Writes that were refused, and gets without an answer."""
    degraded: int = 0
    """Acknowledged operations that promise less (`Stored.degraded`, `Fetched.degraded`)."""

    @property
    def operations(self) -> int:
        """The number of all operations."""
        return self.acknowledged + self.unknown + self.not_applied

    def count(self, outcome: Outcome, *, operations: int = 1, degraded: bool = False) -> None:
        """Adds ``operations`` with this outcome. ``degraded`` counts only if acknowledged."""
        name = outcome.name.lower()
        setattr(self, name, getattr(self, name) + operations)
        if degraded and outcome is Outcome.ACKNOWLEDGED:
            self.degraded += operations


class Workload:
    """Operations of one kind, on keys of its own."""

    def __init__(self, name: str) -> None:
        """``name`` is also the name of the bucket."""
        self.name = name
        self.statistics = Statistics()
        self.is_strong = name.startswith(STRONG)

    async def step(self, client: Client) -> None:
        """Does one get, put or update of ``client``. Raises no `DynamoError`."""
        raise NotImplementedError

    async def read_final(self, read: FinalReader) -> None:
        """Reads the final state of each key. Call it once, when all clients have finished."""
        raise NotImplementedError

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """The broken promises, as sorted lines. Call it after `read_final`.

        Register workloads use ``checkers``, which must be those that hold for the run. Counters,
        sets and carts have rules of their own; without ``is_lossless`` these allow acknowledged
        writes to be lost and removed elements to be back.
        """
        raise NotImplementedError

    async def settle(
        self,
        change: Awaitable[object],
        note: Callable[[Outcome], None],
        *,
        operations: int = 1,
    ) -> None:
        """Waits for a write, counts it, and calls ``note`` with its outcome, also if cancelled."""
        outcome, degraded = Outcome.UNKNOWN, True
        try:
            degraded = getattr(await change, "degraded", False)
            outcome = Outcome.ACKNOWLEDGED
        except DynamoError as error:
            outcome = outcome_of(error)
        finally:
            # An update that was not applied may have ended with its get.
            made = 1 if outcome is Outcome.NOT_APPLIED else operations
            self.statistics.count(outcome, operations=made, degraded=degraded)
            note(outcome)


def outcome_of(error: DynamoError) -> Outcome:
    """The outcome of a write that failed with ``error``."""
    return Outcome.UNKNOWN if error.outcome == "unknown" else Outcome.NOT_APPLIED
