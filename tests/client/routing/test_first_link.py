"""A short-lived client shakes hands with one node: the same cases for all three clients."""

from __future__ import annotations

import socket

import pytest

from dynamo_py import sync
from dynamo_py.client.transport import first_link, session
from dynamo_py.errors import Overloaded
from dynamo_py.wire.client.values import Fetched

PLENTY_S = 60.0


@pytest.fixture
def cluster(cluster_elsewhere, monkeypatch):
    monkeypatch.setattr(session, "FIRST_LINK_S", PLENTY_S)
    monkeypatch.setattr(first_link, "WAIT_S_MAX", PLENTY_S)
    cluster_elsewhere.answer_all(lambda message: Fetched(None, 0, ["n1"], False, 1))
    return cluster_elsewhere


@pytest.fixture
def patient(monkeypatch):
    monkeypatch.setattr(session.ClientSession, "head_start_s", PLENTY_S)


def handshakes(cluster) -> list[int]:
    return [node.handshakes for node in cluster.nodes]


async def get(store) -> None:
    assert not (await store.bucket("b").get("key", timeout=PLENTY_S)).exists


def test_one_get_takes_one_handshake(cluster, run, patient):
    run(get, *cluster.addresses)
    assert handshakes(cluster) == [1, 0, 0]


def test_a_silent_first_address_does_not_prevent_connecting(cluster, run):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        run(get, f"127.0.0.1:{silent.getsockname()[1]}", *cluster.addresses)


def test_a_get_that_the_first_node_rejects_goes_to_another(cluster, run, patient):
    cluster.nodes[0].script = lambda message: Overloaded("full")
    run(get, *cluster.addresses)
    assert any(node.asked for node in cluster.nodes[1:])


@pytest.mark.parametrize("cause", ["count", "bulk", "age"])
def test_a_client_that_does_more_or_lives_longer_links_to_all(cluster, patient, monkeypatch, cause):
    if cause == "age":
        monkeypatch.setattr(session, "FIRST_LINK_S", 0)
    with sync.connect(*cluster.addresses, timeout=PLENTY_S) as store:
        bucket = store.bucket("b")
        for _ in range(first_link.REQUESTS_MAX if cause == "count" else 0):
            bucket.get("key")
        assert handshakes(cluster) == [1, 0, 0]
        if cause == "bulk":
            bucket.get_many(["a", "b"])
        else:
            bucket.get("key")
        assert all(handshakes(cluster))
