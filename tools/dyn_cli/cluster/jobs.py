"""Describes the background jobs of the nodes, for `cluster status` and `cluster transfers`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dynamo_py.wire.client.cluster import JobFigures, Status


def job_lines(found: Status, *, is_summed: bool) -> Iterator[str]:
    """Return a line for each job, with its rate and remaining time, or with the nodes it waits for.

    If ``is_summed``, each kind of job gets one line for its running jobs, and one for the blocked.
    """
    groups: dict[object, dict[str, JobFigures]] = {}
    for node in found.nodes:
        for job in node.jobs:
            # `len(groups)` is always a new key, which gives the job a line of its own.
            group = (job.kind, bool(job.waits_for)) if is_summed else len(groups)
            groups.setdefault(group, {})[node.name] = job
    return (
        _line(list(jobs_by_node), list(jobs_by_node.values())) for jobs_by_node in groups.values()
    )


def _line(nodes: list[str], jobs: list[JobFigures]) -> str:
    """Describe ``jobs``, which are of one kind and run on ``nodes``, in a single line.

    The remaining time is that of the slowest job, and is unknown unless all jobs report one.
    """
    from dyn_cli.framework.estimates import rate_and_time_left
    from dynamo_py.server.diagnosis.words import counted, listed

    kind, unit = jobs[0].kind, jobs[0].unit
    work = f"{kind} on {listed(nodes)}, {counted(sum(job.left for job in jobs), unit)} to go"
    if down := sorted({name for job in jobs for name in job.waits_for}):
        return f"blocked: {work}, cannot finish without {listed(down)}"
    times_s = [job.eta_s for job in jobs if job.eta_s is not None]
    left_s = max(times_s) if len(times_s) == len(jobs) else None
    per_s = sum(job.per_hour for job in jobs) / 3600
    return f"running: {work}{rate_and_time_left(per_s, unit, left_s)}"
