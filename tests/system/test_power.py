"""No power failure loses an acknowledged write. The method is in tests/helpers/power_failures."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

import power_failures

pytestmark = [
    pytest.mark.system(
        programs=["ip", "mkfs.ext4", "mount", "setpriv", "umount"],
        devices=["/dev/fuse", "/dev/loop-control"],
    ),
    pytest.mark.time_limit(650),
]

# If pytest or unshare ends, the kernel kills all processes in the namespaces, and so removes their
# mounts and loop devices.
ISOLATED = ["setpriv", "--pdeathsig=KILL", "unshare", "--kill-child"]
NAMESPACES = ["--mount", "--net", "--pid", "--mount-proc"]


class Run(NamedTuple):
    """One recording, and the number of power failures in it."""

    scenario: str
    engine: str
    failures: int
    durability: str = "commit"


# The runs of a group are concurrent, because those with several nodes mostly wait.
SHORT_GROUP = [
    Run("embedded", "sqlite", 5),
    Run("node", "rocksdb", 7),
    Run("join", "rocksdb", 1),
    Run("set-aside", "sqlite", 2),
]
FULL_GROUPS = {
    "rocksdb": [
        Run("node", "rocksdb", 90),
        Run("join", "rocksdb", 18),
        Run("set-aside", "rocksdb", 16),
    ],
    "sqlite": [
        Run("embedded", "sqlite", 50),
        Run("node", "sqlite", 50),
        Run("join", "sqlite", 15),
        Run("set-aside", "sqlite", 16),
    ],
}


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "runs" in metafunc.fixturenames:
        is_short = metafunc.config.option.short
        groups = {"short": SHORT_GROUP} if is_short else FULL_GROUPS
        metafunc.parametrize("seed", [1] if is_short else [1, 2])
        metafunc.parametrize("runs", list(groups.values()), ids=list(groups))


def start(directory: Path, run: Run, seed: int) -> subprocess.Popen[bytes]:
    arguments = [run.scenario, run.engine, run.durability, str(run.failures), str(seed)]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DYN_")}
    return subprocess.Popen(
        [*ISOLATED, *NAMESPACES, sys.executable, "-m", "power_failures", *arguments],
        cwd=directory,
        env=environment | {"PYTHONPATH": str(Path(power_failures.__file__).parents[1])},
        stdout=subprocess.PIPE,
    )


def outcomes_of(directory: Path, runs: list[Run], seed: int = 1) -> list[dict]:
    """Return the outcome of each power failure."""
    processes, outcomes = {}, []
    with ExitStack() as stack:
        for run in runs:
            processes[run] = stack.enter_context(start(directory, run, seed))
            stack.callback(processes[run].kill)
        for run, process in processes.items():
            found = [json.loads(line) | {"run": run} for line in process.stdout]
            print(run, dict(Counter(each["phase"] for each in found)))
            assert (process.wait(), len(found)) == (0, run.failures), run
            outcomes += found
    return outcomes


def assert_intact(outcomes: list[dict]) -> None:
    report = "{run}, during '{phase}', wrong keys: {wrong_keys}\n{error}{log}"
    if bad := [report.format(**each) for each in outcomes if each["wrong_keys"] or each["error"]]:
        pytest.fail("\n".join(bad), pytrace=False)


def test_the_method_finds_the_losses_of_durability_none(tmp_path: Path, short: bool):
    for outcome in outcomes_of(tmp_path, [Run("control", "sqlite", 2, durability="none")]):
        assert outcome["wrong_keys"], outcome["error"]
    if not short:
        assert_intact(outcomes_of(tmp_path, [Run("control", "sqlite", 2)]))


def test_power_failures_lose_no_acknowledged_write(tmp_path: Path, runs: list[Run], seed: int):
    assert_intact(outcomes_of(tmp_path, runs, seed))
