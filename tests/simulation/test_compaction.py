"""Counters, sets and maps keep their values while real collectors let them be compacted."""

from __future__ import annotations

import pytest

from dynamo_py.causality import compaction
from dynamo_py.causality.generations import GENERATION
from dynamo_py.replica import data_types
from dynamo_py.testing.report import StandardRun
from dynamo_py.testing.small_bounds import small_bounds
from dynamo_py.testing.standard import run_standard
from dynamo_py.testing.workloads import MIXES, Weighted
from dynamo_py.testing.workloads.data_types import DataTypes

EAGER = {"causality.compaction": {"IDLE_PARTS_MAX": 0, "IDLE_MS": 100}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "faults", "topology"),
    [(1, "crash,split,isolation,wipe", "fixed"), (3, "cut,delay", "regions")],
)
def test_compaction_under_faults_keeps_each_addition_once(seed, faults, topology, monkeypatch):
    generations = set()

    def stepped(*arguments, **options):
        state = compaction.stepped(*arguments, **options)
        generations.add(state.seen(GENERATION))
        return state

    monkeypatch.setattr(data_types, "stepped", stepped)
    monkeypatch.setitem(MIXES, "conflicts", lambda: [Weighted(1, DataTypes())])
    run = StandardRun(
        seed, 60.0, 4, faults, operations_per_s=4.0, workloads="conflicts", topology=topology
    )
    with small_bounds(EAGER):
        report = run_standard(run)
    assert not report.violations
    assert max(generations) >= 4, "no cycle has ended"
