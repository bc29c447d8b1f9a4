"""Whoever reaches a node's ports, and whatever is sent there: the node refuses it, and goes on."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

import msgspec
import pytest
import trio

import dynamo_py
from dynamo_py.cluster.joining.second_cluster import SecondCluster
from dynamo_py.net.links.handshake import hello_frame
from dynamo_py.node import connections
from dynamo_py.wire.client.buckets import CountKeys
from dynamo_py.wire.client.members import GetLoss
from dynamo_py.wire.client.values import Put, Quorum
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import encode_frame
from dynamo_py.wire.handshake import Identity, hello_from_client, hello_from_peer
from dynamo_py.wire.messages import NUMBERS, Message

GARBAGE = {
    "plain text": b"hello, is anybody there?\r\n",
    "an HTTP request": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "a frame of 4 GB": b"\xff\xff\xff\xff" + bytes(100),
    "random bytes": random.Random(7).randbytes(5000),
    "a request without a handshake": encode_frame(NUMBERS[GetLoss], b"\x90", request_id=1),
}


@pytest.fixture
async def node(tmp_path):
    ports: Any = dict.fromkeys(("listen", "peer_listen"), "127.0.0.1:0")
    async with dynamo_py.open_node(
        data_dir=tmp_path / "n", name="n1", partitions=4, **ports
    ) as found:
        yield found


async def connect(address: str) -> trio.SocketStream:
    host, port = address.split(":")
    return await trio.open_tcp_stream(host, int(port))


async def answer_to(address: str, sent: bytes) -> bytes:
    """What the node sends until it closes the connection."""
    received = b""
    async with await connect(address) as stream:
        # The connection is reset if the node closes it before it has read everything.
        with suppress(trio.BrokenResourceError):
            await stream.send_all(sent)
            while more := await stream.receive_some(4096):
                received += more
    return received


async def test_garbage_is_refused_at_once_and_reads_and_writes_nothing(node):
    await node.store.bucket("b").put("secret", b"value")
    for role in ("client", "peer"):
        for data in GARBAGE.values():
            answer = await answer_to(node.addresses[role], data)
            assert len(answer) <= 1024
            assert b"secret" not in answer
        figures = node.node.metrics()
        assert figures[f"{role}_handshakes_failed_total"] == len(GARBAGE)
        assert figures[f"{role}_connections"] == 0
    assert node.node.metrics()["records"] == 1


async def test_a_connection_that_holds_too_many_bytes_is_closed(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "BUFFER_CHECK_S", 0.01)
    monkeypatch.setattr(connections, "HELD_BYTES_MAX", 1000)
    async with (
        dynamo_py.open_node(
            data_dir=tmp_path, name="n1", partitions=4, listen="127.0.0.1:0"
        ) as node,
        await connect(node.addresses["client"]) as stream,
    ):
        await stream.send_all(hello_frame(hello_from_client(None, "x"), 1.0))
        assert await stream.receive_some(4096)
        await stream.send_all(encode_frame(NUMBERS[Put], bytes(5000))[:2000])
        assert await stream.receive_some(4096) == b""
        assert node.node.metrics()["client_connections_refused_total"] == 1


def request(message: Message) -> bytes:
    number, body = encode_body(message)
    return encode_frame(number, body, request_id=1)


async def test_no_message_of_a_client_or_a_peer_ends_a_node(node, monkeypatch):
    # A peer would otherwise show this single node that its directory was rolled back.
    monkeypatch.setattr(SecondCluster, "_predates_members", lambda self: False)
    client = hello_from_client(None, "x")
    cluster_id = node.node._storage.cluster_id
    peer = hello_from_peer(Identity(b"2" * 16, "n2", "dynamo", cluster_id))
    not_text = b"\xa2\xff\xfe"
    broken = [
        ("client", msgspec.structs.replace(client, proof=b"\x81\xa7address" + not_text), b""),
        ("client", msgspec.structs.replace(client, proof=b"\x81\xa1x" + b"\x91" * 5000), b""),
        ("client", msgspec.structs.replace(client, proof=b""), request(GetLoss([]))),
        ("client", client, request(change(b"\x91\x91" + not_text))),
        ("peer", peer, request(CountKeys(2**64 - 1, b""))),
    ]
    for role, hello, then in broken:
        async with await connect(node.addresses[role]) as stream:
            await stream.send_all(hello_frame(hello, 1.0))
            assert await stream.receive_some(4096)
            if then:
                await stream.send_all(then)
                assert await stream.receive_some(4096)
    await node.store.bucket("b").put("k", b"v")


def change(data: bytes) -> Put:
    """A change of a counter, set or map."""
    return Put(b"b\0k", data, b"", b"1" * 16, 0, Quorum(), 0, data_type="map")
