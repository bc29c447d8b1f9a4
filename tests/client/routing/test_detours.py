"""In a large cluster, each of the three clients connects only to the nodes that it uses."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo_py import sync
from dynamo_py.client.backends import blocking_links, on_threads
from dynamo_py.client.routing.router import FAVOURITES, Router
from dynamo_py.net.links import on_demand
from dynamo_py.wire.client.values import Fetched

pytestmark = pytest.mark.parametrize("cluster_elsewhere", [30], indirect=True)

KEYS = [f"key {number}" for number in range(100)]


@pytest.fixture
def cluster(cluster_elsewhere, monkeypatch):
    monkeypatch.setattr(on_demand, "CLIENT_DIAL_S", 60)  # For a slow machine.
    cluster_elsewhere.ring = replace(cluster_elsewhere.ring, owners=[k % 30 for k in range(64)])
    cluster_elsewhere.answer_all(lambda message: Fetched(None, 0, ["n1"], False, 1))
    return cluster_elsewhere


def handshakes(cluster) -> int:
    return sum(node.handshakes for node in cluster.nodes)


def test_one_get_opens_one_link_to_a_primary(cluster, run):
    async def main(store):
        await store.bucket("b").get("key", timeout=60)

    run(main, cluster.addresses[0])
    assert handshakes(cluster) <= 3
    router = Router(())
    router.learn(cluster.ring)
    (asked,) = (node for node in cluster.nodes if node.asked)
    partition = router.routing.partition_of(asked.asked[0].key)
    assert asked.address in router.routing.primaries_up(partition)


def test_a_client_with_few_descriptors_keeps_its_links(cluster, run, monkeypatch):
    monkeypatch.setattr(on_demand, "files_max", lambda: 8)

    async def main(store):
        await store.bucket("b").get_many(KEYS, timeout=60)
        for key in KEYS:
            await store.bucket("b").get(key, timeout=60)

    run(main, cluster.addresses[0])
    assert handshakes(cluster) <= 8


def test_a_call_opens_one_link_if_other_threads_have_borrowed_all_links(cluster, monkeypatch):
    monkeypatch.setattr(on_demand, "files_max", lambda: 8)
    with sync.connect(cluster.addresses[0]) as store:
        pool = store._runner.run.__self__._pool
        borrowed = {address: pool._take(address, 60, {}) for address in cluster.addresses[:4]}
        store.bucket("b").get_many(KEYS, timeout=60)
        for address, link in borrowed.items():
            pool.give_back(address, link)
    assert handshakes(cluster) == len(borrowed) + 1


def test_a_forked_client_does_not_count_the_links_of_its_parent(cluster, monkeypatch):
    with sync.connect(cluster.addresses[0]) as store:
        requests = store._calls._requests
        monkeypatch.setattr(on_threads, "process_id", lambda: -1)
        requests.runtime._restart_after_fork()
        assert not requests.runtime._pool.connected()


def test_the_given_address_is_used_early_if_no_other_is_reachable(cluster, run):
    given, *others = cluster.nodes
    cluster.ring = replace(cluster.ring, owners=[1 + k % 29 for k in range(64)])
    for node in others:
        node.is_refusing = True

    async def main(store):
        await store.bucket("b").get("key", timeout=60)

    run(main, given.address)
    assert handshakes(cluster) <= 5  # A new fetch of the ring dials too.


def test_requests_without_a_key_go_to_few_nodes_but_can_fall_back_to_all(cluster):
    router = Router(())
    router.learn(cluster.ring)
    orders = [router.order(None, 0) for _ in range(30)]
    assert len({order[0] for order in orders}) == FAVOURITES
    assert set().union(*orders) == set(cluster.addresses)


def test_a_synchronous_client_closes_its_links_without_another_call(cluster, monkeypatch):
    monkeypatch.setattr(blocking_links, "IDLE_CHECK_S", 0.01)
    with sync.connect(cluster.addresses[0]) as store:
        for key in KEYS:
            store.bucket("b").get(key, timeout=60)
        pool = store._runner.run.__self__._pool
        with monkeypatch.context() as patched:
            patched.setattr(blocking_links, "IDLE_S_MAX", 0)
            pool._idle_closer.join()
        assert not pool.connected()
        assert not store.bucket("b").get("key", timeout=60).exists
