"""A lagging node holds back the HTTP clients that flood it, and only those."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from dynamo_py.runtime.loop.phases import PhaseQueues
from dynamo_py.server.http.protocol.exchange import HttpRequest
from dynamo_py.server.http.serving.shedding import (
    CHECK_S,
    RUNNING_MIN,
    SLOW_S,
    WAIT_S_MAX,
    Shedding,
)
from dynamo_py.testing.spikes.measurement import HTTP_PORT, run_with_http


class Client:
    is_closed = has_client_ended = is_ending = False
    rejection = None

    def end_after_rejection(self):
        self.is_ending = True

    def respond(self, response):
        self.rejection = response


class Port:
    def __init__(self, nursery):
        self.loop, self.on_shed = SimpleNamespace(lag_ms=40, lag_s=0.04), Mock()
        self.shedding = Shedding(
            trio.current_time, self.loop, nursery.start_soon, resume=self.run, on_shed=self.on_shed
        )
        self.running, self.held, self.served, self.ends_at_once = deque(), [], 0, False

    def holds(self, key, bucket="b", host="10.0.0.1"):
        http, request = Client(), HttpRequest("PUT", (bucket, str(key)), remote=f"{host}:5")
        request.parameters = {"bucket": bucket}
        if self.shedding.holds(http, request):
            self.held.append(http)
            return True
        self.run(http, request)
        return False

    def run(self, http, request):
        self.running.append((http, request))
        if self.ends_at_once:
            self.finish()

    def finish(self):
        self.served += 1
        self.shedding.record_end(*self.running.popleft(), is_rejected=False)

    def fill(self, count, keys=1):
        for number in range(count):
            self.holds(number % keys)


@pytest.fixture
async def port(nursery):
    return Port(nursery)


@pytest.mark.parametrize("keys", [1, 1000])
async def test_a_flood_waits_while_others_are_served(port, autojump_clock, keys):
    port.fill(RUNNING_MIN, keys)
    assert port.holds(0)
    assert not port.holds(0, bucket="other")
    assert not port.holds(0, host="10.0.0.2")
    assert port.holds("other key") == (keys > 1)


async def test_slow_requests_alone_are_no_overload(port, autojump_clock):
    port.fill(2 * RUNNING_MIN)
    port.loop.lag_ms = port.loop.lag_s = 0
    await trio.sleep(2 * CHECK_S)
    assert len(port.running) == 2 * RUNNING_MIN
    assert not port.holds(0)


async def test_a_large_pool_that_can_be_served_in_time_gets_no_503(port, autojump_clock):
    port.fill(1000)
    for _ in range(100):
        await trio.sleep(0.05)
        for _ in range(30):
            port.finish()
            port.holds(0)
    assert not port.on_shed.called
    assert len(port.running) < 500


async def test_a_long_wait_ends_with_503_and_closes_the_connection(port, autojump_clock):
    port.fill(RUNNING_MIN + 1)
    await trio.sleep(WAIT_S_MAX + 1.5 * CHECK_S)
    (http,) = port.held
    assert (http.rejection.status, http.rejection.headers["Retry-After"]) == (503, "1")
    assert http.rejection.headers["X-Dynamo-Outcome"] == "not_applied"
    assert http.is_ending
    assert port.shedding.is_overloaded
    while port.running:
        port.finish()
    await trio.sleep(1)
    assert not port.shedding.is_active
    assert not port.shedding.is_overloaded


async def test_the_request_of_a_departed_client_is_not_executed(port, autojump_clock):
    port.fill(RUNNING_MIN + 2)
    await trio.sleep(2 * SLOW_S)
    port.held[0].has_client_ended = True
    port.finish()
    assert [http for http, _ in port.running if http in port.held] == port.held[1:]


async def test_handlers_that_end_at_once_do_not_recurse(port, autojump_clock):
    port.fill(RUNNING_MIN + 2000)
    port.ends_at_once = True
    port.finish()
    assert port.served == 2001


@pytest.mark.slow
def test_pipelined_requests_make_only_their_own_connection_deferrable(monkeypatch):
    marked = set()
    monkeypatch.setattr(
        PhaseQueues, "make_deferrable", lambda self: marked.add(self.current_reader)
    )

    async def main(sim):
        address = f"{sim.hosts[0].machine}:{HTTP_PORT}"
        connection = await sim.network.transport("proxy").connect(address)
        await trio.sleep(1)
        await connection.send_all(b"GET /buckets/b/keys/k HTTP/1.1\r\nHost: localhost\r\n\r\n" * 2)
        await trio.sleep(1)

    run_with_http(main, seed=1, nodes=3)
    assert len(marked - {None}) == 1
