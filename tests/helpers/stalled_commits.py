"""Transactions that stop halfway, on simulated clusters."""

from __future__ import annotations

from contextlib import asynccontextmanager
from unittest.mock import patch

import trio

from dynamo_py.strong.transactions.steps import StepRunner


async def write_all(store, bucket, values):
    async def write(tx):
        for key, value in values.items():
            tx.write(bucket, key, value)

    await store.transaction(write, timeout=120)


@asynccontextmanager
async def half_applied(store, bucket, values):
    """Commit ``values``, but keep the greatest key held until the block ends."""
    reached, resumed, run = trio.Event(), trio.Event(), StepRunner.run

    async def stalling(runner, step, deadline):
        if step.kind == "apply" and step.key.endswith(max(values).encode()):
            reached.set()
            await resumed.wait()
        await run(runner, step, deadline)

    with patch.object(StepRunner, "run", stalling):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_all, store, bucket, values)
            await reached.wait()
            yield
            resumed.set()
