"""Each parser reads or refuses streams that are nearly right, in whatever pieces they arrive."""

from __future__ import annotations

import json
import ssl
from binascii import crc32
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import click
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dyn_cli.node.settings import config_of
from dynamo_py.config import SETTINGS
from dynamo_py.errors import DynamoError, InvalidRequest, ProtocolError
from dynamo_py.net.links.handshake import FirstMessage, hello_frame
from dynamo_py.net.security.authority import Authority
from dynamo_py.net.tls.core import HANDSHAKE, TlsSession, accepting_context, connecting_context
from dynamo_py.runtime.setting_values import parsed, written
from dynamo_py.server.http.protocol.exchange import HttpError
from dynamo_py.server.http.protocol.identification import path_of
from dynamo_py.server.http.protocol.parser import RequestParser, Stage
from dynamo_py.server.http.serving.logins import credential_in
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.frames import FRAME_BYTES_MAX, Frame, FrameDecoder, encode_frame
from dynamo_py.wire.handshake import (
    CLIENT,
    PEER,
    Identity,
    accept_welcome,
    answer,
    hello_from_client,
    hello_from_peer,
)
from dynamo_py.wire.messages import Hello, Welcome
from mutations import mutated

NODE = Identity(b"1" * 16, "n1", "dynamo", b"c" * 16, peer_address="127.0.0.1:7701", process="p")
OTHER = Identity(b"2" * 16, "n2", "dynamo", b"c" * 16)
PIECES_MAX = 6
CHUNKS = "3;x\r\nabc\r\n2\r\nde\r\n0\r\nTrailer: t\r\n\r\n"
"""A body in chunks."""


def pieces_of(data: bytes) -> list[bytes]:
    """``data`` cut at places that depend on it alone."""
    random = Random(crc32(data))
    cuts = sorted(random.randrange(len(data) + 1) for _ in range(random.randrange(PIECES_MAX)))
    return [data[i:j] for i, j in zip([0, *cuts], [*cuts, len(data)], strict=True)]


# --- frames ---------------------------------------------------------------------------------------


def _frames_of(pieces: list[bytes]) -> tuple[list[Frame], bool]:
    """The frames in these pieces, and whether one of them was refused."""
    decoder, found, size_bytes = FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX), [], 0
    for piece in pieces:
        size_bytes += len(piece)
        try:
            found += decoder.feed(piece)
        except ProtocolError:
            return found, True
        assert decoder.pending_bytes <= size_bytes, "it holds more than has arrived"
    return found, False


def read_frames(data: bytes) -> None:
    """Cut frames out of ``data``, and decode their messages."""
    whole, is_refused = _frames_of([data])
    cut, is_cut_refused = _frames_of(pieces_of(data))
    assert is_refused == is_cut_refused, "what is refused depends on the pieces"
    assert is_refused or whole == cut, "what is read depends on the pieces"
    for frame in cut:
        with suppress(ProtocolError):
            message = decode_body(frame.number, frame.body)
            number, body = encode_body(message)
            assert encode_body(decode_body(number, body)) == (number, body), "it changes"
            with suppress(DynamoError):
                encode_body(message, level=0)


def frame_samples() -> Iterator[bytes]:
    """Each message of the protocol."""
    vectors = Path(__file__).parents[1] / "vectors" / "wire.json"
    for sample in json.loads(vectors.read_text())["messages"].values():
        yield encode_frame(sample["number"], bytes.fromhex(sample["bytes"]), request_id=7)
    yield encode_frame(41, b"\x91\xc3", flags=1, other_ids=(1, 2)) + encode_frame(4, b"", sent_ms=9)


# --- handshakes -----------------------------------------------------------------------------------


@cache
def _contexts() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """The TLS contexts of a node and of a client."""
    authority = Authority.create("an authority", datetime.now(UTC))
    node = authority.sign_node("n1", ["localhost"])
    with TemporaryDirectory() as directory:
        paths = [str(Path(directory) / name) for name in ("tls.crt", "tls.key", "ca.crt")]
        contents = node.certificate, node.key, authority.certificate
        for path, content in zip(paths, contents, strict=True):
            Path(path).write_bytes(content)
        return accepting_context(*paths), connecting_context(paths[2])


def _shake_hands(data: bytes) -> None:
    accepting, connecting = _contexts()
    for session in (
        TlsSession(accepting, remote="127.0.0.1:1"),
        TlsSession(connecting, remote="127.0.0.1:1", host="localhost"),
    ):
        with suppress(ProtocolError):
            for piece in pieces_of(data):
                session.advance(piece)
        assert len(session.outgoing()) < 64 * 1024, "it answers with far more than it got"


def read_handshake(data: bytes) -> None:
    """Read ``data`` as the first bytes of a connection, as a node does and as a client does."""
    if data[:1] == bytes([HANDSHAKE]):
        _shake_hands(data)
    with suppress(DynamoError):
        first = FirstMessage("127.0.0.1:1", lambda: 0.0)
        read = [first.feed(piece) for piece in pieces_of(data) if piece]
        if not read or read[-1] is None:
            return
        message = read[-1][1]
        if isinstance(message, Welcome):
            accept_welcome(message, hello_from_client(None, "c"), expected_node=None)
        if isinstance(message, Hello):
            for role in (PEER, CLIENT):
                with suppress(DynamoError):
                    answer(
                        message,
                        NODE,
                        expected_role=role,
                        remote="127.0.0.1:1",
                        is_removed=lambda node: False,
                    )


def handshake_samples() -> Iterator[bytes]:
    """Those of a node and of a client, a node's answer, and the first bytes of TLS."""
    client = hello_from_client("dynamo", "c", credential="user:password")
    hellos = hello_from_peer(OTHER, "127.0.0.1:1", "n1"), client
    for hello in hellos:
        yield hello_frame(hello, 1.0)
        _, welcome = answer(
            hello,
            NODE,
            expected_role=hello.role,
            remote="127.0.0.1:1",
            is_removed=lambda node: False,
        )
        number, body = encode_body(welcome)
        yield encode_frame(number, body, flags=1)
    accepting, connecting = _contexts()
    client_side = TlsSession(connecting, remote="127.0.0.1:1", host="localhost")
    client_side.advance()
    first = client_side.outgoing()
    yield first
    node_side = TlsSession(accepting, remote="127.0.0.1:1")
    node_side.advance(first)
    yield node_side.outgoing()


# --- HTTP -----------------------------------------------------------------------------------------


def _requests_of(parser: RequestParser, pieces: list[bytes]) -> list[Any]:
    found: list[Any] = []
    for piece in pieces:
        for each in parser.feed(piece):
            if isinstance(each, HttpError):
                found.append(each.status)
                break
            request = each.request
            path_of(request)
            if "authorization" in request.headers:
                with suppress(HttpError):
                    credential_in(request.headers["authorization"])
            found.append((msgspec.structs.astuple(request), each.is_last, each.takes_chunks))
    return found


def read_requests(data: bytes) -> None:
    """Read ``data`` as HTTP."""
    parser = RequestParser("r", body_bytes_max=1000)
    whole = _requests_of(parser, [data])
    assert parser.held_bytes <= len(data), "it holds more than has arrived"
    cut = _requests_of(RequestParser("r", body_bytes_max=1000), pieces_of(data))
    assert whole == cut, "what is read depends on the pieces"
    if parser.stage is Stage.BETWEEN and not parser.is_ended:
        assert _requests_of(parser, [data]) == whole, "what is read depends on what was before"


def request_samples() -> Iterator[bytes]:
    """Requests with each of the headers that mean something."""
    for line, headers, body in (
        ("GET /buckets/a%2Fb/keys/c+d?r=2&x=%20 HTTP/1.1", ("Link: a", "Link: b"), ""),
        ("PUT /k HTTP/1.1", ("Content-Length: 5", "Expect: 100-continue"), "hello"),
        ("POST /k HTTP/1.1", ("Transfer-Encoding: chunked",), f"{CHUNKS}GET / HTTP/1.0\r\n\r\n"),
        (
            "POST /k HTTP/1.1",
            ("Connection: Upgrade, close", "Upgrade: h2c", "Transfer-Encoding: chunked"),
            CHUNKS,
        ),
        ("GET http://h/ HTTP/1.1", ("Connection: close", "Authorization: Basic dTpw"), ""),
        ("GET / HTTP/1.1", ("Authorization: Bearer token:x", "X-Request-Id: 7"), ""),
    ):
        yield "\r\n".join((line, "Host: h", *headers, "", body)).encode()


# --- configuration --------------------------------------------------------------------------------


@cache
def _directory() -> TemporaryDirectory[str]:
    """A directory for this process, in memory if possible. Removed when the program ends."""
    return TemporaryDirectory(dir="/dev/shm" if Path("/dev/shm").is_dir() else None)


def read_settings(data: bytes) -> None:
    """Read ``data`` as a node's file of settings, and its lines as options."""
    file = Path(_directory().name, "node.toml")
    file.write_bytes(data)
    with suppress(click.UsageError):
        config_of(file, {"name": "n1", "data_dir": "d"}).warnings()
    for line in data.decode("latin-1").splitlines():
        name, _, text = line.partition("=")
        if setting := SETTINGS.get(name.strip()):
            with suppress(InvalidRequest):
                written(parsed(text, setting.type))


def settings_samples() -> Iterator[bytes]:
    """All settings, in both forms of a section, and as some editors save a file."""
    lines = [f"{name} = {written(each.default)}" for name, each in SETTINGS.items()]
    text = "\n".join(line for line in lines if not line.endswith("none"))
    yield text.encode()
    yield ('name = "n1"\r\n[security]\r\nmode = "off"\r\n' + text[:100]).encode("utf-16")
    yield b'seeds = ["a:1", "b:2"]\nexpect = 2\n[coordinator]\nhedge_s = 1e-3 # x\n'


PARSERS: dict[str, tuple[Callable[[bytes], None], Callable[[], Iterator[bytes]]]] = {
    "frames": (read_frames, frame_samples),
    "handshakes": (read_handshake, handshake_samples),
    "http": (read_requests, request_samples),
    "configuration": (read_settings, settings_samples),
}
"""What reads the bytes of each kind, and samples that are right."""
SAMPLES = {kind: list(samples()) for kind, (_, samples) in PARSERS.items()}


@pytest.mark.parametrize("kind", PARSERS)
@given(st.data())
def test_streams_from_anybody_are_read_or_refused(kind, data):
    read, _ = PARSERS[kind]
    read(data.draw(st.sampled_from(SAMPLES[kind]).flatmap(mutated)))
