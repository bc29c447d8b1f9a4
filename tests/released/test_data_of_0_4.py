"""The data directories and the backup chain of release 0.4 keep their meaning.

That release wrote ``d4a6757a-data.tar.xz`` and ``backup-2``. The archive has these entries:

    node          a single node, whose last two writes are in the commit log alone
    eu, us        two regions, of which `us` was down during the last writes of `eu`
    facts.json    the time of the last write, a feed cursor, a fencing token, and two encoded puts

The tests set the clock to a time after the last write, because values and change logs expire.
"""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from shutil import copytree

import pytest
from msgspec.structs import replace

import dynamo_py
from backups import add_increment, restore
from dynamo_py.backup.chains.chain import read_chain
from dynamo_py.backup.chains.checking import check_chain
from dynamo_py.backup.places import Folder
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.wire.client.values import Put
from dynamo_py.wire.codec import decode_body
from dynamo_py.wire.messages import NUMBERS
from feeds import read_all
from simulated_regions import contents, eventually

HERE = Path(__file__).parent
HOUR_S = 3600
CARTS = {
    "alice": [b"plums"],
    "bob": [b"pears", b"\xff"],
    "=1+1": [b"@SUM(A1)"],
    "indented": [b'{\n  "a": 1\n}'],
}
"""The bucket `carts` at the time of the backup's increment."""


@pytest.fixture
def facts(tmp_path):
    with tarfile.open(HERE / "d4a6757a-data.tar.xz") as packed:
        packed.extractall(tmp_path)
    return json.loads((tmp_path / "facts.json").read_text())


@pytest.fixture
def age_s():
    """The time since the last write."""
    return 10


@pytest.fixture(autouse=True)
def clock(facts, age_s, monkeypatch):
    real = RealClock.wall_ms
    shift_ms = facts["time_ms"] + 1000 * age_s - RealClock().wall_ms()
    monkeypatch.setattr(RealClock, "wall_ms", lambda self: real(self) + shift_ms)


@pytest.fixture
async def node(tmp_path):
    async with dynamo_py.open_node(data_dir=tmp_path / "node", name="old") as node:
        yield node


async def test_keys_expiry_times_and_indexes_are_intact(node):
    sessions, people = node.store.bucket("sessions"), node.store.bucket("people")
    assert await contents(node.store.bucket("carts")) == CARTS | {"later": [b"last"]}
    for key in ("hour", "shortened", "later"):
        assert HOUR_S / 2 < await sessions.ttl(key) < HOUR_S
    assert await sessions.ttl("prolonged") > 1000 * HOUR_S
    assert node.node.stats().keys >= 17
    assert await sessions.counter("visits").add(1) == 4
    assert await sessions.set_of("tags").value() == {"blue"}
    assert [each.key async for each in people.find("address.city", "Paris")] == ["ann", "cy"]
    assert [each.key async for each in people.find("team+age", ("red", 45))] == ["bob"]


async def test_a_cursor_continues_in_the_change_log(node, facts):
    carts = node.store.bucket("carts")
    await carts.put("new", b"1")
    changes, _ = await read_all(carts, facts["cursor"])
    assert dict(changes) == {"alice": b"plums", "gone": None, "later": b"last", "new": b"1"}


async def test_retries_are_recognized_after_twelve_other_writes(node, facts):
    store, requests = node.store, node.store.low_level.requests

    async def retry(name):
        put = decode_body(NUMBERS[Put], bytes.fromhex(facts[name]))
        return await requests.ask(replace(put, attempt=1, ring=requests.ring_digest), timeout_s=30)

    assert (await retry("strong_add")).amount == 5
    assert await store.bucket("strong/orders").counter("n").value() == 17
    await retry("overwrite")
    assert (await store.bucket("lanes").get("k")).values == (b"11",)
    async with store.lock("free", wait=30) as lease:
        assert lease.token > facts["token"]


@pytest.mark.parametrize("age_s", [2 * HOUR_S])
async def test_expired_values_and_tombstones_are_purged(node):
    live = [key async for key in node.store.bucket("sessions").scan()]
    assert sorted(live) == ["prolonged", "tags", "visits"]
    # There are 13 live keys and a released lock, besides three expired values and a tombstone.
    await eventually(lambda: node.node.stats().keys <= 14, 100)
    assert await contents(node.store.bucket("carts")) == CARTS | {"later": [b"last"]}


async def test_a_chain_restores_and_can_be_continued(node, tmp_path):
    place = Folder(Path(copytree(HERE / "backup-2", tmp_path / "chain")))
    checked = check_chain(read_chain(place), lambda done, total: None)
    assert checked == ([], {"carts": 4, "people": 3, "sessions": 5})
    async with dynamo_py.open_node(data_dir=None, partitions=4) as other:
        assert await restore(place, other.store) == 12
        assert await contents(other.store.bucket("carts")) == CARTS
        assert await other.store.bucket("sessions").ttl("shortened") < HOUR_S
    added = await add_increment(place, node.store)
    assert (added.increment.copied, added.keys["carts"]) == ({}, 1)


async def test_regions_keep_their_home_and_send_their_last_writes(tmp_path):
    async with dynamo_py.open_node(
        data_dir=tmp_path / "eu", name="eu1", peer_listen="127.0.0.1:0"
    ) as eu:
        seeds = [eu.addresses["peer"]]
        async with dynamo_py.open_node(data_dir=tmp_path / "us", name="us1", seeds=seeds) as us:

            async def has_caught_up():
                return await contents(us.store.bucket("b")) == {"both": [b"1"], "unsent": [b"2"]}

            await eventually(has_caught_up, 100)
            regions = [(each.name, each.is_home) for each in await us.store.admin.regions()]
            assert regions == [("eu", True), ("us", False)]
            assert (await us.store.bucket("strong/b").get("k", timeout=60)).one() == b"strong"
