"""A lagging node limits the HTTP clients that flood it, and only those."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from dynamo_py.http.protocol.exchange import HttpRequest
from dynamo_py.http.serving.shedding import CREDIT_MAX, DELAY_S_MAX, REQUESTS_MAX, SLOW_S, Shedding


class Port:
    def __init__(self, nursery):
        self.loop, self.listening = SimpleNamespace(lag_ms=40), Mock()
        self.shedding = Shedding(trio.current_time, self.loop, nursery.start_soon, self.listening)
        self.served, self.rejections = [], []

    def rejects(self, key, bucket="b", host="10.0.0.1", answered=0):
        request = HttpRequest("PUT", (bucket, str(key)), remote=f"{host}:5")
        request.parameters = {"bucket": bucket}
        http = Mock(
            answered=answered, reject=lambda *a, closes: self.rejections.append((*a, closes))
        )
        if self.shedding.rejects(http, request):
            return True
        self.served.append((http, request))
        return False

    async def fill(self, keys):
        assert not any(self.rejects(number % keys) for number in range(REQUESTS_MAX + 1))
        await trio.sleep(2 * SLOW_S)


@pytest.mark.parametrize("keys", [1, 1000])
async def test_a_growing_pool_gets_503_while_others_are_served(nursery, autojump_clock, keys):
    port = Port(nursery)
    await port.fill(keys)
    assert not port.rejects(0, answered=1), "a fixed pool of connections may wait"
    assert port.rejects(0)
    ((response, _),) = port.rejections
    assert (response.status, response.headers["Retry-After"]) == (503, "1")
    assert response.headers["X-Dynamo-Outcome"] == "not_applied"
    assert not port.rejects(0, bucket="other")
    assert not port.rejects(0, host="10.0.0.2")
    assert port.rejects("other key") == (keys > 1)
    port.loop.lag_ms = 0
    assert not port.rejects(0), "slow requests alone are no overload"


async def test_a_flood_is_slowed_down_until_it_ends(nursery, autojump_clock):
    port = Port(nursery)
    await port.fill(1)
    assert all(port.rejects(0) for _ in range(CREDIT_MAX + 5))
    assert len(port.rejections) == CREDIT_MAX
    await port.shedding.before_accept(10)
    port.listening.set_pace.assert_called_with("slow")
    await trio.sleep(DELAY_S_MAX + 1)
    assert [closes for _, closes in port.rejections] == [False] * CREDIT_MAX + [True] * 5
    for served in port.served:
        port.shedding.record_end(*served, is_rejected=False)
    await trio.sleep(1)
    port.listening.set_pace.assert_called_with("normal")
    assert not port.shedding.is_active
