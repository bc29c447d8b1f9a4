"""A secure node with real sockets closes unauthenticated connections, and keeps serving.

tests/simulation/test_encryption.py checks how soon the node closes them, in simulated time.
"""

from __future__ import annotations

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from certificates import new_authority, write_node, write_pair
from dynamo_py import sync
from dynamo_py.net.links.handshake import hello_frame
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.net.tls.core import TlsSession, connecting_context
from dynamo_py.wire.handshake import hello_from_client

PLENTY_S = 30.0
CONNECTIONS_PER_KIND = 10
TIMEOUTS = (
    "dynamo_py.server.http.protocol.connection.UNAUTHENTICATED_S",
    "dynamo_py.net.links.handshake.HANDSHAKE_S",
    "dynamo_py.net.tls.connection.HANDSHAKE_S",
)
"""The timeouts that end a silent connection. The test shortens them."""
HELLO = hello_frame(hello_from_client(None, "unauthenticated"), 1.0)


def send_until_closed(plain: socket.socket, context: ssl.SSLContext | None, data: bytes) -> None:
    """Send ``data``, over TLS if there is a ``context``. Raises if the connection stays open."""
    with (
        suppress(ConnectionError, ssl.SSLError),
        context.wrap_socket(plain, server_hostname="localhost") if context else plain as stream,
    ):
        stream.sendall(data)
        while stream.recv(65536):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("port", ["client", "peer", "http"])
def test_unauthenticated_connections_are_closed_while_a_user_is_served(port, tmp_path, monkeypatch):
    for name in TIMEOUTS:
        monkeypatch.setattr(name, 2.0)
    authority = new_authority()
    files = write_node(tmp_path / "files", authority)
    (files / "first-admin").write_text("root\n")
    root, known = write_pair(tmp_path / "root", authority.sign_user("root")), str(files / "ca.crt")
    expired = write_pair(tmp_path / "expired", authority.sign_user("root", days=-1))
    foreign = write_pair(tmp_path / "foreign", new_authority("foreign").sign_user("root"))
    session = TlsSession(connecting_context(known), remote="", host="localhost")
    session.advance()
    client_hello = session.outgoing()
    kinds = [
        (None, b""),
        (None, b"hello?\r\n\r\n"),
        (None, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"),
        (None, HELLO),
        (None, client_hello[:100]),
        # A replayed handshake, and then a record of application data that no new session accepts.
        (None, client_hello + b"\x17\x03\x03\x00\x40" + bytes(64)),
        (connecting_context(known), HELLO),
        (connecting_context(known, str(expired)), HELLO),
        (connecting_context(known, str(foreign)), HELLO),
    ] * CONNECTIONS_PER_KIND
    ports = dict.fromkeys(("listen", "peer_listen", "http_listen"), "127.0.0.1:0")
    security = {"directory": str(files)}
    with (
        sync.open_node(data_dir=tmp_path / "n", partitions=4, security=security, **ports) as node,
        ExitStack() as stack,
        ThreadPoolExecutor(len(kinds)) as threads,
    ):
        address = split_address(node.addresses[port])
        sockets = [stack.enter_context(socket.create_connection(address, PLENTY_S)) for _ in kinds]
        closings = threads.map(send_until_closed, sockets, *zip(*kinds, strict=True))
        access = {"tls": known, "credential": f"cert:{root}", "timeout": PLENTY_S}
        with sync.connect(node.addresses["client"], **access) as store:
            store.bucket("b").put("k", b"v")
            list(closings)
            assert store.bucket("b").get("k").one() == b"v"
