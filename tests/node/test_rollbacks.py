"""A node that starts again serves once a majority has confirmed that its directory is current."""

from __future__ import annotations

import shutil
from functools import partial

import pytest

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.wire.client.values import Get, Quorum

pytestmark = pytest.mark.slow

BUCKET = "bucket"


async def test_a_node_that_starts_again_serves_nobody_until_a_majority_is_up(cluster):
    await cluster.start_many(3)
    async with cluster.store_at("n1") as store:
        await store.bucket(BUCKET).put("k", b"v", w="all")
    for name in ("n1", "n2", "n3"):
        await cluster.stop(name)
    node = await cluster.start("n1")
    assert not node.is_ready
    assert node.stats().incomplete == 32
    async with cluster.store_at("n1") as store:
        bucket = store.bucket(BUCKET)
        for asked in (
            partial(bucket.get, "k", r=1, timeout=0.2),
            partial(bucket.put, "k", b"new", w=1, timeout=0.2),
        ):
            with pytest.raises(DynamoError) as refusal:
                await asked()
            assert refusal.value.outcome == "not_applied"
        assert not node.is_ready
        assert not node.background.rollback_detection.confirmed.is_set()
        with pytest.raises(NodeUnavailable, match=r"has just started.*: wait for n2, n3, or start"):
            await node.requests.ask(Get(b"bucket\0k", Quorum(), 0), timeout_s=1)
        await cluster.start("n2")
        await cluster.wait_for(lambda: node.is_ready)
        found = await bucket.get("k", r=1)
        assert (found.values, found.degraded) == ((b"v",), False)
        await bucket.put("k", b"new", context=found.context)
        assert (await bucket.get("k")).values == (b"new",)


async def test_a_member_that_lost_its_disk_is_readmitted_by_a_node_that_is_not_confirmed_yet(
    cluster, tmp_path
):
    """Else the two would wait for each other."""
    await cluster.start_many(3)
    async with cluster.store_at("n1") as store:
        await store.bucket(BUCKET).put("k", b"v", w="all")
    for name in ("n3", "n2", "n1"):
        await cluster.stop(name)
    shutil.rmtree(tmp_path / "n2")
    node = await cluster.start("n1")
    assert not node.is_ready
    await cluster.start("n2", seeds=cluster.seeds("n1"))
    await cluster.wait_for(lambda: not node.in_sync_replicas.is_suspended)
    await cluster.wait_for(lambda: not cluster["n2"].in_sync_replicas.is_suspended)
    async with cluster.store_at("n2") as store:
        assert (await store.bucket(BUCKET).get("k")).values == (b"v",)


async def test_a_directory_from_before_a_tombstone_collection_is_discarded_and_refilled(
    make_cluster, tmp_path, caplog
):
    cluster = make_cluster(forget_after_s=0.05, exchange_interval_s=0.2)
    await cluster.start_many(3)
    async with cluster.store_at("n1") as store:
        bucket = store.bucket(BUCKET)
        await bucket.put("stays", b"v", w="all")
        await bucket.put("goes", b"v", w="all")
        await cluster.stop("n3")
        shutil.copytree(tmp_path / "n3", tmp_path / "copy")
        await cluster.start("n3")
        await cluster.wait_settled()
        await bucket.delete("goes")
        await cluster.wait_for(lambda: all(n.committer.stats().records == 1 for n in cluster.nodes))
        # What n1 and n2 know of n3 by gossip goes with their processes: the watermarks stay.
        await cluster.stop("n3")
        for name in ("n1", "n2"):
            await cluster.stop(name)
        shutil.rmtree(tmp_path / "n3")
        shutil.copytree(tmp_path / "copy", tmp_path / "n3")
        returned = await cluster.start("n3")
        assert returned.committer.stats().records == 2
        for name in ("n1", "n2"):
            await cluster.start(name)
        await cluster.wait_settled()
        assert "discarded" in caplog.text
        await cluster.wait_for(lambda: all(n.committer.stats().records == 1 for n in cluster.nodes))
        assert (await bucket.get("stays", r="all")).values == (b"v",)
        assert (await bucket.get("goes", r="all")).values == ()


async def test_a_rolled_back_directory_is_noticed_once_and_refilled(cluster, tmp_path, caplog):
    await cluster.start_many(3)
    await cluster.stop("n2")
    shutil.copytree(tmp_path / "n2", tmp_path / "copy")
    await cluster.start("n2")
    await cluster.wait_settled()
    node = cluster["n2"].view.me
    before = cluster["n1"].membership.progress_of(node)
    async with cluster.store_at("n1") as store:
        for number in range(30):
            await store.bucket(BUCKET).put(f"k{number}", b"v", w="all")
    others = [cluster["n1"], cluster["n3"]]
    await cluster.wait_for(
        lambda: all(other.membership.progress_of(node) > before for other in others)
    )
    await cluster.crash("n2")
    shutil.rmtree(tmp_path / "n2")
    shutil.copytree(tmp_path / "copy", tmp_path / "n2")
    returned = await cluster.start("n2")
    assert returned.committer.stats().records == 0
    assert not returned.is_ready
    await cluster.wait_settled()
    assert returned.committer.stats().records == 30
    await cluster.crash("n2")
    again = await cluster.start("n2")
    await cluster.wait_settled()
    assert (len(again.in_sync_replicas.held()), again.in_sync_replicas.non_voting()) == (32, 0)
    assert caplog.text.count("rolled back: ") == 1
