"""Listeners: garbage on one connection does not affect others, and all are closed at the end."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from builders import build_links, build_listener
from dynamo_py.net.links import link as link_module
from dynamo_py.net.links import listener as listener_module
from dynamo_py.net.links.handshake import FirstMessage
from dynamo_py.net.links.link import NoTimestamps, one_by_one
from dynamo_py.net.links.listener import Listener
from dynamo_py.net.tcp.real_environment import TcpTransport
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.runtime.environment import Connection
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.frames import REPLY, FrameDecoder, encode_frame
from dynamo_py.wire.handshake import CLIENT, HANDSHAKE_S, hello_from_client
from dynamo_py.wire.messages import Done, Failure, Message, Welcome
from dynamo_py.wire.peer.membership import GetTable

HELLO = hello_from_client("dynamo", "shop")


def frame_of(message: Message, *, flags: int = 0, request_id: int = 0) -> bytes:
    number, body = encode_body(message)
    return encode_frame(number, body, flags=flags, request_id=request_id)


def garbage() -> list[bytes]:
    """What a node may receive from anything that is no client."""
    generator = random.Random(7)
    return [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"\xff" * 100,
        bytes(100),
        generator.randbytes(5000),
        frame_of(GetTable(), request_id=1),
        frame_of(HELLO) + frame_of(GetTable(), request_id=1),
        frame_of(HELLO)[:20],
        b"",
    ]


@asynccontextmanager
async def listening(listener: Listener):
    """The listener, running while the body runs."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listener.run)
        yield
        nursery.cancel_scope.cancel()


async def new_listener(transport, identity, address: str) -> Listener:
    """A listener that answers every request with `Done`."""
    return build_listener(
        await transport.listen(address),
        role=CLIENT,
        identity=lambda: identity,
        monotonic=trio.current_time,
        timestamps=NoTimestamps(),
        handle=one_by_one(lambda link, frame: link.reply(frame, Done())),
    )


@asynccontextmanager
async def client_of(environment):
    """The links of a client, running while the body runs."""
    links = build_links(
        environment,
        hello=lambda address: HELLO,
        timestamps=NoTimestamps(),
        handle=lambda link, frames: None,
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(links.run)
        yield links
        links._check()
        nursery.cancel_scope.cancel()


async def received(connection) -> bytes:
    """All that arrives until the other side closes the connection."""
    data = b""
    try:
        while more := await connection.receive_some(65536):
            data += more
    except ConnectionError:
        pass  # A reset, since it was closed before it had read all our bytes.
    return data


async def test_a_request_is_answered(network, environment, identity):
    listener = await new_listener(network, identity, "n1:1")
    async with listening(listener), client_of(environment) as links:
        await links.wait_connected("n1:1")
        assert await links.ask("n1:1", GetTable(), wait_s=5) == Done()
        assert network.listening["n1:1"].accepted[0].tolerates_stalls, "a client may be busy"
    assert network.listening == {}


async def test_garbage_closes_its_own_connection_alone(network, environment, identity):
    listener = await new_listener(network, identity, "n1:1")
    async with listening(listener), client_of(environment) as links:
        await links.wait_connected("n1:1")
        for data in garbage():
            connection = await network.connect("n1:1")
            if data:
                await connection.send_all(data)
            await trio.testing.wait_all_tasks_blocked()
            assert len(b"".join(network.listening["n1:1"].accepted[-1].sends)) <= 1024
            assert await links.ask("n1:1", GetTable(), wait_s=5) == Done()
        # The last two have sent less than a frame, and still have time.
        closed = [connection.is_closed for connection in network.listening["n1:1"].accepted]
        assert closed == [False, *[True] * 6, False, False]


async def test_garbage_closes_its_own_connection_alone_over_tcp(identity):
    transport = TcpTransport()
    listener = await new_listener(transport, identity, "127.0.0.1:0")
    async with listening(listener):
        good = await transport.connect(listener._listening.address)
        await good.send_all(frame_of(HELLO))
        assert await good.receive_some(4096)
        for data in garbage()[:6]:
            connection = await transport.connect(listener._listening.address)
            await connection.send_all(data)
            assert len(await received(connection)) <= 1024
            await connection.aclose()
        await good.send_all(frame_of(GetTable(), request_id=5))
        assert await good.receive_some(4096) == frame_of(Done(), flags=REPLY, request_id=5)
        await good.aclose()


async def test_a_connection_without_a_handshake_is_closed(network, identity, autojump_clock):
    listener = await new_listener(network, identity, "n1:1")
    async with listening(listener):
        connection = await network.connect("n1:1")
        began = trio.current_time()
        assert await received(connection) == b""
        assert trio.current_time() - began == pytest.approx(HANDSHAKE_S)


async def test_an_accepted_connection_may_be_silent(network, environment, identity, autojump_clock):
    listener = await new_listener(network, identity, "n1:1")
    async with listening(listener), client_of(environment) as links:
        await links.wait_connected("n1:1")
        await trio.sleep(3600)
        assert await links.ask("n1:1", GetTable(), wait_s=5) == Done()


async def connected(network) -> tuple[Connection, Message]:
    """A new connection to n1, and the answer to its handshake."""
    connection = await network.connect("n1:1")
    await connection.send_all(frame_of(HELLO))
    return connection, answer_in(await connection.receive_some(4096))


def answer_in(data: bytes) -> Message:
    (frame,) = FrameDecoder(frame_bytes_max=1024).feed(data)
    return decode_body(frame.number, frame.body)


async def test_a_client_above_the_bound_is_told_which_bound_it_is(network, identity):
    listener = await new_listener(network, identity, "n1:1")
    listener.connections_max = 2
    async with listening(listener):
        kept = [await connected(network) for _ in range(2)]
        third, answer = await connected(network)
        assert isinstance(answer, Failure)
        assert (answer.kind, answer.message) == (
            "Overloaded",
            f"node {identity.name} serves 2 connections at this port, the most that it may"
            " (server.client_connections_max): ask another node",
        )
        assert await received(third) == b""
        kept[0][0].cut()
        await trio.testing.wait_all_tasks_blocked()
        assert isinstance((await connected(network))[1], Welcome)
        figures = listener.metrics()
        assert (figures["client_connections"], figures["client_connections_refused_total"]) == (
            2,
            1,
        )


async def test_a_refused_handshake_counts_as_a_refused_connection(network, identity, monkeypatch):
    async def refuse(*arguments, **options):
        raise HandshakeRefused("too many")

    monkeypatch.setattr(listener_module, "answer_handshake", refuse)
    listener = await new_listener(network, identity, "n1:1")
    async with listening(listener):
        assert await received(await network.connect("n1:1")) == b""
        figures = listener.metrics()
    assert figures["client_connections_refused_total"] == listener.shed_handshakes == 1
    assert len(listener.shed_from) == 1
    assert figures["client_handshakes_failed_total"] == 0


async def test_silent_connections_do_not_keep_clients_out(network, identity, monkeypatch):
    monkeypatch.setattr(listener_module, "HANDSHAKES_MAX", 2)
    listener = await new_listener(network, identity, "n1:1")
    async with listening(listener):
        for _ in range(4):
            await network.connect("n1:1")
        await trio.testing.wait_all_tasks_blocked()
        accepted = network.listening["n1:1"].accepted
        assert [each.is_closed for each in accepted] == [True, True, False, False]
        assert isinstance((await connected(network))[1], Welcome)
        assert listener.metrics()["client_connections_refused_total"] == 3


async def test_of_connections_that_hold_too_much_the_largest_are_closed(network, identity):
    listener = await new_listener(network, identity, "n1:1")
    async with listening(listener):
        clients = [(await connected(network))[0] for _ in range(3)]
        for client, count in zip(clients, (100, 300, 200), strict=True):
            await client.send_all(encode_frame(10, bytes(1000))[:count])
        await trio.testing.wait_all_tasks_blocked()
        assert listener.metrics()["client_connection_bytes"] == 600
        listener.limit_buffered_bytes(300)
        await trio.testing.wait_all_tasks_blocked()
        assert [each.is_closed for each in network.listening["n1:1"].accepted] == [
            False,
            True,
            False,
        ]
        assert listener.metrics()["client_connection_bytes"] == 300


async def test_a_client_that_does_not_read_its_replies_counts_as_refused(
    network, identity, monkeypatch
):
    monkeypatch.setattr(link_module, "OUTBOUND_BYTES_MAX", -1)
    listener = await new_listener(network, identity, "n1:1")
    async with listening(listener):
        client, _ = await connected(network)
        await client.send_all(frame_of(GetTable(), request_id=1))
        await trio.testing.wait_all_tasks_blocked()
        assert listener.metrics()["client_connections_refused_total"] == 1


async def test_each_handshake_is_answered_with_the_identity_of_that_moment(network, identity):
    """A node learns the id of its cluster while it listens."""
    clusters = [b"1" * 16, b"2" * 16]
    listener = await new_listener(network, identity, "n1:1")
    identities = [replace(identity, cluster_id=cluster) for cluster in clusters]
    listener._identity = lambda: identities[0]
    async with listening(listener):
        for cluster in clusters:
            connection = await network.connect("n1:1")
            await connection.send_all(frame_of(HELLO))
            assert cluster in await connection.receive_some(4096)
            identities.append(identities.pop(0))


async def test_every_connection_is_closed_when_the_listener_stops(network, identity):
    listener = await new_listener(network, identity, "n1:1")
    async with listening(listener):
        silent = await network.connect("n1:1")
        accepted = await network.connect("n1:1")
        await accepted.send_all(frame_of(HELLO))
        await accepted.receive_some(4096)
    assert silent.is_closed or await silent.receive_some(1) == b""
    assert await received(accepted) == b""
    assert network.listening == {}


async def test_a_fault_in_what_looks_at_a_new_connection_ends_that_alone(identity, monkeypatch):
    def fail(first, data):
        if data.startswith(b"odd"):
            raise KeyError("odd")
        return feed(first, data)

    feed, unexpected = FirstMessage.feed, []
    monkeypatch.setattr(FirstMessage, "feed", fail)
    transport = TcpTransport()
    listener = await new_listener(transport, identity, "127.0.0.1:0")
    listener._on_unexpected = unexpected.append
    async with listening(listener):
        for data, answer in ((b"odd", b""), (frame_of(HELLO), b"dynamo")):
            connection = await transport.connect(listener._listening.address)
            await connection.send_all(data)
            if not answer:
                assert await received(connection) == b""
            else:
                assert answer in await connection.receive_some(4096)
            await connection.aclose()
    assert [type(error) for error in unexpected] == [KeyError]
