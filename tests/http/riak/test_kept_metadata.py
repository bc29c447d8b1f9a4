"""A Python client's edit keeps the headers that an HTTP client has stored with the value."""

from __future__ import annotations

import gzip
import json

import pytest

from dynamo_py import DELETE, UnreadableValue

HEADERS = {
    "Content-Type": "application/vnd.person+json",
    "X-Riak-Index-city_bin": "oslo",
    "X-Riak-Meta-Owner": "crm",
}


def stored_headers(ask, key):
    response, _ = ask("GET", key)
    assert response.status == 200
    return {name: response.headers[name] for name in HEADERS}


@pytest.mark.parametrize("ttl", [None, 1000])
@pytest.mark.parametrize("resolver", ["", "last_write_wins", "fields"])
def test_an_update_keeps_the_headers_and_the_index_terms(node, ask, resolver, ttl):
    name = f"updated-{resolver}-{ttl}"
    bucket = node.store.bucket(name, codec="json", resolver=resolver or None)
    ask("PUT", f"/buckets/{name}/keys/ann", b'{"visits":0}', **HEADERS)
    for _ in range(2):
        bucket.update("ann", lambda old: {"visits": old["visits"] + 1}, ttl=ttl)
    assert bucket.get("ann").one() == {"visits": 2}
    assert stored_headers(ask, f"/buckets/{name}/keys/ann") == HEADERS
    assert json.loads(ask("GET", f"/buckets/{name}/index/city_bin/oslo")[1]) == {"keys": ["ann"]}
    bucket.update("ann", lambda _: DELETE)
    bucket.update("ann", lambda _: {"visits": 0})
    assert json.loads(ask("GET", f"/buckets/{name}/index/city_bin/oslo")[1]) == {"keys": []}


@pytest.mark.parametrize("resolver", ["union", "last_write_wins"])
def test_an_update_keeps_the_headers_of_the_newest_sibling(node, ask, resolver):
    key = f"/buckets/merged-{resolver}/keys/ann"
    ask("PUT", key, b'{"a":1}', **HEADERS)
    ask("PUT", key, b'{"b":2}', Content_Type="application/json", X_Riak_Meta_Owner="shop")
    node.store.bucket(f"merged-{resolver}", codec="json", resolver=resolver).update("ann", dict)
    assert list(stored_headers(ask, key).values()) == ["application/json", None, "shop"]


def test_an_update_keeps_the_headers_of_all_siblings_that_merge_by_field(node, ask):
    bucket, key = (
        node.store.bucket("edits", codec="json", resolver="fields"),
        "/buckets/edits/keys/k",
    )
    ask("PUT", key, b'{"a":0,"b":0}', **HEADERS)
    form = bucket.get("k")
    bucket.update("k", lambda old: old | {"a": 1})
    bucket.put("k", {"a": 0, "b": 1}, context=form)
    assert bucket.update("k", dict).value == {"a": 1, "b": 1}
    assert stored_headers(ask, key) == HEADERS


@pytest.mark.parametrize("resolver", [None, "fields", "last_write_wins"])
@pytest.mark.parametrize("city", ["oslo", "rome"])
def test_an_update_warns_if_it_drops_the_index_term_of_a_sibling(node, ask, resolver, city, caplog):
    name = f"terms-{resolver}-{city}"
    node.store.admin.set_bucket(name, codec="json", resolver=resolver)
    for number, term in enumerate(("oslo", city)):
        headers = {"Content-Type": "application/json", "X-Riak-Index-city_bin": term}
        ask("PUT", f"/buckets/{name}/keys/k", b'{"n":%d}' % number, **headers)
    options = {} if resolver else {"resolve": lambda values: values[0]}
    node.store.bucket(name).update("k", lambda old: old | {"m": 1}, **options)
    is_dropped = city != "oslo" and resolver != "last_write_wins"
    assert ("different X-Riak-Index headers" in caplog.text) == is_dropped


@pytest.mark.parametrize("city", ["oslo", "rome", None])
def test_a_node_and_a_get_warn_of_merging_siblings_with_different_terms(
    node, ask, city, caplog, monkeypatch
):
    monkeypatch.setattr("dynamo_py.client.problems.undone_deletes._logged", {})
    node.store.admin.set_bucket(f"moved-{city}", codec="json", resolver="fields")
    key = f"/buckets/moved-{city}/keys/k"
    ask("PUT", key, b'{"city":"oslo","n":0}', **HEADERS)
    read = {"X-Riak-Vclock": ask("GET", key)[0].headers["X-Riak-Vclock"]}
    moved = {"Content-Type": "application/json"} | ({"X-Riak-Index-city_bin": city} if city else {})
    ask("PUT", key, json.dumps({"city": city, "n": 0}).encode(), **moved, **read)
    ask("PUT", key, b'{"city":"oslo","n":1}', **HEADERS, **read)
    assert ("different X-Riak-Index headers" in caplog.text) == (city != "oslo")
    caplog.clear()
    assert json.loads(ask("GET", key)[1]) == {"city": city, "n": 1}
    assert ("different X-Riak-Index headers" in caplog.text) == (city != "oslo")


@pytest.mark.parametrize("ttl", [None, 1000])
def test_a_transaction_keeps_the_headers_of_the_value_that_it_has_read(node, ask, ttl):
    bucket, key = node.store.bucket("strong/kept", codec="json"), f"ann-{ttl}"
    path = f"/types/strong/buckets/kept/keys/{key}"
    ask("PUT", path, b"0", **HEADERS)
    bucket.update(key, lambda old: old + 1)

    def add_two(tx):
        for _ in range(2):
            tx.write(bucket, key, tx.read(bucket, key) + 1, ttl=ttl)

    node.store.transaction(add_two)
    assert (bucket.get(key).one(), stored_headers(ask, path)) == (3, HEADERS)
    node.store.transaction(lambda tx: tx.write(bucket, key, 0))
    assert stored_headers(ask, path)["X-Riak-Meta-Owner"] is None


def test_an_update_drops_the_content_encoding_of_the_old_bytes(node, ask):
    key = "/buckets/zipped/keys/k"
    ask("PUT", key, gzip.compress(b"text"), Content_Type="text/html", Content_Encoding="gzip")
    node.store.bucket("zipped").update("k", gzip.decompress)
    response, body = ask("GET", key)
    assert (body, response.headers["Content-Type"]) == (b"text", "text/html")
    assert "Content-Encoding" not in response.headers


def test_a_transaction_can_replace_a_counter_that_it_has_tried_to_read(node):
    bucket = node.store.bucket("strong/replaced")
    bucket.counter("k").add(1)

    def replace_counter(tx):
        with pytest.raises(UnreadableValue):
            tx.read(bucket, "k")
        tx.write(bucket, "k", b"plain")

    node.store.transaction(replace_counter)
    assert bucket.get("k").one() == b"plain"
