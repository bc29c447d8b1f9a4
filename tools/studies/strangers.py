"""Measures how a thousand concurrent unauthenticated connections affect a legitimate client.

``python -m studies.strangers`` opens each kind of unauthenticated connection to each port of a
secure node. The node must close a connection within one second if it sends something invalid, and
within the handshake timeout plus one second if it sends nothing or stops halfway. The first bytes
for each connection are prepared in advance, because a real sender would compute them on its own
machine. Meanwhile, a client with a certificate must be able to connect within one second. On the
HTTP port, complete TLS handshakes wait instead of being refused, so they get the longer limit too.

The study then alternates further waves of connections with pauses, and compares a client's get
latency during the waves and during the pauses. In this phase, the node has one core and the client
has another. The unauthenticated clients share the client's core at a lower priority, as if they ran
on a separate machine. They still have a small effect on the client, so their process stays busy
during the pauses too. When run as root, the study also gives the node and the client priority over
all other programs, whose noise would otherwise hide the effect being measured.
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

CLOSED_S = 1.0
SILENT_S = HANDSHAKE_S + CLOSED_S
P99_MAX = 1.2
"""Maximum factor by which the legitimate client's p99 latency may grow."""
CONNECTED_S = 1.0
CLIENT_DELAY_S = 0.1
"""Delay between the start of a wave and the connection attempt of a client with a certificate."""
READ_BYTES = 64 * 1024
HELLO = hello_frame(hello_from_client(None, "unauthenticated"), 1.0)


class _Kind(NamedTuple):
    payload: bytes
    closed_s: float = CLOSED_S
    """Time within which the node must close a connection of this kind."""
    context: SSLContext | None = None
    """The TLS context, if this kind of client completes a TLS handshake first."""


def _kinds(authorities: str) -> dict[str, _Kind]:
    """Return the kinds of unauthenticated clients, by name.

    ``authorities`` is the path of the CA certificate file that the cluster's clients trust. The
    CA's key must be in the same directory.
    """
    context = connecting_context(authorities)
    known, now = Path(authorities), datetime.now(UTC)
    own = Authority.load(known.read_bytes(), known.with_name("ca.key").read_bytes(), now)

    def showing(authority: Authority, days: float) -> _Kind:
        """Return a client with a certificate from ``authority`` that expires in ``days``."""
        signed, file = authority.sign_user("admin", days=days), known.with_name("refused.pem")
        write_private(file, signed.certificate + signed.key)
        return _Kind(HELLO, context=connecting_context(authorities, str(file)))

    # Start a TLS handshake only to get the bytes of a real ClientHello.
    session = TlsSession(context, remote="", host="localhost")
    session.advance()
    hello = session.outgoing()
    return {
        "plain text": _Kind(b"hello?\r\n\r\n"),
        "HTTP": _Kind(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"),
        "a handshake without TLS": _Kind(HELLO),
        "TLS without a credential": _Kind(HELLO, context=context),
        "an expired certificate": showing(own, days=-1),
        "a foreign certificate": showing(Authority.create("foreign", now), days=1),
        # Records that follow a replayed ClientHello are invalid in any new session, so an arbitrary
        # record is just as good. This one has the header of application data, and 64 zero bytes.
        "replayed TLS": _Kind(hello + b"\x17\x03\x03\x00\x40" + bytes(64)),
        "half a TLS handshake": _Kind(hello[:100], SILENT_S),
        "silence": _Kind(b"", SILENT_S),
    }


class _Unauthenticated:
    """One unauthenticated client, which stays connected until the node closes the connection."""

    def __init__(self, kind: _Kind, host: str) -> None:
        self._payload = self._next = kind.payload
        self._handshake: TlsSession | None = None
        if kind.context is not None:
            self._handshake = TlsSession(kind.context, remote="the node", host=host)
            self._handshake.advance()
            self._next = self._handshake.outgoing()

    def connect(self, address: tuple[str, int]) -> socket.socket:
        self._connected_at_s = time.monotonic()
        self._socket = socket.create_connection(address)
        self._socket.sendall(self._next)
        return self._socket

    def closed_s(self) -> float | None:
        """Process incoming data. Return the connection's lifetime if it has closed, or None."""
        with suppress(DynamoError, OSError):  # The node rejected the connection.
            if data := self._socket.recv(READ_BYTES):
                if self._handshake is not None:
                    self._shake_hands(self._handshake, data)
                return None
        self._socket.close()
        return time.monotonic() - self._connected_at_s

    def _shake_hands(self, handshake: TlsSession, data: bytes) -> None:
        """Continue the TLS handshake with ``data``, and send the payload once it is complete."""
        if handshake.advance(data):
            self._handshake = None
            encrypted = b"".join(handshake.encrypted(self._payload))
            self._socket.sendall(handshake.outgoing() + encrypted)
        else:
            self._socket.sendall(handshake.outgoing())


def _connect_all(address: tuple[str, int], clients: Sequence[_Unauthenticated]) -> float:
    """Connect all clients concurrently, and return the longest time that any stayed connected."""
    slowest_s = 0.0
    with selectors.DefaultSelector() as selector:
        for client in clients:
            selector.register(client.connect(address), selectors.EVENT_READ, client)
        while selector.get_map():
            for key, _ in selector.select():
                if (closed_s := key.data.closed_s()) is not None:
                    selector.unregister(key.fileobj)
                    slowest_s = max(slowest_s, closed_s)
    return slowest_s


def _send_waves(
    pipe: Connection, kind: str, authorities: str, address: str, count: int, is_low_priority: bool
) -> None:
    """Send a wave of connections whenever the parent process requests one through ``pipe``.

    A *wave* is ``count`` concurrent connections. For each wave, this process reports that it is
    ready, waits for the parent's message, and replies with the longest lifetime of a connection.
    """
    # As root, `_apart_from` raises the priority of the node and the client instead.
    if is_low_priority and os.geteuid() != 0:
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    target, its_kind = split_address(address), _kinds(authorities)[kind]
    while True:
        clients = [_Unauthenticated(its_kind, target[0]) for _ in range(count)]
        pipe.send(None)  # The wave is ready.
        # Stay busy during the pause, so that the pause and the wave disturb the client equally.
        while is_low_priority and not pipe.poll():
            sha256(READ_BYTES * b"-")
        pipe.recv()
        pipe.send(_connect_all(target, clients))


class _WaveProcess:
    """Controls the process that runs the unauthenticated clients of one kind."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    async def ready(self) -> None:
        """Wait until the next wave of clients is prepared."""
        await trio.to_thread.run_sync(self._pipe.recv)

    async def send_wave(self) -> float:
        """Send a wave, wait until its connections are closed, and return the longest lifetime."""
        self._pipe.send(None)
        slowest_s: float = await trio.to_thread.run_sync(self._pipe.recv)
        return slowest_s


@asynccontextmanager
async def _wave_process(*arguments: object) -> AsyncIterator[_WaveProcess]:
    """Start a process of unauthenticated clients. ``arguments`` are passed to `_send_waves`."""
    context = get_context("spawn")
    here, there = context.Pipe()
    process = context.Process(target=_send_waves, args=(there, *arguments), daemon=True)
    process.start()
    there.close()  # This makes reads from the pipe fail if the child process dies.
    try:
        yield _WaveProcess(here)
    finally:
        process.kill()
        process.join()


async def _connected_s(cluster: DevCluster) -> float:
    """Return the time that a new legitimate client needs to connect, or infinity if it fails."""
    await trio.sleep(CLIENT_DELAY_S)
    started_s = trio.current_time()
    try:
        async with connect(cluster.addresses[0], **cluster.access):
            return trio.current_time() - started_s
    except NodeUnavailable:
        return math.inf


async def _latencies_s(bucket: Bucket, others: Callable[[], Awaitable[object]]) -> list[float]:
    """Send gets sequentially while ``others`` runs, and return their latencies."""
    found = []

    async def ask() -> None:
        while True:
            started_s = time.perf_counter()
            await bucket.get("key")
            found.append(time.perf_counter() - started_s)

    async with background() as nursery:
        nursery.start_soon(ask)
        await others()
    return found


def _p99(latencies_s: Sequence[float]) -> float:
    return statistics.quantiles(latencies_s, n=100)[-1]


def _raise_priority(thread: int, policy: int) -> None:
    os.sched_setscheduler(thread, policy, os.sched_param(1))


@contextmanager
def _apart_from(node: int) -> Iterator[None]:
    """Pin the process with the ID ``node`` to one core, and this process to the other cores.

    Child processes of this process inherit its cores. When run as root, this also gives the node
    and this process real-time priority, which child processes do not inherit.
    """
    cores = os.sched_getaffinity(0)
    if len(cores) < 2:
        raise Failed("this takes two cores: one for the node, one for its client")
    # In these calls, the process id 0 means this process.
    os.sched_setaffinity(node, {min(cores)})
    os.sched_setaffinity(0, cores - {min(cores)})
    try:
        if os.geteuid() == 0:
            for thread in Path(f"/proc/{node}/task").iterdir():
                _raise_priority(int(thread.name), os.SCHED_RR)
            # The unauthenticated clients must not inherit this priority.
            _raise_priority(0, os.SCHED_RR | os.SCHED_RESET_ON_FORK)
        yield
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
        for each in (node, 0):
            os.sched_setaffinity(each, cores)


async def _compare(
    cluster: DevCluster, name: str, kind: _Kind, count: int, seconds: float, waves: int
) -> tuple[Objective, ...]:
    """Measure one kind of unauthenticated client, and return its objectives.

    First, waves go to each of the node's ports while a legitimate client connects. Then a client's
    get latency during waves is compared with its latency during pauses.
    """
    node, authorities = cluster.node(1), cluster.variables["DYN_TLS"]
    closed_s, http_closed_s, connected_s = list[float](), list[float](), list[float]()

    async def record_connected() -> None:
        connected_s.append(await _connected_s(cluster))

    is_low_priority = False
    for address in (node.client, node.peer, node.http):
        lifetimes_s = http_closed_s if address == node.http else closed_s
        async with _wave_process(name, authorities, address, count, is_low_priority) as others:
            for _ in range(waves):
                await others.ready()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(record_connected)
                    lifetimes_s.append(await others.send_wave())
    alone_s: list[float] = []
    during_wave_s: list[float] = []
    pid = cluster.pid(1)
    assert pid is not None, "it runs"
    is_low_priority = True
    with _apart_from(pid):
        async with (
            _wave_process(name, authorities, node.client, count, is_low_priority) as others,
            connect(node.client, **cluster.access) as store,
        ):
            bucket = store.bucket("beside others")
            await bucket.put("key", bytes(100))
            for _ in range(waves):
                await others.ready()
                alone_s += await _latencies_s(bucket, partial(trio.sleep, seconds))
                during_wave_s += await _latencies_s(bucket, others.send_wave)
    http_limit_s = kind.closed_s if kind.context is None else SILENT_S
    return (
        Objective(f"{name}: longest connection lifetime", max(closed_s), kind.closed_s, "s"),
        Objective(f"{name}: the same on the HTTP port", max(http_closed_s), http_limit_s, "s"),
        Objective(f"{name}: a client connects after", max(connected_s), CONNECTED_S, "s"),
        Objective(f"{name}: p99 relative to pauses", _p99(during_wave_s) / _p99(alone_s), P99_MAX),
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
@click.option("--count", default=1000, show_default=True, help="Concurrent connections per wave.")
@click.option("--waves", default=3, show_default=True, help="Number of waves.")
@click.option(
    "--seconds", default=2.0, show_default=True, help="Duration of gets before each wave."
)
@click.option(
    "--kind", default="", help="Only test the kinds of client whose name contains this text."
)
@click.option("--port", type=int, help="First port to try.")
@directory_option
def main(
    count: int, waves: int, seconds: float, kind: str, port: int | None, directory: Path | None
) -> None:
    """Flood a node with unauthenticated connections, and measure the effect on a real client."""
    raise SystemExit(run_study(lambda: _study(count, seconds, waves, kind, port, directory)))


if __name__ == "__main__":
    main()
