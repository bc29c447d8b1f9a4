"""Measures processes during a soak test, and compares the middle of the run with its end."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dyn_cli.bench.servers import named_numbers, used
from dyn_cli.framework.failures import Failed
from studies.objectives import Objective
from studies.soak.heap import HeapUse

Census = Mapping[str, int]

WINDOW = 0.1
"""The length of the two compared periods, as a fraction of the run. One ends in the middle of the
run, and the other at its end."""
MEMORY_GROWTH_MB_MAX = 2.0
COUNT_GROWTH_MAX = 3.0
"""Maximum growth in the number of file descriptors or threads."""
CENSUS_FACTOR_MAX, CENSUS_SLACK = 1.1, 20
"""A count of the census may grow by this factor, plus this number."""
DISK_FACTOR_MAX = 2.0


class Sample(NamedTuple):
    """A process's resource usage at one moment."""

    progress: float
    """The fraction of the run that has passed."""
    memory_mb: float
    """Resident anonymous memory, which is not backed by a file."""
    files: float
    threads: float


class Growth(NamedTuple):
    """A count that is higher at the end of the run."""

    process: str
    name: str
    middle: int
    """The highest count in the middle of the run."""
    end: int
    """The lowest count at the end."""

    @property
    def is_leak(self) -> bool:
        return self.end > self.middle * CENSUS_FACTOR_MAX + CENSUS_SLACK


def sample(pid: int, progress: float) -> Sample | None:
    """Return a process's current resource usage, or None if it has exited."""
    seen, process = used(pid), Path("/proc", str(pid))
    with suppress(OSError):
        threads = named_numbers((process / "status").read_text())["Threads"]
        files = sum(1 for _ in (process / "fd").iterdir())
        if seen is not None:
            return Sample(progress, seen.anonymous_bytes / 1e6, files, threads)
    return None


def middle_and_end(samples: Sequence[Sample]) -> tuple[Sample, Sample]:
    """Return the lowest value of each metric in the two compared periods.

    Large values, backups and connections add to a metric for a while, but a leak raises its floor.
    """
    middle = [each for each in samples if 0.5 - WINDOW < each.progress <= 0.5]
    end = [each for each in samples if each.progress > 1 - WINDOW]
    if not middle or not end:
        raise Failed("a process did not run for long enough")
    return _lowest(middle), _lowest(end)


def _lowest(samples: Iterable[Sample]) -> Sample:
    by_metric = zip(*samples, strict=True)
    return Sample(*map(min, by_metric))


def growth_by_part(uses: Sequence[HeapUse], started_s: float, seconds: float) -> dict[str, float]:
    """Return the growth of each part of the memory in MB, between the two periods' floors."""

    def floor_before(progress: float) -> dict[str, int]:
        end_s = started_s + seconds * progress
        period = (each for each in uses if end_s - seconds * WINDOW < each.at_s <= end_s)
        return min(period, key=lambda each: each.resident).parts()

    middle, end = floor_before(0.5), floor_before(1.0)
    return {part: (end[part] - middle[part]) / 1e6 for part in end}


def growths(process: str, censuses: Sequence[Census]) -> list[Growth]:
    """Compare the two periods. ``censuses`` must be evenly spaced over the whole run."""
    length, half = round(len(censuses) * WINDOW), len(censuses) // 2
    if not length:
        raise Failed(f"{process} has taken too few censuses")
    middle, end = censuses[half - length : half], censuses[-length:]
    compared = (
        Growth(
            process,
            name,
            max(each.get(name, 0) for each in middle),
            min(each.get(name, 0) for each in end),
        )
        for name in sorted(end[0])
    )
    return [each for each in compared if each.end > each.middle]


def objectives(
    samples: Mapping[str, Sequence[Sample]], grown: Iterable[Growth], *, disk_factor: float
) -> tuple[Objective, ...]:
    """Return the objectives for resources. Each limit applies to the process that grew most."""
    pairs = [middle_and_end(each) for each in samples.values()]
    memory = max(end.memory_mb - middle.memory_mb for middle, end in pairs)
    files = max(end.files - middle.files for middle, end in pairs)
    threads = max(end.threads - middle.threads for middle, end in pairs)
    leaks = sum(each.is_leak for each in grown)
    return (
        Objective("growth in memory", memory, MEMORY_GROWTH_MB_MAX, "MB"),
        Objective("growth in file descriptors", files, COUNT_GROWTH_MAX),
        Objective("growth in threads", threads, COUNT_GROWTH_MAX),
        Objective("kinds of objects, entries or rows that leak", leaks, 0),
        Objective("disk usage, relative to live replicas", disk_factor, DISK_FACTOR_MAX),
    )
