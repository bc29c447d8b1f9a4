"""TLS over the simulated network."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime

import msgspec
import pytest
import trio

from certificates import new_authority, write_pair
from dynamo_py.client.arguments import OPEN
from dynamo_py.config import SecurityConfig
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.handshake import Handshake, shake_hands
from dynamo_py.net.security.authority import Authority
from dynamo_py.net.tls.connection import TlsTransport
from dynamo_py.net.tls.core import TlsSession, connecting_context
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.encryption import NODE_NAME, admins_access, directory
from dynamo_py.testing.simulation import CLIENT_PORT, PEER_PORT
from dynamo_py.wire.handshake import hello_from_client, hello_from_peer

NODES = (1, 2, 3)


@pytest.mark.slow
def test_a_running_cluster_is_encrypted_node_by_node_without_a_failed_request():
    done = {"plain": 0, "encrypted": 0}

    async def use(store, name: str) -> None:
        bucket = store.bucket(name, codec="json")
        while True:
            done[name] += 1
            await bucket.update("count", lambda count: (count or 0) + 1)
            assert (await bucket.get("count")).one() == done[name]
            await trio.sleep(0.01)

    async def main(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(use, sim.store, "plain")
            for k in NODES:
                sim.crash(k)
                security = SecurityConfig(directory=str(directory()), mode="optional")
                sim.host(k).config = msgspec.structs.replace(sim.host(k).config, security=security)
                sim.restart(k)
                await sim.wait_converged()
            nursery.cancel_scope.cancel()
        sim.access = admins_access()
        async with sim.client("encrypted") as store, trio.open_nursery() as nursery:
            nursery.start_soon(use, store, "encrypted")
            for k in NODES:
                await store.admin.set_config(f"n{k}", {"security.mode": "required"})
                await trio.sleep(1)
            assert sim.is_converged()
            nursery.cancel_scope.cancel()
        for node in sim.nodes.values():
            links = [each.link for each in node.links._destinations.values()]
            assert all(link is not None and link.connection.is_encrypted for link in links)
        with pytest.raises(NodeUnavailable):
            await sim.store.bucket("plain").get("count", timeout=1)
        sim.access = OPEN
        with pytest.raises(NodeUnavailable, match="takes encrypted connections alone"):
            async with sim.client("late"):
                pytest.fail("connected")

    Simulation(seed=1, nodes=len(NODES)).run(main)
    assert min(done.values()) > 10 * len(NODES)


LETS_IN = {CLIENT_PORT: "a user's", PEER_PORT: "a node's"}
"""Which certificate is right at each port."""


def sessions(tmp_path) -> dict[str, Callable[[], TlsSession]]:
    """Makes a client's side of TLS, for each kind of certificate that it may show."""
    files = directory()
    authority = Authority.load(
        (files / "ca.crt").read_bytes(), (files / "ca.key").read_bytes(), datetime.now(UTC)
    )
    shown = {
        "an unknown authority": new_authority().sign_node("n1", ["n1"]),
        "a web server's": authority.sign_node("www", ["www.example.com"]),
        "expired": authority.sign_node("n1", ["n1"], days=-1),
        "a user's": authority.sign_user("admin"),
        "a node's": authority.sign_node("n1", ["n1", NODE_NAME]),
    }
    contexts = {
        name: connecting_context(str(files / "ca.crt"), str(write_pair(tmp_path / name, signed)))
        for name, signed in shown.items()
    }
    contexts["none"] = connecting_context(str(files / "ca.crt"))
    return {
        name: (lambda context=context: TlsSession(context, remote="n1:1", host="n1"))
        for name, context in contexts.items()
    }


@pytest.mark.slow
def test_two_hundred_unauthenticated_connections_learn_nothing_and_are_closed_soon(tmp_path):
    certificates = sessions(tmp_path)
    begun = certificates["none"]()
    begun.advance()
    half_a_handshake = begun.outgoing()[:100]

    async def main(sim: Simulation) -> None:
        await sim.store.bucket("b").put("k", b"secret")
        transport = sim.network.transport("elsewhere")
        hellos = {
            CLIENT_PORT: hello_from_client(None, "unauthenticated"),
            PEER_PORT: hello_from_peer(sim.nodes[2].connections.handshakes.identity()),
        }

        async def send(port: int, sent: bytes, limit_s: float) -> None:
            """Send, and wait until the node closes the connection."""
            with trio.fail_after(limit_s):
                connection = await transport.connect(f"n1:{port}")
                await connection.send_all(sent)
                with suppress(NodeUnavailable):
                    while received := await connection.receive_some(65536):
                        assert b"secret" not in received

        async def shake_hands_at(port: int, connect) -> None:
            connection = await connect(f"n1:{port}")
            hello = Handshake(
                hellos[port],
                remote="n1",
                monotonic=trio.current_time,
                on_welcome=lambda welcome: None,
            )
            await shake_hands(connection, hello)

        async def be_refused(port: int, connect) -> None:
            with trio.fail_after(1), pytest.raises(DynamoError):
                await shake_hands_at(port, connect)

        async with trio.open_nursery() as nursery:
            for port in (CLIENT_PORT, PEER_PORT) * 12:
                nursery.start_soon(send, port, b"hello, is anybody there?", 1)
                nursery.start_soon(send, port, b"GET / HTTP/1.1\r\n\r\n", 1)
                nursery.start_soon(send, port, b"", 10.1)
                nursery.start_soon(send, port, half_a_handshake, 10.1)
                nursery.start_soon(be_refused, port, transport.connect)
                for name, session in certificates.items():
                    if name != LETS_IN[port]:
                        connect = TlsTransport(transport, lambda _, new=session: new()).connect
                        nursery.start_soon(be_refused, port, connect)
            found = await sim.store.bucket("b").get("k", timeout=1)
            assert found.one() == b"secret"
        for port, name in LETS_IN.items():
            connect = TlsTransport(transport, lambda _, new=certificates[name]: new()).connect
            await shake_hands_at(port, connect)

    Simulation(seed=1, nodes=3, is_encrypted=True).run(main)
