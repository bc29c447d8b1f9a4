"""A node in the caller's own process: its data stays, its errors are the caller's own."""

from __future__ import annotations

import subprocess
import sys
from functools import partial

import pytest
import trio

import dynamo_py
from dynamo_py.errors import InvalidRequest, WrongState
from simulated_regions import eventually

HOLDER = """
import os, sys, trio, dynamo_py

async def main():
    async with dynamo_py.open_node(data_dir=sys.argv[1], partitions=4):
        os.write(1, b"open")
        await trio.to_thread.run_sync(sys.stdin.read)

trio.run(main)
"""


async def test_an_embedded_node_keeps_its_data_between_runs(tmp_path):
    async with dynamo_py.open_node(data_dir=tmp_path / "data", partitions=4) as node:
        assert node.addresses == {}, "alone it listens nowhere"
        done = await node.store.bucket("b").put("k", b"v")
        assert done.acked == ("data",), "a node is named after its directory"
    async with dynamo_py.open_node(data_dir=tmp_path / "data") as node:
        assert node.node.view.ring.partitions == 4, "fixed when the cluster was founded"
        found = await node.store.bucket("b").get("k")
        assert found.values == (b"v",)
        await node.store.bucket("b").put("k", b"w", context=found)
        assert (await node.store.bucket("b").get("k")).values == (b"w",)
        assert [key async for key in node.store.bucket("b").scan()] == ["k"]


@pytest.mark.slow
async def test_a_program_that_runs_again_and_again_leaves_its_keys_small(tmp_path):
    sizes, held = [], []
    for run in range(30):
        async with dynamo_py.open_node(
            data_dir=tmp_path / "data", partitions=4, forget_after_s=0.01
        ) as node:
            bucket = node.store.bucket("b", codec="json")
            await bucket.update("runs", lambda runs: (runs or 0) + 1)
            assert await bucket.counter("count").add(1) == run + 1
            await bucket.set_of("set").add(run)
            await bucket.overwrite(f"job {run}", run)
            await bucket.delete(f"job {run}")
            keys = ("runs", "count", "set")
            sizes.append([len((await bucket.get(key)).context.to_bytes()) for key in keys])
            held.append(node.node.stats().keys)
            assert await bucket.set_of("set").value() == set(range(run + 1))
    assert max(map(max, sizes)) <= 1.2 * min(sizes[9])
    assert max(held) < 20, "deletes are collected"


async def test_the_tokens_of_a_lock_rise_though_its_key_is_collected_and_its_node_restarts(
    tmp_path,
):
    tokens = []
    for _ in range(2):
        async with dynamo_py.open_node(
            data_dir=tmp_path / "data", partitions=4, forget_after_s=0.01
        ) as node:
            for _ in range(2):
                async with node.store.lock("nightly") as lease:
                    tokens.append(lease.token)
                while node.node.stats().keys:  # noqa: ASYNC110 - a background task collects it
                    await trio.sleep(0.01)
    assert 0 < tokens[0] < tokens[1] < tokens[2] < tokens[3]


async def test_an_exception_in_the_body_is_raised_unchanged(tmp_path):
    error = LookupError("mine")

    async def body() -> None:
        async with dynamo_py.open_node(data_dir=tmp_path / "data", partitions=4) as node:
            await node.store.bucket("b").put("k", b"v")
            raise error

    with pytest.raises(LookupError) as caught:
        await body()
    assert caught.value is error
    async with dynamo_py.open_node(data_dir=tmp_path / "data") as node:
        assert (await node.store.bucket("b").get("k")).values == (b"v",)


async def test_the_body_may_be_cancelled(tmp_path):
    with trio.CancelScope() as scope:
        async with dynamo_py.open_node(data_dir=tmp_path / "data", partitions=4) as node:
            await node.store.bucket("b").put("k", b"v")
            scope.cancel()
            await trio.sleep_forever()
    assert scope.cancelled_caught
    async with dynamo_py.open_node(data_dir=tmp_path / "data") as node:
        assert (await node.store.bucket("b").get("k")).values == (b"v",)


@pytest.mark.slow
async def test_a_directory_is_open_in_one_process_at_a_time(tmp_path):
    command = [sys.executable, "-c", HOLDER, str(tmp_path / "data")]
    async with trio.open_nursery() as nursery:
        holder = await nursery.start(
            partial(trio.run_process, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        assert await holder.stdout.receive_some() == b"open"
        with pytest.raises(WrongState, match=f"in use by process {holder.pid}"):
            async with dynamo_py.open_node(data_dir=tmp_path / "data"):
                pytest.fail("the directory is in use")
        await holder.stdin.aclose()
    async with dynamo_py.open_node(data_dir=tmp_path / "data"):
        pass


async def test_a_wrong_setting_is_refused_before_anything_is_created(tmp_path):
    with pytest.raises(InvalidRequest, match=r"partition \(did you mean partitions\?\)"):
        async with dynamo_py.open_node(data_dir=tmp_path / "data", partition=4):
            pytest.fail("there is no such field")
    with pytest.raises(InvalidRequest, match="a list of addresses"):
        async with dynamo_py.open_node(data_dir=tmp_path / "data", seeds="127.0.0.1:7701"):
            pytest.fail("seeds are several")
    with pytest.raises(InvalidRequest, match="power of two"):
        async with dynamo_py.open_node(data_dir=tmp_path / "data", partitions=5):
            pytest.fail("five is no power of two")
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
async def test_a_standalone_directory_can_get_a_region_once_it_has_a_peer_port(tmp_path):
    async with dynamo_py.open_node(tmp_path / "a", partitions=4, replicas=1) as alone:
        await alone.store.bucket("b").put("k", b"v", w="everywhere")
        regions, metrics = await alone.store.admin.regions(), alone.node.regions.metrics()

    async def join(seed):
        async with dynamo_py.open_node(tmp_path / "b", seeds=[seed], region="far") as far:
            assert (await far.store.bucket("b").get("k")).values == (b"v",)

    async with dynamo_py.open_node(tmp_path / "a", peer_listen="127.0.0.1:0") as first:
        admin = first.store.admin
        assert (await admin.regions(), first.node.regions.metrics()) == (regions, metrics)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(join, first.addresses["peer"])
            await eventually(first.node.regions.waiting_nodes.requests)
            await admin.add_region("far")


async def test_with_seeds_a_node_joins_their_cluster(cluster, tmp_path):
    await cluster.start_many(1)
    seeds = cluster.seeds("n1")
    async with dynamo_py.open_node(
        data_dir=tmp_path / "data", seeds=seeds, durability="none"
    ) as node:
        assert set(node.addresses) == {"peer"}
        await node.store.bucket("b").put("k", b"v", w=2)
        async with cluster.store_at("n1") as store:
            assert (await store.bucket("b").get("k", node="n1")).values == (b"v",)


@pytest.mark.slow
async def test_an_embedded_node_keeps_properties_of_buckets_over_a_restart(tmp_path):
    async with dynamo_py.open_node(data_dir=tmp_path / "n", partitions=4) as node:
        await node.store.admin.set_bucket("lists", codec="json", resolver="last_write_wins")
        lists = node.store.bucket("lists")
        for k in range(200):  # More than a key may have siblings.
            await lists.put("k", [k])
        with pytest.raises(InvalidRequest, match="w=4: it can be 1 to 3"):
            await node.store.admin.set_bucket("lists", w=4)
    async with dynamo_py.open_node(data_dir=tmp_path / "n") as node:
        assert (await node.store.bucket("lists").get("k")).one() == [199]


async def test_nodes_at_wildcard_addresses_tell_clients_the_host_by_which_they_reach_each_other(
    tmp_path,
):
    everywhere = {"listen": "0.0.0.0:0", "peer_listen": "0.0.0.0:0", "partitions": 4}
    async with dynamo_py.open_node(data_dir=tmp_path / "n1", **everywhere) as founder:
        seed = founder.addresses["peer"].replace("0.0.0.0", "127.0.0.1")
        async with dynamo_py.open_node(
            data_dir=tmp_path / "n2", seeds=(seed,), **everywhere
        ) as other:
            for node in (founder, other):
                with trio.fail_after(20):
                    while len(node.node.view.up) < 2:
                        await node.node.membership.changed.wait()
                shown = {n.address for n in (await node.store.admin.status()).nodes}
                bound = {n.addresses["client"] for n in (founder, other)}
                assert shown == {at.replace("0.0.0.0", "127.0.0.1") for at in bound}
