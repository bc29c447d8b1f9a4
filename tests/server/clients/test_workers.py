"""Tasks that carry out one job after the other."""

from __future__ import annotations

import weakref

import trio.testing

from dynamo_py.server.clients.workers import Workers


class Job:
    """Something that can be seen to go."""


async def test_a_task_without_a_job_keeps_none(nursery):
    done: list[int] = []

    async def carry_out(job: Job) -> None:
        await trio.lowlevel.checkpoint()
        done.append(id(job))

    workers = Workers(carry_out)
    await nursery.start(workers.run)
    for count in (1, 2):  # The second one finds a task that waits.
        job = Job()
        held = weakref.ref(job)
        workers.start(job)
        del job
        await trio.testing.wait_all_tasks_blocked()
        assert len(done) == count
        assert held() is None
