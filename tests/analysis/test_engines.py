"""Runs the cases of `on_workers.py` for each engine, in a namespace without outside network."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from loopback import isolated, keep_ray_local

CASES = Path(__file__).with_name("on_workers.py")
NEEDS_RAY = pytest.mark.skipif(sys.version_info >= (3, 15), reason="Ray has no wheels")


@pytest.mark.long
@pytest.mark.parametrize("engine", ["dask", pytest.param("ray", marks=NEEDS_RAY)])
def test_an_engine_reads_and_writes_with_worker_processes(engine, tmp_path):
    options = ["-q", "--tb=short", "-Wdefault", "-pno:cacheprovider", f"--basetemp={tmp_path}/run"]
    command = isolated([sys.executable, "-m", "pytest", str(CASES), "-k", f"on_{engine}", *options])
    environment = os.environ | keep_ray_local(tmp_path)
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # Each worker would compile the engine.
    with subprocess.Popen(command, env=environment, start_new_session=True) as cases:
        try:
            assert cases.wait() == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(cases.pid, signal.SIGKILL)
