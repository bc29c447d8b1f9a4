"""The gets that the clients of an embedded store answer without their node."""

from __future__ import annotations

import asyncio
import errno
import math

import pytest
import trio
from msgspec.structs import replace

import dynamo_py
from dynamo_py import aio, sync
from dynamo_py.embedded.inline import interpreter_lock
from dynamo_py.embedded.inline.requests import GETS_BETWEEN_YIELDS
from dynamo_py.errors import DeadlineExceeded, InvalidRequest, WrongState
from dynamo_py.requests.coordinator.get import GetGroup
from dynamo_py.storage.inline_reads import reader
from dynamo_py.storage.inline_reads.publisher import IndexPublisher
from studies import inline_reads


@pytest.fixture
def asked(monkeypatch):
    """The keys of the gets that have reached a node."""
    monkeypatch.setattr(reader, "SLOW_READ_S", math.inf)
    keys, add = [], GetGroup.add
    monkeypatch.setattr(GetGroup, "add", lambda *given: (keys.append(given[1].key), add(*given)))
    return keys


@pytest.fixture(params=["memory", "directory", "shared"])
def options(request, tmp_path):
    data_dir = None if request.param == "memory" else tmp_path
    return {"data_dir": data_dir, "shared": request.param == "shared", "partitions": 4}


def test_an_inline_get_equals_the_nodes_answer(options, asked):
    with sync.open_node(**options) as node:
        for bucket in map(node.store.bucket, ("b", "sorted/b")):
            keys = ["g/one", "g/two", "g/deleted", "g/counter", "g/missing"]
            for key in ("g/one", "g/two", "g/two", "g/deleted"):
                bucket.put(key, b"value")
            bucket.delete("g/deleted")
            bucket.counter("g/counter").add(2)
            asked.clear()
            found = {key: bucket.get(key) for key in keys}
            assert (bucket.get_many(keys), asked) == (found, [])
            assert found == {key: bucket.get(key, r=1) for key in keys}
            assert len(asked) == len(keys)
        with pytest.raises(InvalidRequest, match="timeout"):
            bucket.get("g/one", timeout="1")
        with pytest.raises(DeadlineExceeded):
            bucket.get("g/one", timeout=0)
    with pytest.raises(WrongState, match="closed"):
        bucket.get("g/one")


async def poll(bucket):
    while not await bucket.get("k"):
        pass
    assert (await bucket.get_many(["k"]))["k"].one() == b"value"


async def test_a_trio_task_that_polls_lets_others_run_and_can_be_cancelled(options, asked):
    async with dynamo_py.open_node(**options) as node, trio.open_nursery() as nursery:
        bucket = node.store.bucket("b")
        nursery.start_soon(bucket.put, "k", b"value")
        await poll(bucket)
        for _ in range(2):
            with trio.CancelScope() as scope:
                scope.cancel()
                await bucket.get("k")
            assert scope.cancelled_caught
    assert asked == []


def test_an_asyncio_task_that_polls_lets_others_run(options, asked):
    async def main():
        async with aio.open_node(**options) as node:
            bucket = node.store.bucket("b")
            await asyncio.gather(poll(bucket), bucket.put("k", b"value"))

    asyncio.run(main())
    assert asked == []


def test_the_fixtures_read_inline_and_follow_the_clock(dynamo_store, dynamo_aio_store, asked):
    bucket = dynamo_store.bucket("b")
    bucket.put("k", b"value", ttl=60)
    assert bucket.get("k")
    asyncio.run(poll(dynamo_aio_store.bucket("b")))
    dynamo_store.advance_clock(60)
    assert (bucket.get("k").exists, asked) == (False, [])


def test_readers_pause_while_their_node_serves_another_client(tmp_path, monkeypatch):
    pauses = []
    monkeypatch.setattr(interpreter_lock.RealClock, "sleep", pauses.append)
    monkeypatch.setattr(interpreter_lock, "BUSY_S", math.inf)
    with sync.open_store(f"file:{tmp_path}") as first, sync.open_store(f"file:{tmp_path}") as other:
        other.bucket("b").put("k", b"value")
        assert all(first.bucket("b").get("k") for _ in range(GETS_BETWEEN_YIELDS))
    assert pauses == [interpreter_lock.PAUSE_S]


def test_a_process_that_only_reads_learns_of_new_properties(tmp_path):
    with sync.open_store(f"file:{tmp_path}") as first, sync.open_store(f"file:{tmp_path}") as other:
        first.bucket("b").put("k", b"1")
        bucket = other.bucket("b")
        assert bucket.get("k").one() == b"1"
        first.admin.set_bucket("b", codec="json")
        while (found := bucket.get("k").one()) == b"1":
            pass
        assert found == 1


async def test_the_node_answers_while_a_replica_is_distrusted(tmp_path, asked):
    async with dynamo_py.open_node(tmp_path, partitions=4) as node:
        bucket = node.store.bucket("b")
        await bucket.put("k", b"value")
        found = await bucket.get("k")
        node.node.in_sync_replicas.distrust(range(4))
        assert await bucket.get("k") == replace(found, degraded=True)
        node.node.in_sync_replicas.distrust(())
        assert (await bucket.get("k"), len(asked)) == (found, 1)


@pytest.mark.parametrize("port", ["peer_listen", "http_listen"])
def test_a_node_with_peers_or_metrics_answers_all_gets(tmp_path, asked, port):
    with sync.open_node(tmp_path, partitions=4, **{port: "127.0.0.1:0"}) as node:
        assert not node.store.bucket("b").get("k")
    assert len(asked) == 1


def test_a_store_opens_without_room_for_its_index(tmp_path, monkeypatch, asked):
    def no_space(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(IndexPublisher, "_write", no_space)
    with sync.open_node(tmp_path, partitions=4) as node:
        assert not node.store.bucket("b").get("k")
        assert (len(asked), (tmp_path / "log.index").exists()) == (1, False)


@pytest.mark.long
def test_no_get_is_stale_while_owners_are_killed_forked_and_interrupted(tmp_path):
    counts, faults = inline_reads.run(tmp_path, None, seconds=0, rounds_min=1)
    assert (faults, min(counts.values()) > 0) == ("", True)


@pytest.mark.long
def test_that_check_finds_a_reader_that_trusts_a_dead_owner(tmp_path):
    _, faults = inline_reads.run(tmp_path, "dead-owner", seconds=0, rounds_min=10)
    assert "is stale" in faults
