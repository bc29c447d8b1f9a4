"""A real cluster grows and shrinks under load, and a node is killed meanwhile."""

from __future__ import annotations

import random
from collections import Counter

import pytest
import trio

import dynamo_py
from dyn_cli.cluster.waiting import CONVERGED, SYNC, TRANSFERS
from dyn_cli.dev.processes import ProcessState, wait_state
from dynamo_py.runtime.lifetimes import in_parallel
from studies.checked_load import CheckedLoad, Size

BUCKET = "growth"
VALUES = {f"key-{number}": random.Random(number).randbytes(200) for number in range(2_000)}
FOURTH = 4
SIZE = Size(clients=16, own_keys=8, shared_keys=8, think_s=0.1)
WAIT_S = 60.0


async def wait_until(cluster, *conditions):
    await cluster.wait_for(*conditions, within_s=WAIT_S, poll_s=0.05)


async def tokens_by_name(store):
    ring = await store.admin.ring()
    return Counter(ring.nodes[owner].name for owner in ring.owners)


async def wait_owns_a_token(store, name):
    """From then on the node is receiving more tokens."""
    while name not in await tokens_by_name(store):  # noqa: ASYNC110
        await trio.sleep(0.01)


async def check_copies(store):
    """Each of three nodes holds each key, with the value that was put and the same context."""
    bucket, waiting = store.bucket(BUCKET, codec="raw"), iter(VALUES)

    async def check() -> None:
        for key in waiting:
            copies = [await bucket.get(key, node=name) for name in ("n1", "n2", "n3")]
            assert [copy.one() for copy in copies] == [VALUES[key]] * 3
            assert len({copy.context.data for copy in copies}) == 1

    await in_parallel(check, 32)


@pytest.mark.long
async def test_nothing_is_lost_while_a_node_joins_is_killed_and_leaves(cluster):
    async with dynamo_py.connect(*cluster.addresses, **cluster.access) as store:
        await store.bucket(BUCKET, codec="raw").overwrite_many(VALUES)
        await wait_until(cluster, SYNC)

        joining = CheckedLoad(SIZE, "joining")
        async with joining.running(store):
            await cluster.add(is_staged=True)
            await store.admin.commit()
            await wait_owns_a_token(store, "n4")
            assert joining.failed == 0
            await cluster.kill(FOURTH)
            await cluster.start(FOURTH)
            await wait_until(cluster, TRANSFERS, CONVERGED)
        assert set((await tokens_by_name(store)).values()) == {8}, "a quarter of 32 each"
        assert await joining.find_violations(store) == []

        leaving = CheckedLoad(SIZE, "leaving")
        async with leaving.running(store):
            await store.admin.leave("n4")
            await wait_until(cluster, TRANSFERS, CONVERGED)
        assert leaving.failed == 0
        assert sorted((await tokens_by_name(store)).values()) == [10, 11, 11]
        ended = cluster.node(FOURTH).process
        assert ended is not None
        assert await wait_state(ended, ProcessState.STOPPED, timeout_s=WAIT_S)
        assert await leaving.find_violations(store) == []
        assert await joining.find_violations(store) == []

        await wait_until(cluster, SYNC)
        await check_copies(store)
