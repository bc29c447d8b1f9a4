"""A short form of the simulated year, and its verdict."""

from __future__ import annotations

from collections import Counter

import pytest

from studies.ageing import measures
from studies.ageing.life import AgeingRun, Calendar, age
from studies.ageing.measures import StateSample
from studies.ageing.verdict import failures

SHORT = Calendar(months=3, month_days=2, daily_restarts=3, log_days=1)
EVENTS = {
    "daily scrubs of all nodes": 6,
    "days with a trimmed change log": 4,
    "members forgotten": 3,
    "certificate renewals": 3,
    "crashes": 9,
    "clean restarts": 9,
}


def verdict(events, name, base, last):
    samples = (StateSample(Counter({name: figure}), Counter()) for figure in (base, last))
    return list(failures(SHORT, AgeingRun(Counter(events), *samples)))


@pytest.mark.long
def test_a_cluster_keeps_its_data_and_its_size_through_short_months(monkeypatch):
    monkeypatch.setattr(measures, "REST_S", 20)
    months = []
    history = age(SHORT, seed=1, on_month=months.append)
    assert list(failures(SHORT, history)) == []
    assert months == [1, 2, 3]
    assert history.events["removals"] == 1
    assert history.last.figures["bucket plain, rows"] == 3 * 12


@pytest.mark.parametrize(
    ("name", "base", "passing", "failing"),
    [
        ("hints, rows", 100, 110, 111),
        ("hints, rows", 0, 0, 1),
        ("cluster state, bytes", 9, 201, 202),
    ],
)
def test_growth_fails_the_run(name, base, passing, failing):
    assert verdict(EVENTS, name, base, passing) == []
    assert verdict(EVENTS, name, base, failing) == [f"{name}: grown from {base} to {failing}"]


@pytest.mark.parametrize("missing", EVENTS)
def test_a_missing_event_fails_the_run(missing):
    [failure] = verdict(EVENTS | {missing: 0}, "hints, rows", 1, 1)
    assert failure.startswith(missing)
