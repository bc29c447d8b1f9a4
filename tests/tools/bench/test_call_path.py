"""The list of the functions that a request runs through."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from bench.call_path import BUDGET, main, paths


@pytest.mark.slow
def test_a_path_leads_over_client_coordinator_and_replica_without_background_work():
    output = CliRunner().invoke(main, ["--order"], catch_exceptions=False).stdout
    put, get = output.split("\nget: ")
    places = [put.index(each) for each in ("Bucket.put", "PutGroup.send", "PeerRequests.handle")]
    assert places == sorted(places)
    assert "Bucket.get" in get
    assert "gossip/" not in output
    assert "phases: read, begin, commit, send\n" in put
    assert "phases: read, send\n" in get, "a lone get needs no coordinator"


@pytest.mark.smoke
def test_no_operation_takes_more_python_calls_than_its_budget():
    calls = {operation: path.calls for operation, path in paths().items()}
    assert calls.keys() == BUDGET.keys()
    assert {name: count for name, count in calls.items() if count > BUDGET[name]} == {}
    unused = {name: count for name, count in calls.items() if count < 0.95 * BUDGET[name]}
    assert unused == {}, "lower the budget, so that the gain cannot be lost unnoticed"
