"""Results of `make bench-peers`, as documents: one for each run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median
from typing import Literal, NamedTuple

import msgspec

from dyn_cli.bench.results import MeasuringMachine


class Load(NamedTuple):
    """What clients did."""

    client: Literal["C", "Python"]
    way: str
    """How many requests at once, and over what: ``64 connections``."""
    operation: str


class Measurement(msgspec.Struct, frozen=True, kw_only=True):
    """One load on one system, in one turn."""

    system: str
    load: Load
    turn: int
    per_second: float
    """Successful operations."""
    p50_ms: float
    p99_ms: float
    client_cpu_us: float
    """For one operation."""
    servers_cpu_us: float
    """For one operation, of all servers."""
    others_cores: float
    """What all other programs of the machine used meanwhile, in cores."""
    failed: int
    failure: str


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """The turns in which systems were measured that were started once."""

    machine: MeasuringMachine
    measurements: tuple[Measurement, ...]


def others_cores(run: Run) -> float:
    """What other programs used at the median: figures of a busy machine say little."""
    return median(each.others_cores for each in run.measurements)


Figure = Callable[[Measurement], float]


def loads(runs: Sequence[Run]) -> list[Load]:
    """All loads, in the order in which they were measured."""
    return list(dict.fromkeys(each.load for run in runs for each in run.measurements))


def figure(runs: Sequence[Run], load: Load, system: str, of: Figure) -> float | None:
    """The middle one of the runs' medians; None if the system did not have this load."""
    medians = [median(turns.values()) for run in runs if (turns := _turns(run, load, system, of))]
    return median(medians) if medians else None


def ratio(runs: Sequence[Run], load: Load, of: Figure, system: str, to: str) -> float | None:
    """``system``'s figure divided by that of ``to``, taken within each turn; else as `figure`."""
    medians = []
    for run in runs:
        ours, theirs = _turns(run, load, system, of), _turns(run, load, to, of)
        if both := ours.keys() & theirs.keys():
            medians.append(median(ours[turn] / theirs[turn] for turn in both))
    return median(medians) if medians else None


def _turns(run: Run, load: Load, system: str, of: Figure) -> dict[int, float]:
    return {
        each.turn: of(each)
        for each in run.measurements
        if each.load == load and each.system == system
    }
