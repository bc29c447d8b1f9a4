"""Tasks that carry out one job after the other."""

from __future__ import annotations

import weakref
from contextvars import ContextVar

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


async def test_jobs_do_not_inherit_the_context_of_an_earlier_caller(nursery):
    """Otherwise an untraced request would add spans to the trace of an earlier request."""
    owner: ContextVar[str] = ContextVar("owner")
    seen: list[str] = []

    async def carry_out(job: Job) -> None:
        await trio.lowlevel.checkpoint()
        seen.append(owner.get())

    workers = Workers(carry_out)
    owner.set("node")
    await nursery.start(workers.run)
    for caller in ("traced", "untraced"):
        owner.set(caller)
        workers.start(Job())
        await trio.testing.wait_all_tasks_blocked()
    assert seen == ["node", "node"]
