"""No reply reaches another call, whatever is cancelled or runs out of time.

`DYNAMO_TEST_CALLS=1000000` makes that many calls with each client.
"""

from __future__ import annotations

import asyncio
import os
import threading
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

import dynamo_py
from clients import Awaited
from dynamo_py import aio, sync
from dynamo_py.causality import encode_record
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.values import Fetched

CALLS = int(os.environ.get("DYNAMO_TEST_CALLS", "600"))
AT_ONCE = 8
KEYS = 50
PLENTY_S = 60.0
MOMENTS_S = (0.0005, 0.001, 0.002, 0.005)
"""About as long as the nodes take to answer."""


@pytest.fixture
def cluster(cluster_elsewhere, memory):
    """Each value is its key. Replies come late, and in another order than the requests."""
    random = Random(1)
    for number in range(KEYS):
        memory.put(b"b\0%d" % number, b"%d" % number)

    async def reply_later(link, frame, reply) -> None:
        await trio.sleep(random.random() * 0.003)
        link.reply(frame, reply)

    def script_of(node):
        def script(message) -> None:
            reply = Fetched(encode_record(memory.records[message.key]), 0, ["n1"], False, 1)
            trio.lowlevel.spawn_system_task(reply_later, node.links[-1], node.frames[-1], reply)
            for seen in (node.links, node.frames, node.asked):
                seen.clear()

        return script

    for node in cluster_elsewhere.nodes:
        node.script = script_of(node)
    return cluster_elsewhere


async def call(bucket, seed: int, cancelled_after) -> int:
    """Call and compare; returns how many calls have ended with their own value."""
    random, ended = Random(seed), 0
    for _ in range(CALLS // AT_ONCE):
        key = str(random.randrange(KEYS))
        timeout_s = random.choice((*MOMENTS_S, PLENTY_S, PLENTY_S))
        async with cancelled_after(random.choice((*MOMENTS_S, PLENTY_S, PLENTY_S))):
            try:
                found = await bucket.get(key, timeout=timeout_s)
            except DynamoError as error:
                assert timeout_s < PLENTY_S, error  # noqa: PT017
            else:
                assert found.one() == key.encode()
                ended += 1
    return ended


@pytest.mark.slow
def test_in_trio(cluster):
    ended = []

    @asynccontextmanager
    async def cancelled_after(seconds: float):
        with trio.move_on_after(seconds):
            yield

    async def main() -> None:
        async def one(seed: int) -> None:
            ended.append(await call(bucket, seed, cancelled_after))

        async with dynamo_py.connect(*cluster.addresses) as store:
            bucket = store.bucket("b")
            async with trio.open_nursery() as nursery:
                for seed in range(AT_ONCE):
                    nursery.start_soon(one, seed)

    trio.run(main)
    assert all(ended)


@pytest.mark.slow
def test_in_asyncio(cluster):
    @asynccontextmanager
    async def cancelled_after(seconds: float):
        try:
            async with asyncio.timeout(seconds):
                yield
        except TimeoutError:
            pass

    async def main() -> None:
        async with aio.connect(*cluster.addresses) as store:
            calls = [call(store.bucket("b"), seed, cancelled_after) for seed in range(AT_ONCE)]
            assert all(await asyncio.gather(*calls))

    asyncio.run(main())


@pytest.mark.slow
def test_in_threads(cluster):
    ended = []

    @asynccontextmanager
    async def never_cancelled(seconds: float):
        yield

    def one(seed: int) -> None:
        with pytest.raises(StopIteration) as done:
            call(Awaited(store.bucket("b")), seed, never_cancelled).send(None)
        ended.append(done.value.value)

    with sync.connect(*cluster.addresses) as store:
        threads = [threading.Thread(target=one, args=(seed,)) for seed in range(AT_ONCE)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert len(ended) == AT_ONCE
    assert all(ended)
