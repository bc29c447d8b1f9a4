"""The throttle spaces permits by the rate, and reserves a share for repairs."""

from __future__ import annotations

import math
from collections import Counter

import pytest
import trio

from dynamo_py.background.rate_control import QUIET_S, RATE_MIN, RateControl
from dynamo_py.background.throttle import Throttle


async def test_without_clients_permits_are_granted_at_once(autojump_clock):
    throttle = Throttle()
    for _ in range(1000):
        await throttle.permit()
    assert (trio.current_time(), throttle.rate, throttle.permits) == (0, math.inf, 1000)


async def test_without_a_budget_the_rate_is_minimal_until_the_clients_leave(autojump_clock):
    throttle = Throttle()
    throttle.set_budget(0)
    throttle.record_latency(0.001)
    for _ in range(5):
        await throttle.permit()
    assert trio.current_time() == pytest.approx(4 / RATE_MIN)
    for _ in range(int(RATE_MIN * (QUIET_S + 1))):
        await throttle.permit()
    assert throttle.rate == math.inf


@pytest.mark.parametrize(("rate", "share"), [(RATE_MIN, RATE_MIN), (200, 100)])
async def test_many_backups_leave_a_repair_its_share(
    rate, share, nursery, autojump_clock, monkeypatch
):
    monkeypatch.setattr(RateControl, "rate", rate)
    throttle, granted = Throttle(), Counter[str]()

    async def work(name, permit):
        while True:
            await permit()
            granted[name] += 1

    for _ in range(50):
        nursery.start_soon(work, "backup", throttle.deferrable_permit)
    nursery.start_soon(work, "repair", throttle.permit)
    await trio.sleep(1)
    assert granted == pytest.approx({"backup": share, "repair": share}, abs=2)
