"""Counters, sets and maps over HTTP, and the bucket types that hold them."""

from __future__ import annotations

import json

import pytest

JSON = {"Content_Type": "application/json"}


@pytest.fixture
def post(ask):
    """Posts an operation as JSON; returns the status and the document."""

    def send(path, operation, **headers):
        response, body = ask("POST", path, json.dumps(operation).encode(), **(JSON | headers))
        return response.status, json.loads(body) if body.startswith(b"{") else body

    return send


@pytest.fixture
def read(ask):
    """Gets a document; returns the status and the document."""

    def get(path):
        response, body = ask("GET", path)
        return response.status, json.loads(body)

    return get


def test_a_set_is_what_a_program_in_python_finds(post, read, node):
    path = "/types/sets/buckets/tags/datatypes/al%2Fice"
    assert read(path) == (404, {"type": "set", "error": "notfound"})
    assert post(path, {"add_all": ["a", "b"]}) == (204, b"")
    tags = node.store.bucket("sets/tags").set_of("al/ice")
    assert tags.value() == {"a", "b"}
    status, seen = read(path)
    assert (status, seen["value"]) == (200, ["a", "b"])
    tags.add("c")
    removal = {"remove_all": ["a", "c"], "context": seen["context"]}
    status, left = post(f"{path}?returnbody=true", removal)
    assert (status, left["value"]) == (200, ["b", "c"])
    assert "context" not in read(f"{path}?include_context=false")[1]


def test_a_counter_gives_its_new_value(post, node):
    path = "/types/counters/buckets/hits/datatypes/home"
    assert post(path, 5) == (204, b"")
    assert post(f"{path}?returnbody=true", "decrement") == (200, {"type": "counter", "value": 4})
    assert node.store.bucket("counters/hits").counter("home").value() == 4


def test_a_strong_counter_is_below_its_bucket_type(ask, node):
    _, body = ask("POST", "/types/strong/buckets/orders/counters/next?returnvalue=true", b"3")
    assert body == b"3"
    assert node.store.bucket("strong/orders").counter("next").value() == 3


def test_a_value_under_a_new_key_says_where_it_is(ask, read):
    path = "/types/maps/buckets/new/datatypes"
    response, body = ask("POST", path, b'{"update":{"a_flag":"enable"}}', **JSON)
    assert (response.status, json.loads(body)["value"]) == (201, {"a_flag": True})
    where = response.headers["Location"]
    assert where.startswith(f"{path}/")
    assert read(where)[1]["value"] == {"a_flag": True}


def test_what_has_no_data_type_is_refused(ask, post):
    assert post("/types/none/buckets/b/datatypes/k", 1)[0] == 404
    ask("PUT", "/types/plain/props", b'{"props":{}}')
    assert post("/types/plain/buckets/b/datatypes/k", 1)[0] == 403
    response, _ = ask("GET", "/types/default/buckets/b/datatypes/k%2F")
    assert (response.status, response.headers["Location"]) == (301, "/buckets/b/counters/k%2F")
    path = "/types/counters/buckets/b/datatypes/k"
    assert post(path, 1, Content_Type="text/plain")[0] == 406
    ask("PUT", "/types/counters/buckets/b/keys/plain", b"x", Content_Type="text/plain")
    assert post("/types/counters/buckets/b/datatypes/plain", 1)[0] == 409


def test_a_counter_of_the_default_type_is_a_number_as_text(ask):
    path = "/buckets/counts/counters/home"
    assert ask("GET", path)[0].status == 404
    assert ask("POST", path, b"5")[0].status == 204
    assert ask("POST", f"{path}?returnvalue=true", b"-7")[1] == b"-2"
    assert ask("GET", path)[1] == b"-2"
    assert ask("POST", path, b"1.5")[0].status == 400
    ask("PUT", "/buckets/counts/props", b'{"props":{"allow_mult":false}}')
    assert ask("POST", path, b"5")[0].status == 409


def test_a_bucket_type_decides_for_its_buckets(ask, read, node):
    kind = "/types/latest"
    assert ask("GET", f"{kind}/props")[0].status == 404
    assert ask("PUT", f"{kind}/props", b'{"props":{"allow_mult":false}}')[0].status == 204
    found = read(f"{kind}/props")[1]["props"]
    assert (found["active"], found["allow_mult"]) == (True, False)
    assert read(f"{kind}/buckets/b/props")[1]["props"]["allow_mult"] is False
    for value in (b"1", b"2"):
        ask("PUT", f"{kind}/buckets/b/keys/k", value, Content_Type="text/plain")
    assert node.store.bucket("latest/b").get("k").one() == b"2"
    assert read(f"{kind}/buckets?buckets=true")[1] == {"buckets": ["b"]}
    assert "latest/b" not in read("/buckets?buckets=true")[1]["buckets"]
    refused = ask("PUT", f"{kind}/buckets/b/props", b'{"props":{"allow_mult":true}}')[0]
    assert refused.status == 409


def test_the_type_without_siblings_is_there_from_the_start(ask, read):
    path = "/types/no_siblings"
    assert read(f"{path}/props")[1]["props"]["allow_mult"] is False
    for value in (b"1", b"2"):
        ask("PUT", f"{path}/buckets/b/keys/k", value, Content_Type="text/plain")
    assert ask("GET", f"{path}/buckets/b/keys/k")[1] == b"2"
    ask("PUT", f"{path}/props", b'{"props":{"r":1}}')
    assert read(f"{path}/props")[1]["props"]["allow_mult"] is False
    ask("PUT", f"{path}/props", b'{"props":{"allow_mult":true}}')
    assert read(f"{path}/props")[1]["props"]["allow_mult"] is True


@pytest.mark.parametrize(
    ("kind", "properties", "status"),
    [
        ("maps", {"datatype": "map", "n_val": 3}, 204),
        ("maps", {"datatype": "counter"}, 409),
        ("maps", {"allow_mult": False}, 409),
        ("hlls", {"datatype": "hll"}, 400),
        ("default", {"allow_mult": False}, 403),
        ("a%2Fb", {}, 400),
    ],
)
def test_a_type_keeps_its_data_type(ask, kind, properties, status):
    body = json.dumps({"props": properties}).encode()
    assert ask("PUT", f"/types/{kind}/props", body)[0].status == status
