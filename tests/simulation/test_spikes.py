"""Slow nodes keep serving at ten times their capacity, and recover by themselves."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from dynamo_py.testing.spikes.calls import KINDS
from dynamo_py.testing.spikes.load import Ended, SimulatedLoad
from dynamo_py.testing.spikes.measurement import Spike, SpikeResult, run_spike

SHORT_S = 6.0
"""Just longer than the calls' timeout."""
PASSED = SpikeResult(
    Spike("put"),
    capacity=100,
    goodput=0.7,
    unknown_share=0.049,
    slowest_s=5,
    errors={},
    late_calls=200,
    late_failures=1,
    light_calls=40,
    light_failures=0,
    light_slowest_s=1,
    miscount=0,
)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_a_spike_passes(kind):
    result = run_spike(Spike(kind))
    assert list(result.shortfalls()) == [], str(result)
    assert result.errors, "the nodes were not overloaded"


@pytest.mark.long
@pytest.mark.parametrize("kind", ["hot-counter", "strong", "update"])
def test_the_cluster_recovers_if_a_node_is_killed_during_a_spike(kind):
    result = run_spike(Spike(kind, duration_s=SHORT_S, clients=4, kills=True), seed=2)
    assert list(result.lasting_harm()) == [], str(result)


@pytest.mark.parametrize(
    "worse",
    [
        {"goodput": 0.69},
        {"unknown_share": 0.05},
        {"late_failures": 2},
        {"late_calls": 0, "late_failures": 0},
        {"light_failures": 1},
        {"miscount": -1},
    ],
)
def test_each_missed_requirement_is_reported(worse):
    assert list(PASSED.shortfalls()) == []
    assert len(list(replace(PASSED, **worse).shortfalls())) == 1


def test_only_calls_with_an_unknown_outcome_may_count_or_not():
    load = SimulatedLoad(KINDS["counters"].call, [], random.Random(1))
    load.ended = [Ended(0, 1), Ended(0, 1, "late", is_unknown=True), Ended(0, 1, "rejected")]
    assert [load.miscount(applied) for applied in range(4)] == [-1, 0, 0, 1]
