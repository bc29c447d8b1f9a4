"""Requests must leave no reference cycles, because a node rarely collects old objects."""

from __future__ import annotations

import gc

import pytest
import trio

import dynamo_py
from dynamo_py.errors import DynamoError
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.testing import Simulation

ROUNDS = 10
PACKAGES = ("dynamo_py.requests.", "dynamo_py.server.", "dynamo_py.background.repair.")


async def garbage_of(use, *, packages=PACKAGES, timers_s=6):
    """Return the classes in ``packages`` whose objects a call of ``use`` leaves in cycles."""
    await use()
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        for _ in range(ROUNDS):
            await use()
        await trio.sleep(timers_s)  # Timers refer to requests until they are due.
        gc.collect()
        kinds = [f"{type(each).__module__}.{type(each).__name__}" for each in gc.garbage]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    return {kind for kind in kinds if kind.startswith(packages)}


@pytest.mark.slow
def test_anti_entropy_leaves_no_cycles():
    async def main(sim):
        bucket = sim.store.bucket("plain")
        peer = sim.nodes[2].view.me

        async def use():
            await bucket.overwrite("k", b"v")
            for partition in range(8):
                await sim.nodes[1].background.anti_entropy.exchange(partition, peer)

        return await garbage_of(use)

    assert not Simulation(1, 3, partitions=8).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["plain", "strong/b"])
def test_reads_writes_and_feeds_leave_no_cycles(name):
    async def main(sim):
        bucket = sim.store.bucket(name, codec="json")
        feed = bucket.changes()

        async def use():
            await bucket.update("k", lambda number: (number or 0) + 1)
            await bucket.counter("c").add(1)
            await bucket.get("k")
            while await feed.poll(0.2) is not None:
                pass

        return await garbage_of(use)

    assert not Simulation(1, 3, partitions=8).run(main)


@pytest.mark.slow
def test_a_proposal_that_cannot_be_stored_leaves_no_cycles(monkeypatch):
    def accept(self, puts, on_commit):
        raise MemoryError

    async def main(sim):
        async def use():
            with pytest.raises(DynamoError):
                await sim.store.bucket("strong/b").overwrite("k", b"v")

        await sim.store.bucket("strong/b").overwrite("k", b"v")
        monkeypatch.setattr(Proposals, "accept", accept)
        return await garbage_of(use)

    assert not Simulation(1, 3, partitions=8).run(main)


@pytest.mark.slow
async def test_closed_http_connections_leave_no_cycles(tmp_path):
    requests = (
        b"PUT /buckets/b/keys/k HTTP/1.0\r\nContent-Type: a/b\r\nContent-Length: 1\r\n\r\nv",
        b"GET /buckets/b/keys/k HTTP/1.0\r\n\r\n",
        b"GET /buckets/b/keys/missing?r=wrong HTTP/1.0\r\n\r\n",
        b"GET /buckets/b/keys?keys=stream HTTP/1.0\r\n\r\n",
        b"GET /unknown HTTP/1.0\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: one\r\nHost: two\r\n\r\n",
        b"not a request\r\n\r\n",
    )
    async with dynamo_py.open_node(
        data_dir=tmp_path, partitions=4, http_listen="127.0.0.1:0"
    ) as node:
        host, _, port = node.addresses["http"].rpartition(":")

        async def use():
            for request in requests:
                async with await trio.open_tcp_stream(host, int(port)) as stream:
                    await stream.send_all(request)
                    assert b"".join([part async for part in stream]).startswith(b"HTTP/1.")

        assert not await garbage_of(use, packages="dynamo_py.", timers_s=0)
