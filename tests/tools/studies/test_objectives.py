"""Objectives are met or missed, and a study exits with a status that says so."""

from __future__ import annotations

import math
import os
import signal

import pytest
import trio

from dyn_cli.framework.failures import Refused
from dynamo_py.errors import NodeUnavailable
from studies.objectives import INTERRUPTED, MET, MISSED, Objective, run_study

GOOD = Objective("repair", 30, 30, "s")
BAD = Objective("repair", 30.5, 30, "s")


def study(*objectives: Objective):
    async def found() -> tuple[Objective, ...]:
        return objectives

    return found


def test_an_objective_shows_its_figure_and_its_limit():
    assert GOOD.row() == ("repair", "30 s", "at most 30 s", "met")
    assert BAD.row() == ("repair", "30.50 s", "at most 30 s", "MISSED")
    assert Objective("p99", math.inf, 30, "ms").row()[1] == "failed"


def test_the_exit_status_says_whether_all_objectives_are_met(capsys):
    assert run_study(study(GOOD, GOOD)) == MET
    assert run_study(study(GOOD, BAD)) == MISSED
    assert "MISSED" in capsys.readouterr().out


@pytest.mark.parametrize("error", [NodeUnavailable("no answer"), Refused("no answer")])
def test_a_measurement_that_fails_counts_as_missed_and_says_why(capsys, error):
    async def fail() -> tuple[Objective, ...]:
        raise error

    assert run_study(fail) == MISSED
    assert capsys.readouterr().err == "FAILED: no answer\n"


@pytest.mark.parametrize("which", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_cancels_a_study_which_stops_what_it_started(capsys, which):
    stopped: list[str] = []

    async def interrupted() -> tuple[Objective, ...]:
        try:
            os.kill(os.getpid(), which)
            await trio.sleep_forever()
        finally:
            stopped.append("cluster")
        return (GOOD,)

    assert run_study(interrupted) == INTERRUPTED
    assert stopped == ["cluster"]
    assert capsys.readouterr().err == "interrupted\n"
