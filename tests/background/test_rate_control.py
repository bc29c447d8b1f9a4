"""Under modelled loads, background work keeps to its budget and uses the remaining capacity."""

from __future__ import annotations

import math
import random
from typing import NamedTuple

import pytest

from dynamo_py.background.rate_control import RATE_MIN, WINDOW_S, RateControl, p99_of

BUDGET_S = 0.010
JOB_RATE = 400.0
"""Steps per second of the job if it never waits for a permit."""


class ModelledLoad(NamedTuple):
    """A node as an M/M/1 queue, plus delays that do not depend on background work."""

    per_s: int
    busy: float
    link_s: float = 0.0
    disk_s: float = 0.0

    def latency_s(self, rate: float, generator: random.Random) -> float:
        free = max(0.005, 1 - self.busy - 0.7 * rate / JOB_RATE)
        disk_s = self.disk_s * generator.expovariate(1)
        return self.link_s + disk_s + generator.expovariate(free / 0.0003)

    def p99_s(self, rates: list[float]) -> float:
        generator = random.Random(0)
        return p99_of([self.latency_s(rates[n % len(rates)], generator) for n in range(12_000)])


LIGHT, BUSY, SATURATED = ModelledLoad(10, 0.01), ModelledLoad(500, 0.5), ModelledLoad(1000, 0.8)
FAR, SLOW_DISK = ModelledLoad(100, 0.05, link_s=0.080), ModelledLoad(100, 0.05, disk_s=0.010)


class ModelledNode:
    def __init__(self, seed: int) -> None:
        self.control, self._random = RateControl(BUDGET_S), random.Random(seed)

    def run(self, load: ModelledLoad, seconds: float, wanted: float = JOB_RATE) -> list[float]:
        """Return the job's rate in each window."""
        rates = []
        for _ in range(round(seconds / WINDOW_S)):
            rates.append(rate := min(wanted, self.control.rate))
            for _ in range(round(load.per_s * WINDOW_S)):
                self.control.record_latency(load.latency_s(rate, self._random))
            self.control.close_window(WINDOW_S, math.ceil(rate * WINDOW_S))
            self.control._check()
        return rates


@pytest.fixture(params=range(3))
def node(request) -> ModelledNode:
    return ModelledNode(request.param)


def speed(rates: list[float]) -> float:
    return sum(rates) / len(rates) / JOB_RATE


def assert_near_the_best_rate(load: ModelledLoad, rates: list[float]) -> None:
    bound_s = load.p99_s([0]) + BUDGET_S
    assert load.p99_s(rates) <= bound_s
    faster = 2 * speed(rates)
    assert faster >= 1 or load.p99_s([faster * JOB_RATE]) > bound_s


@pytest.mark.parametrize("load", [ModelledLoad(0, 0), LIGHT, FAR])
def test_a_job_with_spare_capacity_runs_at_full_speed_from_the_start(node, load):
    node.run(load, 5, wanted=0)
    assert speed(node.run(load, 3)) > 0.9


@pytest.mark.parametrize("load", [LIGHT, BUSY, SATURATED, FAR, SLOW_DISK], ids=str)
def test_a_job_uses_the_budget_and_no_more(node, load):
    node.run(load, 5, wanted=0)
    assert_near_the_best_rate(load, node.run(load, 60))


@pytest.mark.parametrize(
    ("before", "after"),
    [(LIGHT, SATURATED), (SATURATED, LIGHT), (LIGHT, FAR), (FAR, BUSY), (BUSY, SLOW_DISK)],
    ids=str,
)
def test_the_rate_follows_a_load_that_changes_during_a_job(node, before, after):
    node.run(before, 10)
    node.run(after, 15)
    assert_near_the_best_rate(after, node.run(after, 40))


def test_a_larger_budget_makes_a_job_faster(node):
    before = speed(node.run(SATURATED, 20))
    node.control.budget_s = 1.0
    assert speed(node.run(SATURATED, 20)) > 3 * before


def test_ever_slower_requests_do_not_stop_a_job(node):
    rates = [min(node.run(BUSY._replace(link_s=step), 0.5)) for step in range(20)]
    assert min(rates) == RATE_MIN
