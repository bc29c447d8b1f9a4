"""Real nodes are killed and paused under load: every acknowledged write is kept."""

from __future__ import annotations

import contextlib
import os
import random

import pytest
import trio

import dynamo_py
from dynamo_py.testing.checkers.registers import check_no_phantoms, check_nothing_lost
from dynamo_py.testing.history import History, Outcome, RecordedWrite

TASKS = 64
PUTS = int(os.environ.get("DYNAMO_TEST_PUTS", "4000"))
"""A longer test needs more: 20,000 puts take about a minute."""
KEYS = 500
CALLS = 500
DETECTED_S = 20.0
"""Much longer than nodes take to notice that another one is dead or back."""


async def read_and_put(bucket: dynamo_py.Bucket, key: str, name: str, client: str) -> RecordedWrite:
    """Replace what is found under the key by ``name``; the write with its outcome."""
    began_s = trio.current_time()
    saw: frozenset[str] = frozenset()
    # Before the put is sent it cannot have happened; after that it may have, whatever is raised.
    outcome, is_degraded = Outcome.NOT_APPLIED, False
    with contextlib.suppress(dynamo_py.QuorumNotMet, dynamo_py.NodeUnavailable, TimeoutError):
        found = await bucket.get(key)
        saw, outcome = names(found), Outcome.UNKNOWN
        stored = await bucket.put(key, name.encode(), context=found)
        outcome, is_degraded = Outcome.ACKNOWLEDGED, stored.degraded
    ended_s = trio.current_time()
    return RecordedWrite(key, name, False, saw, client, began_s, ended_s, outcome, is_degraded)


def names(found: dynamo_py.Fetched) -> frozenset[str]:
    """The values that were found. Each one is the name of the write that put it."""
    return frozenset(value.decode() for value in found.values)


@pytest.mark.slow
async def test_no_acknowledged_put_is_lost_while_each_node_in_turn_is_killed(cluster):
    history = History()
    counter = iter(range(PUTS))
    is_writing = True

    async def write(store: dynamo_py.Store, task: int) -> None:
        generator = random.Random(task)
        bucket = store.bucket("registers")
        for number in counter:
            key = f"key-{generator.randrange(KEYS)}"
            history.writes.append(await read_and_put(bucket, key, str(number), f"task-{task}"))

    async def kill_in_turn() -> None:
        kills = 0
        while is_writing or kills < 3:
            number = kills % 3 + 1
            await cluster.kill(number)
            await cluster.start(number)
            kills += 1

    async with dynamo_py.connect(*cluster.addresses, **cluster.access) as store:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kill_in_turn)
            async with trio.open_nursery() as writers:
                for task in range(TASKS):
                    writers.start_soon(write, store, task)
            is_writing = False
        bucket = store.bucket("registers")
        for number in range(KEYS):
            found = await bucket.get(f"key-{number}", r="all")
            history.final[f"key-{number}"] = names(found)

    assert len(history.writes) == PUTS
    assert check_no_phantoms(history) == []
    assert check_nothing_lost(history) == []
    acknowledged = sum(w.outcome is Outcome.ACKNOWLEDGED for w in history.writes)
    assert acknowledged > PUTS * 0.95


@pytest.mark.slow
async def test_every_call_succeeds_while_one_of_three_nodes_is_paused(cluster):
    """A paused process still accepts connections, and answers nothing."""
    async with dynamo_py.connect(*cluster.addresses, **cluster.access) as store:
        bucket = store.bucket("paused")
        await cluster.pause(3)
        for number in range(20):
            await bucket.put(f"k{number}", b"v", w=2)
            assert (await bucket.get(f"k{number}", r=2)).values == (b"v",)
        await cluster.resume(3)


async def wait_state(store: dynamo_py.Store, name: str, wanted: str) -> None:
    """Wait until the node that answers believes ``name`` to be in this state."""
    with trio.fail_after(DETECTED_S):
        while True:
            states = {n.name: n.state for n in (await store.admin.status()).nodes}
            if states[name] == wanted:
                return
            await trio.sleep(0.05)


@pytest.mark.slow
async def test_every_call_succeeds_with_a_dead_node_whose_death_and_return_are_noticed(cluster):
    async with dynamo_py.connect(*cluster.addresses[1:], **cluster.access) as store:
        bucket = store.bucket("killed")
        numbers = iter(range(CALLS))

        async def call() -> None:
            for number in numbers:
                await bucket.put(f"k{number}", b"v", w=2)
                found = await bucket.get(f"k{number}", r=2)
                assert found.values == (b"v",)

        await cluster.kill(1)
        async with trio.open_nursery() as nursery:
            for _ in range(TASKS):
                nursery.start_soon(call)
        await wait_state(store, "n1", "down")
        await cluster.start(1)
        await wait_state(store, "n1", "up")


@pytest.mark.slow
async def test_with_two_replicas_dead_a_put_raises_quorum_not_met_with_its_facts(cluster):
    async with dynamo_py.connect(cluster.addresses[0], **cluster.access) as store:
        bucket = store.bucket("quorum")
        await cluster.kill(2)
        await cluster.kill(3)
        # Until n1 knows that they are dead it may forward the put to one of them. The put may then
        # have happened there, so n1 would not coordinate it again.
        await wait_state(store, "n2", "down")
        await wait_state(store, "n3", "down")
        with pytest.raises(dynamo_py.QuorumNotMet) as raised:
            await bucket.put("k", b"v", w=2, timeout=2)
        error = raised.value
        assert (error.required, error.acked, error.outcome) == (2, ("n1",), "unknown")
        assert (await bucket.put("k", b"v", w=1)).acked == ("n1",)
