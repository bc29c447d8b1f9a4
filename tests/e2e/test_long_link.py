"""Two regions of real processes, with a delayed link that is cut."""

from __future__ import annotations

from random import Random

import pytest

from bench.regions.cluster import first_region
from dyn_cli.dev.temporary import wait_until
from dynamo_py import QuorumNotMet, connect


@pytest.mark.long
async def test_both_sides_of_a_cut_serve_and_restart_and_then_agree():
    async with first_region("--partitions", "16") as cluster:
        eu = cluster.eu.bucket("b")
        await eu.put("gone", b"v")
        await cluster.add_us()
        cluster.link.is_cut.value = True
        for step in (cluster.kill, cluster.start):
            for node in cluster.nodes_in("us")[1:]:
                step(node)
        async with connect(cluster.addresses("us")[0], region="us") as store:
            us = store.bucket("b")

            async def has_restarted():
                nodes = (await store.admin.status()).nodes
                return all(node.incomplete == 0 for node in nodes if node.region == "us")

            await wait_until(has_restarted, "us has not restarted", within_s=60)
            await us.delete("gone")
            assert not (await us.put("k", b"us")).degraded
            with pytest.raises(QuorumNotMet, match="region us"):
                await eu.put("k", b"eu", w="everywhere")
            cluster.link.is_cut.value = False
            await cluster.wait_caught_up()
            for bucket in (eu, us):
                assert sorted((await bucket.get("k")).values) == [b"eu", b"us"]
                assert not await bucket.get("gone")


@pytest.mark.long
async def test_a_large_value_crosses_a_slow_proxy():
    value = Random(1).randbytes(3_000_000)
    async with first_region("--partitions", "16") as cluster:
        await cluster.add_us()
        cluster.link.bytes_per_s.value = 100_000
        await cluster.eu.bucket("b").put("large", value)
        async with connect(*cluster.addresses("us")) as us:

            async def has_arrived():
                return value in (await us.bucket("b").get("large")).values

            await wait_until(has_arrived, "the value has not arrived", within_s=400, poll_s=1)
