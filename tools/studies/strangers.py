"""What a client notices of a thousand unauthenticated ones that connect to a node at once.

``python -m studies.strangers`` opens such connections of each kind to each port of a secure node.
The node must close those that send something within a second, those that send nothing or stop
half-way within ten. What each sends first is prepared before, since it would do that on a machine
of its own. Meanwhile a client with a certificate must be let in within a second, too.

Then further thousands come, in turns with pauses, and the latency of a client's gets beside them is
compared with that in the pauses. The node has one core now, the client another one. There the
others get what the client leaves, as if they were on a machine of their own. Since that does not
hide them wholly, their process is busy in the pauses, too. Where this may be done, as by root, node
and client also go before all other programs of the machine, which would hide everything.
"""

from __future__ import annotations

import math
import os
import selectors
import socket
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from ssl import SSLContext
from typing import NamedTuple

import click
import trio

from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster
from dyn_cli.framework.failures import Failed
from dynamo_py.client.bucket import Bucket
from dynamo_py.client.connecting import connect
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.handshake import hello_frame
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.net.tls.core import TlsSession, connecting_context
from dynamo_py.runtime.lifetimes import background
from dynamo_py.security.authority import Authority
from dynamo_py.security.private_files import write_private
from dynamo_py.wire.handshake import HANDSHAKE_S, hello_from_client
from studies.objectives import Objective, directory_option, run_study

GONE_S = 1.0
SILENT_S = HANDSHAKE_S + GONE_S
P99_MAX = 1.2
"""The most by which the client's p99 may grow, as a factor."""
CONNECTED_S = 1.0
CLIENT_COMES_S = 0.1
"""How long after the unauthenticated clients one with a certificate connects."""
READ_BYTES = 64 * 1024
HELLO = hello_frame(hello_from_client(None, "unauthenticated"), 1.0)


class _Kind(NamedTuple):
    says: bytes
    gone_s: float = GONE_S
    """When the node must have closed the connections of this kind."""
    context: SSLContext | None = None
    """For those who do a TLS handshake first."""


def _kinds(authorities: str) -> dict[str, _Kind]:
    """The kinds of unauthenticated clients.

    ``authorities`` is the file that clients of the cluster trust; the authority's key is beside it.
    """
    context = connecting_context(authorities)
    known, now = Path(authorities), datetime.now(UTC)
    own = Authority.load(known.read_bytes(), known.with_name("ca.key").read_bytes(), now)

    def showing(authority: Authority, days: float) -> _Kind:
        signed, file = authority.sign_user("admin", days=days), known.with_name("refused.pem")
        write_private(file, signed.certificate + signed.key)
        return _Kind(HELLO, context=connecting_context(authorities, str(file)))

    begun = TlsSession(context, remote="", host="localhost")
    begun.advance()
    hello = begun.outgoing()
    return {
        "plain text": _Kind(b"hello?\r\n\r\n"),
        "HTTP": _Kind(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"),
        "a handshake without TLS": _Kind(HELLO),
        "TLS without a credential": _Kind(HELLO, context=context),
        "an expired certificate": showing(own, -1),
        "a foreign certificate": showing(Authority.create("foreign", now), 1),
        # What follows a recorded ClientHello fits no other session, so any record does.
        "replayed TLS": _Kind(hello + b"\x17\x03\x03\x00\x40" + bytes(64)),
        "half a TLS handshake": _Kind(hello[:100], SILENT_S),
        "silence": _Kind(b"", SILENT_S),
    }


class _Unauthenticated:
    """One such client, until the node has closed its connection."""

    def __init__(self, kind: _Kind, host: str) -> None:
        self._says = self._next = kind.says
        self._handshake: TlsSession | None = None
        if kind.context is not None:
            self._handshake = TlsSession(kind.context, remote="the node", host=host)
            self._handshake.advance()
            self._next = self._handshake.outgoing()

    def connect(self, address: tuple[str, int]) -> socket.socket:
        self._came_s = time.monotonic()
        self._socket = socket.create_connection(address)
        self._socket.sendall(self._next)
        return self._socket

    def gone_s(self) -> float | None:
        """Go on with what has arrived. Once the connection has ended: how long it was there."""
        with suppress(DynamoError, OSError):  # The node has refused it.
            if data := self._socket.recv(READ_BYTES):
                if self._handshake is not None:
                    self._shake_hands(self._handshake, data)
                return None
        self._socket.close()
        return time.monotonic() - self._came_s

    def _shake_hands(self, handshake: TlsSession, data: bytes) -> None:
        if handshake.advance(data):
            self._handshake = None
            said = b"".join(handshake.encrypted(self._says))
            self._socket.sendall(handshake.outgoing() + said)
        else:
            self._socket.sendall(handshake.outgoing())


def _visit(address: tuple[str, int], clients: Sequence[_Unauthenticated]) -> float:
    """Have all come at once; returns how long the last one was there."""
    slowest_s = 0.0
    with selectors.DefaultSelector() as selector:
        for client in clients:
            selector.register(client.connect(address), selectors.EVENT_READ, client)
        while selector.get_map():
            for key, _ in selector.select():
                if (gone_s := key.data.gone_s()) is not None:
                    selector.unregister(key.fileobj)
                    slowest_s = max(slowest_s, gone_s)
    return slowest_s


def _come_again(
    pipe: Connection, kind: str, authorities: str, address: str, count: int, is_far: bool
) -> None:
    """Have the clients connect each time that the other process says so."""
    if is_far and os.geteuid() != 0:
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    place, its_kind = split_address(address), _kinds(authorities)[kind]
    while True:
        clients = [_Unauthenticated(its_kind, place[0]) for _ in range(count)]
        pipe.send(None)
        while is_far and not pipe.poll():
            sha256(READ_BYTES * b"-")
        pipe.recv()
        pipe.send(_visit(place, clients))


class _Others:
    """The unauthenticated clients of one kind, in a process of their own."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    async def ready(self) -> None:
        """Wait until the next thousand can come."""
        await trio.to_thread.run_sync(self._pipe.recv)

    async def come(self) -> float:
        """Have them come, and wait until they are gone; returns how long the last one was there."""
        self._pipe.send(None)
        slowest_s: float = await trio.to_thread.run_sync(self._pipe.recv)
        return slowest_s


@asynccontextmanager
async def _others(*arguments: object) -> AsyncIterator[_Others]:
    """The arguments are those of `_come_again`."""
    context = get_context("spawn")
    here, there = context.Pipe()
    process = context.Process(target=_come_again, args=(there, *arguments), daemon=True)
    process.start()
    there.close()  # So that reading ends if the process fails.
    try:
        yield _Others(here)
    finally:
        process.kill()
        process.join()


async def _connected_s(cluster: DevCluster) -> float:
    """How long a new client waits until it is connected."""
    await trio.sleep(CLIENT_COMES_S)
    began_s = trio.current_time()
    try:
        async with connect(cluster.addresses[0], **cluster.access):
            return trio.current_time() - began_s
    except NodeUnavailable:
        return math.inf


async def _latencies_s(bucket: Bucket, others: Callable[[], Awaitable[object]]) -> list[float]:
    """Of gets, one after the other, while ``others`` goes on."""
    found = []

    async def ask() -> None:
        while True:
            began_s = time.perf_counter()
            await bucket.get("key")
            found.append(time.perf_counter() - began_s)

    async with background() as nursery:
        nursery.start_soon(ask)
        await others()
    return found


def _p99(latencies_s: Sequence[float]) -> float:
    return statistics.quantiles(latencies_s, n=100)[-1]


def _go_first(thread: int, policy: int) -> None:
    os.sched_setscheduler(thread, policy, os.sched_param(1))


@contextmanager
def _apart_from(node: int) -> Iterator[None]:
    """Have this process and those that it starts on another core than that of the node's pid."""
    cores = os.sched_getaffinity(0)
    if len(cores) < 2:
        raise Failed("this takes two cores: one for the node, one for its client")
    os.sched_setaffinity(node, {min(cores)})
    os.sched_setaffinity(0, cores - {min(cores)})
    try:
        if os.geteuid() == 0:
            for thread in Path(f"/proc/{node}/task").iterdir():
                _go_first(int(thread.name), os.SCHED_RR)
            _go_first(0, os.SCHED_RR | os.SCHED_RESET_ON_FORK)  # But not the others.
        yield
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
        for each in (node, 0):
            os.sched_setaffinity(each, cores)


async def _compare(
    cluster: DevCluster, name: str, kind: _Kind, count: int, seconds: float, waves: int
) -> tuple[Objective, ...]:
    node, authorities = cluster.node(1), cluster.variables["DYN_TLS"]
    gone_s, connected_s = [], []

    async def note_connected() -> None:
        connected_s.append(await _connected_s(cluster))

    for address in (node.client, node.peer, node.http):
        async with _others(name, authorities, address, count, False) as others:
            for _ in range(waves):
                await others.ready()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(note_connected)
                    gone_s.append(await others.come())
    alone_s: list[float] = []
    beside_s: list[float] = []
    pid = cluster.pid(1)
    assert pid is not None, "it runs"
    with _apart_from(pid):
        async with (
            _others(name, authorities, node.client, count, True) as others,
            connect(node.client, **cluster.access) as store,
        ):
            bucket = store.bucket("beside others")
            await bucket.put("key", bytes(100))
            for _ in range(waves):
                await others.ready()
                alone_s += await _latencies_s(bucket, partial(trio.sleep, seconds))
                beside_s += await _latencies_s(bucket, others.come)
    return (
        Objective(f"{name}: the last one is gone after", max(gone_s), kind.gone_s, "s"),
        Objective(f"{name}: a client connects after", max(connected_s), CONNECTED_S, "s"),
        Objective(f"{name}: p99 by that alone", _p99(beside_s) / _p99(alone_s), P99_MAX),
    )


async def _study(
    count: int, seconds: float, waves: int, kind: str, port: int | None, parent: Path | None
) -> Sequence[Objective]:
    objectives: list[Objective] = []
    async with temporary_cluster(
        nodes=1, replicas=1, first_port=port, parent=parent, is_secure=True
    ) as cluster:
        for name, each in _kinds(cluster.variables["DYN_TLS"]).items():
            if kind in name:
                objectives += await _compare(cluster, name, each, count, seconds, waves)
    return objectives


@click.command()
@click.option("--count", default=1000, show_default=True, help="Connections at once.")
@click.option("--waves", default=3, show_default=True, help="How often so many come.")
@click.option("--seconds", default=2.0, show_default=True, help="Of gets before each wave.")
@click.option("--kind", default="", help="Only the kinds that have this in their name.")
@click.option("--port", type=int, help="The first one to be tried.")
@directory_option
def main(
    count: int, waves: int, seconds: float, kind: str, port: int | None, directory: Path | None
) -> None:
    """Open unauthenticated connections to a node, and see what its client notices."""
    raise SystemExit(run_study(lambda: _study(count, seconds, waves, kind, port, directory)))


if __name__ == "__main__":
    main()
