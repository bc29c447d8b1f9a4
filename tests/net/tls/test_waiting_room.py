"""On the HTTP port of a slow node, TLS handshakes wait instead of being refused."""

from __future__ import annotations

import math
from itertools import count

import pytest
import trio
from trio.testing import MemoryReceiveStream

from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.net.tls import connection
from dynamo_py.net.tls.connection import FAILED_MAX, AcceptedConnection, HandshakeTurns
from dynamo_py.net.tls.core import HANDSHAKE
from dynamo_py.net.tls.waiting_room import HELLO_BYTES_MAX, PAUSE_S, PAUSES_MAX, WAIT_S_MAX
from dynamo_py.wire.handshake import HANDSHAKE_S

HELLO = bytes([HANDSHAKE])
GAP_S = 0.001


class Client:
    """Stands in for both a connection and its TLS session, whose handshake has one step."""

    remote, certificates, has_advanced, result = "proxy:1", (), False, None
    send_all = send_later = path_stats = unacknowledged_bytes = None
    send_now = len

    def __init__(self):
        self.stream = MemoryReceiveStream()
        self.receive_some = self.stream.receive_some
        self.scope = trio.CancelScope()

    def receive_now(self, max_bytes):
        return HELLO

    def advance(self, data):
        self.has_advanced, self.hello = True, data
        return True

    def outgoing(self):
        return b""

    def decrypt(self, data):
        return b"served"


class SlowNode:
    """Two ports, whose handshakes share one processor."""

    step_s = 1.0

    def __init__(self, nursery):
        self.nursery, self.processor = nursery, trio.Lock()
        self.http, self.other = (HandshakeTurns(trio.current_time, self.compute) for _ in range(2))
        self.http.open_waiting_room([self.http, self.other])

    async def compute(self, work):
        async with self.processor:
            await trio.sleep(self.step_s)
        return work()

    async def connect(self, number, port=None):
        clients = [Client() for _ in range(number)]
        for client in clients:
            self.nursery.start_soon(self.serve, client, port or self.http)
            await trio.sleep(GAP_S)
        return clients

    async def serve(self, client, port):
        client.accepted = AcceptedConnection(client, lambda: client, None, port)
        with client.scope:
            try:
                client.accepted.receive_now(100)
                client.result = (await client.accepted.receive_some(100)).decode()
            except HandshakeRefused:
                client.result = "refused"


@pytest.fixture
async def node(nursery, monkeypatch):
    monkeypatch.setattr(connection, "LONG_STEP_S", 0)  # Every step goes through `compute`.
    return SlowNode(nursery)


async def results(clients, after_s):
    await trio.sleep(after_s)
    return [client.result for client in clients]


async def test_a_burst_may_take_longer_than_the_timeout_of_a_handshake(autojump_clock, node):
    clients = await node.connect(30)
    assert clients[1].accepted.handshake_began_s == math.inf
    assert await results(clients, 30) == ["served"] * 30
    assert clients[1].accepted.handshake_began_s == 30 > HANDSHAKE_S


async def test_a_probe_does_not_wait_behind_a_burst_and_no_wait_is_endless(autojump_clock, node):
    *burst, probe = await node.connect(70)
    assert await results([probe], 2) == ["served"]
    assert await results(burst, WAIT_S_MAX) == ["served"] + ["refused"] * 10 + ["served"] * 58


@pytest.mark.parametrize(
    "end",
    [
        lambda client: client.stream.put_eof(),
        lambda client: client.stream.put_data(bytes(HELLO_BYTES_MAX)),
        lambda client: client.scope.cancel(),
    ],
    ids=["leaves", "sends too much", "is evicted"],
)
async def test_a_connection_that_ends_in_the_queue_costs_no_turn(autojump_clock, node, end):
    _, patient, *others = await node.connect(20)
    for client in others:
        end(client)
    assert await results([patient], 2) == ["served"]
    assert not any(client.has_advanced for client in others)


async def test_a_cancelled_turn_passes_to_the_next_client_with_all_of_its_bytes(
    autojump_clock, node
):
    first, second = await node.connect(2)
    second.stream.put_data(b"rest")
    await trio.sleep(GAP_S)
    first.scope.cancel()
    assert await results([second], 1 + GAP_S) == ["served"]
    assert second.hello == HELLO + b"rest"


@pytest.mark.parametrize(("lasts", "result"), [(False, "served"), (True, "refused")])
async def test_failures_of_the_same_host_cause_a_refusal_only_if_they_last(
    autojump_clock, node, lasts, result
):
    async def fail():
        for _ in count() if lasts else [0]:
            for _ in range(FAILED_MAX):
                node.http.record_failure("proxy")
            await trio.sleep(0.05)

    node.nursery.start_soon(fail)
    await trio.sleep(GAP_S)
    assert await results(await node.connect(1), PAUSES_MAX * PAUSE_S) == [result]


async def test_a_burst_causes_no_refusal_on_a_port_that_needs_most_of_the_processor(
    autojump_clock, node
):
    node.step_s, others = 0.03, []
    burst = await node.connect(80)
    await trio.sleep(0.5)
    for _ in range(50):
        others += await node.connect(1, node.other)
        await trio.sleep(1.3 * node.step_s)
    assert set(await results(others + burst, 5)) == {"served"}
