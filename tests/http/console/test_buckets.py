"""Tests of the console's routes for groups, index queries, locks and bucket properties."""

from __future__ import annotations

from urllib.parse import unquote

import pytest

from dynamo_py.causality import Dot, Sibling
from dynamo_py.causality.hlc import timestamp_at
from dynamo_py.server.http.console.records import sibling_document
from dynamo_py.wire.client.buckets import NO_PROPERTIES
from dynamo_py.wire.locks import LOCK_PREFIX, LOCKS, Claim, encode_claim
from tests.http.console.conftest import ODD


@pytest.mark.slow
@pytest.mark.parametrize("bucket", ["sorted/events", "strong/sorted/events"])
def test_a_group_is_listed_in_either_order_with_its_values(console, bucket):
    events = {f"ann/{number:03}": b"%d" % number for number in range(120)}
    for key, value in (events | {"ann0": b"", "anna/1": b""}).items():
        console.store.bucket(bucket).put(key, value)
    for reverse in (False, True):
        rows = console.gather("rows", bucket=bucket, prefix="ann/", reverse=str(reverse).lower())
        found = [(unquote(row["key"]), row["text"].encode()) for row in rows]
        assert found == sorted(events.items(), reverse=reverse)
    assert len(console.get("rows", bucket=bucket, prefix="ann/")["rows"]) == 50


def test_a_sorted_bucket_lists_each_group_once(console):
    groups = [f"{name[:20].replace('/', '')}/" for name in ODD]
    keys = [f"{group}{number}" for group in groups[:2] for number in range(250)]
    keys += [f"{group}a/b" for group in groups] + [f"{groups[0][:-1]}0"]
    console.store.bucket("sorted/odd").overwrite_many(dict.fromkeys(keys, b""))
    found = map(unquote, console.gather("keys", bucket="sorted/odd"))
    assert sorted(found) == sorted([*groups, keys[-1]])


def test_a_row_summarizes_its_value(console):
    bucket = console.store.bucket("sorted/kinds")
    bucket.put("g/both", b"first")
    bucket.put("g/both", b"second", ttl=600)
    bucket.counter("g/counter").add(5)
    bucket.put("g/long", b"x" * 300_000)
    both, counter, long = console.gather("rows", bucket="sorted/kinds", prefix="g/")
    assert (both["text"], both["values"]) == ("second", 2)
    assert 0 < both["expires_s"] < 700
    assert (counter["text"], counter["form"]) == ("5", "counter")
    assert long["text"] == "x" * 240 + "…"


@pytest.fixture(scope="module")
def orders(console):
    console.store.admin.set_bucket("orders", codec="json", index="total,to.city,state+total")
    values = {
        f"o{total}": {"total": total, "state": "new" if total % 2 else "paid", "to": {"city": city}}
        for total, city in enumerate(["Paris", "Parma", "75001"] + ["Rome"] * 117)
    }
    console.store.bucket("orders", codec="json").overwrite_many(values)


@pytest.mark.parametrize(
    ("query", "totals"),
    [
        ({"field": "total"}, range(120)),
        ({"field": "total", "value": "7"}, [7]),
        ({"field": "total", "from": "10", "to": "80", "reverse": "true"}, range(80, 9, -1)),
        ({"field": "total", "to": "2"}, range(3)),
        ({"field": "to.city", "prefix": "Par"}, [0, 1]),
        ({"field": "to.city", "value": '"75001"'}, [2]),
        ({"field": "state+total", "value": "new", "reverse": "true"}, range(119, 0, -2)),
        ({"field": "state+total", "value": '["paid", 4]'}, [4]),
    ],
)
def test_an_index_query_is_answered_in_pages(console, orders, query, totals):
    rows = console.gather("find", bucket="orders", **query)
    assert [row["key"] for row in rows] == [f"o{total}" for total in totals]


def test_a_query_that_cannot_match_says_why(console, orders):
    assert console.get("find", bucket="orders", field="total", value="many")["warning"]
    assert console.ask("GET", "/console/data/find?bucket=orders&field=colour").status == 400
    assert console.ask("GET", "/console/data/find?bucket=orders").status == 400


def test_a_lock_is_listed_with_its_holder_until_it_is_released(console):
    with console.store.lock("nightly", ttl=600):
        (row,) = console.gather("rows", bucket=LOCKS, prefix="nightly")
        (sibling,) = console.get("object", bucket=LOCKS, key="nightly")["siblings"]
        holder = console.get("explain", bucket=LOCKS, key="nightly")["holder"]
    for shown in (row, sibling):
        assert shown["lock"]["holder"] == holder
        assert 0 < shown["lock"]["left_s"] <= shown["lock"]["ttl_s"] == 600
        assert shown["expires_s"] is None
    assert console.gather("rows", bucket=LOCKS, prefix="nightly") == []


@pytest.mark.parametrize(("age_s", "left_s"), [(-5, 60), (20, 40), (75, -15)])
def test_a_lease_counts_from_its_last_renewal(age_s, left_s):
    claim = Sibling(Dot(1, 1, 1), encode_claim(Claim("id", 60)), timestamp_at(10**6), bytes(16))
    now_ms = 10**6 + age_s * 1000
    shown = sibling_document(LOCK_PREFIX + b"job", claim, [claim], NO_PROPERTIES, now_ms)
    assert shown["lock"]["left_s"] == left_s


def change(console, bucket: str, **changes: str):
    return console.ask("PUT", f"/console/data/properties?bucket={bucket}", {"changes": changes})


def test_only_the_changed_properties_are_set(console):
    console.store.admin.set_bucket("shop/", ttl=60)
    console.store.admin.set_bucket("shop/orders", codec="json", r=1, w="all")
    found = change(console, "shop%2Forders", r="", dw="1", ttl="1234567.891", index="a, b").json()
    own = {name: text for name, text in found["own"].items() if text}
    assert own == {"codec": "json", "w": "all", "dw": "1", "ttl": "1234567.891", "index": "a,b"}
    assert (found["inherited"]["ttl"], found["read_only"]) == ("60", "")
    cleared = change(console, "shop%2Forders", **dict.fromkeys(own, "")).json()
    assert not any(cleared["own"].values())


def test_never_removes_a_ttl_unless_the_type_has_one(console):
    for name in ("brief", "timed/", "timed/b"):
        console.store.admin.set_bucket(name, ttl=60)
    assert change(console, "brief", ttl="never").json()["own"]["ttl"] == ""
    assert change(console, "timed%2Fb", ttl="never").status == 400


@pytest.mark.parametrize(
    "changes",
    [{"ttl": "soon"}, {"ttl": "nan"}, {"r": "9"}, {"r": "x"}, {"codec": "xml"}, {"colour": "1"}],
)
def test_an_invalid_property_is_refused(console, changes):
    assert change(console, "plain", **changes).status == 400
    assert not any(console.get("properties", bucket="plain")["own"].values())
