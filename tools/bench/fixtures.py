"""Measures the pytest fixtures, and the cost of the plugin in a project that does not use them.

python -m bench.fixtures
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import pytest

STORES = 100
CLUSTERS = 3
STARTS = 9

_TESTS = f"""
import asyncio, pytest

@pytest.mark.parametrize("run", range({STORES}))
def test_dynamo_store(dynamo_store, run):
    dynamo_store.bucket("b").put("k", b"v")

@pytest.mark.parametrize("run", range({STORES}))
def test_dynamo_aio_store(dynamo_aio_store, run):
    asyncio.run(dynamo_aio_store.bucket("b").put("k", b"v"))

@pytest.mark.parametrize("run", range({CLUSTERS}))
def test_dynamo_cluster(dynamo_cluster, run):
    dynamo_cluster.store.bucket("b").put("k", b"v")
"""
_IMPORT = """
import sys, time, pytest
before, started = len(sys.modules), time.process_time()
import pytest_dynamo_py
print(time.process_time() - started, len(sys.modules) - before)
"""


class _Timer:
    """A pytest plugin that times each test, including its setup and teardown."""

    def __init__(self) -> None:
        self.times_s: dict[str, list[tuple[float, float]]] = {}
        """The elapsed time and this process's CPU time of each test, by fixture."""

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Function) -> Iterator[None]:
        started_s, used_s = time.perf_counter(), time.process_time()
        yield
        fixture = item.originalname.removeprefix("test_")
        times_s = time.perf_counter() - started_s, time.process_time() - used_s
        self.times_s.setdefault(fixture, []).append(times_s)


def main() -> int:
    """Print the measurements, and return pytest's exit status."""
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    timer = _Timer()
    with TemporaryDirectory() as directory:
        tests = Path(directory, "test_fixtures.py")
        tests.write_text(_TESTS)
        status = pytest.main(["-qq", "-ppytest_dynamo_py", str(tests)], plugins=[timer])
    for fixture, (first_s, *later_s) in timer.times_s.items():
        elapsed_ms, cpu_ms = (median(each) * 1000 for each in zip(*later_s, strict=True))
        print(
            f"{fixture}: {elapsed_ms:.0f} ms per test with one put, {cpu_ms:.0f} ms of pytest's CPU"
            f" time (medians); the first test took {first_s[0] * 1000:.0f} ms"
        )
    runs = [subprocess.check_output([sys.executable, "-c", _IMPORT]).split() for _ in range(STARTS)]
    import_ms = median(float(seconds) for seconds, _ in runs) * 1000
    print(f"importing the plugin: {import_ms:.1f} ms of CPU time, {int(runs[0][1])} new module")
    return status


if __name__ == "__main__":
    sys.exit(main())
