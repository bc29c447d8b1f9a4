"""The parts of a bucket cover each key once, in any process, and never hide missing keys."""

from __future__ import annotations

import asyncio
import pickle
import ssl
import subprocess
import sys
from dataclasses import dataclass

import pytest
import trio

import dynamo_py
from dynamo_py import InvalidRequest, NodeUnavailable, UnreadableValue, WrongState, aio, sync
from dynamo_py.client.arguments import access_of
from dynamo_py.client.routing.distances import Distances
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import ScanPage
from ports import address_for_restarts


@dataclass
class User:
    age: int


class Digits:
    def encode(self, value):
        return b"%d" % value

    def decode(self, data):
        return int(data)


@pytest.fixture
def store(address):
    with sync.connect(address, codec="json") as store:
        yield store


def read(parts):
    copies = pickle.loads(pickle.dumps(parts))
    return sorted((each.key, each.one()) for part in copies for each in part)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3, 4, 50])
def test_each_key_is_in_exactly_one_part(store, name, count):
    bucket, values = store.bucket(name), {f"k{n}": n for n in range(900)}
    bucket.overwrite_many({**values, "deleted": 0})
    bucket.delete("deleted")
    parts = bucket.parts(count)
    assert len(parts) == count
    assert read(parts) == sorted(values.items())
    assert [each.key for each in parts[0]] == [each.key for each in parts[0]]


@pytest.mark.parametrize("kind", ["", "sorted/", "strong/"])
def test_a_prefix_selects_keys_in_each_kind_of_bucket(store, kind):
    bucket = store.bucket(f"{kind}prefixes")
    bucket.overwrite_many({"ann/1": 1, "ann/2": 2, "bob/1": 3})
    assert read(bucket.parts(3, "ann/")) == [("ann/1", 1), ("ann/2", 2)]


@pytest.mark.slow
def test_another_process_reads_a_part_after_the_store_is_closed(store, name):
    store.bucket(name).put("k", [1])
    pickled = pickle.dumps(store.bucket(name).parts(1)[0])
    store.close()
    program = "import pickle, sys; print([each.one() for each in pickle.load(sys.stdin.buffer)])"
    assert subprocess.check_output([sys.executable, "-c", program], input=pickled) == b"[[1]]\n"


@pytest.mark.parametrize("client", [dynamo_py, aio])
def test_the_parts_of_async_clients_support_both_kinds_of_loop(address, name, client):
    async def main():
        async with client.connect(address) as store:
            await store.bucket(name).put("k", b"v")
            parts = store.bucket(name).parts(2)
            assert [each.one() for part in parts async for each in part] == [b"v"]
            return parts

    assert read(asyncio.run(main()) if client is aio else trio.run(main)) == [("k", b"v")]


@pytest.mark.parametrize(
    ("options", "siblings", "expected"),
    [
        ({"model": User}, [User(3)], User(3)),
        ({"codec": Digits(), "resolver": max}, [7, 2], 7),
        ({"codec": "cbor", "resolver": "last_write_wins"}, [b"a", b"b"], b"b"),
    ],
)
def test_a_part_decodes_and_resolves_like_its_bucket(store, name, options, siblings, expected):
    bucket = store.bucket(name, **options)
    for value in siblings:
        bucket.put("k", value)
    assert read(bucket.parts(2)) == [("k", expected)]


def test_an_iteration_continues_after_an_unreadable_value(store):
    store.bucket("sorted/unreadable").overwrite_many({"g/1": "text", "g/2": {"age": 1}})
    results = iter(store.bucket("sorted/unreadable", model=User).parts(1)[0])
    with pytest.raises(UnreadableValue, match="g/1"):
        next(results)
    assert [each.one() for each in results] == [User(1)]


@pytest.mark.parametrize("count", [0, -1, 2.0, "2", True, None])
def test_the_number_of_parts_is_a_positive_integer(store, count):
    with pytest.raises(InvalidRequest, match="number of parts"):
        store.bucket("b").parts(count)


def test_a_part_rejects_another_cluster_at_the_same_address(tmp_path):
    address = address_for_restarts()
    with (
        sync.open_node(tmp_path / "a", partitions=4, listen=address),
        sync.connect(address) as store,
    ):
        parts = store.bucket("b").parts(1)
    with (
        sync.open_node(tmp_path / "b", partitions=4, listen=address),
        pytest.raises(NodeUnavailable, match="cluster"),
    ):
        read(parts)


def test_the_store_of_the_pytest_fixture_has_parts(dynamo_store):
    dynamo_store.bucket("b").put("k", b"v")
    assert read(dynamo_store.bucket("b").parts(2)) == [("k", b"v")]


def test_the_parts_of_an_embedded_store_work_only_in_its_process():
    with sync.open_node(None) as node:
        node.store.bucket("b").put("k", b"v")
        parts = node.store.bucket("b").parts(2)
        assert [each.one() for part in parts for each in part] == [b"v"]
        with pytest.raises(WrongState, match="listen="):
            pickle.dumps(parts)


async def check_local_parts(store):
    await store.bucket("b").put("k", b"v")
    parts = store.bucket("b").parts(2)
    assert [each.one() for part in parts async for each in part] == [b"v"]
    with pytest.raises(WrongState, match="async for"):
        list(parts[0])


@pytest.mark.parametrize("client", [dynamo_py, aio])
def test_the_parts_of_an_async_embedded_store_use_its_event_loop(client):
    async def main():
        async with client.open_node(None) as node:
            await check_local_parts(node.store)

    asyncio.run(main()) if client is aio else trio.run(main)


def test_a_simulated_cluster_has_parts():
    async def main(sim):
        await check_local_parts(sim.store)

    Simulation(nodes=3, seed=1).run(main)


def test_a_credential_file_is_passed_on_as_its_absolute_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "login").touch(0o600)
    (tmp_path / "login").write_text("ann:secret")
    options = access_of("file:login", None).as_options()
    assert options == {"credential": f"file:{tmp_path}/login", "tls": True}


def test_an_ssl_context_cannot_be_passed_on():
    with pytest.raises(InvalidRequest, match="path of the CA file"):
        access_of(None, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)).as_options()


def test_a_degraded_page_is_an_error(cluster_elsewhere):
    cluster_elsewhere.answer_all(lambda scan: ScanPage([], None, degraded=True))
    with sync.connect(*cluster_elsewhere.addresses) as store:
        parts = store.bucket("b").parts(1, timeout=0)
    with pytest.raises(WrongState, match="keys could be missing"):
        read(parts)


@pytest.mark.parametrize("number", range(3))
def test_pages_come_from_the_nearest_node_at_low_priority(cluster_elsewhere, monkeypatch, number):
    near, end = cluster_elsewhere.nodes[number], Distances.end

    def end_after_distance(self, name, began, now, **options):
        end(self, name, began, began + (0.001 if name == near.address else 0.05), **options)

    monkeypatch.setattr(Distances, "end", end_after_distance)
    cluster_elsewhere.answer_all(lambda scan: ScanPage([], None))
    with sync.connect(*cluster_elsewhere.addresses) as store:
        assert read(store.bucket("b").parts(1)) == []
    assert near.asked == cluster_elsewhere.asked
    assert {scan.patient for scan in near.asked} == {True}
