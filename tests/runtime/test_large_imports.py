"""Postponing garbage collections leaves the application's settings as they were."""

from __future__ import annotations

import subprocess
import sys

import pytest

# A new process, because the test run has its own settings for the collector.
PROGRAM = """
import gc, os
from contextlib import suppress
from dynamo_py.runtime.large_imports import postponing_collections

gc.set_threshold(500)
chosen = gc.get_threshold()
with postponing_collections():
    before = gc.get_stats()
    kept = [[] for _ in range(5000)]
    assert gc.get_stats() == before
    if os.fork() == 0:
        os._exit(gc.get_threshold() != chosen)
    assert os.wait()[1] == 0, "a child has the application's thresholds"
assert gc.get_threshold() == chosen
assert any(each is kept for each in gc.get_objects()), "nothing stays frozen"

with suppress(KeyboardInterrupt), postponing_collections():
    raise KeyboardInterrupt
assert gc.get_threshold() == chosen

gc.freeze()
with postponing_collections():
    gc.set_threshold(600)
assert gc.get_threshold()[0] == 600, "a change by another thread is kept"
assert gc.get_freeze_count() > len(kept), "the application's frozen objects stay frozen"
"""


@pytest.mark.slow
def test_the_application_keeps_its_collector_settings() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=100)
