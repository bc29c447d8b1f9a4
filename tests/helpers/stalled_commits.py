"""Transactions that stop halfway, on simulated clusters."""

from __future__ import annotations

from contextlib import asynccontextmanager
from unittest.mock import patch

import trio

from dynamo_py.requests.strong.transactions.single_node import SingleNodeCommits
from dynamo_py.requests.strong.transactions.steps import StepRunner


async def meet_obstacle(commits, plan, deadline):
    """Replaces `SingleNodeCommits.commit`, so that even a node without peers takes the steps."""
    return False


async def write_all(store, bucket, values):
    async def write(tx):
        for key, value in values.items():
            tx.write(bucket, key, value)

    await store.transaction(write, timeout=120)


@asynccontextmanager
async def half_applied(store, bucket, values, before="apply"):
    """Commit ``values``, but keep the greatest key held until the block ends.

    With ``before="decide"``, the anchor is not written until then either.
    """
    key = (max if before == "apply" else min)(values).encode()
    reached, resumed, run = trio.Event(), trio.Event(), StepRunner.run

    async def stalling(runner, step, deadline):
        if step.kind == before and step.key.endswith(key):
            reached.set()
            await resumed.wait()
        await run(runner, step, deadline)

    with patch.object(StepRunner, "run", stalling):
        async with trio.open_nursery() as nursery:
            with patch.object(SingleNodeCommits, "commit", meet_obstacle):
                nursery.start_soon(write_all, store, bucket, values)
                await reached.wait()
            yield
            resumed.set()
