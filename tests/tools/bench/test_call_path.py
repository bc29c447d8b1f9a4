"""The list of the functions that a request runs through."""

from __future__ import annotations

from click.testing import CliRunner

from bench.call_path import main


def test_a_path_leads_over_client_coordinator_and_replica_without_background_work():
    output = CliRunner().invoke(main, ["--order"], catch_exceptions=False).stdout
    put, get = output.split("\nget: ")
    places = [put.index(each) for each in ("Bucket.put", "PutGroup.send", "PeerRequests.handle")]
    assert places == sorted(places)
    assert "Bucket.get" in get
    assert "gossip/" not in output
    assert "phases: read, begin, commit, send\n" in put
    assert "phases: read, send\n" in get, "a lone get needs no coordinator"
