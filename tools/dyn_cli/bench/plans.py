"""Benchmark plans. `bench run` creates one plan for each combination of its options."""

from __future__ import annotations

import random
from dataclasses import dataclass

from dyn_cli.bench.records import Inserted
from dyn_cli.bench.workloads import (
    Choice,
    Chooser,
    OperationMix,
    latest,
    scrambled_zipfian,
    spread,
    uniform,
)
from dyn_cli.framework.options import REQUEST_TIMEOUT_S


@dataclass(frozen=True, kw_only=True)
class LoadPlan:
    """The parameters of one measurement. `bench run` takes its defaults from this class."""

    workload: OperationMix
    choice: Choice | None = None
    """The key distribution, or None for the workload's default."""
    records: int = 10_000
    sample: int | None = None
    """If set, operations use only this many evenly spaced records instead of all records."""
    value_bytes: int = 100
    in_flight: int = 64
    is_separate: bool = False
    """Whether each concurrent request has its own client and connections, instead of sharing
    them."""
    rate_per_s: float | None = None
    """Operations per second for an open loop, or None for a closed loop."""
    overlaps: bool | None = None
    """Whether concurrent writes to the same record are allowed.

    By default they are allowed unless keys are uniform. With a skewed distribution, avoiding
    overlaps would mean choosing other records, which would remove the skew.
    """
    warm_up_s: float = 1.0
    seconds: float = 5.0
    operations: int | None = None
    """If set, the measurement ends after this many operations instead of after ``seconds``."""
    bucket: str = "bench"
    seed: int = 1
    turn: int = 1
    timeout_s: float = REQUEST_TIMEOUT_S

    @property
    def chosen_by(self) -> Choice:
        """The key distribution in effect."""
        return self.choice or self.workload.choice

    @property
    def may_overlap(self) -> bool:
        """The value of ``overlaps``, with its default applied."""
        return self.chosen_by is not Choice.UNIFORM if self.overlaps is None else self.overlaps

    @property
    def bucket_name(self) -> str:
        """The bucket's full name, which includes the value size."""
        return bucket_named(self.bucket, self.value_bytes)

    @property
    def clients(self) -> int:
        """The number of clients."""
        return self.in_flight if self.is_separate else 1

    def prepared_numbers(self) -> range:
        """Return the numbers of the records that operations choose from. These must exist."""
        chosen = self.sample or self.records
        step = self.records // chosen
        return range(0, step * chosen, step)

    def chooser(self, inserted: Inserted, generator: random.Random) -> Chooser:
        """Return a function that picks the record for each operation."""
        if self.chosen_by is Choice.LATEST:
            return latest(lambda: inserted.count, generator)
        kind = scrambled_zipfian if self.chosen_by is Choice.ZIPF else uniform
        if self.sample is None:
            return kind(self.records, generator)
        return spread(kind(self.sample, generator), chosen=self.sample, count=self.records)


def bucket_named(bucket: str, value_bytes: int) -> str:
    """Return the bucket name for a value size. Each size has its own bucket, so sizes never mix."""
    return f"{bucket}-{value_bytes}"
