"""A node replaces a store with lasting damage, but only if the other nodes can spare it."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.storage.engine import DamagedStore, RowChange, Space
from dynamo_py.testing import Simulation

KEYS = [f"k{number}" for number in range(8)]

pytestmark = pytest.mark.slow


def simulated(test):
    async def start_hosts(sim):
        for host in sim.hosts:
            host.has_pages = True
            host.start()

    async def main(sim):
        await sim.store.bucket("b").overwrite_many(dict.fromkeys(KEYS, b"v"))
        await trio.sleep(3)
        await test(sim)

    def run():
        sim = Simulation(nodes=3, partitions=4)
        sim.start_hosts = start_hosts
        sim.run(main)

    return run


def records(host):
    return host.disk.addresses(host.database, Space.RECORDS)


def zero_a_page(host):
    host.rows.zeroed |= {records(host)[0]}
    host.rows.corrupt(records(host)[0])
    host.node.background.scrubber.report(host.name, 0)


def advice(host):
    return host.node.background.scrubber.damage.advice()


@simulated
async def test_a_founder_replaces_its_store_once_and_keeps_its_promises(sim):
    host = sim.host(1)
    host.config = replace(host.config, seeds=())
    await sim.store.bucket("strong/b").overwrite("k", b"v")
    ballots = [host.node.proposals.promised(p).ballot for p in range(4)]
    zero_a_page(host)
    await sim.wait_converged()
    assert (host.boots, len(records(host)), advice(host)) == (2, len(KEYS) + 1, "")
    assert host.node.metrics()["damage_found_total"] == 1
    assert all(host.node.proposals.promised(p).ballot >= ballots[p] for p in range(4))
    zero_a_page(host)
    await trio.sleep(5)
    assert (host.boots, "has done so before" in advice(host)) == (2, True)


@simulated
async def test_a_node_waits_for_both_other_replicas_even_across_a_restart(sim):
    sim.crash(3)
    zero_a_page(host := sim.host(2))
    sim.crash(2)
    sim.restart(2)
    await trio.sleep(10)
    assert "n3 is down" in advice(host)
    sim.restart(3)
    await sim.wait_converged()
    assert (host.boots, len(records(host))) == (3, len(KEYS))


@simulated
async def test_a_record_that_no_other_node_has_is_handed_over(sim):
    for host in sim.hosts[1:]:
        host.node.committer.engine.apply([RowChange(*records(host)[-1], None)])
        host.node.committer.save_memory(is_short=True)  # This empties the cache.
        host.node.trees.mark_all_dirty()
    zero_a_page(sim.host(1))
    await sim.wait_converged()
    assert len(records(sim.host(1))) == len(KEYS)


@simulated
async def test_nodes_with_damaged_keys_replace_their_stores_in_turn(sim):
    for host in sim.hosts:
        host.rows.misplaced |= {(Space.HINTS, 0, b"k")}
        host.node.background.scrubber.report(host.name, 0)
    with trio.fail_after(120):
        while not sim.is_converged():
            assert sum(node.is_ready for node in sim.nodes.values()) >= 2
            await trio.sleep(0.05)
    assert [(host.boots, len(records(host))) for host in sim.hosts] == [(2, len(KEYS))] * 3


@simulated
async def test_a_store_is_replaced_even_if_the_start_never_finishes(sim):
    async def fail(neighbours):
        raise DamagedStore("a page is malformed")

    zero_a_page(host := sim.host(2))
    sim.crash(2)
    sim.restart(2)
    while host.node is None:  # noqa: ASYNC110
        await trio.sleep(0.0001)
    host.node.background.rollback_detection.remote_check.prepare = fail
    await sim.wait_converged()
    assert (host.boots, len(records(host))) == (3, len(KEYS))


@simulated
async def test_several_repairable_partitions_cause_no_replacement(sim):
    host = sim.host(2)
    scrub = host.node.committer.engine.scrub
    step = scrub.step
    scrub.step = lambda parts, rows: step(parts[:1], rows)  # A large part takes a whole step.
    for partition in range(4):
        host.rows.outdated |= {(Space.RECORDS, partition)}
        host.node.background.scrubber.on_damage(Space.RECORDS, partition)
    await trio.sleep(3)
    assert (host.boots, set(host.rows.outdated)) == (1, set())
