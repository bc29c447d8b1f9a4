"""New connections wait only briefly in the backlog of the HTTP port."""

from __future__ import annotations

from collections import deque

import pytest
import trio

from dynamo_py.runtime.environment import BACKLOG_MAX
from dynamo_py.server.http.serving.backlog import AcceptBacklog


class Port:
    """A port that accepts 50 connections per second, unless it is eager."""

    def __init__(self):
        self.length, self.is_eager, self.queued_s, self.waits_s = BACKLOG_MAX, False, deque(), []

    def waiting(self):
        return len(self.queued_s)

    def set_pace(self, backlog, *, is_eager):
        self.length, self.is_eager = backlog, is_eager

    async def serve(self, nursery, is_overloaded):
        backlog = AcceptBacklog(self, trio.current_time, nursery.start_soon)
        while True:
            await backlog.before_accept(is_overloaded=is_overloaded)
            await trio.sleep(0.002 if self.is_eager else 0.02)
            if self.queued_s:
                self.waits_s.append(trio.current_time() - self.queued_s.popleft())


@pytest.mark.parametrize(("is_overloaded", "rate", "wait_s"), [(False, 45, 1), (True, 2, 3)])
async def test_the_backlog_is_short_during_a_spike(
    nursery, autojump_clock, is_overloaded, rate, wait_s
):
    port = Port()
    nursery.start_soon(port.serve, nursery, is_overloaded)
    for _ in range(1000):
        await trio.sleep(0.005)
        if port.waiting() < port.length:
            port.queued_s.append(trio.current_time())
    assert 5 * rate < len(port.waits_s) < 5 * rate + 100
    await trio.sleep(5)
    assert max(port.waits_s) < wait_s
    assert (port.length, port.is_eager) == (BACKLOG_MAX, False)


async def test_callers_that_wait_under_a_second_can_always_connect(nursery, autojump_clock):
    port = Port()
    nursery.start_soon(port.serve, nursery, False)
    for _ in range(100):
        port.queued_s.extend([trio.current_time()] * (35 - port.waiting()))
        await trio.sleep(0.02)
        assert port.length == BACKLOG_MAX
