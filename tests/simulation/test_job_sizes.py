"""Failures and restarts leave the derived state correct, without reading the whole store again."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from unittest.mock import Mock, patch

import pytest
import trio

from dynamo_py.background.scrub.scrubber import CHECK_S
from dynamo_py.errors import DiskFull, DynamoError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.index.index_parts import HURRY_S
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.engine import SimulatedEngine
from dynamo_py.wire.keys import routing_key
from single_steps import merge_one

KEYS = [f"g{number}/k" for number in range(40)]
SETTLE_S = 8

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def scanned(monkeypatch) -> Counter[int]:
    """The number of records that scans have read, by partition. All trees are saved."""
    counts, scan = Counter[int](), SimulatedEngine.scan

    def counted(engine, space, partition, *arguments):
        page = scan(engine, space, partition, *arguments)
        if space is Space.RECORDS and len(page.rows) > 1:
            counts[partition] += len(page.rows)
        return page

    monkeypatch.setattr(SimulatedEngine, "scan", counted)
    monkeypatch.setattr("dynamo_py.storage.replica.trees.saved_trees.SAVED_KEYS_MIN", 1)
    return counts


def simulate(test, name="b", *, nodes=2):
    async def start_hosts(sim):
        for host in sim.hosts:
            host.has_pages = nodes == 1
            host.start()

    async def main(sim):
        await sim.store.admin.set_bucket(name, codec="json", index="a")
        bucket = sim.store.bucket(name, codec="json")
        await bucket.overwrite_many({key: {"a": 1, "z": 1} for key in KEYS})
        await trio.sleep(SETTLE_S)
        await test(sim, bucket, sim.nodes[1])
        sim.nodes[1]._check()

    sim = Simulation(nodes=nodes, replicas=nodes, partitions=4)
    sim.start_hosts = start_hosts
    sim.run(main)


async def restart(sim):
    sim.crash(1)
    sim.restart(1)
    await trio.sleep(SETTLE_S)
    return sim.nodes[1]


def full_disk(node):
    """Fail all commits, and stop a node that retries them without a pause."""
    failures = [*(DiskFull("no room") for _ in range(20)), AssertionError("the node spins")]
    return patch.object(node.committer.engine, "apply", Mock(side_effect=failures))


def test_a_disk_that_fills_twice_costs_no_derived_state_even_across_a_restart(scanned):
    async def test(sim, bucket, node):
        scanned.clear()
        coverage = dict(node.copies.change_log.coverage)
        key = routing_key("b", KEYS[0])
        partition = node.view.partition_of(key)
        for _ in range(2):
            with full_disk(node):
                merge_one(node.replica, partition, key + b"!", node.replica.get(partition, key))
                await trio.sleep(2.5)
            await trio.sleep(1)
            assert node.committer.refusal is None
        node = await restart(sim)
        assert node.copies.change_log.coverage == coverage
        assert not scanned

    simulate(test)


def test_an_index_that_is_added_on_a_full_disk_causes_no_stream_of_commits():
    async def test(sim, bucket, node):
        with full_disk(node):
            node.copies.index.parts.want({("b", "a"): "json", ("b", "z"): "json"})
            await trio.sleep(2)

    simulate(test)


def test_a_failed_commit_does_not_restore_the_trust_in_an_index():
    async def test(sim, bucket, node):
        node.background.index_builder._permit = trio.sleep_forever
        with full_disk(node):
            node.background.index_builder.start_again()
            await trio.sleep(0.5)
        await trio.sleep(1)
        await bucket.put("new", {})
        assert (await restart(sim)).copies.index.parts.progress

    simulate(test)


@pytest.mark.parametrize("interrupts_write", [False, True])
def test_an_unexpected_error_rebuilds_only_the_tree_that_it_may_affect(interrupts_write):
    async def test(sim, bucket, node):
        key = routing_key("b", KEYS[0])
        partition = node.view.partition_of(key)
        record = node.replica.get(partition, key)
        if interrupts_write:
            with patch.object(node.trees, "note_changes", side_effect=KeyError), suppress(KeyError):
                merge_one(node.replica, partition, key + b"!", record)
        merge_one(node.replica, partition, key, record)
        node.unexpected_errors.are_fatal = False
        node.unexpected_errors.note(KeyError())
        assert node.trees.unbuilt() == [partition] * interrupts_write
        await restart(sim)

    simulate(test)


def test_a_restart_does_not_read_a_sorted_bucket_again(scanned):
    async def test(sim, bucket, node):
        scanned.clear()
        assert not (await restart(sim)).copies.inspections.is_regrouping
        assert not scanned

    simulate(test, "sorted/b")


@pytest.mark.parametrize("is_downgraded", [False, True])
def test_a_misplaced_key_is_found_although_crashes_interrupt_the_search(is_downgraded):
    async def test(sim, bucket, node):
        key = routing_key("sorted/b", KEYS[0])
        partition = node.view.partition_of(key)
        wrong, record = (partition + 1) % 4, node.replica.get(partition, key)
        sim.crash(2)
        with patch.object(
            type(node.background.regrouping), "_search", staticmethod(trio.sleep_forever)
        ):
            if is_downgraded:
                node.committer.engine.apply([RowChange(Space.RECORDS, wrong, key, record)])
            else:
                merge_one(node.replica, wrong, key, record)
                await node.committer.drain()
            assert (await restart(sim)).replica.get(wrong, key)
        sim.restart(2)
        assert (await restart(sim)).replica.get(wrong, key) is None

    simulate(test, "sorted/b")


def test_an_index_is_built_at_full_speed_only_while_a_find_waits():
    async def test(sim, bucket, node):
        parts = node.copies.index.parts

        async def build_slowly(name, partition):
            await trio.sleep(0.1)
            parts.progress += 1

        async def find():
            with suppress(DynamoError):
                await anext(aiter(bucket.find("z", 1)))

        node.background.index_builder._build = build_slowly
        await sim.store.admin.set_bucket("b", index="z")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(find)
            for _ in range(30):
                await trio.sleep(HURRY_S / 10)
                assert parts.is_waited_for
            nursery.cancel_scope.cancel()
        await trio.sleep(3 * HURRY_S)
        assert not parts.is_waited_for

    simulate(test, nodes=1)


def test_scrubs_of_an_unrepairable_row_back_off_until_a_write_replaces_it(monkeypatch):
    monkeypatch.setattr("dynamo_py.background.scrub.scrubber.CHECK_S", check_s := CHECK_S / 60)

    async def test(sim, bucket, node):
        host, scrubber, key = sim.host(1), node.background.scrubber, routing_key("b", KEYS[0])
        part = (Space.RECORDS, node.view.partition_of(key))
        node.committer.save_memory(is_short=True)  # This empties the cache.
        host.disk.corrupt_row(host.database, (*part, key))
        host.rows.misplaced |= {(*part, key)}  # The simulated scrub reports only such rows.
        tables = node.committer.engine.scrub
        with patch.object(tables, "step", wraps=tables.step) as step:
            scrubber.report(host.name, 0)
            await trio.sleep(40 * check_s)
        assert scrubber.damage.exists
        assert 4 < sum(part in call.args[0] for call in step.call_args_list) < 12
        await bucket.put(KEYS[0], {})
        host.rows.misplaced = frozenset()
        await trio.sleep(3 * check_s)
        assert not scrubber.damage.exists

    simulate(test, nodes=1)
