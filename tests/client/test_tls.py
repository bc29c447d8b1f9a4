"""TLS and certificates in all three clients, with a real node."""

from __future__ import annotations

import os
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from certificates import new_authority, write_node, write_pair
from dynamo_py import sync
from dynamo_py.client.tls import ClientTls
from dynamo_py.errors import InvalidRequest, NodeUnavailable
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.net.tls.connection import HandshakeTurns

PLENTY_S = 60.0


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """A directory with a node's files, and a user's in alice.pem."""
    authority, directory = new_authority(), tmp_path_factory.mktemp("files")
    write_pair(directory / "alice.pem", authority.sign_user("alice"))
    (directory / "first-admin").write_text("alice\n")
    return write_node(directory, authority)


@pytest.fixture(scope="module")
def secure(files, tmp_path_factory):
    options = {"partitions": 4, "listen": "127.0.0.1:0", "security": {"directory": str(files)}}
    with sync.open_node(data_dir=tmp_path_factory.mktemp("n") / "data", **options) as node:
        yield node.addresses["client"]


async def nothing(store) -> None:
    """For those who only connect."""


@pytest.mark.slow
def test_small_and_large_values_pass_whichever_way_the_authority_is_named(run, secure, files, name):
    large = os.urandom(5_000_000)

    async def main(store) -> None:
        bucket = store.bucket(name)
        for value in (b"apples", large):
            await bucket.overwrite("alice", value, timeout=PLENTY_S)
            assert (await bucket.get("alice", timeout=PLENTY_S)).one() == value

    authorities, credential = str(files / "ca.crt"), f"cert:{files / 'alice.pem'}"
    run(main, secure, tls=authorities, credential=credential)
    run(main, secure, tls=ssl.create_default_context(cafile=authorities), credential=credential)


def test_threads_share_an_encrypted_connection(secure, files, name):
    def work(thread: int) -> None:
        for size_bytes in (1, 10_000, 100, 16_000):
            key, value = f"{thread}/{size_bytes}", bytes([thread]) * size_bytes
            bucket.put(key, value, timeout=PLENTY_S)
            assert bucket.get(key, timeout=PLENTY_S).one() == value

    options = {"tls": str(files / "ca.crt"), "credential": f"cert:{files / 'alice.pem'}"}
    with sync.connect(secure, **options) as store, ThreadPoolExecutor(8) as threads:
        bucket = store.bucket(name)
        list(threads.map(work, range(8)))


def test_a_client_learns_why_it_does_not_get_in(run, secure, files, address):
    for to, options, words in (
        (secure, {}, "takes encrypted connections alone: a client needs tls"),
        (secure, {"tls": True}, "from an authority that is unknown here"),
        (address, {"tls": str(files / "ca.crt")}, "does not speak TLS"),
    ):
        with pytest.raises(NodeUnavailable, match=words):
            run(nothing, to, **options)


def test_a_client_tries_again_where_too_many_handshakes_come_at_once(
    run, secure, files, monkeypatch
):
    refused = []

    def refuse_two(turns, host="") -> None:
        if len(refused) < 2:
            refused.append(turns)
            raise HandshakeRefused("this is one of too many")

    monkeypatch.setattr(HandshakeTurns, "refuse_if_many", refuse_two)
    run(nothing, secure, tls=str(files / "ca.crt"), credential=f"cert:{files / 'alice.pem'}")
    assert len(refused) == 2


def test_a_key_that_others_may_read_is_refused(run, secure, files, tmp_path):
    loose = tmp_path / "loose.pem"
    loose.write_bytes((files / "alice.pem").read_bytes())
    loose.chmod(0o644)
    with pytest.raises(InvalidRequest, match=r"others may read .*: chmod 600"):
        run(nothing, secure, credential=f"cert:{loose}")


def test_a_credential_without_a_certificate_is_refused_with_what_it_needs(tmp_path):
    (tmp_path / "key.pem").write_bytes(new_authority("any").key)
    (tmp_path / "key.pem").chmod(0o600)
    with pytest.raises(
        InvalidRequest, match=r"key\.pem cannot be used: it must have a certificate and its key"
    ):
        ClientTls(None, str(tmp_path / "key.pem"))
