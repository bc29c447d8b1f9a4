"""Describes the background jobs of the nodes, for `cluster status` and `cluster transfers`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dynamo_py.wire.client.cluster import Status


def job_lines(found: Status) -> Iterator[str]:
    """Yield a line for each job, with its rate and remaining time if they are known."""
    from dynamo_py.diagnosis.words import counted, rate_and_time_left

    for node in found.nodes:
        for job in node.jobs:
            estimate = rate_and_time_left(job.per_hour / 3600, job.unit, job.eta_s)
            left = counted(job.left, job.unit)
            yield f"running: {job.kind} on {node.name}, {left} to go{estimate}"
