"""Calls that a new user writes work, or explain themselves, in Python, over HTTP and in dyn-cli."""

from __future__ import annotations

import json
from contextlib import closing
from http.client import HTTPConnection

import pytest

from dyn_cli.main import run
from dynamo_py.sync import ConditionFailed, InvalidRequest, open_node


@pytest.fixture(scope="module")
def node():
    with open_node(None, codec="json", listen="127.0.0.1:0", http_listen="127.0.0.1:0") as node:
        yield node


def fetch(node, path):
    with closing(HTTPConnection(node.addresses["http"])) as connection:
        connection.request("GET", path)
        return json.load(connection.getresponse())


def command(node, *words):
    return run(["--node", node.addresses["client"], *words])


def test_a_standalone_node_meets_the_quorums_of_a_call(node):
    bucket = node.store.bucket("calls")
    bucket.put("k", 1, w=2, dw=3, pw=2)
    assert bucket.get("k", r=2, pr=3).one() == bucket.get_many(["j", "k"], r=2)["k"].one() == 1
    assert len(bucket.delete("k", w=3).acked) == 1
    bucket.delete("k", w=3)
    with pytest.raises(InvalidRequest, match="1 to 3"):
        bucket.get("k", r=4)


def test_a_standalone_node_meets_the_quorums_of_a_bucket(node):
    node.store.admin.set_bucket("b", r=2, pr=2, w=3, dw=2, pw=2, codec="json", index="n")
    bucket = node.store.bucket("b")
    bucket.overwrite_many({"j": {"n": 1}, "k": {"n": 2}})
    bucket.update("k", lambda _: {"n": 1})
    assert bucket.expire("k", 600)
    assert bucket.counter("c").add(2) == len(list(bucket.find("n", 1))) == 2
    with node.store.snapshot(bucket) as snapshot:
        assert snapshot.bucket(bucket).count() == len(list(bucket.changes(follow=False))) == 3
    node.store.admin.drop_bucket("b")
    assert bucket.count() == 0


def test_the_first_node_of_a_cluster_does_not_count_twice(tmp_path):
    with open_node(tmp_path, partitions=4, peer_listen="127.0.0.1:0") as node:
        with pytest.raises(InvalidRequest, match="1 to 1"):
            node.store.bucket("b").put("k", b"", w=2)
        with pytest.raises(InvalidRequest, match="1 to 1"):
            node.store.admin.set_bucket("b", w=2)


def test_an_empty_cursor_starts_at_the_beginning(node, capsys):
    bucket = node.store.bucket("pages")
    bucket.ensure_index("n")
    bucket.put("k", {"n": 1})
    with node.store.snapshot(bucket) as snapshot:
        assert (
            list(snapshot.bucket(bucket).scan(cursor="")) == list(bucket.scan(cursor="")) == ["k"]
        )
    for found in bucket.find("n", 1, cursor=""), bucket.changes("", follow=False):
        assert [each.key for each in found] == ["k"]
    assert fetch(node, "/buckets/pages/index/$bucket/pages?continuation=")["keys"] == ["k"]
    for words in ["scan"], ["find", "n", "1"], ["changes"]:
        assert command(node, *words, "--bucket", "pages", "--cursor", "", "--json") == 0
        assert json.loads(capsys.readouterr().out)["key"] == "k"


@pytest.mark.parametrize(
    ("name", "resolver", "released_type"),
    [
        ("links", None, "WrongState"),
        ("edited", "fields", "WrongState"),
        ("strong/links", None, "ConditionFailed"),
    ],
)
def test_if_absent_fails_alike_in_all_buckets(node, capsys, name, resolver, released_type):
    bucket = node.store.bucket(name, resolver=resolver)
    bucket.put("k", {"n": 1}, if_absent=True)
    with pytest.raises(ConditionFailed) as caught:
        bucket.put("k", {"n": 2}, if_absent=True)
    assert (caught.value.outcome, caught.value.found.one()) == ("not_applied", {"n": 1})
    assert command(node, "put", "k", "{}", "--bucket", name, "--if-absent", "--json") == 5
    assert json.loads(capsys.readouterr().out)["error"]["type"] == released_type


@pytest.mark.parametrize("name", ["sorted/posts", "strong/sorted/posts"])
def test_a_page_across_groups_warns_that_it_is_not_sorted(node, capsys, name):
    posts = node.store.bucket(name)
    with node.store.snapshot(posts) as snapshot:
        for bucket in posts, snapshot.bucket(posts):
            bucket.scan("ann/", limit=4)
            bucket.scan("ann:")
            with pytest.warns(UserWarning, match="not sorted") as caught:
                bucket.scan("ann:", limit=4)
            assert caught[0].filename == __file__
    assert command(node, "scan", "--bucket", name, "--limit", "4") == 0
    assert "not sorted" in capsys.readouterr().err
    path = f"/buckets/{name.replace('/', '%2F')}/keys?prefix=ann:&limit=4"
    assert "not sorted" in fetch(node, path)["warning"]
