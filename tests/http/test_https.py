"""A node with users serves HTTP over TLS, to those who show who they are."""

from __future__ import annotations

import socket
import ssl
from base64 import b64encode
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPSConnection

import pytest
import trio
from cryptography import x509

import dynamo_py
from certificates import new_authority, write_node, write_pair
from dynamo_py import sync
from dynamo_py.net.security import node_security
from dynamo_py.net.security.node_keys import REVOKED
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.net.tls import connection
from dynamo_py.net.tls.core import HANDSHAKE
from dynamo_py.server.access import authentication

PASSWORD = "correct horse battery"
KEY = "/buckets/b/keys/k"


def test_a_connection_ends_when_its_certificate_was_revoked(tmp_path, monkeypatch):
    monkeypatch.setattr(node_security, "LOOK_S", 0.05)
    authority = new_authority()
    files = write_node(tmp_path / "files", authority)
    (files / "first-admin").write_text("root\n")
    signed = authority.sign_user("root")
    context = ssl.create_default_context(cafile=files / "ca.crt")
    context.load_cert_chain(write_pair(tmp_path / "root.pem", signed))
    options = {"data_dir": tmp_path / "n", "http_listen": "127.0.0.1:0", "partitions": 4}
    with sync.open_node(security={"directory": str(files)}, **options) as node:
        client = HTTPSConnection(node.addresses["http"], context=context, timeout=20)
        with closing(client):
            client.request("GET", "/ping")
            assert client.getresponse().read() == b"OK"
            revoked = x509.load_pem_x509_certificate(signed.certificate)
            (files / REVOKED).write_bytes(authority.revoke(revoked, None))
            assert client.sock.recv(1) == b""


@pytest.mark.parametrize("path", ["/health", "/health/ready"])
async def test_a_node_whose_certificate_has_expired_is_not_ready(tmp_path, monkeypatch, path):
    files = write_node(tmp_path / "files", new_authority())
    context = ssl.create_default_context(cafile=files / "ca.crt")
    options = {"data_dir": tmp_path / "n", "http_listen": "127.0.0.1:0", "partitions": 4}
    async with dynamo_py.open_node(security={"directory": str(files)}, **options) as node:
        # The client keeps the real time, and so accepts the certificate, as a kubelet would.
        monkeypatch.setattr(node.node.connections.security, "_wall_ms", lambda: 2**50)

        def probe() -> tuple[int, bytes]:
            client = HTTPSConnection(node.addresses["http"], context=context, timeout=20)
            with closing(client):
                client.request("GET", path)
                response = client.getresponse()
                return response.status, response.read()

        status, text = await trio.to_thread.run_sync(probe)
    assert status == 503
    assert b"has expired" in text


def test_a_burst_of_handshakes_gets_no_alert(tmp_path, monkeypatch):
    monkeypatch.setattr(connection, "QUEUE_S", 0.0)  # Any queue is too long for the client port.
    files = write_node(tmp_path / "files", new_authority())
    context = ssl.create_default_context(cafile=files / "ca.crt")
    hellos = [ssl.MemoryBIO() for _ in range(20)]
    for hello in hellos:
        with suppress(ssl.SSLWantReadError):
            context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="n1").do_handshake()
    options = {"data_dir": tmp_path / "n", "http_listen": "127.0.0.1:0", "partitions": 4}
    with (
        sync.open_node(security={"directory": str(files)}, **options) as node,
        ExitStack() as stack,
    ):
        address = split_address(node.addresses["http"])
        clients = [stack.enter_context(socket.create_connection(address, 20)) for _ in hellos]
        for client, hello in zip(clients, hellos, strict=True):
            client.sendall(hello.read())
        assert {client.recv(1)[0] for client in clients} == {HANDSHAKE}


def test_users_have_their_rights_over_https(tmp_path, monkeypatch):
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))
    authority = new_authority()
    files = write_node(tmp_path / "files", authority)
    (files / "first-admin").write_text("root\n")
    root = write_pair(tmp_path / "root.pem", authority.sign_user("root"))
    options = {"listen": "127.0.0.1:0", "http_listen": "127.0.0.1:0", "partitions": 4}
    security = {"directory": str(files)}
    with sync.open_node(data_dir=tmp_path / "n", security=security, **options) as node:
        trusted = str(files / "ca.crt")
        with sync.connect(node.addresses["client"], tls=trusted, credential=f"cert:{root}") as own:
            own.admin.add_user("al", password=PASSWORD)
            own.admin.grant("al", "read", bucket="b")
        address = node.addresses["http"]

        def ask(method, path, *, certificate=None, credential=None):
            context = ssl.create_default_context(cafile=trusted)
            if certificate is not None:
                context.load_cert_chain(certificate)
            client = HTTPSConnection(address, context=context, timeout=20)
            headers = {"Content-Type": "text/plain"}
            if credential is not None:
                headers["Authorization"] = f"Basic {b64encode(credential.encode()).decode()}"
            client.request(method, path, b"v", headers)
            response = client.getresponse()
            response.read()
            client.close()
            return response.status

        assert ask("PUT", KEY, certificate=root) == 204
        assert ask("GET", KEY, credential=f"al:{PASSWORD}") == 200
        assert ask("PUT", KEY, credential=f"al:{PASSWORD}") == 403
        assert ask("GET", KEY, credential="al:wrong") == 401
        assert ask("GET", KEY) == 401
        assert ask("GET", "/health") == 200
        plain = HTTPConnection(address, timeout=20)
        plain.request("GET", KEY)
        assert plain.getresponse().status == 426
        plain.close()
