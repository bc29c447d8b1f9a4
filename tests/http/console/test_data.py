"""Tests of the JSON routes through which the console reads and changes data."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import count
from threading import Event
from urllib.parse import quote, unquote_to_bytes

import pytest
import trio

from dynamo_py.causality import decode_record
from dynamo_py.server.http.console import browsing
from dynamo_py.server.http.console.objects import ObjectPage, verdict
from dynamo_py.wire.client.buckets import CountKeys
from dynamo_py.wire.client.cluster import Explanation, Holding
from dynamo_py.wire.keys import routing_key
from tests.http.console.conftest import ODD

fresh = map("key-{}".format, count())


def object_of(bucket: str, key: str) -> str:
    """Return the URL path for reading and writing a key."""
    return f"/console/data/object?bucket={quote(bucket, safe='')}&key={quote(key, safe='')}"


def edit(console, bucket: str, key: str, text: str):
    """Edit the key's newest value, and merge any other siblings into it, as the page does."""
    found = console.get("object", bucket=bucket, key=key)
    *merged, like = found["values"]
    body = {"context": found["context"], "text": text, "like": like, "merged": merged}
    return console.ask("PUT", object_of(bucket, key), body)


def stored(console, bucket: str, key: str):
    """Return the key's only sibling as the node stores it."""
    (sibling,) = decode_record(
        console.store.low_level.get(routing_key(bucket, key)).record
    ).siblings
    return sibling


def test_the_first_view_has_the_sentence_and_the_members(console):
    found = console.get("cluster")
    assert found["summary"]["text"].startswith("1 of 1 node is up, every key has 1 replica")
    assert [node["name"] for node in found["nodes"]] == [found["name"]]
    ring = console.get("ring")
    assert ring["ring"] == found["ring"]
    assert len(ring["owners"]) == found["partitions"]


@pytest.mark.slow
def test_requests_are_measured_once_somebody_looks(console):
    console.get("requests")
    for _ in range(3):
        console.store.bucket("carts").get("hot")
    while not (found := console.get("requests"))["hot"]:
        pass  # The node caches its responses briefly.
    assert {"bucket": "carts", "key": "hot"}.items() <= found["hot"][0].items()
    assert found["all"]["gets"]["us"][0] > 0


def test_keys_and_buckets_are_found_whatever_their_names(console):
    keys = console.gather("keys", bucket="odd")
    assert {unquote_to_bytes(key) for key in keys} == {*(k.encode() for k in ODD), b"\xff\x00"}
    assert {name[:60] for name in ODD} < set(console.gather("buckets"))
    for name in ODD:
        assert console.gather("keys", bucket="odd", prefix=name[:5])
        assert name[:60] in console.gather("buckets", prefix=name[:5])
        (sibling,) = console.get("object", bucket="odd", key=name)["siblings"]
        assert sibling["text"] == name


def test_each_key_is_on_one_page(console):
    names = [f"{number:03}" for number in range(450)]
    console.store.bucket("many").overwrite_many(dict.fromkeys(names, b"v"))
    assert sorted(console.gather("keys", bucket="many")) == names


def test_a_page_of_buckets_is_not_complete_while_another_request_reads_a_partition(
    console, monkeypatch
):
    console.store.bucket("shared").overwrite("key", b"v")
    ask, is_waiting, may_answer = browsing.Browser.ask, Event(), Event()

    async def ask_slowly(self, request, message, kind):
        page = await ask(self, request, message, kind)
        is_wanted = isinstance(message, CountKeys) and "shared" in [at.bucket for at in page.counts]
        if is_wanted and not is_waiting.is_set():
            is_waiting.set()
            await trio.to_thread.run_sync(may_answer.wait)
        return page

    monkeypatch.setattr(browsing.Browser, "ask", ask_slowly)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(console.gather, "buckets", prefix="shared")
        try:
            assert is_waiting.wait(20)
            assert console.gather("buckets", prefix="shared") == ["shared"]
        finally:
            may_answer.set()
        assert first.result() == ["shared"]


def test_bytes_that_are_no_text_are_shown_and_not_edited(console):
    (sibling,) = console.get("object", bucket="odd", key=b"\xff\x00")["siblings"]
    assert (sibling["text"], sibling["form"]) == ("fe", "bytes")


def test_siblings_are_merged_with_their_context(console):
    carts, key = console.store.bucket("carts", codec="json"), next(fresh)
    carts.put(key, ["apples"])
    carts.put(key, ["plums"])
    found = console.get("object", bucket="carts", key=key)
    assert len(found["values"]) == 2
    edit = {"text": found["merged"], "context": found["context"], "like": found["values"][0]}
    assert console.ask("PUT", object_of("carts", key), edit).json()["siblings"] == 1
    assert carts.get(key).one() == ["apples", "plums"]


def test_one_of_several_siblings_is_kept_as_it_is(console):
    pages, key = console.store.bucket("pages"), next(fresh)
    pages.put(key, b"\xff")
    pages.put(key, b"\xfe")
    found = console.get("object", bucket="pages", key=key)
    edit = {"context": found["context"], "like": found["values"][0]}
    assert console.ask("PUT", object_of("pages", key), edit).json()["siblings"] == 1
    assert pages.get(key).one() == b"\xff"
    assert console.ask("PUT", object_of("pages", key), edit).status == 409


def test_a_value_that_the_bucket_could_not_read_is_refused(console):
    answer = console.ask("PUT", object_of("carts", "broken"), {"text": "{", "context": ""})
    assert answer.status == 400
    assert b"written here as JSON" in answer.body


@pytest.mark.parametrize("bucket", ["pages", "strong/pages", "no_siblings/pages"])
@pytest.mark.parametrize("ttl", [None, 600])
def test_an_edit_keeps_the_expiry_time_whatever_the_ttl_of_the_bucket(console, bucket, ttl):
    name = f"{bucket}-{next(fresh)}"
    console.store.bucket(name).put("plain", b"old", ttl=ttl)
    console.store.admin.set_bucket(name, ttl=30)
    before = stored(console, name, "plain")
    assert edit(console, name, "plain", "new").status == 200
    after = stored(console, name, "plain")
    assert (after.value, after.expires_ms) == (b"new", before.expires_ms)


@pytest.mark.parametrize("bucket", ["pages", "strong/pages"])
@pytest.mark.parametrize(("old", "new"), [(60, 6000), (60, None), (None, 6000)])
def test_an_edit_keeps_an_expiry_time_that_changes_during_the_edit(
    console, monkeypatch, bucket, old, new
):
    pages, key, put = console.store.bucket(bucket), next(fresh), ObjectPage.put
    pages.put(key, b"old", ttl=old)
    changed = []

    async def expire_and_put(*arguments, **named):
        await trio.to_thread.run_sync(pages.expire, key, new)
        changed.append(await trio.to_thread.run_sync(stored, console, bucket, key))
        return await put(*arguments, **named)

    monkeypatch.setattr(ObjectPage, "put", expire_and_put)
    assert edit(console, bucket, key, "new").status == 200
    after = stored(console, bucket, key)
    assert (after.value, after.expires_ms) == (b"new", changed[0].expires_ms)


def test_a_change_of_a_set_keeps_its_expiry_time(console):
    console.store.bucket("brief").set_of("tags").add("old", ttl=600)
    console.store.admin.set_bucket("brief", ttl=30)
    before = stored(console, "brief", "tags").expires_ms
    path = object_of("brief", "tags").replace("object", "change", 1)
    assert console.ask("POST", path, {"data_type": "set", "add": "new"}).status == 200
    assert stored(console, "brief", "tags").expires_ms == before


def test_a_merge_keeps_the_headers_and_the_latest_expiry_time_of_all_siblings(console):
    key, put = next(fresh), console.store.low_level.put
    first = {"ct": b"text/csv", "m:owner": b"ann", "i:tag_bin": b"a, b"}
    put(routing_key("pages", key), b"1", b"", ttl_ms=900_000, fields=first)
    latest = stored(console, "pages", key).expires_ms
    put(routing_key("pages", key), b"2", b"", ttl_ms=600_000, fields={"i:tag_bin": b"b,c"})
    assert edit(console, "pages", key, "3").status == 200
    after = stored(console, "pages", key)
    assert (after.expires_ms, dict(after.fields)) == (latest, first | {"i:tag_bin": b"a, b, c"})
    (shown,) = console.get("object", bucket="pages", key=key)["siblings"]
    assert ["X-Riak-Meta-owner", "ann"] in shown["headers"]


def test_an_edit_does_not_bring_back_a_deleted_value(console):
    pages, key = console.store.bucket("pages"), next(fresh)
    written = pages.put(key, b"session")
    found = console.get("object", bucket="pages", key=key)
    pages.delete(key, context=written)
    body = {"context": found["context"], "text": "edited", "like": found["values"][0]}
    assert console.ask("PUT", object_of("pages", key), body).status == 409
    assert not pages.get(key)


@pytest.mark.parametrize("codec", ["json", "cbor"])
def test_no_value_causes_a_server_error(console, codec):
    bucket, put = f"sorted/{codec}", console.store.low_level.put
    console.store.admin.set_bucket(bucket, codec=codec)
    deep = [b"[" * depth + b"]" * depth for depth in (500, 900, 100_000)]
    values = [*deep, b'"\\ud800"', b"9" * 5000, b"\x81" * 5000, b"\xa1\x80\x00", b""]
    for number, value in enumerate(values):
        for _ in range(2):
            put(routing_key(bucket, f"g/{number}"), value, b"")
        assert console.get("object", bucket=bucket, key=f"g/{number}")["values"]
    assert len(console.gather("rows", bucket=bucket, prefix="g/")) == len(values)
    body = {"context": "", "text": deep[-1].decode()}
    assert console.ask("PUT", object_of(bucket, "g/new"), body).status == 400


def test_only_what_was_seen_is_deleted(console):
    pages, key = console.store.bucket("pages"), next(fresh)
    pages.put(key, b"seen")
    context = console.get("object", bucket="pages", key=key)["context"]
    pages.put(key, b"written meanwhile")
    path = object_of("pages", key).replace("object", "delete", 1)
    assert console.ask("POST", path, {"context": context}).status == 200
    assert pages.get(key).one() == b"written meanwhile"


def test_counters_sets_and_maps_are_changed_part_by_part(console):
    users, key = console.store.bucket("users"), next(fresh)

    def change(key: str, data_type: str, **step: object) -> int:
        path = object_of("users", key).replace("object", "change", 1)
        return console.ask("POST", path, {"data_type": data_type, **step}).status

    assert change(key, "map", field=["visits"], amount=2) == 200
    assert change(key, "map", field=["home", "street"], assign="High Street") == 200
    assert change(key, "map", amount=2) == 400
    with users.map(key).change() as user:
        user.set_of("tags").add("new", 5)
    (found,) = console.get("object", bucket="users", key=key)["siblings"]
    home, tags, visits = found["parts"]["fields"]
    assert (home["name"], home["fields"][0]["text"]) == ("home", "High Street")
    assert (visits["type"], visits["text"]) == ("counter", "2")
    (five, _), seen = tags["members"], found["parts"]["context"]
    assert change(key, "map", field=["tags"], remove=five["id"], context=seen) == 200
    assert change(key, "map", field=["home"], drop=True, context=seen) == 200
    assert users.map(key).value() == {"tags": frozenset(["new"]), "visits": 2}


def test_a_web_page_of_somebody_else_changes_nothing(console):
    edit = {"text": "theirs", "context": ""}
    answer = console.ask("PUT", object_of("pages", "k"), edit, Origin="http://elsewhere.example")
    assert answer.status == 403
    assert not console.store.bucket("pages").get("k")


def test_a_refused_change_of_members_says_why(console):
    change = {"kind": "leave", "node": console.get("cluster")["name"]}
    answer = console.ask("POST", "/console/data/stage", change)
    assert answer.status == 409
    assert b"no member would be left" in answer.body
    assert console.get("plan")["staged"] == []


def test_files_are_sent_once_and_allow_no_script_but_their_own(console):
    html = {"Accept": "text/html,*/*;q=0.8"}
    first = console.ask("GET", "/", **html)
    assert "script-src 'self'" in first.headers["Content-Security-Policy"]
    assert b"<script>" not in first.body
    assert console.ask("GET", "/", **html, **{"If-None-Match": first.headers["ETag"]}).status == 304
    assert console.ask("GET", "/console/..%2Fconsole.py").status == 404


def test_a_stored_web_page_does_not_act_as_a_page_of_the_node(console):
    console.store.bucket("pages").overwrite("html", b"<script>fetch('/')</script>")
    headers = console.ask("GET", "/buckets/pages/keys/html").headers
    assert headers["Content-Security-Policy"] == "sandbox"
    assert headers["X-Content-Type-Options"] == "nosniff"


def holding(node: str, *dots: str, answer: str = "record", hinted_for: list[str] | None = None):
    state = "up" if answer in ("record", "hint", "nothing") else "down"
    return Holding(
        node, "primary", state, answer, True, list(dots), len(dots), False, hinted_for or []
    )


@pytest.mark.parametrize(
    ("holdings", "text"),
    [
        ([holding("n1", "a"), holding("n2", "a")], "both replicas that answered have the same"),
        (
            [holding("n1", "b"), holding("n2", "b"), holding("n3", "a")],
            "n3 has another version than the others",
        ),
        (
            [holding("n1", "a"), holding("n2", answer="nothing")],
            "the replicas have different versions",
        ),
        ([holding("n1", answer="nothing")], "no replica has this key"),
        ([holding("n1", answer="n1 is down")], "n1 did not answer"),
        (
            [holding("n1", "a", hinted_for=["n2"]), holding("n2", answer="n2 is down")],
            "the only replica that answered has it; n2 did not answer; a write waits for n2",
        ),
    ],
)
def test_a_key_is_explained_in_a_sentence(holdings, text):
    assert verdict(Explanation(0, 0, [], [], holdings, [])) == text
