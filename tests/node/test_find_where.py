"""The ``where`` of `Bucket.find`."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from itertools import product

import pytest

import dynamo_py
from dynamo_py.client.scans.conditions import filters_of
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import DeadlineExceeded, InvalidRequest
from dynamo_py.requests.coordinator.multi_key import find as coordinator
from dynamo_py.storage.replica.index import index
from dynamo_py.wire.client.finding import Find

ELEMENTS = [1, 1.0, True, "1", "x", ["x", 1], "2027-01-05T01:00:00+01:00", {}, None, []]


@pytest.fixture
async def store():
    async with dynamo_py.open_node(data_dir=None, partitions=4) as node:
        yield node.store


async def keys(bucket, *asked, **options) -> list[str]:
    found, cursor = [], None
    while True:
        page = bucket.find(*asked, limit=2, cursor=cursor, **options)
        found += [each.key async for each in page]
        if (cursor := page.cursor) is None:
            return found


@pytest.mark.parametrize(("name", "codec"), [("b", "json"), ("b", "cbor"), ("strong/b", "json")])
async def test_a_filter_matches_the_same_values_as_an_index(store, name, codec):
    bucket = store.bucket(name, codec=codec)
    await bucket.overwrite_many({str(n): {"n": n, "in": {"v": v}} for n, v in enumerate(ELEMENTS)})
    await bucket.ensure_index("n")
    await bucket.ensure_index("in.v")
    for value in (1, True, "1", "x", "y", Decimal(1), datetime(2027, 1, 5, tzinfo=UTC)):
        expected = await keys(bucket, "in.v", value)
        assert await keys(bucket, "n", where={"in.v": value}) == expected
        assert await keys(bucket, "n", where={"in.v": value}, reverse=True) == expected[::-1]
    assert await keys(bucket, "n", where={"in.v": None, "missing": None}) == ["8", "9"]
    page = bucket.find("n", where={"in.v": 1}, limit=1)
    await anext(page)
    with pytest.raises(InvalidRequest, match="another find"):
        bucket.find("n", where={"in.v": 2}, cursor=page.cursor)


async def test_a_model_gives_a_filter_its_type_and_reveals_a_misspelling(store, caplog):
    @dataclass
    class Item:
        name: str
        price: Decimal

    bucket = store.bucket("b", model=Item)
    await bucket.ensure_index("name")
    await bucket.put("k", Item("tea", Decimal("9.50")))
    assert await keys(bucket, "name", where={"price": 9.5}) == ["k"]
    assert await keys(bucket, "name", where={"prize": 9.5}) == []
    assert "find cannot match any value" in caplog.text
    assert "the index may stay empty" not in caplog.text
    await bucket.ensure_index("name+cost")
    assert "the model has no field 'cost'" in caplog.text


@pytest.mark.parametrize("bound", ["EMPTY_PAGES_MAX", "CHECKED_BYTES_MAX"])
async def test_a_page_ends_although_nothing_has_passed(store, monkeypatch, bound):
    monkeypatch.setattr(coordinator, bound, 1)
    bucket = store.bucket("b", codec="json")
    await bucket.ensure_index("n")
    await bucket.overwrite_many({str(n): {"n": n, "last": n == 199} for n in range(200)})
    assert await keys(bucket, "n", where={"last": True}) == ["199"]
    asked = Find(b"b\0", "n", b"", b"", where=filters_of({"last": True}))
    page = await store.low_level.requests.ask(asked, timeout_s=5)
    assert page.next_start
    assert not page.keys


async def test_one_sibling_or_the_resolved_value_must_match_the_whole_query(store):
    bucket = store.bucket("b", codec="json")
    await bucket.ensure_index("a")
    await bucket.put("k", {"a": 1, "b": 1})
    await bucket.put("k", {"a": 2, "b": 2})
    assert await keys(bucket, "a", 1, where={"b": 1}) == ["k"]
    assert await keys(bucket, "a", 1, where={"b": 2}) == []
    resolved = store.bucket("b", resolver=lambda siblings: {"a": 1, "b": 3})
    assert await keys(resolved, "a", 1, where={"b": 3}) == ["k"]
    assert await keys(resolved, "a", 1, where={"b": 1}) == []
    newest = store.bucket("b", resolver="last_write_wins")
    assert await keys(newest, "a", where={"b": 1}) == []


async def edit_concurrently(bucket) -> None:
    """Store siblings of which only the merged value is an open task of bo."""
    await bucket.put("k", {"assignee": "al", "state": "new"})
    context = (await bucket.get("k")).context
    await bucket.put("k", {"assignee": "bo", "state": "new"}, context=context)
    await bucket.put("k", {"assignee": "al", "state": "open"}, context=context)


@pytest.mark.parametrize("case", ["argument", "property", "oversized"])
async def test_the_value_that_is_merged_by_field_decides(store, monkeypatch, case):
    if case == "property":
        await store.admin.set_bucket("b", resolver="fields")
    if case == "oversized":
        monkeypatch.setattr(index, "ENTRIES_MAX", 1)
    bucket = store.bucket("b", codec="json", resolver=None if case == "property" else "fields")
    await bucket.ensure_index("assignee+state")
    await edit_concurrently(bucket)
    await bucket.ensure_index("assignee")
    await bucket.ensure_index("state+assignee")
    for assignee, state in product(("al", "bo"), ("new", "open")):
        expected = ["k"] if (assignee, state) == ("bo", "open") else []
        assert await keys(bucket, "assignee", assignee, where={"state": state}) == expected
        assert await keys(bucket, "assignee+state", (assignee, state)) == expected
        assert await keys(bucket, "state+assignee", (state, assignee)) == expected


async def test_a_write_adds_the_merged_entries_that_release_0_4_has_left_out(store, monkeypatch):
    bucket = store.bucket("b", codec="json", resolver="fields")
    await bucket.ensure_index("assignee+state")
    with monkeypatch.context() as release_0_4:
        release_0_4.setattr(index, "indexed_values", lambda fields, record: record.siblings)
        await edit_concurrently(bucket)
        assert await keys(bucket, "assignee+state", ("bo", "open")) == []
    await bucket.update("k", lambda task: task | {"title": "x"})
    assert await keys(bucket, "assignee+state", ("bo", "open")) == ["k"]


@pytest.mark.parametrize(
    "where", ["a=1", {1: 1}, {"a": [1]}, {"a": {"b": 1}}, dict.fromkeys("abcdefghijklmnopq", 1)]
)
def test_an_invalid_filter_is_rejected(where):
    with pytest.raises(InvalidRequest, match="where"):
        filters_of(where)


async def test_a_filter_neither_repeats_work_nor_searches_far_beyond_its_limit(store, monkeypatch):
    monkeypatch.setattr(coordinator, "CHECKED_BYTES_MAX", 1)
    bucket = store.bucket("b", codec="json")
    await bucket.ensure_index("n")
    await bucket.overwrite_many({str(n): {"n": n} for n in range(100)})
    assert await keys(bucket, "n", 0) == ["0"]
    ask, pages = EmbeddedRequests.ask, []

    async def time_out_after_three_pages(self, message, *, timeout_s):
        pages.append(message)
        if len(pages) % 4 == 0:
            raise DeadlineExceeded("timed out")
        return await ask(self, message, timeout_s=timeout_s)

    monkeypatch.setattr(EmbeddedRequests, "ask", time_out_after_three_pages)
    assert [each.key async for each in bucket.find("n", where={"n": 0}, limit=1)] == ["0"]
    found, cursor = [], None
    for _ in range(10):
        query = bucket.find("n", where={"n": 99}, cursor=cursor)
        with suppress(DeadlineExceeded):
            found += [each.key async for each in query]
        if (cursor := query.cursor) is None:
            break
    assert found == ["99"]


def test_a_filter_takes_any_enum_and_rejects_bytes_for_json():
    assert filters_of({"a": Enum("State", {"UNSET": None}).UNSET}) == filters_of({"a": None})
    assert filters_of({"a": b"x"}, codec="cbor")
    with pytest.raises(InvalidRequest, match="base64"):
        filters_of({"a": b"x"}, codec="json")
