"""Damage that no other replica can repair stays visible, and its errors advise no retry."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from dynamo_py import Damaged, DynamoError, SomeFailed
from dynamo_py.client.parts.pages import complete_page
from dynamo_py.client.scans.whole_buckets import RecordPages, delete_keys
from dynamo_py.storage.engine import DamagedStore, RowChange, Space
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.buckets import CountKeys
from dynamo_py.wire.client.cuts import TakeCut
from dynamo_py.wire.client.fencing import GetTokenBound

KEYS = [f"k{number}" for number in range(8)]

pytestmark = pytest.mark.slow


def simulate(test, **cluster):
    async def start_hosts(sim):
        for host in sim.hosts:
            host.has_pages = True
            host.start()

    async def main(sim):
        await (bucket := sim.store.bucket("b")).overwrite_many(dict.fromkeys(KEYS, b"v"))
        await trio.sleep(3)
        host = sim.host(1)
        host.node.committer.save_memory(is_short=True)  # This empties the cache.
        await test(sim, bucket, host, host.disk.addresses(host.database, Space.RECORDS))

    sim = Simulation(partitions=4, **cluster)
    sim.start_hosts = start_hosts
    sim.run(main)


def key_at(address):
    return address[2].removeprefix(b"b\0").decode()


@pytest.mark.parametrize(("nodes", "lost"), [(1, 1), (1, len(KEYS)), (2, 1)])
def test_new_nodes_and_replicas_wait_while_records_are_lost(nodes, lost):
    async def test(sim, bucket, host, addresses):
        for address in addresses[:lost]:
            host.node.committer.engine.apply([RowChange(*address, None)])
            host.rows.outdated |= {address[:2]}
        host.node.background.scrubber.report(host.name, 0)
        await trio.sleep(1)
        if nodes == 1:
            sim.add()
        else:
            await sim.store.admin.set_replicas(2)
        await trio.sleep(15)
        host.node.background.scrubber.report(host.name, 0)
        await trio.sleep(2)
        assert (await bucket.get(key_at(addresses[0]))).degraded
        assert "only replica" in str(await sim.store.admin.status())
        host.rows.outdated = frozenset()
        host.node.background.scrubber.report(host.name, 0)
        await sim.wait_converged()
        assert len(host.node.view.route(0).primaries) == 2

    simulate(test, nodes=nodes, replicas=3 if nodes == 1 else 1)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_malformed_page_fails_gets_and_degrades_scans(nodes):
    async def test(sim, bucket, host, addresses):
        host.rows.zeroed |= {addresses[0]}
        host.rows.corrupt(addresses[0])
        with pytest.raises(Damaged):
            await bucket.get(key_at(addresses[0]))
        scan = bucket.scan()
        assert {key async for key in scan} < {*KEYS}
        assert scan.degraded

    simulate(test, nodes=nodes, replicas=1)


@pytest.mark.parametrize("name", ["b", "strong/b"])
def test_the_write_whose_commit_first_meets_the_damage_names_it(name):
    def fail(batch):
        raise DamagedStore("a page is malformed")

    async def test(sim, bucket, host, addresses):
        await sim.store.bucket(name).overwrite("k", b"v")
        await trio.sleep(3)
        host.node.committer.engine.apply = fail
        with pytest.raises(Damaged, match="salvage") as error:
            await sim.store.bucket(name).overwrite("k", b"v")
        assert error.value.outcome == "unknown"

    simulate(test, nodes=1)


async def drained(results):
    return [each async for each in results]


async def locked(store):
    async with store.lock("l", wait=5):
        pass


def calls_of(store, cursor):
    """Return one call of each kind. Writes come last, because they can replace damaged rows."""
    bucket, strong, typed = map(store.bucket, ("b", "strong/b", "typed"))
    ask = partial(store.low_level.requests.ask, timeout_s=5)
    return {
        "resumed feed": lambda: drained(bucket.changes(cursor, follow=False)),
        "new feed": lambda: drained(bucket.changes(follow=False)),
        "get": lambda: bucket.get("k0"),
        "get_many": lambda: bucket.get_many(KEYS),
        "scan": lambda: drained(bucket.scan()),
        "count": bucket.count,
        "find": lambda: drained(store.bucket("indexed").find("n", 1)),
        "buckets": lambda: ask(CountKeys(0, b"", False)),
        "export": lambda: RecordPages(store.low_level.requests, wait_s=60).read(0, b"", b""),
        "part": lambda: complete_page(store.low_level.requests, 0, b"", b"", 60),
        "cut": lambda: ask(TakeCut((b"",))),
        "fencing": lambda: ask(GetTokenBound()),
        "strong get": lambda: strong.get("k"),
        "strong scan": lambda: drained(strong.scan()),
        "put": lambda: bucket.put("k0", b"w"),
        "strong overwrite": lambda: strong.overwrite("k", b"w"),
        "lock": lambda: locked(store),
        "counter": lambda: typed.counter("c").add(1),
        "set": lambda: typed.set_of("s").add("m"),
        "update": lambda: bucket.update("k1", lambda value: b"w"),
        "expire": lambda: bucket.expire("k2", 100),
        "overwrite_many": lambda: bucket.overwrite_many(dict.fromkeys(KEYS, b"w")),
        "later feed": lambda: drained(bucket.changes(follow=False)),
        "drop": lambda: delete_keys(store.low_level.requests, b"typed\0", timeout_s=60),
    }


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("damage", ["checksum", "lost", "malformed", "unwritable"])
def test_no_call_waits_for_damage_or_advises_a_retry(damage, nodes):
    async def test(sim, bucket, host, addresses):
        await sim.store.admin.set_bucket("indexed", index="n", codec="json")
        await sim.store.bucket("indexed").overwrite_many({key: {"n": 1} for key in KEYS})
        await drained(feed := bucket.changes(follow=False))
        calls = calls_of(sim.store, feed.cursor)
        for name in list(calls)[:-1]:
            await calls[name]()
        await trio.sleep(3)
        for host in sim.hosts:
            host.node.committer.save_memory(is_short=True)
            for address in host.disk.addresses(host.database, Space.RECORDS):
                if damage == "lost":
                    host.rows.outdated |= {address[:2]}
                    host.node.background.scrubber.report(host.name, 0)
                elif damage == "unwritable":
                    host.node.committer.disk.refuse(DamagedStore("a page is malformed"))
                else:
                    host.rows.corrupt(address)
                    host.rows.zeroed |= {address} if damage == "malformed" else set()
        await trio.sleep(1)
        errors = {}
        for name, call in calls.items():
            try:
                with trio.fail_after(4):
                    await call()
            except SomeFailed as error:
                errors |= {f"{name} {key}": each for key, each in error.errors.items()}
            except (DynamoError, trio.TooSlowError) as error:
                errors[name] = error
        assert not {name: each for name, each in errors.items() if not isinstance(each, Damaged)}
        assert {"resumed feed", "new feed", "lock"} <= errors.keys()

    simulate(test, nodes=nodes, replicas=1)


def test_a_new_region_waits_while_the_only_replica_has_a_damaged_record():
    async def test(sim, bucket, host, addresses):
        host.rows.corrupt(addresses[0])
        host.rows.misplaced |= {addresses[0]}
        host.node.background.scrubber.report(host.name, 0)
        sim.add(region="us")
        await trio.sleep(2)
        await sim.store.admin.add_region("us")
        await trio.sleep(15)
        assert "n1: it has the only replica" in str(await sim.store.admin.regions())
        assert len(host.node.view.regions.filled) == 1
        host.rows.misplaced = frozenset()
        await bucket.put(key_at(addresses[0]), b"v")
        host.node.background.scrubber.report(host.name, 0)
        await sim.wait_converged()
        assert len(host.node.view.regions.filled) == 2

    simulate(test, regions={"eu": 1}, replicas=1)
