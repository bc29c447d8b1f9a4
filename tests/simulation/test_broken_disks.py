"""While one node of three cannot write, clients notice nothing. If all are full, deletes work."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.errors import DiskFull, DynamoError
from dynamo_py.requests.strong.coordinator import SETTLE_S
from dynamo_py.testing import Simulation

pytestmark = pytest.mark.slow

KEYS = [f"k{number}" for number in range(24)]
CALL_S = 0.5
"""How long a call may take: the node that refuses it answers at once."""


def fill(disk):
    disk.fill(reserve_bytes=0)


def nearly_fill(disk):
    disk.fill(reserve_bytes=20_000)


def break_sync(disk):
    disk.fail_next_sync()


@pytest.mark.parametrize("break_disk", [fill, nearly_fill, break_sync])
def test_one_broken_disk_refuses_no_write(break_disk):
    async def main(sim):
        store = sim.store
        plain, strong = store.bucket("plain", codec="json"), store.bucket("strong/x", codec="json")
        for bucket in (plain, strong):
            for key in KEYS:
                await bucket.put(key, 1)
        break_disk(sim.hosts[0].disk)

        async def lock(key):
            async with store.lock(key, ttl=5):
                pass

        calls = {
            "overwrite": lambda key: plain.overwrite(key, 2),
            "update": lambda key: plain.update(key, lambda value: value + 1),
            "add": lambda key: store.bucket("counters").counter(key).add(1),
            "strong update": lambda key: strong.update(key, lambda value: value + 1),
            "strong get": lambda key: strong.get(key),
            "lock": lock,
            "overwrite_many": lambda key: plain.overwrite_many(
                {f"{key}-{number}": 1 for number in range(5)}
            ),
        }
        slow = []
        for name, call in calls.items():
            for key in KEYS:
                began = trio.current_time()
                try:
                    await call(key)
                except DynamoError as error:
                    slow.append((name, key, repr(error)))
                if (took_s := trio.current_time() - began) >= CALL_S:
                    slow.append((name, key, took_s))
        assert not slow
        assert len(await plain.delete_many(plain.scan("k1-"))) == 5

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.parametrize("nodes", [1, 3])
def test_strong_keys_can_be_deleted_while_all_disks_are_nearly_full(nodes):
    async def main(sim):
        strong = sim.store.bucket("strong/x")
        await strong.put("old", b"value")
        await trio.sleep(3 * SETTLE_S)  # Until all copies are on disk.
        for host in sim.hosts:
            nearly_fill(host.disk)
        with pytest.raises(DynamoError):
            await sim.store.bucket("plain").put("new", b"value")

        with pytest.raises(DiskFull):
            await strong.put("new", b"value")
        await strong.delete("old")
        assert not (await strong.get("old")).exists

    Simulation(nodes=nodes, partitions=4).run(main)


def test_strong_keys_can_be_deleted_if_full_disks_have_lost_their_latest_copies():
    async def main(sim):
        strong = sim.store.bucket("strong/x")
        for key in KEYS[:8]:
            await strong.put(key, b"value")
        for host in sim.hosts:
            nearly_fill(host.disk)
        with pytest.raises(DynamoError):
            await sim.store.bucket("plain").put("new", b"value")

        for key in KEYS[:8]:
            await strong.delete(key)
            assert not (await strong.get(key)).exists

    Simulation(nodes=3, partitions=4).run(main)
