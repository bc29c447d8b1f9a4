"""Plans: what `bench run` measures, one for each combination of its options."""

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
    """One measurement. The defaults are those of `bench run`."""

    workload: OperationMix
    choice: Choice | None = None
    """None: as the workload has it."""
    records: int = 10_000
    sample: int | None = None
    """Operations choose from so many records, which are evenly spaced; None: from all."""
    value_bytes: int = 100
    in_flight: int = 64
    is_separate: bool = False
    """Whether each request in flight has a client with its own connections; else all share one."""
    rate_per_s: float | None = None
    """Operations a second of an open loop; None for a closed loop."""
    overlaps: bool | None = None
    """Whether several writes of one record may be in flight at once.

    By default they may not with uniform keys. With others, avoiding it would mean to choose another
    record, which would take away the skew.
    """
    warm_up_s: float = 1.0
    seconds: float = 5.0
    operations: int | None = None
    """The number of operations that ends the measurement, instead of ``seconds``."""
    bucket: str = "bench"
    seed: int = 1
    turn: int = 1
    timeout_s: float = REQUEST_TIMEOUT_S

    @property
    def chosen_by(self) -> Choice:
        """How records are chosen."""
        return self.choice or self.workload.choice

    @property
    def may_overlap(self) -> bool:
        """``overlaps``, or its default."""
        return self.chosen_by is not Choice.UNIFORM if self.overlaps is None else self.overlaps

    @property
    def bucket_name(self) -> str:
        """The bucket for values of this size."""
        return bucket_named(self.bucket, self.value_bytes)

    @property
    def clients(self) -> int:
        """The number of clients."""
        return self.in_flight if self.is_separate else 1

    def prepared_numbers(self) -> range:
        """The records that operations choose from, and which must exist."""
        chosen = self.sample or self.records
        step = self.records // chosen
        return range(0, step * chosen, step)

    def chooser(self, inserted: Inserted, generator: random.Random) -> Chooser:
        """What chooses the records."""
        if self.chosen_by is Choice.LATEST:
            return latest(lambda: inserted.count, generator)
        kind = scrambled_zipfian if self.chosen_by is Choice.ZIPF else uniform
        if self.sample is None:
            return kind(self.records, generator)
        return spread(kind(self.sample, generator), chosen=self.sample, count=self.records)


def bucket_named(bucket: str, value_bytes: int) -> str:
    """The bucket for values of one size; a bucket for each size gives every record that size."""
    return f"{bucket}-{value_bytes}"
