"""Tests of the JSON routes through which the console reads and changes data."""

from __future__ import annotations

from itertools import count
from urllib.parse import quote, unquote_to_bytes

import pytest

from dynamo_py.http.console.objects import verdict
from dynamo_py.wire.client.cluster import Explanation, Holding
from tests.http.console.conftest import ODD

fresh = map("key-{}".format, count())


def object_of(bucket: str, key: str) -> str:
    """Return the URL path for reading and writing a key."""
    return f"/console/data/object?bucket={quote(bucket, safe='')}&key={quote(key, safe='')}"


def gathered(console, path: str, names: str, **query: str) -> list[str]:
    """Fetch all pages of a list as the browser does, and return the names in them."""
    found: list[str] = []
    cursor = ""
    while cursor is not None:
        page = console.get(path, cursor=cursor, **query)
        if path == "buckets" and page["looked"] < 1:
            continue
        found += page[names]
        cursor = page["next"]
    return found


def test_the_first_view_has_the_sentence_and_the_members(console):
    found = console.get("cluster")
    assert found["summary"]["text"].startswith("1 of 1 node is up, every key has 1 replica")
    assert [node["name"] for node in found["nodes"]] == [found["name"]]
    ring = console.get("ring")
    assert ring["ring"] == found["ring"]
    assert len(ring["owners"]) == found["partitions"]


def test_requests_are_measured_once_somebody_looks(console):
    console.get("requests")
    for _ in range(3):
        console.store.bucket("carts").get("hot")
    while not (found := console.get("requests"))["hot"]:
        pass  # The node caches its responses briefly.
    assert {"bucket": "carts", "key": "hot"}.items() <= found["hot"][0].items()
    assert found["all"]["gets"]["us"][0] > 0


def test_keys_and_buckets_are_found_whatever_their_names(console):
    keys = gathered(console, "keys", "keys", bucket="odd")
    assert {unquote_to_bytes(key) for key in keys} == {*(k.encode() for k in ODD), b"\xff\x00"}
    assert {name[:60] for name in ODD} < set(gathered(console, "buckets", "buckets"))
    for name in ODD:
        assert gathered(console, "keys", "keys", bucket="odd", prefix=name[:5])
        assert name[:60] in gathered(console, "buckets", "buckets", prefix=name[:5])
        (sibling,) = console.get("object", bucket="odd", key=name)["siblings"]
        assert sibling["text"] == name


def test_each_key_is_on_one_page(console):
    names = [f"{number:03}" for number in range(450)]
    console.store.bucket("many").overwrite_many(dict.fromkeys(names, b"v"))
    assert sorted(gathered(console, "keys", "keys", bucket="many")) == names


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
