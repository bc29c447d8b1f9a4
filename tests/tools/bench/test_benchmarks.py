"""Every benchmark is run by a test or a make target, and the manual names only those that exist."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import ROOT, benchmark_modules
from ports import free_ports

ONE_TURN = "--turns=1 --seconds=0.5"
SMALL_LOAD = f"--records=50 --in-flight=1 --warm-up=0 {ONE_TURN}"
TINY_RUNS = {
    "bench.cache_outages": ("--turns=1 --lookups=1 --timeout=0.5", ["frozen: ", "recreated: "]),
    "bench.changes": ("--part=delay --seconds=0.1", ["delay: p50"]),
    "bench.clients": (f"--part=get --client=trio {ONE_TURN}", ["trio", "1.000"]),
    "bench.connecting": ("--turns=1", ["plain: ", "TLS and a token: "]),
    "bench.encryption": (SMALL_LOAD, ["put: ", "get: "]),
    "bench.joins": ("--part=spread --records=100 --seconds=0.1", ["n2 received"]),
    "bench.read_only_transactions": ("--turns=1 --seconds=0.1", ["sums of 12 accounts"]),
    "bench.scans": (
        "--records=40 --turns=1",
        ["find 20 among 40", "40 values by scan", "the newest 20", "40 puts"],
    ),
    "bench.sessions": ("--part=steady --rate=100 --seconds=1", ["written/s", "\n     1 "]),
    "bench.snapshots": (
        "--records=100 --turns=1 --seconds=0.05",
        ["1 of 1 sums of 500", "1 of 1 sums of 100"],
    ),
    "bench.strong": (f"--part=buckets {SMALL_LOAD}", ["put: ", "get: "]),
    "bench.data_types": ("--in-flight=4 --seconds=0.1 --turns=1", ["counters: ", "map: "]),
    "bench.transactions": (
        "--part=contention --part=shared --turns=1 --seconds=0.05",
        ["32 clients on two accounts", "one shared read"],
    ),
}
"""The options of a run on one node, and texts that the run must print."""
TESTED_ELSEWHERE = {
    "bench.call_path": "test_call_path.py",
    "bench.claims": "test_claims.py",
    "bench.fleet": "test_fleet.py",
    "bench.large_node": "test_large_node.py",
}


def test_every_benchmark_is_run_by_a_test_or_a_make_target():
    for name, file in TESTED_ELSEWHERE.items():
        assert name in Path(__file__).with_name(file).read_text(encoding="utf-8")
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    with_target = re.findall(r"-m (bench\.[\w.]+)", makefile)
    assert set(benchmark_modules()) == {*TINY_RUNS, *TESTED_ELSEWHERE, *with_target}


def test_the_manual_lists_every_benchmark():
    page = (ROOT / "docs/contributing/benchmarks.md").read_text(encoding="utf-8")
    assert sorted(re.findall(r"^\| `(bench\.[\w.]+)`", page, re.M)) == sorted(benchmark_modules())


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("name", TINY_RUNS)
def test_a_benchmark_prints_its_results(name, tmp_path):
    options, expected = TINY_RUNS[name]
    command = [sys.executable, "-m", name, *options.split(), "--nodes=1", "--partitions=8"]
    command += [f"--dir={tmp_path}", f"--first-port={free_ports(2)}"]
    printed = subprocess.check_output(command, text=True)
    assert [text for text in expected if text not in printed] == [], printed
    assert not any(tmp_path.iterdir())
