"""TLS without sockets: what one side encrypts the other one reads, and errors say what to do."""

from __future__ import annotations

import random
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ssl import TLSVersion

import pytest

from certificates import HOSTS, new_authority, signed_authority, write_node, write_pair
from dyn_cli.security.files import SecurityFiles
from dynamo_py.errors import InvalidRequest, NodeUnavailable, ProtocolError
from dynamo_py.net.security.authority import Authority
from dynamo_py.net.security.certificates import fits_a_host, read_presented
from dynamo_py.net.security.node_keys import files_in, read_keys
from dynamo_py.net.tls.core import NoTls, TlsSession, accepting_context, connecting_context


@pytest.fixture(scope="module")
def authority():
    return new_authority()


@pytest.fixture(scope="module")
def node(authority, tmp_path_factory):
    return write_node(tmp_path_factory.mktemp("node"), authority)


@pytest.fixture
def accepting(node):
    context = accepting_context(*(str(node / name) for name in ("tls.crt", "tls.key", "ca.crt")))
    return lambda: TlsSession(context, remote="client:1")


@pytest.fixture
def connecting(node):
    context = connecting_context(str(node / "ca.crt"))
    return lambda host="localhost": TlsSession(context, remote=f"{host}:7700", host=host)


def shake_hands(client: TlsSession, server: TlsSession) -> None:
    client.advance()
    server.advance(client.outgoing())
    client.advance(server.outgoing())
    assert server.advance(client.outgoing())
    assert client.advance(server.outgoing())


@pytest.mark.parametrize("version", [TLSVersion.TLSv1_2, TLSVersion.TLSv1_3])
def test_bytes_arrive_in_order_however_little_the_socket_takes_at_a_time(node, accepting, version):
    context = connecting_context(str(node / "ca.crt"))
    context.maximum_version = version
    client, server = TlsSession(context, remote="n:1", host="localhost"), accepting()
    shake_hands(client, server)
    draw, received, wire = random.Random(1), bytearray(), bytearray()

    def send(data) -> int:
        taken = draw.choice((0, 1, len(data) // 2, len(data)))
        wire.extend(data[:taken])
        return taken

    sent = b"".join(draw.randbytes(size) for size in (1, 300_000, 16_384, 70_000))
    rest = memoryview(sent)
    while rest:
        if draw.random() < 0.1:  # As a task does that may wait for the socket.
            size = draw.randint(1, len(rest))
            for piece in client.encrypted(rest[:size]):
                wire.extend(piece)
            rest = rest[size:]
        else:
            rest = rest[client.send_now(rest, send) :]
        cut = draw.randint(0, len(wire))
        received += server.decrypt(bytes(wire[:cut]))
        del wire[:cut]
    assert client.unsent_bytes == 0
    received += server.decrypt(bytes(wire))
    assert received == sent
    assert not server.has_ended
    server.decrypt(client.end())
    assert server.has_ended
    # What is still queued when a link ends must neither be sent nor raise.
    assert client.send_now(b"late", send) == 0
    with pytest.raises(NodeUnavailable):
        list(client.encrypted(b"late"))


def test_plain_text_in_place_of_tls_is_recognized_by_its_first_byte(connecting):
    client = connecting()
    client.advance()
    with pytest.raises(NoTls, match="localhost:7700 does not speak TLS"):
        client.advance(b"\0\0\0\x10")


def test_a_close_without_a_reply_is_not_blamed_on_missing_tls_alone(connecting):
    error = connecting().closed_early()
    assert isinstance(error, NoTls)
    assert "may be stopping" in error.message


def test_the_error_for_an_untrusted_certificate_says_why_and_what_to_do(
    authority, node, tmp_path, connecting, accepting
):
    past = Authority.load(
        authority.certificate, authority.key, datetime.now(UTC) - timedelta(days=9)
    )
    future = Authority.load(
        authority.certificate, authority.key, datetime.now(UTC) + timedelta(days=9)
    )
    for signed, words in (
        (past.sign_node("n", HOSTS, days=1), "has expired: renew it"),
        (future.sign_node("n", HOSTS), "is not valid yet: compare the clocks"),
        (new_authority("other").sign_node("n", HOSTS), "from an authority that is unknown here"),
        (authority.sign_node("n", ["db1"]), "does not name localhost: connect by a name that"),
        (authority.sign_user("alice"), "of the wrong kind"),
    ):
        pair = str(write_pair(tmp_path / "pair.pem", signed))
        server = TlsSession(accepting_context(pair, pair, str(node / "ca.crt")), remote="c:1")
        client = connecting()
        with pytest.raises(ProtocolError, match=f"^the certificate of localhost:7700 .*{words}"):
            shake_hands(client, server)

    # The other way round: a client learns it from the node's alert, after the handshake.
    for signed, ours, theirs in (
        (past.sign_user("alice", days=1), "has expired", "it has expired"),
        (new_authority("other").sign_user("alice"), "add it to a node's ca.crt", "not know"),
    ):
        pair = str(write_pair(tmp_path / "pair.pem", signed))
        context = connecting_context(str(node / "ca.crt"), pair)
        client, server = TlsSession(context, remote="n:1", host="localhost"), accepting()
        with pytest.raises(ProtocolError, match=ours):
            shake_hands(client, server)
        with pytest.raises(ProtocolError, match=f"n:1 refuses the certificate.*{theirs}"):
            client.decrypt(server.outgoing())


@pytest.mark.parametrize("is_root_known", [True, False])
def test_a_chain_may_end_at_an_authority_that_another_one_has_signed(tmp_path, is_root_known):
    root = signed_authority("root")
    department = signed_authority("department", root)
    signed = department.sign_node("nodes", HOSTS)
    chain = signed._replace(certificate=signed.certificate + department.certificate)
    directory = write_node(tmp_path / "n", root if is_root_known else department, chain)
    keys = read_keys(directory)
    client, server = keys.connecting("localhost:7700"), keys.accepting("c:1")
    shake_hands(client, server)
    for side in (client, server):
        shown, _ = read_presented(side.certificates)
        assert shown.numbers[1] == "7 of CN=root"
        assert len(shown.numbers) == 2 + is_root_known
        assert shown.expires_s < time.time() + 10 * 86_400  # The authority's, which is sooner.


def test_names_with_a_star_that_fit_no_host_are_known(tmp_path, authority):
    for name in ("*.nodes", "*.nodes.default.svc", "*.a_b.example.com", "*.example.com", "n1"):
        keys = None
        with suppress(InvalidRequest):  # The node connects to itself by this name.
            keys = read_keys(write_node(tmp_path, authority, authority.sign_node("n", [name])))
        assert fits_a_host(name) == (keys is not None), name


def test_a_node_does_not_start_with_files_that_others_would_refuse(authority, tmp_path):
    directory = write_node(tmp_path / "n", authority)
    read_keys(directory)
    for signed, words in (
        (authority.sign_user("alice"), "is no node's certificate"),
        (new_authority("other").sign_node("n", HOSTS), "authority that is unknown here"),
        (authority.sign_node("n", HOSTS, days=-1), "has expired"),
        (authority.sign_node("n", HOSTS)._replace(key=authority.key), "key values mismatch"),
    ):
        write_node(directory, authority, signed)
        with pytest.raises(InvalidRequest, match=words):
            read_keys(directory)
    write_node(directory, authority)
    (directory / "tls.key").chmod(0o644)
    with pytest.raises(InvalidRequest, match=r"others may read .*tls.key .*: chmod 600 "):
        read_keys(directory)
    (directory / "tls.key").unlink()
    with pytest.raises(InvalidRequest, match=r"tls\.key: no such file"):
        read_keys(directory)


def test_a_node_takes_the_directory_that_init_has_made(tmp_path):
    SecurityFiles(tmp_path / "made").create([], "admin")
    assert files_in(tmp_path / "made") == tmp_path / "made" / "nodes"
    assert files_in(tmp_path / "made" / "nodes") == tmp_path / "made" / "nodes"
    with pytest.raises(InvalidRequest, match="dyn-cli security init DIR makes them"):
        read_keys(tmp_path)
