"""Small bounds hold wherever a bound is used, and only for as long as they are asked for."""

from __future__ import annotations

import pytest

from dynamo_py.background.repair.anti_entropy import tree_comparison
from dynamo_py.requests.coordinator import put
from dynamo_py.storage import pending
from dynamo_py.testing.report import StandardRun
from dynamo_py.testing.small_bounds import small_bounds
from dynamo_py.testing.standard import run_standard


def bounds() -> tuple[int, ...]:
    return put.BATCH_BYTES_MAX, tree_comparison.LARGE_VALUE_BYTES, pending.BATCH_BYTES_MAX


def test_they_reach_modules_that_import_a_bound_but_not_another_of_its_name():
    usual = bounds()
    with small_bounds():
        assert bounds() == (200, 2048, usual[2])
    assert bounds() == usual


@pytest.mark.slow
def test_copies_of_a_short_run_are_compared_as_large_ones_are(monkeypatch):
    compared = []
    narrowed = tree_comparison.TreeComparison._narrowed

    async def note(self, span):
        compared.append(span)
        return await narrowed(self, span)

    monkeypatch.setattr(tree_comparison.TreeComparison, "_narrowed", note)
    run = StandardRun(3, duration_s=10.0, faults="small,split,crash,wipe", workloads="bulk")
    assert run_standard(run).violations == ()
    assert compared
