"""The parameters, report and result of a standard run, as the simulator's commands show them.

A `StandardRun` determines its `Report`: the same parameters give the same report in any process.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class StandardRun:
    """The parameters of a standard run, in which built-in clients use a cluster under random
    faults.

    - ``duration_s`` is in virtual time.
    - ``faults`` is "none", "bounded" (only faults that the store promises to survive), "unbounded",
      or a list of fault kinds such as "split,crash,pause".
    - ``operations_per_s`` is the combined load of all clients, per virtual second.
    - ``workloads`` is "standard" (a mix), "strong" (only strong buckets and locks), "listed"
      (ordered scans and secondary index queries), "bulk" (the requests of backups and imports),
      "sessions" (`expire` against deletes), "conflicts" (concurrent and expiring values),
      "holds" (strong values that expire), or "transactions".
    - ``topology`` is "fixed" (one region with a constant N), "replicas" (N changes), "regions"
      (several regions, whose N and home change), "machines" (three to five machines with several
      nodes each), or "mixed" (the seed chooses).
    """

    seed: int
    duration_s: float = 60.0
    nodes: int = 5
    faults: str = "bounded"
    clients: int = 8
    operations_per_s: float = 20.0
    workloads: Literal[
        "standard", "strong", "listed", "bulk", "sessions", "conflicts", "holds", "transactions"
    ] = "standard"
    topology: Literal["mixed", "fixed", "replicas", "regions", "machines"] = "mixed"


@dataclass(frozen=True, slots=True)
class Report:
    """The events, stats and violations of a finished run. It passed if ``violations`` is empty.

    - ``timeline`` lists the starts and ends of faults, with their virtual times in seconds.
    - ``trace`` is the hexadecimal hash of all events, and ``events`` is their number.
    - ``operations`` is the sum of ``acknowledged`` (succeeded), ``unknown`` (may have taken effect)
      and ``not_applied`` (rejected).
    - ``degraded`` counts the acknowledged operations that had weaker guarantees.
    - ``strong_calls`` counts the operations on strong buckets and locks, and ``strong_unknown``
      counts those whose outcome was unknown.
    - ``machine_faults`` counts the faults of whole machines that have taken effect.
    - ``snapshots`` counts the snapshots in which every read succeeded, and ``snapshots_failed``
      counts those that were refused or lost.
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
    machine_faults: int = 0
    snapshots: int = 0
    snapshots_failed: int = 0


@dataclass(frozen=True, slots=True)
class RunResult:
    """The verdict of a run, and the real time and CPU time that it took.

    The verdict ``raised`` means that an exception ended the run, and ``died`` means that its
    process exited without a result. In both cases, ``report`` is None and ``error`` has the
    details.
    """

    run: StandardRun
    verdict: Literal["passed", "violated", "raised", "died"]
    report: Report | None = None
    error: str | None = None
    wall_s: float = 0.0
    cpu_s: float = 0.0

    @property
    def is_passed(self) -> bool:
        """Whether the run finished without violations."""
        return self.verdict == "passed"

    @property
    def violations(self) -> tuple[str, ...]:
        """The report's violations, or the last line of the error if there is no report."""
        if self.report is not None:
            return self.report.violations
        return ((self.error or "nothing is known").rstrip().rpartition("\n")[2].strip(),)

    @property
    def trace(self) -> str | None:
        """The hash of all events, or None if the run did not finish."""
        return None if self.report is None else self.report.trace


def replay_command(run: StandardRun) -> str:
    """Return the command that reproduces ``run``, assuming the default clients and load."""
    others = "" if run.workloads == "standard" else f" WORKLOADS={run.workloads}"
    others += "" if run.topology == "mixed" else f" TOPOLOGY={run.topology}"
    return (
        f"make sim SEED={run.seed} DURATION={run.duration_s:g} NODES={run.nodes}"
        f" FAULTS={run.faults}{others}"
    )
