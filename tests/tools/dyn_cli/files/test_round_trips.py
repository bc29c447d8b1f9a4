"""What `export` has written comes back the same from each format."""

from __future__ import annotations

import json

import pytest

import dynamo_py.sync
from dyn_cli.framework.connection import with_store
from dyn_cli.framework.options import Settings
from dynamo_py.causality import decode_record
from dynamo_py.wire.client.values import Get, Put, Quorum
from dynamo_py.wire.keys import routing_key

FILES = ("all.jsonl", "all.csv", "all.parquet", "all.jsonl.gz", "all.csv.gz")
VALUES = {
    "text of digits": "007",
    "whole": 7,
    "float": 7.0,
    "nothing": None,
    "empty": "",
    "nested": {"b": [1, {"ä": None}], "a": "line\r\nbreak\u2028"},
    "large": 12345678901234567890123,
}
RAW = {
    "text": b"apples",
    "no text": b"\xff\x00\xfe",
    "empty": b"",
    "spaces": b' {"a": 1} \n',
    "indented": b'{\r\n  "a": [\n    1.50\n  ]\n}',
    "nul": b"a\0b",
    "cells": b'a,"b";c\td\r',
    b"\xff key": b"key",
    "7": b"key of digits",
    " key, with\n": b"key",
}


def ask(nodes, message):
    """The answer of a node."""
    settings = Settings(tuple(nodes.split(",")), False, None)
    return with_store(
        settings, lambda store: store._requests.ask(message, timeout_s=5), timeout_s=5
    )


def stored(nodes, bucket, key):
    """All that is stored of the values of a key, but for when they were written."""
    reply = ask(nodes, Get(routing_key(bucket, key), Quorum(), 0))
    siblings = decode_record(reply.record).values(reply.now_ms)
    return sorted(
        (each.value, each.expires_ms, sorted(each.value_fields.items())) for each in siblings
    )


@pytest.fixture(scope="module")
def filled(nodes):
    """Buckets with all that can be stored."""
    with dynamo_py.sync.connect(*nodes.split(",")) as store:
        store.bucket("raw").overwrite_many(RAW)
        for codec in ("json", "cbor"):
            store.admin.set_bucket(codec, codec=codec)
            store.bucket(codec).overwrite_many(VALUES)
        store.bucket("cbor").overwrite("bytes", {"a": b"\xff"})
        other = store.bucket("other")
        for value in (b"one", b"two"):
            other.put("siblings", value)
        other.put("ends", b"soon", ttl=5000)
        put = Put(
            routing_key("other", "fields"),
            b"<p>",
            b"",
            b"\1" * 16,
            0,
            Quorum(),
            0,
            fields={"ct": b"text/html", "i:age_int": b"\xff"},
        )
        ask(nodes, put)
        other.counter("counter").add(5)
        other.set_of("set").add("a", "b")
        other.set_of("set of bytes").add(b"\xff", 7)
        with other.map("map").change() as fields:
            fields.counter("visits").add(2)
            fields.set_of("tags").add("new")
            fields.register("name").assign("Ann")
            fields.flag("on").assign(True)
            fields.map("address").register("street").assign("Main")
    return ("raw", "json", "cbor", "other")


@pytest.mark.slow
@pytest.mark.parametrize("name", FILES)
def test_what_export_wrote_comes_back_the_same(name, filled, dyn_cli, store, nodes):
    for bucket in filled:
        assert dyn_cli("export", f"{bucket}-{name}", "--bucket", bucket).status == 0
        keys = list(store.bucket(bucket).scan())
        before = {key: stored(nodes, bucket, key) for key in keys}
        values = {key: store.bucket(bucket).get(key).values for key in keys}
        store.bucket(bucket).delete_many(keys)
        ran = dyn_cli("import", f"{bucket}-{name}", "--json")
        assert (ran.status, ran.document["stored"], ran.document["read"]) == (
            0,
            len(keys),
            len(keys),
        )
        assert set(store.bucket(bucket).scan()) == set(keys)
        for key in keys:
            assert list(map(repr, store.bucket(bucket).get(key).values)) == list(
                map(repr, values[key])
            )
            if key not in ("counter", "set", "map"):  # Their states have times.
                assert stored(nodes, bucket, key) == before[key]


@pytest.mark.slow
def test_a_counter_that_was_imported_goes_on_counting(filled, dyn_cli, store):
    dyn_cli("export", "all.jsonl", "--bucket", "other")
    dyn_cli("import", "all.jsonl")
    counter = store.bucket("other").counter("counter")
    before = counter.value()
    assert counter.add(1) == before + 1


@pytest.mark.slow
def test_json_lines_have_keys_and_values_as_people_write_them(filled, dyn_cli):
    dyn_cli("export", "all.jsonl", "--bucket", "json")
    with open("all.jsonl", encoding="utf-8") as file:
        lines = [json.loads(line) for line in file]
    assert {line["key"]: line["value"] for line in lines} == VALUES
    assert {tuple(line) for line in lines} == {("bucket", "key", "value")}


@pytest.mark.parametrize("name", ["all.tsv", "all.tab"])
def test_a_file_that_is_named_for_tabs_has_tabs(name, filled, dyn_cli):
    dyn_cli("export", name, "--bucket", "raw", "--prefix", "text")
    with open(name, "rb") as file:
        assert file.read() == b"bucket\tkey\ttype\tvalue\tmore\r\nraw\ttext\ttext\tapples\t\r\n"


def test_an_import_may_go_to_another_bucket(filled, dyn_cli, store):
    dyn_cli("export", "all.csv", "--bucket", "raw")
    assert dyn_cli("import", "all.csv", "--bucket", "copy").status == 0
    assert store.bucket("copy").get("text").one() == b"apples"


@pytest.mark.slow
def test_the_last_of_rows_with_one_key_counts_however_far_apart(dyn_cli, store, tmp_path):
    others = [{"key": f"other {number}", "text": ""} for number in range(3000)]
    rows = [{"key": "k", "counter": 1}, *others, {"key": "k", "counter": 2}]
    (tmp_path / "twice.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    assert dyn_cli("import", "twice.jsonl", "--bucket", "twice").status == 0
    assert store.bucket("twice").counter("k").value() == 2


def test_rows_that_have_expired_are_not_counted_as_stored(dyn_cli, store, tmp_path):
    rows = [{"key": "old", "text": "a", "expires_ms": 1}, {"key": "new", "text": "b"}]
    (tmp_path / "old.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    ran = dyn_cli("import", "old.jsonl", "--bucket", "old", "--json")
    assert (ran.status, ran.document["stored"], ran.document["expired"]) == (0, 1, 1)
    assert list(store.bucket("old").scan()) == ["new"]


@pytest.mark.slow
def test_an_export_removes_the_parquet_file_of_a_killed_run(filled, dyn_cli, tmp_path):
    path = tmp_path / "z.parquet"
    (tmp_path / "z.parquet.part.converted").write_bytes(b"PAR1")
    assert dyn_cli("export", str(path), "--bucket", "raw").status == 0
    assert list(tmp_path.glob("z.*")) == [path]


@pytest.mark.slow
def test_an_export_keeps_files_that_it_does_not_replace(filled, dyn_cli, tmp_path):
    path, other = tmp_path / "z.parquet", tmp_path / "z.parquet.new"
    other.write_text("mine")
    assert dyn_cli("export", str(path), "--bucket", "raw").status == 0
    assert (sorted(tmp_path.glob("z.*")), other.read_text()) == ([path, other], "mine")
    assert "is unchanged" in dyn_cli("export", str(path), "--bucket", "none", "--force").err
