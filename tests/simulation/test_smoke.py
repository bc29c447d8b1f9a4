"""One short simulation with faults for each subsystem, so that `make test` exercises them all."""

from __future__ import annotations

import pytest

from dynamo_py.testing.report import StandardRun, replay_command
from dynamo_py.testing.standard import run_standard

RUNS = {
    "quorums, data types and the feed": {"faults": "split,crash,pause"},
    "strong buckets and locks": {"faults": "split,crash", "workloads": "strong"},
    "transactions": {"faults": "split,crash", "workloads": "transactions", "operations_per_s": 8},
    "scans and indexes": {"faults": "small,split,crash", "workloads": "listed"},
    "backups and bulk writes": {"faults": "cut,crash", "workloads": "bulk"},
    "expiry and purging": {"faults": "split,crash,drift", "workloads": "sessions"},
    "membership": {"faults": "join,leave"},
    "recovery": {"faults": "wipe,rollback,rot"},
    "regions": {"faults": "split,crash", "topology": "regions"},
}


@pytest.mark.smoke
@pytest.mark.parametrize("subsystem", RUNS)
def test_a_short_run_breaks_no_promise(subsystem):
    run = StandardRun(1, duration_s=6.0, nodes=4, **{"topology": "fixed"} | RUNS[subsystem])
    report = run_standard(run)
    assert not report.violations, f"repeat: {replay_command(run)}"
    assert report.timeline, "no fault has happened"
    assert report.acknowledged > 20
