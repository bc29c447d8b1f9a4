"""The paths in responses lead back to the node if a proxy publishes it under a sub-path."""

from __future__ import annotations

import json
import re
from importlib.resources import files

import pytest

from dynamo_py.server.http.protocol.exchange import HttpRequest
from dynamo_py.server.http.serving.sub_path import public_path
from tests.http.riak.conftest import ask, node  # noqa: F401

# ruff: noqa: F811


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("/db", "/db/ping"),
        ("/a/b-1.x/", "/a/b-1.x/ping"),
        *((each, "/ping") for each in ("", "/", "db", "//other.example", "/\\other.example")),
        *((each, "/ping") for each in ("https://other.example", "/a, /b", "/a>; rel=x", "/a?b")),
    ],
)
def test_only_a_plain_path_is_a_sub_path(header, expected):
    request = HttpRequest("GET", (), headers={"x-forwarded-prefix": header})
    assert public_path(request, "/ping") == expected


@pytest.mark.parametrize("prefix", ["", "/db"])
def test_every_generated_path_has_the_sub_path(ask, prefix):
    headers = {"X-Forwarded-Prefix": prefix, "Content-Type": "application/json"}
    stored = '</buckets/b/keys/other>; riaktag="friend"'
    links = f'{stored}, <{prefix}/buckets/b>; rel="up"'
    created, _ = ask("POST", "/buckets/b/keys?returnbody=true", b"1", Link=stored, **headers)
    assert created.headers["Location"].startswith(f"{prefix}/buckets/b/keys/")
    assert created.headers["Link"] == links
    read, _ = ask("GET", created.headers["Location"].removeprefix(prefix), **headers)
    assert read.headers["Link"] == links
    counters = "/types/counters/buckets/b/datatypes"
    made, _ = ask("POST", counters, b"1", **headers)
    assert made.headers["Location"].startswith(f"{prefix}{counters}/")
    moved, _ = ask("GET", "/types/default/buckets/b/datatypes/k", **headers)
    assert moved.headers["Location"] == f"{prefix}/buckets/b/counters/k"
    assert json.loads(ask("GET", "/", **headers)[1])["riak_kv_wm_ping"] == f"{prefix}/ping"
    shown = json.loads(ask("GET", "/console/data/object?bucket=b&key=k", **headers)[1])
    assert shown["path"] == f"{prefix}/buckets/b/keys/k"
    described = json.loads(ask("GET", "/openapi.json", **headers)[1])
    assert described["servers"] == [{"url": prefix or "/"}]


def test_the_console_has_no_url_that_starts_at_the_root(ask):
    rooted = re.compile(r"""["'`(]/console/|(href|src)(=|: )["'`]/|location\.origin""")
    static = files("dynamo_py.server.http.console").joinpath("static")
    assert [file.name for file in static.iterdir() if rooted.search(file.read_text("utf-8"))] == []
    moved, _ = ask("GET", "/console/index.html")
    assert (moved.status, moved.headers["Location"]) == (301, "../")
