"""The test run ends with a list of the slow tests that are not marked."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import time

import pytest

import slow_report

slow_report.CPU_S_MAX, slow_report.WALL_S_MAX = 0.2, 3600

def spin():
    end = time.process_time() + 0.25
    while time.process_time() < end:
        pass

def test_quick():
    pass

def test_unmarked():
    spin()

@pytest.mark.slow
def test_marked():
    spin()
"""


@pytest.mark.slow
def test_only_a_slow_test_without_a_marker_is_listed_and_it_still_passes(tmp_path: Path) -> None:
    (tmp_path / "test_times.py").write_text(TESTS)
    plugins = ("-pslow_report", "-pxdist.plugin", "--disable-plugin-autoload")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--numprocesses=1", *plugins],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).with_name("helpers"))},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0
    assert re.findall(r"s CPU .*::(\w+)", done.stdout) == ["test_unmarked"]
