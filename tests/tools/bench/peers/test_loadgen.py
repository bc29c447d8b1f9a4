"""The load generator against fake servers: what it sends, and which answers count as success."""

from __future__ import annotations

import re
import shutil
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from bench.peers import loadgen
from dyn_cli.framework.failures import Refused
from dynamo_py.wire.client.values import Copy, Fetched, Get, GetCopy, Put, Stored
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.frames import REPLY, FrameDecoder, encode_frame
from dynamo_py.wire.handshake import CLIENT, Identity, answer
from dynamo_py.wire.levels import LEVEL, Terms, decode_terms
from dynamo_py.wire.messages import Hello, Message

pytestmark = pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")

Handler = Callable[[trio.SocketStream], Awaitable[None]]
KEYS = [b"k%09d" % number for number in range(10)]


@pytest.fixture(scope="module")
def program(tmp_path_factory) -> Path:
    return loadgen.built(tmp_path_factory.mktemp("loadgen"))


@asynccontextmanager
async def served(handler: Handler) -> AsyncIterator[str]:
    """The address of a server while the body runs."""

    async def serve(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            await handler(stream)

    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        yield f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


class FakeStore:
    """Checks requests as a node does; a put leaves this many siblings."""

    def __init__(self, siblings: int = 1) -> None:
        self._siblings = siblings
        self.puts: list[Put] = []
        self.terms = Terms()

    async def __call__(self, stream: trio.SocketStream) -> None:
        decoder = FrameDecoder(frame_bytes_max=100_000)
        async for data in stream:
            for frame in decoder.feed(data):
                reply = self._answer(decode_body(frame.number, frame.body))
                number, body = encode_body(reply)
                await stream.send_all(
                    encode_frame(number, body, flags=REPLY, request_id=frame.request_id)
                )

    def _answer(self, message: Message) -> Message:
        match message:
            case Hello():
                self.terms = decode_terms(message.proof)
                identity = Identity(bytes(16), "n1", "c", None)
                _, welcome = answer(
                    message, identity, expected_role=CLIENT, is_removed=lambda node: False
                )
                return welcome
            case Put():
                self.puts.append(message)
                context = b"after %d" % len(self.puts)
                return Stored(context, ["n1", "n2"], [], False, self._siblings, 2)
            case Get():
                stored = [put.value for put in self.puts if put.key == message.key]
                return Fetched(stored[-1] if stored else None, 0, ["n1", "n2"], False, 2)
        raise AssertionError(message)


class FakeReplica(FakeStore):
    """Also answers direct reads, with the given digests, and counts the requests by type."""

    def __init__(self, digest: int = 2**63, placement_digest: int = 7) -> None:
        super().__init__()
        self._digest = digest
        self._placement_digest = placement_digest
        self.counts: Counter[type[Message]] = Counter()

    def _answer(self, message: Message) -> Message:
        self.counts[type(message)] += 1
        if not isinstance(message, GetCopy):
            return super()._answer(message)
        values = {put.key: put.value for put in self.puts}
        record = values.get(message.key) if message.with_record else None
        return Copy(record, self._digest, 0, "n1", self._placement_digest)


class FakeValkey:
    """Answers each command; ``replicas`` is the answer to WAIT."""

    def __init__(self, replicas: int = 1) -> None:
        self._replicas = replicas
        self._values: dict[bytes, bytes] = {}

    async def __call__(self, stream: trio.SocketStream) -> None:
        left = b""
        async for data in stream:
            left += data
            while (command := self._first(left)) is not None:
                words, left = command
                await stream.send_all(self._answer(words))

    def _first(self, data: bytes) -> tuple[list[bytes], bytes] | None:
        """The words of the first command and the rest; None while it is incomplete."""
        found = re.match(rb"\*(\d+)\r\n", data)
        words: list[bytes] = []
        place = found.end() if found else 0
        for _ in range(int(found[1]) if found else 0):
            size = re.compile(rb"\$(\d+)\r\n").match(data, place)
            if size is None or len(data) < size.end() + int(size[1]) + 2:
                return None
            words.append(data[size.end() : size.end() + int(size[1])])
            place = size.end() + int(size[1]) + 2
        return (words, data[place:]) if found else None

    def _answer(self, words: list[bytes]) -> bytes:
        match words:
            case [b"SET", key, value]:
                self._values[key] = value
                return b"+OK\r\n"
            case [b"GET", key] if key in self._values:
                return b"$%d\r\n%s\r\n" % (len(self._values[key]), self._values[key])
            case [b"GET", _]:
                return b"$-1\r\n"
        return b":%d\r\n" % self._replicas


class FakeEtcd:
    """Answers a call with the message that put its key, after another frame; or with an error."""

    def __init__(self, *, fails: bool = False) -> None:
        self._fails = fails
        self._messages: dict[bytes, bytes] = {}

    async def __call__(self, stream: trio.SocketStream) -> None:
        data = b""
        async for part in stream:
            data += part
            data = data.removeprefix(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            while len(data) >= 9 and len(data) >= 9 + int.from_bytes(data[:3], "big"):
                length, kind, flags = int.from_bytes(data[:3], "big"), data[3], data[4]
                if kind == 0 and flags & 1:
                    await stream.send_all(self._answer(data[5:9], data[14 : 9 + length]))
                data = data[9 + length :]

    def _answer(self, stream: bytes, message: bytes) -> bytes:
        key = message[2:12]
        if len(message) > 12:
            self._messages[key] = message
        if self._fails:
            return self._frame(1, 5, stream, b"no leader")
        found = self._messages.get(key, b"")
        # At times etcd resets a call that it has answered.
        frames = [(1, 4, b""), (0, 0, b"head"), (0, 0, found), (1, 5, b""), (3, 0, bytes(4))]
        return b"".join(self._frame(kind, flags, stream, body) for kind, flags, body in frames)

    def _frame(self, kind: int, flags: int, stream: bytes, body: bytes) -> bytes:
        return len(body).to_bytes(3, "big") + bytes([kind, flags]) + stream + body


@pytest.mark.slow
async def test_an_answer_that_comes_twice_ends_the_run_and_is_named(program):
    class Twice(FakeStore):
        async def __call__(self, stream: trio.SocketStream) -> None:
            await super().__call__(Doubled(stream))

    class Doubled:
        """Sends the second answer to a request again."""

        def __init__(self, stream: trio.SocketStream) -> None:
            self._stream = stream
            self._sent = 0

        def __aiter__(self):
            return self._stream

        async def send_all(self, data: bytes) -> None:
            self._sent += 1
            await self._stream.send_all(data * 2 if self._sent == 3 else data)

    async with served(Twice()) as address:
        said = rf"store at {address} has answered request 2 of connection [01], which it had"
        with pytest.raises(Refused, match=said):
            await fill(program, "store", address)


async def fill(program: Path, system: str, address: str, **options: object) -> loadgen.LoadResult:
    return await loadgen.run(
        program, system, "put", [address], records=10, fill=1, connections=2, **options
    )


SERVERS: dict[str, Callable[[], Handler]] = {
    "store": FakeStore,
    "etcd": FakeEtcd,
    "valkey": FakeValkey,
}


@pytest.mark.slow
@pytest.mark.parametrize("system", SERVERS)
async def test_what_was_put_can_be_got(program, system):
    async with served(SERVERS[system]()) as address:
        filled = await fill(program, system, address)
        got = await loadgen.run(
            program, system, "get", [address], records=10, operations=50, warm_up=0, seed=7
        )
    assert (filled.operations, filled.ended, filled.failed) == (10, 10, 0)
    assert (got.operations, got.failed) == (50, 0)
    assert got.percentiles_ms["50"] <= got.percentiles_ms["99"]


@pytest.mark.parametrize("system", SERVERS)
async def test_a_get_that_does_not_return_the_value_has_failed(program, system):
    async with served(SERVERS[system]()) as address:
        got = await loadgen.run(
            program, system, "get", [address], records=10, operations=5, warm_up=0
        )
    assert (got.operations, got.failed) == (0, 5)


@pytest.mark.parametrize(
    ("system", "server", "failure"),
    [
        ("store", FakeStore(siblings=2), "siblings"),
        ("etcd", FakeEtcd(fails=True), "no leader"),
        ("valkey", FakeValkey(replicas=0), ":0"),
    ],
)
async def test_a_put_that_was_not_carried_out_has_failed(program, system, server, failure):
    async with served(server) as address:
        filled = await fill(program, system, address)
    assert (filled.operations, filled.failed) == (0, 10)
    assert filled.failure.startswith(failure)


async def test_each_put_replaces_what_the_last_one_has_stored(program, tmp_path):
    server, contexts = FakeStore(), tmp_path / "contexts"
    async with served(server) as address:
        await fill(program, "store", address, contexts=contexts)
        load = {"records": 10, "in_flight": 4, "operations": 50, "warm_up": 0}
        await loadgen.run(program, "store", "put", [address], contexts=contexts, **load)
    seen: dict[bytes, bytes] = {}
    for number, put in enumerate(server.puts, 1):
        assert put.context == seen.get(put.key, b"")
        seen[put.key] = b"after %d" % number
    assert sorted(seen) == [b"bench-c\0" + key for key in KEYS]
    assert len({put.write_id for put in server.puts}) == len(server.puts) >= 60


async def test_the_generator_announces_the_newest_protocol_level(program):
    server = FakeStore()
    async with served(server) as address:
        await fill(program, "store", address)
    assert server.terms.level == LEVEL, "update generator/store.c, or nodes translate its replies"


@pytest.mark.parametrize("system", SERVERS)
async def test_an_open_loop_counts_exactly_the_requests_scheduled_after_the_warm_up(
    program, system
):
    load = {"records": 10, "connections": 2, "rate": 1024, "warm_up": 1 / 64, "seconds": 1 / 32}
    async with served(SERVERS[system]()) as address:
        result = await loadgen.run(program, system, "put", [address], **load)
    assert (result.ended, result.operations, result.failed) == (48, 32, 0)


async def test_a_stall_delays_every_request_that_an_open_loop_schedules_during_it(program):
    class Stalling(FakeValkey):
        async def __call__(self, stream: trio.SocketStream) -> None:
            await stream.socket.recv(1, socket.MSG_PEEK)
            await trio.sleep(0.1)
            await super().__call__(stream)

    # All requests are due within 50 ms, but only the first can be sent before the stall ends.
    load = {"records": 10, "rate": 200, "warm_up": 0, "seconds": 0.05}
    async with served(Stalling()) as address:
        result = await loadgen.run(program, "valkey", "put", [address], **load)
    assert result.operations == 10
    assert result.percentiles_ms["50"] >= 50


async def test_a_server_that_closes_the_connection_is_reported(program):
    async def refuse(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.aclose()

    async with served(refuse) as address:
        with pytest.raises(Refused, match="handshake"):
            await fill(program, "store", address)


async def test_only_loopback_addresses_are_accepted(program):
    with pytest.raises(Refused, match="loopback only"):
        await fill(program, "valkey", "192.0.2.1:1")


def test_it_is_compiled_only_when_its_source_has_changed(program):
    before = program.stat().st_mtime_ns
    assert loadgen.built(program.parent) == program
    assert program.stat().st_mtime_ns == before


def test_a_missing_compiler_is_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(Refused, match="no C compiler"):
        loadgen.built(tmp_path / "none")


@pytest.mark.parametrize(
    ("first_digests", "second_digests", "coordinated"),
    [((2**63, 7), (2**63, 7), 0), ((1, 7), (2, 7), 10), ((1, 7), (1, 8), 10), ((1, 0), (1, 0), 10)],
)
async def test_a_direct_read_asks_a_coordinator_unless_two_replicas_agree(
    program, first_digests, second_digests, coordinated
):
    first, second = FakeReplica(*first_digests), FakeReplica(*second_digests)
    async with served(first) as one, served(second) as other:
        for address in (one, other):
            await fill(program, "store", address)
        got = await loadgen.run(program, "store", "get", [one, other], records=10, fill=1, direct=1)
    assert (got.operations, got.failed) == (10, 0)
    assert first.counts[GetCopy] == second.counts[GetCopy] == 10
    assert first.counts[Get] + second.counts[Get] == coordinated


async def test_a_direct_read_that_does_not_return_the_value_has_failed(program):
    async with served(FakeReplica()) as one, served(FakeReplica()) as other:
        got = await loadgen.run(program, "store", "get", [one, other], records=10, fill=1, direct=1)
    assert (got.operations, got.failed) == (0, 10)


async def test_a_direct_read_needs_two_targets(program):
    async with served(FakeReplica()) as address:
        with pytest.raises(Refused, match="at least two targets"):
            await loadgen.run(program, "store", "get", [address], direct=1)
