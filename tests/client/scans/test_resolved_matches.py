"""Scans and index queries through a bucket object that has its own resolver."""

from __future__ import annotations

import random
from dataclasses import dataclass

import pytest

from dynamo_py.client.scans import finding, resolved_matches
from dynamo_py.requests.coordinator import scan
from dynamo_py.sync import open_node

LAST = "last_write_wins"


def highest(values):
    return max(values, key=lambda value: value["n"])


@pytest.fixture
def node():
    with open_node(None) as opened:
        opened.store.admin.set_bucket("tasks", codec="json", index="n,state+n")
        yield opened


def put_siblings(node, key: str, *numbers: int) -> None:
    for number in numbers:
        node.store.bucket("tasks").put(key, {"state": "new", "n": number})


def in_pages(bucket, *query, limit: int, **options) -> list[str]:
    keys, cursor = [], None
    while True:
        page = bucket.find(*query, limit=limit, cursor=cursor, **options)
        found = [each.key for each in page]
        keys, cursor = keys + found, page.cursor
        assert len(found) == limit or cursor is None
        if cursor is None:
            return keys


@pytest.mark.parametrize("resolver", [LAST, highest])
@pytest.mark.parametrize("query", [("n", 5, 24), ("state+n", ("new", 5), ("new", 24))])
def test_find_returns_what_a_filter_on_get_returns_in_order_and_across_cursors(
    node, resolver, query, monkeypatch
):
    monkeypatch.setattr(finding, "PAGE_KEYS_FIRST", 2)
    chance, keys = random.Random(1), [f"{number:02}" for number in range(24)]
    for key in keys:
        put_siblings(node, key, *chance.sample(range(30), chance.randint(1, 3)))
    tasks = node.store.bucket("tasks", resolver=resolver)
    ranked = sorted((tasks.get(key).one()["n"], key) for key in keys)
    wanted = [key for number, key in ranked if 5 <= number <= 24]
    assert [each.key for each in tasks.find(*query)] == wanted
    assert in_pages(tasks, *query, limit=3) == wanted
    assert in_pages(tasks, *query, limit=2, reverse=True) == wanted[::-1]


def test_a_bulk_delete_of_the_matches_spares_a_key_whose_resolved_value_differs(node):
    put_siblings(node, "moved", 1, 2)
    put_siblings(node, "done", 1)
    tasks = node.store.bucket("tasks", resolver=LAST)
    assert list(tasks.delete_many(tasks.find("n", 1))) == ["done"]


def test_a_computed_value_is_matched_with_the_fields_that_its_model_lacks(node):
    @dataclass
    class Task:
        n: int

    def total(values):
        calls.append(values)
        return Task(sum(each.n for each in values))

    calls = []
    put_siblings(node, "k", 1, 2)
    tasks = node.store.bucket("tasks", model=Task, resolver=total)
    assert [each.one() for each in tasks.find("state+n", ("new",))] == [Task(3)]
    assert len(calls) == 1
    assert list(tasks.find("n", 1, 2)) == []


def test_the_error_of_a_resolver_is_raised_at_its_key_and_the_query_goes_on(node):
    for key, numbers in {"a": [1], "b": [2, 3], "c": [4]}.items():
        put_siblings(node, key, *numbers)
    matches = node.store.bucket("tasks", resolver=lambda values: 1 / 0).find("n")
    assert next(matches).key == "a"
    with pytest.raises(ZeroDivisionError):
        next(matches)
    assert [each.key for each in matches] == ["c"]


def test_a_postponed_key_that_changes_between_two_pages_is_returned_once(node):
    for key, numbers in {"rewritten": [1, 8], "deleted": [1, 7], "b": [2], "c": [9]}.items():
        put_siblings(node, key, *numbers)
    tasks = node.store.bucket("tasks", resolver=LAST)
    first = tasks.find("n", limit=1)
    assert [each.key for each in first] == ["b"]
    tasks.overwrite("rewritten", {"n": 5})
    tasks.delete("deleted")
    assert [each.key for each in tasks.find("n", cursor=first.cursor)] == ["rewritten", "c"]


def test_keys_beyond_the_bound_are_returned_early_instead_of_being_lost(node, monkeypatch):
    monkeypatch.setattr(resolved_matches, "POSTPONED_KEY_BYTES_MAX", 1)
    for key, numbers in {"a": [1, 9], "b": [2, 8], "c": [3]}.items():
        put_siblings(node, key, *numbers)
    assert in_pages(node.store.bucket("tasks", resolver=LAST), "n", limit=1) == ["b", "c", "a"]


@pytest.mark.parametrize(
    ("of_bucket", "of_object", "exists"),
    [(None, None, True), (None, highest, True), (None, LAST, False), (LAST, highest, False)],
)
def test_all_reads_agree_on_a_value_with_a_newer_concurrent_delete(
    node, of_bucket, of_object, exists
):
    put_siblings(node, "k", 1)
    node.store.bucket("tasks").delete("k", context=b"")
    if of_bucket:
        node.store.admin.set_bucket("tasks", resolver=of_bucket)
    tasks = node.store.bucket("tasks", resolver=of_object)
    listings = (tasks.scan(), tasks.scan(values=True), tasks.find("n", 1), *tasks.parts(1))
    assert [len(list(each)) for each in listings] == [exists] * 4
    assert sum(map(bool, tasks.changes(follow=False))) == tasks.count() == exists
    assert tasks.get("k").exists == tasks.expire("k", 100) == bool(tasks.ttl("k")) == exists


def test_a_scan_with_values_skips_a_hidden_key_that_an_older_node_does_not_mark(node, monkeypatch):
    page = scan.ScanPage
    monkeypatch.setattr(scan, "ScanPage", lambda *a, deleted_last=(), **named: page(*a, **named))
    put_siblings(node, "kept", 1, 2)
    put_siblings(node, "hidden", 1)
    tasks = node.store.bucket("tasks", resolver=LAST)
    tasks.delete("hidden", context=b"")
    assert [each.key for each in tasks.scan(values=True)] == ["kept"]
