"""TTLs, bounded counters and key counts over HTTP."""

from __future__ import annotations

import json

import pytest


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
