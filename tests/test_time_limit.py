"""A test that hangs fails by itself, and does not affect the tests after it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

HANGING = """
import threading

import pytest
import trio

from dynamo_py.testing import Simulation

limited = pytest.mark.time_limit(0.3)

@limited
async def test_waiting():
    await trio.sleep_forever()

@limited
async def test_spinning():
    while True:
        await trio.lowlevel.checkpoint()

@limited
def test_blocked():
    threading.Event().wait()

@limited
def test_simulated():
    async def main(sim):
        while True:
            await trio.sleep(1)

    Simulation(seed=1, nodes=1).run(main)

async def test_afterwards():
    await trio.lowlevel.checkpoint()
"""


@pytest.mark.slow
def test_each_kind_of_hang_fails_only_its_own_test(tmp_path: Path) -> None:
    (tmp_path / "test_hanging.py").write_text(HANGING)
    plugins = ("-ptime_limit", "-ppytest_trio.plugin", "--disable-plugin-autoload")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--tb=line", "-otrio_mode=true", *plugins],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).with_name("helpers"))},
        capture_output=True,
        text=True,
    )
    assert "4 failed, 1 passed" in done.stdout
    assert done.stdout.count("the test exceeded its time limit") >= 4
