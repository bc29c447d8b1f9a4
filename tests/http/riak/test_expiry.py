"""TTLs, bounded counters and key counts over HTTP."""

from __future__ import annotations

import json
from uuid import uuid4

import pytest

from dynamo_py.causality import decode_record
from dynamo_py.client.updates.by_field.merges import SIBLINGS_UNMERGED_MAX


@pytest.mark.parametrize("bucket", ["/buckets/logins", "/types/strong/buckets/logins"])
def test_a_ttl_is_read_and_changed_without_changing_the_object(ask, bucket):
    key = f"{bucket}/keys/ann"
    assert ask("GET", f"{key}/ttl")[0].status == 404
    assert ask("PUT", f"{key}/ttl", b'{"ttl": 5}')[0].status == 404
    ask("PUT", key, b"hello", Content_Type="text/x-greeting", X_Riak_Meta_Colour="red")
    before = ask("GET", key)[0]
    assert ask("PUT", f"{key}/ttl", b'{"ttl": 5000}')[0].status == 204
    assert 4000 < json.loads(ask("GET", f"{key}/ttl")[1])["ttl"] < 6000
    after, body = ask("GET", key)
    assert (body, after.headers.keys()) == (b"hello", before.headers.keys())
    for name in ("ETag", "Content-Type", "Last-Modified", "X-Riak-Meta-Colour"):
        assert after.headers[name] == before.headers[name]
    for wrong in (b"", b"{}", b'{"ttl": 0}', b'{"ttl": "5"}', b'{"ttl": 1e300}'):
        assert ask("PUT", f"{key}/ttl", wrong)[0].status == 400
    for never in (b'{"ttl": null}', b'{"ttl": "never"}'):
        ask("PUT", f"{key}/ttl", b'{"ttl": 5000}')
        assert ask("PUT", f"{key}/ttl", never)[0].status == 204
        assert json.loads(ask("GET", f"{key}/ttl")[1]) == {"ttl": None}
    vclock = before.headers["X-Riak-Vclock"]
    condition = {"X_Riak_Vclock": vclock, "X_Riak_If_Not_Modified": vclock}
    for status in (204, 409):
        assert ask("PUT", key, b"bye", Content_Type="text/plain", **condition)[0].status == status


def test_a_delete_leaves_a_tombstone_for_an_expired_value(node, ask):
    low, key = node.store.low_level, b"expired\0ann"
    node.store.bucket("expired").overwrite("ann", b"secret", ttl=0.001)
    while ask("GET", "/buckets/expired/keys/ann")[0].status != 404:
        pass
    assert b"secret" in low.get(key).record
    assert ask("DELETE", "/buckets/expired/keys/ann")[0].status == 404
    assert b"secret" not in low.get(key).record


def test_a_counter_stays_within_its_bounds(ask):
    tea = "/types/strong/buckets/stock/counters/tea"
    assert ask("POST", f"{tea}?maximum=3&returnvalue=true", b"3")[1] == b"3"
    assert ask("POST", f"{tea}?minimum=0", b"-4")[0].status == 412
    assert ask("POST", f"{tea}?minimum=none", b"-1")[0].status == 400
    assert ask("POST", "/buckets/stock/counters/tea?minimum=0", b"1")[0].status == 400
    assert ask("POST", f"{tea}?minimum=2&maximum=1", b"-1")[0].status == 400
    assert ask("GET", tea)[1] == b"3"
    unbounded = "/types/counters/buckets/stock/datatypes/tea"
    reply = ask("POST", f"{unbounded}?minimum=0", b"-1", Content_Type="application/json")[0]
    assert (reply.status, ask("GET", unbounded)[0].status) == (400, 404)


def test_keys_are_counted(node, ask):
    node.store.bucket("counted").overwrite_many(dict.fromkeys(("a/1", "a/2", "b/1"), b""))
    for query, count in (("", 3), ("?prefix=a/", 2), ("?start=a/2&stop=b", 1)):
        assert json.loads(ask("GET", f"/buckets/counted/count{query}")[1]) == {"count": count}
    assert ask("GET", "/buckets/counted/count?field=city&value=Paris")[0].status == 400


JSON = {"Content_Type": "application/json"}
WRITES = [
    ("PUT", "timed", "/buckets/timed/keys/KEY", b"{}"),
    ("POST", "timed", "/riak/timed/KEY", b"{}"),
    ("POST", "timed", "/buckets/timed/keys", b"{}"),
    ("PUT", "strong/timed", "/types/strong/buckets/timed/keys/KEY", b"{}"),
    ("POST", "timed", "/buckets/timed/counters/KEY", b"1"),
    ("POST", "strong/timed", "/types/strong/buckets/timed/counters/KEY", b"1"),
    ("POST", "sets/timed", "/types/sets/buckets/timed/datatypes/KEY", b'{"add": "a"}'),
    ("POST", "maps/timed", "/types/maps/buckets/timed/datatypes", b'{"update": {"a_counter": 1}}'),
]


@pytest.mark.parametrize(("method", "name", "path", "body"), WRITES)
def test_each_write_takes_a_ttl(node, ask, method, name, path, body):
    node.store.admin.set_bucket(name, ttl=600)
    bucket = node.store.bucket(name)
    for query, ttl in (("", 600), ("?ttl=5000.5", 5000), ("?ttl=never", None)):
        key = uuid4().hex
        for wrong in ("", "0", "-1", "nan", "inf", "1e300", "1_0", "soon", "60&ttl=never"):
            reply, text = ask(method, f"{path.replace('KEY', key)}?ttl={wrong}", body, **JSON)
            assert (reply.status, b"never, or a number" in text) == (400, True), wrong
        assert not bucket.get(key).exists
        reply = ask(method, path.replace("KEY", key) + query, body, **JSON)[0]
        [stored] = bucket.get(reply.headers.get("Location", key).rpartition("/")[2]).siblings
        assert stored.ttl == pytest.approx(ttl, abs=60)


@pytest.mark.parametrize("name", ["held", "strong/held", "by_field"])
def test_a_conditional_write_turns_a_hold_into_a_sale(node, ask, name):
    resolver = "fields" if name == "by_field" else None
    node.store.admin.set_bucket(name, ttl=600, codec="json", resolver=resolver)
    path = "/types/strong/buckets/held/keys/k" if "/" in name else f"/buckets/{name}/keys/k"
    held = ask("PUT", f"{path}?ttl=60&returnbody=true", b'{"sold": false}', **JSON)[0]
    assert node.store.bucket(name).ttl("k") < 100
    sold = ask("PUT", f"{path}?ttl=never", b'{"sold": true}', If_Match=held.headers["ETag"], **JSON)
    assert (sold[0].status, json.loads(ask("GET", f"{path}/ttl")[1])) == (204, {"ttl": None})


def test_a_stored_merge_keeps_the_longest_ttl(node, ask):
    node.store.admin.set_bucket("merged", ttl=600, codec="json", resolver="fields")
    path = "/buckets/merged/keys/k"
    first = ask("PUT", f"{path}?ttl=60&returnbody=true", b"{}", **JSON)[0]
    headers = JSON | {"X_Riak_Vclock": first.headers["X-Riak-Vclock"]}
    for number, ttl in enumerate([5000, *[60] * SIBLINGS_UNMERGED_MAX]):
        ask("PUT", f"{path}?ttl={ttl}", json.dumps({number: 1}).encode(), **headers)
    [merge] = decode_record(node.store.low_level.get(b"merged\0k").record).siblings
    assert len(json.loads(merge.value)) == SIBLINGS_UNMERGED_MAX + 1
    assert node.store.bucket("merged").ttl("k") > 4000


def test_other_routes_reject_a_ttl(ask):
    key = "/buckets/untimed/keys/k"
    ask("PUT", key, b"{}", **JSON)
    for method, path, body in (
        ("GET", key, None),
        ("DELETE", key, None),
        ("PUT", f"{key}/ttl", b'{"ttl": 5}'),
        ("PUT", "/buckets/untimed/props", b'{"props": {}}'),
        ("POST", "/transactions", b"{}"),
    ):
        reply, text = ask(method, f"{path}?ttl=60", body, **JSON)
        assert (reply.status, b"ttl has no effect" in text) == (400, True), path
    assert ask("OPTIONS", f"{key}?ttl=60")[0].status == 204
    assert json.loads(ask("GET", f"{key}/ttl")[1]) == {"ttl": None}
