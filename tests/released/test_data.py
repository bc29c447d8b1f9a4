"""What a node of each release has stored opens whole, and its directory is left as it was.

The directory in `COMMIT-data.tar.xz` was written by that commit, whose process then ended without a
checkpoint: its last writes are in the log alone. The node of release 0.3 ended while it held a
lock, and after it had accepted a proposal for the key `open` but before it had chosen it.
"""

from __future__ import annotations

import json
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

import dynamo_py
from certificates import new_authority, write_node
from dynamo_py.causality import decode_record
from dynamo_py.config import SecurityConfig
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.index.index import ENTRIES, marker_of
from dynamo_py.wire.client.values import Fetched, Get, Put, Quorum, Stored
from dynamo_py.wire.keys import routing_key

FIELDS = {"content-type": b"text/plain"}
KEY = routing_key("carts", "typed")
LAST_TOKEN_OF_0_3 = 2199023255553
"""The fencing token of the lock `held`, which was the last one that release 0.3 issued."""
CONTEXT_OF_0_3 = bytes.fromhex(
    "02939291930000cf000001000000000190cf01a2b0ec4d350000"
    "91c41801a2b0ec4d350000a157917f492b1014384a61383a89147c"
)
"""The context that release 0.3 returned for the key `12A`."""


def unpacked(commit: str, path: Path) -> Path:
    with tarfile.open(Path(__file__).with_name(f"{commit}-data.tar.xz")) as packed:
        packed.extractall(path)
    return path / "node"


@pytest.fixture
def directory(tmp_path) -> Path:
    return unpacked("ec85b52", tmp_path)


@pytest.fixture
async def store_of_0_3(tmp_path) -> AsyncIterator[dynamo_py.Store]:
    async with dynamo_py.open_node(data_dir=unpacked("cfbaeca", tmp_path), name="old") as node:
        yield node.store


def format_of(directory: Path) -> int:
    return int(json.loads((directory / "node.json").read_text())["format"])


@pytest.mark.slow
async def test_a_directory_of_release_0_1_opens_whole(directory):
    async with dynamo_py.open_node(data_dir=directory, name="old") as node:
        carts = node.store.bucket("carts")
        assert sorted([key async for key in carts.scan()]) == ["alice", "bob", "later"]
        assert (await carts.get("alice")).one() == b"apples"
        assert [s.value for s in (await carts.get("bob")).siblings] == [b"pears", b"plums"]
        assert not (await carts.get("gone")).exists
        assert (await node.store.admin.bucket("carts")).r == 1
        await carts.overwrite("alice", b"plums")
    assert format_of(directory) == 1, "release 0.1 can open it again"


async def test_a_directory_of_release_0_2_opens_whole(tmp_path):
    directory = unpacked("4aae3d3", tmp_path)
    files = write_node(tmp_path / "security", new_authority())
    security = SecurityConfig(directory=str(files))
    async with dynamo_py.open_node(data_dir=directory, name="old", security=security) as node:
        store = node.store
        carts, typed = store.bucket("carts"), store.bucket("n")
        assert sorted([key async for key in carts.scan()]) == ["alice", "bob", "large", "later"]
        assert (await carts.get("alice")).one() == b"apples"
        assert [s.value for s in (await carts.get("bob")).siblings] == [b"pears", b"plums"]
        assert not (await carts.get("gone")).exists
        assert (await carts.get("large")).one() == bytes(range(256)) * 40
        assert (await store.bucket("json").get("k")).one() == {"a": [1, 2.5, None, "é"]}
        assert await typed.counter("visits").value() == 3
        assert await typed.set_of("tags").value() == {"blue"}
        assert await typed.map("m").value() == {"c": 2, "r": "x", "f": True}
        assert (await store.admin.bucket("carts")).r == 1
        assert (await store.admin.bucket("json")).ttl == 300_000_000
        users = await store.admin.users()
        assert users["ann"].has_password
        assert [(grant.right, grant.bucket) for grant in users["ann"].grants] == [("read", "carts")]
        await carts.overwrite("alice", b"plums")
    assert format_of(directory) == 2, "release 0.2 can open it again"


async def test_a_directory_of_release_0_3_opens_whole(tmp_path):
    directory = unpacked("cfbaeca", tmp_path)
    async with dynamo_py.open_node(data_dir=directory, name="old") as node:
        carts, people = node.store.bucket("carts"), node.store.bucket("people")
        assert sorted([key async for key in carts.scan()]) == ["alice", "later"]
        assert [each.key async for each in people.find("city", "Paris")] == ["ann", "cy"]
        assert [each.key async for each in people.find("tags", "b")] == ["ann"]
        assert [each.key async for each in people.find("tags", 2999)] == ["many"]
        assert (await people.get("many")).one() == {"city": "Oslo", "tags": list(range(3000))}
        orders = node.store.bucket("sorted/orders")
        assert [key async for key in orders.scan("ann/")] == ["ann/1", "ann/2", "ann/3"]
        await carts.overwrite("alice", b"plums")
    assert format_of(directory) == 2, "release 0.3 can open it again"


async def test_the_entries_of_a_long_list_of_release_0_3_are_replaced_by_a_marker(tmp_path):
    async with dynamo_py.open_node(data_dir=unpacked("cfbaeca", tmp_path), name="old") as node:
        copies, people = node.node.copies, node.store.bucket("people")

        def entries_of_many() -> list[bytes]:
            page = copies.store.scan(Space.META, ENTRIES, b"", 10_000)
            return [row for row, _ in page.rows if row.endswith(b"many")]

        with trio.fail_after(60):
            while entries_of_many() != [marker_of(routing_key("people", "many"))]:
                assert [each.key async for each in people.find("city", "Oslo")] == ["many"]
                await trio.sleep(0.1)
        assert [each.key async for each in people.find("tags", 2999)] == ["many"]
        await people.delete("many", context=await people.get("many"))
        assert entries_of_many() == []


async def test_strong_keys_of_release_0_3_keep_their_values_and_contexts(store_of_0_3):
    seats = store_of_0_3.bucket("strong/seats", codec="json")
    assert (await seats.get("busy")).one() == 11
    assert await seats.counter("orders").add(1) == 13
    assert not (await seats.get("gone")).exists
    await seats.put("gone", "back", if_absent=True)
    await seats.put("12A", "bob", context=CONTEXT_OF_0_3)
    with pytest.raises(dynamo_py.ConditionFailed) as refused:
        await seats.put("12A", "cy", context=CONTEXT_OF_0_3)
    assert refused.value.found.one() == "bob"


async def test_an_undecided_proposal_of_release_0_3_is_chosen(store_of_0_3):
    """The only replica has accepted it, and that is a majority."""
    seats = store_of_0_3.bucket("strong/seats", codec="json")
    assert (await seats.get("open")).one() == "proposed"
    await seats.update("open", str.upper)
    assert (await seats.get("open")).one() == "PROPOSED"


async def test_locks_of_release_0_3_are_honored_and_their_tokens_keep_increasing(store_of_0_3):
    with pytest.raises(dynamo_py.Locked):
        async with store_of_0_3.lock("held", wait=0):
            pass
    async with store_of_0_3.lock("held", wait=30) as lease:  # Its dead holder's ttl is 1 s.
        assert lease.token > LAST_TOKEN_OF_0_3
    async with store_of_0_3.lock("free", wait=0) as lease:
        assert lease.token > LAST_TOKEN_OF_0_3


async def test_the_first_named_field_gives_the_directory_its_new_format(directory):
    async with dynamo_py.open_node(data_dir=directory, name="old") as node:
        put = Put(KEY, b"pears", b"", bytes(16), 0, Quorum(), 0, fields=FIELDS)
        assert isinstance(await node.node.requests.ask(put, timeout_s=5), Stored)
        assert format_of(directory) == 2
    async with dynamo_py.open_node(data_dir=directory, name="old") as node:
        found = await node.node.requests.ask(Get(KEY, Quorum(), 0), timeout_s=5)
        assert isinstance(found, Fetched)
        (sibling,) = decode_record(found.record).siblings
        assert dict(sibling.fields) == FIELDS


async def test_a_directory_of_a_later_format_is_refused_and_left_unchanged(directory):
    file = directory / "node.json"
    later = file.read_text().replace('"format": 1', '"format": 9')
    file.write_text(later)
    with pytest.raises(dynamo_py.StorageError, match="has format 9, and this release reads"):
        async with dynamo_py.open_node(data_dir=directory, name="old"):
            pass
    assert file.read_text() == later
