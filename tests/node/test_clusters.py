"""Real nodes on loopback found clusters, join them, restart, and refuse what does not belong.

Failures and changes of members are tested in virtual time (`tests/simulation`).
"""

from __future__ import annotations

import logging
import shutil

import pytest
import trio

from dynamo_py.errors import NodeRemoved, NodeUnavailable, WrongState

BUCKET = "bucket"


async def test_a_single_node_founds_a_cluster_and_serves_requests(cluster):
    await cluster.start_many(1)
    node = cluster["n1"]
    assert len(node.view.ring.tokens_of(node.view.me)) == 32
    assert (len(node.in_sync_replicas.held()), node.in_sync_replicas.non_voting()) == (32, 0)
    async with cluster.store_at("n1") as store:
        done = await store.bucket(BUCKET).put("k", b"v")
        assert (done.acked, done.degraded) == (("n1",), False)
        assert (await store.bucket(BUCKET).get("k")).values == (b"v",)


@pytest.mark.slow
async def test_new_nodes_get_their_share_of_tokens_and_copies_that_may_vote(cluster):
    await cluster.start_many(3)
    owned = [len(n.view.ring.tokens_of(n.view.me)) for n in cluster.nodes]
    assert sorted(owned) == [10, 11, 11]
    for node in cluster.nodes:
        assert (len(node.in_sync_replicas.held()), node.in_sync_replicas.non_voting()) == (32, 0)


@pytest.mark.slow
async def test_a_value_that_is_put_at_one_node_is_read_at_another(cluster):
    await cluster.start_many(3)
    async with cluster.store_at("n1") as one, cluster.store_at("n3") as other:
        done = await one.bucket(BUCKET).put("k", b"v", w="all")
        assert set(done.acked) == {"n1", "n2", "n3"}
        found = await other.bucket(BUCKET).get("k", r=1)
        assert found.values == (b"v",)
        assert not found.degraded
        await other.bucket(BUCKET).delete("k", context=found)
        assert not (await one.bucket(BUCKET).get("k")).exists


@pytest.mark.slow
async def test_there_are_as_many_replicas_as_members_up_to_n(cluster):
    await cluster.start("n1")
    assert cluster["n1"].view.ring.replicas_in_force == 1
    for count in (2, 3, 4):
        await cluster.start(f"n{count}")
        await cluster.wait_settled()
        assert {n.view.ring.replicas_in_force for n in cluster.nodes} == {min(count, 3)}
    assert all(len(primaries) == 3 for primaries in cluster.sets_of_primaries())


@pytest.mark.slow
async def test_nodes_that_are_started_at_the_same_time_all_join(cluster):
    await cluster.start("n1")
    async with trio.open_nursery() as nursery:
        for k in (2, 3, 4, 5):
            nursery.start_soon(cluster.start, f"n{k}")
    await cluster.wait_settled()
    owned = sorted(len(n.view.ring.tokens_of(n.view.me)) for n in cluster.nodes)
    assert owned == [6, 6, 6, 7, 7]


async def test_a_node_joins_while_another_member_is_down(cluster):
    await cluster.start_many(2)
    async with cluster.store_at("n1") as store:
        await store.bucket(BUCKET).put("k", b"v")
    await cluster.crash("n2")
    await cluster.start("n3")
    assert {seen.name for seen in cluster["n1"].view.nodes.values()} == {"n1", "n2", "n3"}


async def test_a_second_node_of_the_same_name_is_refused(cluster, tmp_path, caplog):
    await cluster.start_many(1)
    with caplog.at_level(logging.INFO), pytest.raises(WrongState, match="name 'n1' already"):
        await cluster.start(
            "n1",
            data_dir=str(tmp_path / "another"),
            seeds=cluster.seeds("n1"),
            listen=None,
            peer_listen="127.0.0.1:0",
        )
    assert any(m.startswith("node refused node=n1") for m in caplog.messages)


# --- restarts and crashes -----------------------------------------------------------------------


@pytest.mark.slow
async def test_a_node_has_kept_its_data_after_a_restart(cluster):
    await cluster.start_many(3)
    keys = [f"k{number}" for number in range(50)]
    async with cluster.store_at("n1") as store:
        for key in keys:
            await store.bucket(BUCKET).put(key, key.encode(), w="all")
    held = cluster["n2"].committer.stats().records
    assert held == 50
    await cluster.stop("n2")
    await cluster.start("n2")
    await cluster.wait_settled()
    assert cluster["n2"].committer.stats().records == held
    assert cluster["n2"].in_sync_replicas.non_voting() == 0
    async with cluster.store_at("n2") as store:
        for key in keys:
            found = await store.bucket(BUCKET).get(key, node="n2")
            assert found.values == (key.encode(),)


# --- lost directories ---------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_node_that_lost_its_directory_gets_its_id_and_its_data_back(cluster, tmp_path):
    await cluster.start_many(3)
    keys = [f"k{number}" for number in range(30)]
    async with cluster.store_at("n1") as store:
        for key in keys:
            await store.bucket(BUCKET).put(key, key.encode(), w="all")
    node, n3 = cluster["n2"].view.me, cluster["n3"].view.me
    await cluster.stop("n2")
    shutil.rmtree(tmp_path / "n2")
    await cluster.wait_down("n2")
    await cluster.stop("n3")
    returned = await cluster.start("n2", seeds=cluster.seeds("n1"))
    assert returned.view.me == node
    assert len(returned.view.nodes) == 3
    await cluster.wait_for(
        lambda: {returned.in_sync_replicas.sources(p) for p in range(32)} == {(n3,)}
    )
    assert not returned.is_ready, "what n3 alone may have is missing"
    await cluster.start("n3")
    await cluster.wait_settled()
    assert returned.in_sync_replicas.non_voting() == 0
    async with cluster.store_at("n2") as store:
        for key in keys:
            assert (await store.bucket(BUCKET).get(key, node="n2")).values == (key.encode(),)


async def end_of_restart(cluster, name: str) -> NodeRemoved | None:
    """Start a node again, and return the error with which it ends, before it serves or after."""
    try:
        await cluster.start(name)
    except NodeRemoved as error:
        return error
    await cluster.runs[name].wait_ended()
    return cluster.runs[name].end


@pytest.mark.slow
async def test_a_removed_node_comes_back_only_as_a_new_one_on_an_empty_directory(
    cluster, tmp_path, caplog
):
    await cluster.start_many(4)
    former = cluster["n4"].view.me
    await cluster.stop("n4")
    await cluster.wait_down("n4")
    async with cluster.store_at("n1") as store:
        assert (await store.admin.remove("n4")).done == ["n4 is removed"]
    with caplog.at_level(logging.INFO):
        assert isinstance(await end_of_restart(cluster, "n4"), NodeRemoved)
    refusals = [m for m in caplog.messages if "node n4 is removed from cluster" in m]
    assert any(m.startswith("turned away by a node") for m in refusals), "in its own log"
    assert any(m.startswith("connection refused") for m in refusals), "in the other node's log"
    shutil.rmtree(tmp_path / "n4")
    node = await cluster.start("n4", seeds=cluster.seeds("n1"))
    assert node.view.me != former
    assert cluster["n1"].view.named("n4") is not None


# --- directories and ports ----------------------------------------------------------------------


async def test_a_directory_in_use_is_refused(cluster):
    await cluster.start_many(1)
    with pytest.raises(WrongState, match="in use by process"):
        await cluster.start("n1")
    assert cluster["n1"].is_ready


async def test_a_directory_of_another_cluster_is_refused(cluster):
    await cluster.start_many(1)
    await cluster.stop("n1")
    with pytest.raises(WrongState, match="belongs to the cluster 'dynamo', not to 'other'"):
        await cluster.start("n1", cluster="other")


async def test_a_node_of_another_cluster_of_the_same_name_is_refused(
    make_cluster, tmp_path, caplog
):
    one, other = make_cluster(), make_cluster(data_dir=str(tmp_path / "other"))
    await one.start_many(1)
    await other.start_many(1)
    await other.stop("n1")
    with caplog.at_level(logging.INFO):
        await other.start("n1", seeds=one.seeds("n1"))
        with pytest.raises(NodeUnavailable, match="belongs to another cluster"):
            await other["n1"].links.wait_connected(one.runs["n1"].addresses["peer"])
    assert len(one["n1"].view.nodes) == len(other["n1"].view.nodes) == 1
    refusals = [m for m in caplog.messages if "belongs to another cluster" in m]
    assert any(m.startswith("turned away by a node") for m in refusals), "in its own log"
    assert any(m.startswith("connection refused") for m in refusals), "in the other node's log"


async def test_a_node_whose_records_are_lost_founds_no_second_cluster(cluster, tmp_path):
    await cluster.start_many(1)
    await cluster.stop("n1")
    for file in (tmp_path / "n1").glob("store.sqlite3*"):
        file.unlink()
    with pytest.raises(WrongState, match="its records are lost"):
        await cluster.start("n1")


@pytest.mark.parametrize("role", ["listen", "peer_listen", "http_listen"])
async def test_a_node_whose_port_is_in_use_does_not_start_and_frees_its_directory(
    cluster, tmp_path, role
):
    await cluster.start_many(1)
    taken = cluster.runs["n1"].addresses["client"]
    with pytest.raises(WrongState, match=f"cannot listen on {taken}: address already in use"):
        await cluster.start("n2", **{role: taken})
    assert not cluster["n1"].view.named("n2")
    await cluster.start("n2")
    await cluster.wait_settled()
