"""No table of a node or a client grows with past keys, locks, buckets, users or clients.

Each round uses the features under new names, and then removes its data. If a test fails, tie the
table that it names to live data, or give it a bound. Then add the bound to `SMALL_TABLES`.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from itertools import count

import pytest
import trio

import dynamo_py
from dynamo_py.client.arguments import access_of
from dynamo_py.errors import PermissionDenied
from dynamo_py.server.access import authentication
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.occupancy import Occupancy
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines import encryption
from dynamo_py.testing.small_bounds import small_bounds
from tests.helpers.object_graph import container_sizes, long_strings, module_variables

SMALL_TABLES = {
    "cluster.fetch_policy": {"STATES_MAX": 2},
    "cluster.maps.index_history": {"HISTORY_BYTES_MAX": 100},
    "cluster.maps.versioned_map": {"DELETED_MAX": 0},
    "client.routing.lanes": {"CLOCKED_KEYS_MAX": 2},
    "net.tls.connection": {"SEEN_MAX": 2},
    "background.regions.home.recent_changes": {"KEYS_MAX": 2},
    "storage.replica.occupancy": {"TRACKED_BUCKETS_MAX": 2},
    "storage.replica.trees.replica_tree": {"SPARSE_LEAVES_MAX": 0},
    "server.access.audit": {"LOGINS_MAX": 2},
    "server.access.audit_sharing": {"LINES_MAX": 2},
    "server.access.authentication": {"CACHED_PASSWORDS_MAX": 2, "FAILURES_KEPT_MAX": 2},
    "server.clients.activity": {"SHOWN_MAX": 2},
    "server.clients.client_loads": {"WRITERS_MAX": 2},
    "storage.engines.sqlite": {"VERIFIED_MISSES_MAX": 2},
}
"""The tables that fill with the past, with bounds that the first rounds reach."""
ROUNDS = 2
"""Number of rounds between two measurements."""
COMPARISONS_MAX = 6
REST_S = 75
"""Time in which tombstones are purged, and in which tables drop their entries by age."""


async def growing_tables(use, measure):
    """Return the names of the tables that gain an entry or more in each call of ``use``."""
    numbers = count(100)  # All names have the same length.

    async def next_sizes():
        for _ in range(ROUNDS):
            await use(next(numbers))
        return await measure()

    sizes, growing = await next_sizes(), None
    # A table with an entry for each partition or node also grows at first, but soon stops.
    for _ in range(COMPARISONS_MAX):
        before, sizes = sizes, await next_sizes()
        grown = {name for name in sizes if sizes[name] >= before[name] + ROUNDS}
        growing = grown if growing is None else growing & grown
        if not growing:
            break
    return growing


def stored_rows(node):
    """Return the number and the size of a node's rows, by key space."""
    engine, sizes = node.committer.engine, Counter()
    for space in Space:
        for partition in engine.occupied(space):
            for key, value in engine.scan(space, partition, b"", 10_000).rows:
                sizes[f"rows in {space.name}"] += 1
                # Counters and version numbers slowly gain digits.
                sizes[f"tens of bytes in {space.name}"] += (len(key) + len(value)) / 10
    return sizes


async def use_new_user(sim, n):
    admin, user, password = sim.store.admin, f"user{n}", f"password number {n}"
    await admin.add_user(user, password=password)
    token = await admin.add_token(user)
    await admin.grant(user, "write", bucket=f"b{n}")
    admins_access = sim.access
    for credential in (f"token:{token}", f"{user}:{password}", f"unknown{n}:wrong"):
        sim.access = access_of(credential, str(encryption.directory() / "ca.crt"))
        with suppress(PermissionDenied):
            async with sim.client(f"client{n}") as store:
                await store.bucket(f"b{n}", codec="json").overwrite("own", {})
                await store.bucket(f"forbidden{n}").get("k")
    sim.access = admins_access
    await admin.remove_user(user)


async def use_new_buckets(store, n):
    await store.admin.activity()
    plain, ordered = store.bucket(f"b{n}", codec="json"), store.bucket(f"sorted/b{n}")
    await plain.ensure_index(f"field{n}")
    feed = plain.changes()
    await feed.poll(0.1)
    await plain.overwrite_many({f"bulk{n}-{i}": {f"field{n}": i} for i in range(2)})
    for value in (1, 2):
        await plain.put(f"siblings{n}", {"a": value})
    await plain.put(f"expiring{n}", {}, ttl=1)
    await plain.update(f"updated{n}", lambda value: {"a": 1})
    await ordered.put(f"group{n}/k", b"v")
    await store.bucket("counters").counter(f"counter{n}").add(1)
    await store.bucket("counters").delete_many([f"counter{n}"])
    assert [each async for each in plain.find(f"field{n}", 1)]
    assert await plain.count()
    while await feed.poll(0.1) is not None:
        pass
    await store.admin.explain(plain.name, f"updated{n}")
    await plain.drop_index(f"field{n}")
    for bucket in (plain, ordered):
        await store.admin.drop_bucket(bucket.name)


async def use_new_strong_keys(store, n):
    strong = store.bucket(f"strong/b{n}", codec="json")

    async def copy(tx):
        tx.write(strong, f"to{n}", await tx.read(strong, f"from{n}", 0))
        tx.write(strong, f"from{n}", 1)

    await store.transaction(copy)
    await strong.update(f"to{n}", lambda number: number + 1)
    async with store.snapshot(strong) as snapshot:
        await snapshot.bucket(strong).get(f"to{n}")
    async with store.lock(f"lock{n}"):
        await store.admin.status()
    await store.admin.drop_bucket(strong.name)


@pytest.mark.long
def test_no_table_in_memory_or_on_disk_grows_with_the_past(monkeypatch):
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))

    async def main(sim):
        async def use(n):
            await use_new_user(sim, n)
            await use_new_buckets(sim.store, n)
            await use_new_strong_keys(sim.store, n)

        async def measure():
            await trio.sleep(REST_S)
            roots = {"nodes": sim.nodes, "client": sim.store, **module_variables()}
            return container_sizes(roots) + stored_rows(sim.nodes[1])

        return await growing_tables(use, measure)

    settings = {"partitions": 4, "forget_after_s": 5, "change_log_s": 10}
    with small_bounds(SMALL_TABLES):
        simulation = Simulation(1, regions={"a": 2, "b": 1}, is_encrypted=True, **settings)
        assert simulation.run(main) == set()


async def test_a_table_without_a_reachable_bound_is_found():
    occupancy = Occupancy(is_empty=True)

    async def use(n):
        occupancy.add(b"bucket%d" % n, 0)

    async def measure():
        return container_sizes({"callback": occupancy.add})

    assert await growing_tables(use, measure) == {"Occupancy.seen", "Occupancy._unknown"}


@pytest.mark.slow
async def test_no_table_grows_with_past_http_requests(tmp_path):
    async with dynamo_py.open_node(
        data_dir=tmp_path, partitions=4, http_listen="127.0.0.1:0"
    ) as node:
        host, _, port = node.addresses["http"].rpartition(":")

        async def use(n):
            paths = (f"/buckets/b{n}/keys/k{n}?r=1", f"/buckets/b{n}/props", f"/unknown{n}")
            for path in (*paths, f"/buckets/b{n}/keys?keys=true", "/status"):
                head = f"GET {path} HTTP/1.1\r\nHost: h{n}\r\nX-{n}: 1\r\nConnection: close\r\n\r\n"
                async with await trio.open_tcp_stream(host, int(port)) as stream:
                    await stream.send_all(head.encode())
                    assert b"".join([part async for part in stream]).startswith(b"HTTP/1.1")

        async def measure():
            # If a read has reached the disk, each get sets a timer and cancels it. Such entries
            # stay until they are due, or until the heap is full.
            heap = node.node.timers._heap
            heap[:] = sorted(entry for entry in heap if entry[2].steps)
            return container_sizes({"node": node.node, **module_variables()})

        with small_bounds(SMALL_TABLES):
            assert await growing_tables(use, measure) == set()


@pytest.mark.slow
def test_no_table_of_a_node_keeps_many_long_keys():
    key_bytes, keys = 20_000, 12
    two_keys = {"KEYS_BYTES_MAX": 2 * key_bytes}
    bounds = {
        "requests.coordinator.slow_requests": {**two_keys, "SLOW_S": 0},
        "runtime.observability.rankings": two_keys,
        "background.regions.home.recent_changes": two_keys,
        "storage.replica.change_log.entries": {"JOURNAL_BYTES_MAX": key_bytes},
        "storage.replica.conflicts": two_keys,
        "storage.replica.lease_ages": two_keys,
        "storage.row_cache": {"CACHE_BYTES_MAX": 2 * key_bytes},
    }

    async def main(sim):
        for n in range(keys):
            key = str(n).ljust(key_bytes, "k")
            for value in (b"1", b"2"):
                await sim.store.bucket("b").put(key, value)
            await sim.store.bucket("strong/b").overwrite(key, b"v")
            await sim.store.lock(key).__aenter__()
        await trio.sleep(10)
        return long_strings({"node": sim.nodes[1]}, key_bytes)

    with small_bounds(bounds):
        held = Simulation(1, regions={"a": 1, "b": 1}, partitions=2).run(main)
    assert held["RowCache._partitions"] or held["SlowRequests._recent"], "long keys are found"
    assert {name: number for name, number in held.items() if number > keys // 2} == {}


@pytest.mark.slow
def test_each_long_key_has_one_actor_until_it_is_purged():
    keys = ["k" * 1000 + end for end in "ab"]

    async def main(sim):
        def actors():
            return {each.table: each.used for each in sim.nodes[1].table_usage()}["actors"]

        bucket = sim.store.bucket("b")
        await bucket.overwrite_many(dict.fromkeys(keys, b"new"))
        await bucket.overwrite(keys[0], b"replacement")
        await bucket.put(keys[1], b"sibling")
        assert actors() == 2
        await bucket.delete_many(keys)
        await trio.sleep(REST_S)
        assert actors() == 0

    Simulation(1, 1, partitions=2, forget_after_s=5).run(main)
