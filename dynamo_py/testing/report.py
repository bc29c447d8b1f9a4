"""A standard run, its report, and its result: what commands show of a run.

A `StandardRun` determines the `Report`: the same run gives the same report, in any process.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class StandardRun:
    """A cluster with clients and faults, all from one seed.

    ``duration_s`` is virtual time. ``faults`` is "none", "bounded" (only what the store promises to
    survive), "unbounded", or a list of kinds: "split,crash,pause". ``operations_per_s`` is the load
    of all clients together, in virtual time. ``workloads`` is a mix of everything, "strong" buckets
    and locks alone, pages "listed" by groups and fields, or the "bulk" of backups and imports.
    """

    seed: int
    duration_s: float = 60.0
    nodes: int = 5
    faults: str = "bounded"
    clients: int = 8
    operations_per_s: float = 20.0
    workloads: Literal["standard", "strong", "listed", "bulk"] = "standard"


@dataclass(frozen=True, slots=True)
class Report:
    """What a run did and found. It passed if there are no ``violations``.

    ``timeline`` has the beginnings and ends of faults, with their virtual times in seconds.
    ``trace`` is the hash of all ``events``, in hex. Of the ``operations``, ``acknowledged`` were
    answered, ``degraded`` of these with a weaker promise; ``unknown`` may have happened, and
    ``not_applied`` were refused. ``strong_calls`` of the operations were on strong buckets and
    locks, and ``strong_unknown`` of those ended with the outcome unknown.
    """

    run: StandardRun
    timeline: tuple[tuple[float, str], ...]
    violations: tuple[str, ...]
    operations: int
    acknowledged: int
    unknown: int
    not_applied: int
    degraded: int
    virtual_s: float
    trace: str
    events: int
    strong_calls: int = 0
    strong_unknown: int = 0


@dataclass(frozen=True, slots=True)
class RunResult:
    """How a run ended, and the real seconds that it took.

    ``raised``: an exception ended it; ``died``: its process gave no answer. Then there is no
    ``report``, and ``error`` says what is known.
    """

    run: StandardRun
    verdict: Literal["passed", "violated", "raised", "died"]
    report: Report | None = None
    error: str | None = None
    wall_s: float = 0.0
    cpu_s: float = 0.0

    @property
    def is_passed(self) -> bool:
        """Whether the run has no violations."""
        return self.verdict == "passed"

    @property
    def violations(self) -> tuple[str, ...]:
        """The violations of the report; without a report, the last line of the error."""
        if self.report is not None:
            return self.report.violations
        return ((self.error or "nothing is known").rstrip().rpartition("\n")[2].strip(),)

    @property
    def trace(self) -> str | None:
        """The hash of all events; None if the run did not finish."""
        return None if self.report is None else self.report.trace


def replay_command(run: StandardRun) -> str:
    """The command that repeats ``run``, if that has the default clients and load."""
    others = "" if run.workloads == "standard" else f" WORKLOADS={run.workloads}"
    return (
        f"make sim SEED={run.seed} DURATION={run.duration_s:g} NODES={run.nodes}"
        f" FAULTS={run.faults}{others}"
    )
