"""A leak is an error of the test that has caused it, and not of a later test."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

LEAKING = """
import pytest

def file_in_a_cycle():
    cycle = [open(__file__)]
    cycle.append(cycle)
    return cycle

of_test = pytest.fixture(name="of_test")(file_in_a_cycle)
of_module = pytest.fixture(name="of_module", scope="module")(file_in_a_cycle)

def test_in_the_body():
    file_in_a_cycle()

def test_in_a_fixture(of_test):
    pass

def test_innocent():
    pass

def test_in_a_fixture_of_the_module(of_module):
    pass
"""
LATER = """
def test_that_makes_python_collect_garbage():
    [[] for _ in range(100_000)]
"""


@pytest.mark.slow
def test_only_the_tests_that_leak_have_errors(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("conftest.py"), tmp_path)
    (tmp_path / "test_1.py").write_text(LEAKING)
    (tmp_path / "test_2.py").write_text(LATER)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-Werror", "--disable-plugin-autoload"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert re.findall(r"^(?:ERROR|FAILED) \S+::(\w+)", done.stdout, re.M) == [
        "test_in_the_body",
        "test_in_a_fixture",
        "test_in_a_fixture_of_the_module",
    ]
