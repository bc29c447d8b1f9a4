"""A degraded HTTP request leaves a warning, in the response and in the node's log."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from dynamo_py.client.problems import degraded
from dynamo_py.node.node import Node
from dynamo_py.wire.client.buckets import KeyCounts
from dynamo_py.wire.client.finding import FoundPage
from dynamo_py.wire.client.values import Fetched, ScanPage, Stored

HEADER = "X-Dynamo-Degraded"


@pytest.fixture
def lines(node, monkeypatch):
    """Make the node's replies degraded, and return the kinds of result that it logs."""
    take_request = Node.take_request

    def take_degraded(self, message, *, on_reply, **options):
        def degrade(reply):
            if isinstance(reply, KeyCounts):
                reply = replace(reply, complete=False)
            elif isinstance(reply, Fetched | FoundPage | ScanPage | Stored):
                reply = replace(reply, degraded=True)
            on_reply(reply)

        take_request(self, message, on_reply=degrade, **options)

    found = []
    monkeypatch.setattr(Node, "take_request", take_degraded)
    monkeypatch.setattr(degraded.log, "warning", lambda _, **facts: found.append(facts["result"]))
    degraded._log_once.cache_clear()
    return found


@pytest.mark.parametrize(
    ("path", "result"),
    [
        ("/buckets/b/keys/k", "HTTP read"),
        ("/buckets/b/counters/k", "HTTP read"),
        ("/buckets/b/keys?keys=true", "HTTP list"),
        ("/buckets?buckets=true", "HTTP list"),
        ("/buckets/b/index/city_bin/Oslo", "HTTP list"),
        ("/buckets/b/count", "count"),
    ],
)
def test_a_degraded_read_is_marked_and_logged(ask, lines, path, result):
    assert ask("GET", path)[0].getheader(HEADER) == "true"
    assert set(lines) == {result}


@pytest.mark.parametrize("path", ["/buckets/b/keys/k", "/buckets/b/counters/n?returnvalue=true"])
def test_a_degraded_write_is_marked_and_logged(ask, lines, path):
    response, _ = ask("POST", path, b"1", Content_Type="text/plain")
    assert response.status < 300
    assert response.getheader(HEADER) == "true"
    assert "HTTP write" in lines


STREAMS = {
    "/buckets/b/keys?keys=stream": "keys",
    "/buckets?buckets=stream": "buckets",
    "/buckets/b/index/city_bin/Oslo?stream=true": "keys",
    "/buckets/b/index/$bucket/b?stream=true&max_results=1": "keys",
    "/buckets/b/index/city_bin/A/Z?stream=true&return_terms=true": "results",
}


@pytest.mark.parametrize(("path", "field"), STREAMS.items())
def test_a_degraded_stream_has_an_empty_page_that_says_so(ask, lines, path, field):
    assert ask("GET", path)[1].count(b'{"%b":[],"degraded":true}' % field.encode()) == 1


@pytest.mark.parametrize("path", STREAMS)
def test_a_healthy_stream_is_not_marked(ask, path):
    response, body = ask("GET", path)
    assert response.status == 200
    assert b"degraded" not in body


def test_a_degraded_stream_still_ends_with_its_continuation(ask, lines):
    ask("PUT", "/buckets/paged/keys/k", b"1", Content_Type="text/plain")
    _, body = ask("GET", "/buckets/paged/index/$bucket/paged?stream=true&max_results=1")
    parts = [json.loads(line) for line in body.splitlines() if line.startswith(b"{")]
    assert [list(part) for part in parts] == [["keys"], ["keys", "degraded"], ["continuation"]]


def test_a_healthy_response_is_not_marked(ask):
    for path in ("/buckets/b/keys/k", "/buckets/b/keys?keys=true", "/buckets/b/count"):
        assert ask("GET", path)[0].getheader(HEADER) is None


def test_a_healthy_304_replaces_the_mark_of_a_cached_response(ask):
    ask("PUT", "/buckets/b/keys/cached", b"1", Content_Type="text/plain")
    response, _ = ask("GET", "/buckets/b/keys/cached", If_None_Match="*")
    assert (response.status, response.getheader(HEADER)) == (304, "false")


def test_a_degraded_scan_has_a_warning(ask, lines):
    assert "too few replicas" in json.loads(ask("GET", "/buckets/b/keys?limit=5")[1])["warning"]
