"""Keys by ranges and page by page over HTTP, with their values as JSON."""

from __future__ import annotations

import json

import pytest

from dynamo_py.client.problems import undone_deletes
from dynamo_py.server.http import scans

ORDERS = "/buckets/sorted%2Forders/keys"


@pytest.fixture
def items(ask):
    """The items and the cursor of a path."""

    def items(path: str):
        response, body = ask("GET", path)
        assert response.status == 200, body
        document = json.loads(body)
        return document["items"], document["cursor"]

    return items


def test_the_newest_orders_come_page_by_page(node, items):
    orders = node.store.bucket("sorted/orders", codec="json")
    orders.overwrite_many({f"ann/{number:02}": {"number": number} for number in range(50)})
    orders.overwrite_many({"bob/99": {"number": 99}})
    orders.delete_many([f"ann/{number}" for number in range(30, 45)])
    found, cursor = [], ""
    while cursor is not None:
        query = f"prefix=ann/&reverse=true&limit=10&values=true&cursor={cursor}"
        page, cursor = items(f"{ORDERS}?{query}")
        assert len(page) == min(10, 35 - len(found))
        found += page
    numbers = [*range(49, 44, -1), *range(29, -1, -1)]
    assert found == [{"key": f"ann/{n:02}", "value": {"number": n}} for n in numbers]
    assert items(f"{ORDERS}?start=ann/10&stop=ann/12") == (
        [{"key": "ann/10"}, {"key": "ann/11"}],
        None,
    )
    assert items("/types/sorted/buckets/orders/keys?prefix=ann/&limit=1")[0] == [{"key": "ann/00"}]


def test_values_are_json_by_what_they_are(node, ask, items):
    node.store.admin.set_bucket("boxes", codec="cbor")
    node.store.bucket("boxes").put("a", {"sizes": {1}, "when": [None, 1.5]})
    plain = node.store.bucket("plain")
    plain.overwrite_many({"bytes": b"\xff", "text": b"two words", "json": b'{"a":1}'})
    ask("PUT", "/buckets/plain/keys/web", b"[1, 2]", Content_Type="application/json")
    ask("PUT", "/buckets/plain/keys/broken", b"[1, ", Content_Type="application/json")
    plain.counter("visits").add(5)
    plain.put("several", b"one")
    plain.put("several", b"two")
    assert items("/buckets/boxes/keys?values=true")[0] == [
        {"key": "a", "value": {"sizes": [1], "when": [None, 1.5]}}
    ]
    found = {item.pop("key"): item for item in items("/buckets/plain/keys?values=true")[0]}
    assert found == {
        "bytes": {"value": {"base64": "/w=="}},
        "text": {"value": "two words"},
        "json": {"value": {"a": 1}},
        "web": {"value": [1, 2]},
        "broken": {"value": "[1, "},
        "visits": {"value": 5},
        "several": {"values": ["one", "two"]},
    }


def test_a_large_answer_is_sent_in_pieces(node, ask, monkeypatch):
    monkeypatch.setattr(scans, "CHUNK_BYTES", 100)
    node.store.bucket("pieces").overwrite_many({f"{n}": b"v" * 50 for n in range(100)})
    response, body = ask("GET", "/buckets/pieces/keys?values=true")
    assert response.getheader("Transfer-Encoding") == "chunked"
    document = json.loads(body)
    assert document["cursor"] is None
    assert {item["key"] for item in document["items"]} == {f"{n}" for n in range(100)}


@pytest.mark.parametrize(
    ("query", "advice"),
    [
        ("limit=x", "a whole number"),
        ("limit=0", "from 1 on"),
        ("reverse=yes", "true or false"),
        ("reverse=true", "only the keys of one group"),
        ("start=ann/1&stop=bob/1", "one group"),
        ("prefix=ann/&cursor=x", "not a cursor"),
    ],
)
def test_wrong_parameters_are_refused_in_one_line(ask, query, advice):
    response, body = ask("GET", f"{ORDERS}?{query}")
    assert response.status == 400
    assert advice in body.decode()
    assert body.count(b"\n") == 1


def test_lists_without_parameters_stay_as_they_are(node, ask):
    node.store.bucket("sorted/old").put("a", b"v")
    assert ask("GET", "/buckets/sorted%2Fold/keys?keys=true")[1] == b'{"keys":["a"]}'
    assert ask("GET", "/buckets/sorted%2Fold/keys")[1] == b"{}"


def test_gets_and_scans_count_for_the_host_of_their_client(node, ask, items):
    node.store.admin.activity()
    ask("GET", "/buckets/watched/keys/k")
    items("/buckets/watched/keys?limit=5")
    node.store.bucket("watched").put("k", b"v")
    (found,) = node.store.admin.activity().nodes
    loads = [each for each in found.clients if each.bucket == "watched"]
    assert {each.host: (each.gets, each.puts, each.scans > 0) for each in loads} == {
        "127.0.0.1": (1, 0, True),
        "local": (0, 1, False),
    }


def test_a_scan_warns_of_a_suspect_value_as_a_get_does(node, items, monkeypatch, caplog):
    node.store.bucket("suspects").put("k", b"raced with a delete")
    monkeypatch.setattr("dynamo_py.server.http.riak.found.suspect_kind", lambda *_: "update")
    undone_deletes._logged.clear()
    items("/buckets/suspects/keys?values=true")
    assert undone_deletes.UNDONE_DELETE in caplog.text
    assert caplog.records[-1].facts["key"] == "suspects/k"
