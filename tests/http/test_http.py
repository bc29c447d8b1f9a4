"""Health, status and metrics of a real node over HTTP."""

from __future__ import annotations

import json
import random
import socket
import urllib.error
import urllib.request
from functools import partial

import pytest
import trio
from msgspec.structs import replace

import dynamo_py
from dynamo_py.config import NodeConfig
from dynamo_py.net.tcp.real_environment import TcpTransport, in_thread
from dynamo_py.node.node import Node
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.event_loop import current_phases
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.storage.engine import DiskSpace
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.node_storage import open_storage
from dynamo_py.wire.client.cluster import JobFigures, LostMajority


def _fetch(address: str, path: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=20) as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


async def test_a_node_serves_its_health_status_and_metrics(tmp_path):
    async with dynamo_py.open_node(
        data_dir=tmp_path / "n", partitions=4, http_listen="127.0.0.1:0"
    ) as node:
        await node.store.bucket("b").put("k", b"v")
        address = node.addresses["http"]

        async def fetch(path: str) -> tuple[int, str]:
            return await trio.to_thread.run_sync(partial(_fetch, address, path))

        assert await fetch("/health") == (200, "ready\n")
        assert await fetch("/health/live") == (200, "live: the event loop runs\n")
        assert await fetch("/health/ready") == (200, "ready: this node serves requests\n")
        status = json.loads((await fetch("/status"))[1])
        assert status["converged"] is True
        assert [(n["name"], n["keys"]) for n in status["nodes"]] == [("n", 1)]
        metrics = (await fetch("/metrics"))[1]
        assert "dynamo_records 1.0" in metrics
        assert "dynamo_partitions_incomplete 0.0" in metrics
        await node.node.requests.finish()
        stopping = "not ready: this node is stopping: ask another one\n"
        assert await fetch("/health/ready") == (503, stopping)
        assert (await fetch("/health/live"))[0] == 200


async def test_a_drained_node_says_so_and_still_serves_its_own_process(tmp_path):
    async with dynamo_py.open_node(
        data_dir=tmp_path / "n", partitions=4, http_listen="127.0.0.1:0"
    ) as node:
        await node.store.admin.drain("n", force=True)
        fetch = partial(_fetch, node.addresses["http"])
        assert await trio.to_thread.run_sync(fetch, "/health") == (503, "drained\n")
        assert (await trio.to_thread.run_sync(fetch, "/health/ready"))[0] == 503
        await node.store.bucket("b").put("k", b"v")


async def test_a_node_that_waits_for_its_seed_is_live_and_not_ready(tmp_path):
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # And does not listen.
        seed = f"127.0.0.1:{nobody.getsockname()[1]}"
        config = NodeConfig(
            name="n",
            data_dir=str(tmp_path),
            seeds=(seed,),
            listen="127.0.0.1:0",
            peer_listen="127.0.0.1:0",
            http_listen="127.0.0.1:0",
        )
        environment = Environment(
            RealClock(), random.Random(1), TcpTransport(), in_thread, current_phases
        )
        with open_storage(config, environment) as storage:
            node = Node(config, environment, storage)
            async with background() as nursery:
                nursery.start_soon(run, node)
                waits = f"this node waits for a seed: {seed}: connection refused"
                while node.why_not_serving() != waits:  # noqa: ASYNC110  It has no event.
                    await trio.sleep(0.001)
                for path, status, begin in (
                    ("/health/live", 200, "live"),
                    ("/health/ready", 503, f"not ready: {waits}"),
                    ("/health", 503, "starting"),
                    ("/status", 503, "not ready"),
                    ("/metrics", 503, "not ready"),
                    ("/buckets/b/keys/k", 503, ""),
                    ("/buckets/b/counters/k", 503, ""),
                    ("/buckets/b/index/city_bin/Oslo", 503, ""),
                    ("/types/sets/buckets/b/datatypes/k", 503, ""),
                    ("/console/data/buckets", 503, ""),
                ):
                    found = await trio.to_thread.run_sync(_fetch, node.addresses["http"], path)
                    assert found[0] == status, path
                    assert found[1].startswith(begin), path


async def test_the_status_names_the_fields_of_jobs_and_lost_majorities(monkeypatch):
    async with dynamo_py.open_node(data_dir=None, partitions=4, http_listen="127.0.0.1:0") as node:
        status = await node.node.status()
        job, lost = JobFigures("refill", "partition", 3, 0, None), LostMajority("main", 3, [], [])

        async def degraded_status():
            nodes = [replace(status.nodes[0], jobs=[job])]
            return replace(status, nodes=nodes, lost_majorities=[lost])

        monkeypatch.setattr(node.node, "status", degraded_status)
        _, text = await trio.to_thread.run_sync(_fetch, node.addresses["http"], "/status")
    found = json.loads(text)
    assert found["nodes"][0]["jobs"][0]["left"] == found["lost_majorities"][0]["partitions"] == 3
    assert list(found)[-4:] == ["release", "warnings", "lost_majorities", "machines_left"]


async def run(node: Node) -> None:
    async with node.running():
        await trio.sleep_forever()


async def test_a_node_with_a_full_disk_says_so_and_takes_deletes(tmp_path, monkeypatch):
    node = dynamo_py.open_node(data_dir=tmp_path / "n", partitions=4, http_listen="127.0.0.1:0")
    async with node as found:
        context = await found.store.bucket("b").put("k", b"v")
    monkeypatch.setattr(LoggedEngine, "disk_space", lambda engine, more_bytes=0: DiskSpace.DELETES)
    node = dynamo_py.open_node(data_dir=tmp_path / "n", partitions=4, http_listen="127.0.0.1:0")
    async with node as found:
        bucket, address = found.store.bucket("b"), found.addresses["http"]
        with pytest.raises(dynamo_py.DynamoError, match="only deletes are taken"):
            await bucket.put("other", b"v")
        await bucket.delete("k", context=context)
        assert not (await bucket.get("k")).exists
        _, health = await trio.to_thread.run_sync(_fetch, address, "/health")
        assert "disk full: all writes but deletes are refused" in health
        status = json.loads((await trio.to_thread.run_sync(_fetch, address, "/status"))[1])
        assert "n takes only deletes: its disk is full, free some space" in status["waiting_for"]


async def test_a_node_whose_log_was_deleted_is_not_ready(tmp_path):
    node = dynamo_py.open_node(data_dir=tmp_path / "n", partitions=4, http_listen="127.0.0.1:0")
    async with node as found:
        bucket, address = found.store.bucket("b"), found.addresses["http"]
        await bucket.put("k", b"v")
        for file in (tmp_path / "n").glob("*.log.*"):
            file.unlink()
        with pytest.raises(dynamo_py.DynamoError):
            await bucket.put("k", b"v" * 100_000)
        for path in ("/health", "/health/ready"):
            status, text = await trio.to_thread.run_sync(_fetch, address, path)
            assert status == 503
            assert text.startswith("not ready: the disk takes no writes: ")
            assert "is gone: check the disk, and restart the node" in text
        status = json.loads((await trio.to_thread.run_sync(_fetch, address, "/status"))[1])
        assert any("is gone" in warning for warning in status["warnings"])


async def test_an_http_port_in_use_stops_the_start_with_the_reason(tmp_path):
    async with dynamo_py.open_node(
        data_dir=tmp_path / "a", partitions=4, http_listen="127.0.0.1:0"
    ) as node:
        address = node.addresses["http"]
        second = dynamo_py.open_node(data_dir=tmp_path / "b", http_listen=address)
        with pytest.raises(dynamo_py.WrongState) as caught:
            await second.__aenter__()
        assert caught.value.message == (
            f"cannot listen on {address}: address already in use: choose another one with"
            " http_listen"
        )
