"""Lists and properties of buckets over HTTP, and what a client reads when it connects."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from dynamo_py.errors import DeadlineExceeded
from dynamo_py.server.http.protocol.exchange import HttpRequest
from dynamo_py.server.http.riak.lists import Lists


def test_the_resources_are_listed_for_clients(ask):
    resources = json.loads(ask("GET", "/", Accept="application/json")[1])
    assert resources["riak_kv_wm_buckets"] == "/buckets"
    assert ask("GET", "/ping")[1] == b"OK"
    assert json.loads(ask("GET", "/stats")[1])["riak_kv_version"] == "2.1.0"


def test_lists_come_whole_or_as_one_object_after_the_other(ask, node):
    keys = {f"k{i}" for i in range(300)} | {"a}b", "ä"}
    node.store.bucket("listed").overwrite_many(dict.fromkeys(keys, b""))
    assert set(json.loads(ask("GET", "/buckets/listed/keys?keys=true")[1])["keys"]) == keys
    response, body = ask("GET", "/buckets/listed/keys?keys=stream")
    assert response.headers["Transfer-Encoding"] == "chunked"
    # As the client `riak` for Python cuts them.
    found = [json.loads(part + b"}")["keys"] for part in body.split(b"}")[:-1]]
    assert {key for part in found for key in part} == keys
    assert all(found)
    assert ask("GET", "/buckets/listed/keys")[1] == b"{}"
    assert json.loads(ask("GET", "/buckets?buckets=true")[1]) == {"buckets": ["listed"]}
    assert json.loads(ask("GET", "/riak?buckets=stream")[1]) == {"buckets": ["listed"]}
    assert json.loads(ask("GET", "/buckets")[1]) == {"buckets": []}


async def test_a_node_that_fails_ends_a_stream_and_leaves_its_status():
    """The client `riak` for Python waits for ever once a stream had another one."""

    def take_request(message, *, timeout_s, user, on_reply):
        on_reply(DeadlineExceeded("time is up"))

    view = SimpleNamespace(ring=SimpleNamespace(partitions=1))
    node = SimpleNamespace(has_cluster=True, view=view, take_request=take_request)
    request = HttpRequest("GET", (), {"keys": "stream"}, parameters={"bucket": "b"})
    response = await Lists(node, None).list_keys(request)
    assert response.status == 200
    assert [part async for part in response.body] == [b'{"error":"time is up"}']


def test_properties_are_kept_and_those_of_this_store_take_effect(ask, node):
    path = "/buckets/props/props"

    def props():
        return json.loads(ask("GET", path)[1])["props"]

    before = props()
    assert (before["name"], before["n_val"], before["allow_mult"]) == ("props", 3, True)
    assert (before["r"], before["pw"]) == ("quorum", 0)
    wanted = {"r": 1, "dw": "all", "rw": "one", "n_val": 2, "allow_mult": False}
    response, _ = ask("PUT", path, json.dumps({"props": wanted}).encode())
    assert response.status == 204
    assert props() == before | wanted | {"last_write_wins": True}
    set_here = node.store.admin.bucket("props")
    assert (set_here.r, set_here.dw, set_here.resolver) == (1, "all", "last_write_wins")
    ask("PUT", "/riak/props", b'{"props": {"allow_mult": true}}')
    assert props()["allow_mult"] is True
    assert ask("DELETE", path)[0].status == 204
    assert props() == before


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b'{"props": 3}',
        b'{"props": {"\xff": 1}}',
        b'{"props": {"r": 9}}',
        b'{"props": {"w": 4}}',
        b'{"props": {"rw": 4}}',
        b'{"props": {"node_confirms": "many"}}',
        b'{"props": {"r": "most"}}',
        b'{"props": {"n_val": 0}}',
        b'{"props": {"allow_mult": "yes"}}',
        b'{"props": {"alow_mult": false}}',
        b'{"props": {"ttl": 60}}',
    ],
)
def test_properties_that_cannot_be_are_refused(ask, body):
    assert ask("PUT", "/buckets/refused/props", body)[0].status == 400
    assert ask("PUT", "/types/refused/props", body)[0].status == 400


def test_the_preflist_names_the_nodes_of_a_key(ask):
    found = json.loads(ask("GET", "/buckets/b/keys/k/preflist")[1])["preflist"]
    assert [(each["node"], each["primary"]) for each in found] == [("n", True)]


def test_properties_with_their_default_value_are_not_stored(ask, node):
    body = ask("GET", "/buckets/written-back/props")[1]
    assert ask("PUT", "/buckets/written-back/props", body)[0].status == 204
    entry = next(e for e in node.store.admin.ring().buckets if e.bucket == "written-back")
    assert json.loads(entry.properties.http) == {"n_val": 3}


def test_a_bucket_type_that_does_not_exist_is_not_found(ask):
    for path in ("/buckets/b/keys/k", "/buckets/b/props", "/buckets?buckets=true"):
        assert ask("GET", f"/types/none{path}")[0].status == 404
    assert ask("GET", "/types/default/buckets/b/props")[0].status == 200
