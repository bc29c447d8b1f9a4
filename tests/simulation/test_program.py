"""`python -m dynamo_py.testing` as a process."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import pytest


def program(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "dynamo_py.testing", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_one_ends_with_the_trace() -> None:
    done = program("one", "--seed", "3", "--duration", "1", "--nodes", "3", "--faults", "none")
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.fullmatch(r"trace [0-9a-f]{32}", done.stdout.splitlines()[-1])
    assert done.stderr == ""


@pytest.mark.slow
def test_a_run_has_the_same_trace_in_two_processes_with_other_hashes() -> None:
    """Seed 5 has faults, and many deliveries that are due at the same moment."""
    done = program("same", "--from", "5", "--count", "1", "--duration", "4", "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout) == {"seeds": 1, "same": 1, "different": []}
