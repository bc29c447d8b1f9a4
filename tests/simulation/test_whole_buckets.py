"""Buckets are counted and dropped whole, while nodes are down and others write."""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec
import pytest
import trio

from dynamo_py.backup.cuts import held_cut
from dynamo_py.causality import decode_record
from dynamo_py.client.problems import degraded
from dynamo_py.client.scans.arcs import advance_of
from dynamo_py.client.scans.partition_walk import PartitionWalk
from dynamo_py.client.scans.whole_buckets import BucketSize, RecordPages
from dynamo_py.errors import QuorumNotMet, SomeFailed
from dynamo_py.runtime.lifetimes import background
from dynamo_py.storage.replica import snapshots
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import Scan
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.messages import Message

pytestmark = pytest.mark.slow

KEYS = [f"key{number}" for number in range(30)]


async def fill(sim: Simulation, bucket: str, keys: list[str] = KEYS) -> None:
    for key in keys:
        await sim.store.bucket(bucket).put(key, b"value")


async def keys_of(sim: Simulation, bucket: str) -> list[str | bytes]:
    return sorted([key async for key in sim.store.bucket(bucket).scan()], key=str)


def test_sizes_count_each_live_key_once_though_a_node_is_down():
    async def main(sim: Simulation) -> None:
        await fill(sim, "carts", ["a", "b", "c"])
        await fill(sim, "sessions", ["gone", "expired"])
        await sim.store.bucket("sessions").delete("gone")
        await sim.store.bucket("sessions").overwrite("expired", b"value", ttl=1)
        await trio.sleep(2)
        sim.crash(2)
        found = await sim.store.admin.bucket_sizes()
        assert found.by_bucket == {"carts": BucketSize(3, 3 * len("a" + "value"))}
        assert found.uncounted_partitions == 0

    Simulation(seed=1, nodes=3).run(main)


def test_the_names_of_buckets_are_found_without_their_keys():
    async def main(sim: Simulation) -> None:
        for bucket in ("a", "a\x01", "b"):
            await fill(sim, bucket)
        assert await sim.store.admin.bucket_names() == ["a", "a\x01", "b"]

    Simulation(seed=1, nodes=3).run(main)


def test_partitions_whose_nodes_are_all_down_are_reported_as_uncounted(monkeypatch):
    lines = []
    monkeypatch.setattr(degraded.log, "warning", lambda _, **facts: lines.append(facts["result"]))
    degraded._log_once.cache_clear()

    async def main(sim: Simulation) -> None:
        for node in (1, 2, 3):
            sim.crash(node)
        await trio.sleep(10)
        found = await sim.store.admin.bucket_sizes()
        assert 0 < found.uncounted_partitions < sim.nodes[4].view.ring.partitions
        await sim.store.admin.bucket_names()
        assert lines == ["bucket names"]

    Simulation(seed=1, nodes=5).run(main)


def test_a_dropped_bucket_does_not_come_back_through_a_node_that_was_away():
    async def main(sim: Simulation) -> None:
        await fill(sim, "carts")
        await fill(sim, "others", ["stays"])
        await sim.store.admin.set_bucket("carts", codec="json")
        sim.crash(3)
        assert await sim.store.admin.drop_bucket("carts") == len(KEYS)
        sim.restart(3)
        await sim.wait_converged()
        assert list((await sim.store.admin.bucket_sizes()).by_bucket) == ["others"]
        assert await keys_of(sim, "carts") == []
        assert (await sim.store.admin.bucket("carts")).codec is None
        assert await sim.store.admin.drop_bucket("carts") == 0

    Simulation(seed=1, nodes=3).run(main)


def test_a_write_that_the_drop_has_not_seen_survives():
    async def main(sim: Simulation) -> None:
        await fill(sim, "carts")
        written = []
        carry_out = {name: node.coordinators.main.carry_out for name, node in sim.nodes.items()}

        async def scan_before_a_write(name: int, message: Message, **options: Any) -> Message:
            page = await carry_out[name](message, **options)
            if isinstance(message, Scan) and message.deletes and page.keys and not written:
                written.append(page.keys[0].partition(b"\0")[2].decode())
                await sim.store.bucket("carts").overwrite(written[0], b"new")
            return page

        for name, node in sim.nodes.items():
            node.coordinators.main.carry_out = partial(scan_before_a_write, name)  # type: ignore[method-assign]
        await sim.store.admin.drop_bucket("carts")
        assert await keys_of(sim, "carts") == written
        assert (await sim.store.bucket("carts").get(written[0])).one() == b"new"

    Simulation(seed=1, nodes=3).run(main)


def test_nodes_that_only_name_the_keys_have_them_deleted_by_the_client():
    async def main(sim: Simulation) -> None:
        await fill(sim, "carts")
        requests = sim.store._requests
        ask = requests.ask

        async def ask_release_0_2(message: Message, *, timeout_s: float) -> Message:
            if isinstance(message, Scan):
                message = msgspec.structs.replace(message, deletes=False)
            return await ask(message, timeout_s=timeout_s)

        requests.ask = ask_release_0_2  # type: ignore[method-assign]
        assert await sim.store.admin.drop_bucket("carts") == len(KEYS)
        assert await keys_of(sim, "carts") == []

    Simulation(seed=1, nodes=3).run(main)


def test_a_drop_that_is_broken_off_is_done_by_the_next_one():
    async def main(sim: Simulation) -> None:
        await fill(sim, "carts")
        with trio.move_on_after(0.002) as scope:
            await sim.store.admin.drop_bucket("carts")
        assert scope.cancelled_caught
        sim.crash(1)
        sim.restart(1)
        left = len(await keys_of(sim, "carts"))
        assert await sim.store.admin.drop_bucket("carts") <= left
        await sim.wait_converged()
        assert await keys_of(sim, "carts") == []

    Simulation(seed=1, nodes=3).run(main)


def test_values_that_a_younger_delete_hid_do_not_appear_with_the_properties_gone():
    async def main(sim: Simulation) -> None:
        carts = sim.store.bucket("carts")
        await sim.store.admin.set_bucket("carts", resolver="last_write_wins")
        seen = await carts.put("a", b"first")
        await carts.put("a", b"second")
        await carts.delete("a", context=seen)
        assert await keys_of(sim, "carts") == []
        await sim.store.admin.drop_bucket("carts")
        assert not (await carts.get("a")).exists

    Simulation(seed=1, nodes=3).run(main)


def test_many_keys_are_overwritten_at_once_while_nodes_crash_and_return():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("carts")
        keys = [f"key{number}" for number in range(200)]
        await bucket.put("key0", b"one")
        await bucket.put("key0", b"two")
        await bucket.overwrite_many(dict.fromkeys(keys, b"first"))
        sim.crash(1)
        await bucket.overwrite_many(dict.fromkeys(keys, b"second"), timeout=20)
        sim.restart(1)
        await sim.wait_converged()
        sim.crash(2)
        await bucket.overwrite_many(dict.fromkeys(keys, b"third"), timeout=20)
        found = await bucket.get_many(keys)
        assert {each.values for each in found.values()} == {(b"third",)}

    Simulation(seed=1, nodes=4).run(main)


def test_a_bulk_write_with_an_unknown_outcome_is_resent_as_the_same_write():
    async def main(sim: Simulation) -> None:
        await sim.store.admin.set_bucket("carts", r=1, w=3)
        await sim.wait_converged()
        sim.split([1], [2], [3])
        with pytest.raises(SomeFailed):
            await sim.store.bucket("carts").overwrite_many({"ann": b"1", "bo": b"2"}, timeout=20)
        sim.heal()
        await sim.wait_converged()
        await sim.store.bucket("carts").get("ann", r="all")
        record = decode_record((await sim.store.low_level.get(routing_key("carts", "ann"))).record)
        assert (record.writes(), record.superseded) == (1, ())

    Simulation(seed=1, nodes=3).run(main)


async def hold_in_hints(sim: Simulation) -> trio.Event:
    """Store a cart of which its primaries hear only once the event is set."""
    view, key = sim.nodes[1].view, routing_key("carts", "ann")
    partition = view.partition_of(key)
    numbers = {node.view.me: number for number, node in sim.nodes.items()}
    primaries = [numbers[node] for node in view.route(partition).primaries]
    may_deliver = trio.Event()
    for number in sim.nodes.keys() - set(primaries):
        delivery = sim.nodes[number].background.hint_delivery

        async def deliver_later(target, deliver=delivery._deliver) -> None:
            await may_deliver.wait()
            await deliver(target)

        delivery._deliver = deliver_later
    for number in primaries:
        sim.pause(number)
    await trio.sleep(20.0)  # Until they are known to be down, and their links are closed.
    await sim.store.bucket("carts").put("ann", b"apples", timeout=30)
    for number in primaries:
        sim.crash(number)
        sim.restart(number)
    await trio.sleep(10.0)  # Until they serve.

    return may_deliver


async def set_soon(event: trio.Event) -> None:
    await trio.sleep(3.0)
    event.set()


@pytest.mark.parametrize("is_delivered", [True, False])
def test_a_backup_waits_for_what_hints_hold_or_says_that_it_may_lack_it(is_delivered) -> None:
    async def main(sim: Simulation) -> None:
        may_deliver, key = await hold_in_hints(sim), routing_key("carts", "ann")
        pages = RecordPages(sim.store._requests, wait_s=20.0)
        async with trio.open_nursery() as nursery:
            if is_delivered:
                nursery.start_soon(set_soon, may_deliver)
            page = await pages.read(sim.nodes[1].view.partition_of(key), b"", b"")
        assert (page.keys, pages.is_degraded) == (([key], False) if is_delivered else ([], True))

    Simulation(nodes=5).run(main)


def test_a_drop_waits_for_what_hints_hold_or_says_that_keys_may_be_left() -> None:
    async def main(sim: Simulation) -> None:
        may_deliver = await hold_in_hints(sim)
        with pytest.raises(QuorumNotMet, match="keys may be left"):
            await sim.store.admin.drop_bucket("carts")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(set_soon, may_deliver)
            assert await sim.store.admin.drop_bucket("carts", timeout=20) == 1
        assert await keys_of(sim, "carts") == []

    Simulation(nodes=5).run(main)


def test_a_throttled_backup_is_fast_enough_to_keep_its_cut(monkeypatch) -> None:
    monkeypatch.setattr(snapshots, "BYTES_MAX", snapshots.BYTES_MAX // 1000)
    monkeypatch.setattr(snapshots, "FREES_FROM_BYTES", snapshots.FREES_FROM_BYTES // 1000)
    keys = [f"key{number}" for number in range(3000)]

    async def main(sim: Simulation) -> None:
        bucket, requests, read_keys = sim.store.bucket("b"), sim.store._requests, []
        await bucket.overwrite_many(dict.fromkeys(keys, bytes(1000)))

        async def overwrite() -> None:
            for key in reversed(keys):
                await bucket.overwrite(key, b"new")
                await trio.sleep(0.012)

        async def read(part, start):
            page = await pages.read(part.partition, part.prefix, start, part.further)
            read_keys.extend(page.keys)
            return advance_of(page)

        async with background() as tasks, held_cut(requests, [b""], wait_s=5) as cut:
            tasks.start_soon(overwrite)
            pages = RecordPages(requests, wait_s=20, cut=cut.id)
            await PartitionWalk(requests, [b""], concurrency=3).run(read)
        assert (len(set(read_keys)), pages.is_cut) == (len(keys), True)

    Simulation(nodes=3, partitions=8, background_budget_ms=0).run(main)
