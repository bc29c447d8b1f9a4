"""A bug that a request meets ends that request, and not the node."""

from __future__ import annotations

import logging
from typing import Any

import pytest
import trio

import dynamo_py
from dynamo_py.cluster.joining.second_cluster import SecondCluster
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.net.links.handshake import hello_frame
from dynamo_py.requests.coordinator.get import GetGroup
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import encode_frame
from dynamo_py.wire.handshake import Identity, hello_from_peer
from dynamo_py.wire.peer.membership import GetNodeFacts, TableEntry


class Bug(Exception):
    """What nobody foresaw."""


def fail(*_: Any, **__: Any) -> Any:
    raise Bug


@pytest.fixture
async def embedded(tmp_path):
    async with dynamo_py.open_node(
        data_dir=tmp_path / "n", name="n1", partitions=4, peer_listen="127.0.0.1:0"
    ) as found:
        yield found


async def test_a_get_and_a_put_that_meet_a_bug_end_at_once_and_leave_nothing_behind(
    embedded, monkeypatch, caplog
):
    node, bucket = embedded.node, embedded.store.bucket("b")
    await bucket.put("k", b"1")
    boot = node.replica.boot

    async def scan() -> None:
        async for _ in bucket.scan():
            pass

    places = [
        (GetGroup, "outcomes", lambda: bucket.get("k")),
        (GetGroup, "start", lambda: bucket.get("k")),
        (node.coordinators.main, "carry_out", scan),
        (node.replica, "write", lambda: bucket.put("k", b"2")),
    ]
    for owner, name, request in places:
        with monkeypatch.context() as broken:
            broken.setattr(owner, name, fail)
            with pytest.raises(NodeUnavailable, match="unexpected error"):
                await request()
        assert (await bucket.get("k")).one() == b"1"
    figures = node.metrics()
    assert figures["unexpected_errors_total"] == len(places)
    assert figures["requests_in_flight"] == 0
    assert not node.background.context.peers.in_flight._open
    assert node.replica.boot != boot, "as after a failed commit"
    node._check()
    logged = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert len(logged) == len(places)
    assert all(record.exc_info[0] is Bug for record in logged)


async def test_a_message_of_another_node_that_meets_a_bug_ends_its_connection(
    embedded, monkeypatch
):
    node = embedded.node
    # A peer would otherwise show this single node that its directory was rolled back.
    monkeypatch.setattr(SecondCluster, "_predates_members", lambda self: False)
    monkeypatch.setattr(node.background, "blocked_transfers", fail)
    host, port = node.addresses["peer"].split(":")
    hello = hello_from_peer(Identity(b"2" * 16, "n2", "dynamo", node._storage.cluster_id))
    async with await trio.open_tcp_stream(host, int(port)) as stream:
        await stream.send_all(hello_frame(hello, 1.0))
        assert await stream.receive_some(4096)
        number, body = encode_body(GetNodeFacts())
        await stream.send_all(encode_frame(number, body, request_id=1))
        assert await stream.receive_some(4096) == b""
    assert node.unexpected_errors.metrics() == {"unexpected_errors_total": 1}
    await embedded.store.bucket("b").put("k", b"v")


async def test_a_background_read_that_meets_a_bug_is_refused_and_the_node_goes_on(embedded):
    node = embedded.node
    reply = AwaitedReply()
    node.background.leaf_reader.answer_later(fail, reply)
    with pytest.raises(NodeUnavailable, match="unexpected error"):
        await reply.wait()
    assert node.unexpected_errors.metrics() == {"unexpected_errors_total": 1}
    await embedded.store.bucket("b").put("k", b"v")


async def test_a_bug_amid_a_new_placement_ends_the_node(embedded):
    node = embedded.node
    node.membership.on_placement.subscribe(fail)
    with pytest.raises(Bug) as caught:
        node.membership.state.merge_entries([TableEntry(0, 0, 99, node.view.me)])
    with pytest.raises(Bug):
        node.unexpected_errors.note(caught.value)
