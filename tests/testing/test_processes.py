"""Runs in processes of their own: what they report, and that none harms another one."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from dynamo_py.testing.report import RunResult, StandardRun

STAND_IN = Path(__file__).with_name("stand_in.py")


def results_of(*seeds: int, run_limit_s: float = 600.0) -> dict[int, RunResult]:
    """By seed. In a process of its own, since that forks, which pytest's threads would not like."""
    command = [sys.executable, STAND_IN, str(run_limit_s), *map(str, seeds)]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    found = [msgspec.json.decode(line, type=RunResult) for line in done.stdout.splitlines()]
    return {result.run.seed: result for result in found}


@pytest.mark.slow
def test_a_run_that_raises_or_ends_its_process_does_not_affect_the_others() -> None:
    found = results_of(1, 13, 17, 19, 2)
    assert {seed: result.verdict for seed, result in found.items()} == {
        1: "passed",
        13: "violated",
        17: "raised",
        19: "died",
        2: "passed",
    }
    assert found[1].report is not None
    assert (found[1].report.run, found[1].report.timeline) == (StandardRun(1), ((1.5, "split"),))
    assert found[13].violations == ("key k1: lost w7", "key k2: lost w9")
    assert "RuntimeError: nothing can go on" in (found[17].error or "")
    assert found[19].violations == ("the process of the run ended: status 3",)
    assert "last words" in (found[19].error or "")


@pytest.mark.slow
def test_a_run_that_hangs_is_ended_and_shows_where_it_was() -> None:
    (result,) = results_of(23, run_limit_s=0.2).values()
    assert result.violations == ("the process of the run ended: it took too long",)
    assert "in run_standard" in (result.error or "")
