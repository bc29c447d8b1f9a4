"""A node that waits for its region tells its clients why, and serves them after it has joined."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
import trio

import dynamo_py
from dynamo_py import NodeUnavailable, aio, sync
from dynamo_py.runtime.lifetimes import background
from ports import free_ports


async def assert_all_clients_report(address, advice):
    async def with_asyncio():
        await aio.connect(address)

    with pytest.raises(NodeUnavailable, match=advice):
        async with dynamo_py.connect(address):
            pass
    for connect in (lambda: sync.connect(address), lambda: asyncio.run(with_asyncio())):
        with pytest.raises(NodeUnavailable, match=advice):
            await trio.to_thread.run_sync(connect)


async def test_a_waiting_node_tells_clients_the_next_step(make_cluster, caplog, monkeypatch):
    monkeypatch.setattr("dynamo_py.node.region_wait.REJECTIONS_MAX", 1)
    cluster, port = make_cluster(partitions=2, replicas=1), free_ports(1)
    us, unnamed = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
    await cluster.start_many(1)
    async with background() as nursery:
        nursery.start_soon(partial(cluster.start, "n2", region="us", listen=us))
        await cluster.wait_for(lambda: "waiting for a seed" in caplog.text)
        await assert_all_clients_report(us, "dyn-cli region add us")

        async with dynamo_py.connect(us, cluster["n1"].addresses["client"]) as store:
            await store.admin.add_region("us")
        await cluster.wait_for(lambda: "n2" in cluster.runs)
        async with dynamo_py.connect(us, region="us") as store:
            assert (await store.admin.ring()).region == "us"

        caplog.clear()
        nursery.start_soon(partial(cluster.start, "n3", listen=unnamed))
        await cluster.wait_for(lambda: "waiting for a seed" in caplog.text)
        await assert_all_clients_report(unnamed, "restart this node with --region")
