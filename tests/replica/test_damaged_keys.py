"""Damage can turn a row's key into any other key, which readers must not take for a result."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo_py import open_node
from dynamo_py.storage.engine import Space
from dynamo_py.storage.engines.memory import MemoryEngine


def report_in_scans(monkeypatch, damaged_space, key):
    """Make every scan in the bucket ``mine`` pass over a damaged row with this key."""
    scan = MemoryEngine.scan

    def scan_with_damage(engine, space, partition, start, limit, within):
        page = scan(engine, space, partition, start, limit, within)
        if space is damaged_space and b"mine" in within.low:
            return replace(page, damaged_keys=(key,))
        return page

    monkeypatch.setattr(MemoryEngine, "scan", scan_with_damage)


async def test_a_feed_never_returns_a_value_of_another_bucket(monkeypatch):
    async with open_node(None, partitions=1) as node:
        await node.store.bucket("mine").put("a", b"mine")
        await node.store.bucket("ming").put("b", b"foreign")
        report_in_scans(monkeypatch, Space.RECORDS, b"ming\0b")
        changes = node.store.bucket("mine").changes(follow=False)
        assert [change.one() async for change in changes] == [b"mine"]


@pytest.mark.parametrize("key", [b"z", b"mine\0city\0tRome"])
async def test_find_ignores_a_damaged_entry_that_names_no_record(monkeypatch, key):
    async with open_node(None, partitions=1) as node:
        await node.store.admin.set_bucket("mine", codec="json", index="city")
        bucket = node.store.bucket("mine")
        await bucket.put("a", {"city": "Oslo"})
        report_in_scans(monkeypatch, Space.META, key)
        assert len([each async for each in bucket.find("city")]) == 1
