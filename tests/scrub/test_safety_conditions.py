"""The assertions before a remedy or a replacement hold, and fire if a bug is planted."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.testing import Simulation
from planted_bugs import with_planted_bugs

pytestmark = pytest.mark.slow


def simulate(test, nodes):
    async def start_hosts(sim):
        for host in sim.hosts:
            host.has_pages = True
            host.start()

    async def main(sim):
        await sim.store.bucket("b").put("k", b"v", w=nodes)
        await trio.sleep(3)
        await test(sim)

    sim = Simulation(nodes=nodes, partitions=4)
    sim.start_hosts = start_hosts
    sim.run(main)


def the_record(host):
    (address,) = host.disk.addresses(host.database, Space.RECORDS)
    return address


def zero_a_page(host):
    host.rows.zeroed |= {the_record(host)}
    host.rows.corrupt(the_record(host))
    host.node.background.scrubber.report(host.name, 0)


@with_planted_bugs
def test_a_store_is_set_aside_only_outside_all_quorums_and_with_two_other_replicas():
    async def test(sim):
        sim.crash(3)
        zero_a_page(host := sim.host(1))
        await trio.sleep(5)
        assert host.boots == 1
        sim.restart(3)
        await sim.wait_converged()
        assert host.boots == 2

    simulate(test, nodes=3)


@with_planted_bugs
def test_lost_records_of_the_only_replica_stay_reported_and_affect_no_other_part():
    async def test(sim):
        host = sim.host(1)
        scrubber = host.node.background.scrubber
        part = the_record(host)[:2]
        host.rows.outdated |= {part}
        scrubber.report(host.name, 0)
        await trio.sleep(1)
        assert list(scrubber.damage.parts) == [part]

    simulate(test, nodes=1)


@with_planted_bugs
def test_lost_records_stay_reported_if_the_other_replica_is_removed_during_the_scrub():
    async def test(sim):
        host = sim.host(1)
        scrubber = host.node.background.scrubber
        offload = scrubber._offload
        removed = trio.Event()

        async def offload_with_a_slow_file_check(work):
            if getattr(work, "__name__", "") == "is_well_formed":
                await removed.wait()
            return await offload(work)

        scrubber._offload = offload_with_a_slow_file_check
        sim.crash(2)
        address = the_record(host)
        host.node.committer.save_memory(is_short=True)  # This empties the cache.
        host.node.committer.engine.apply([RowChange(*address, None)])
        host.rows.outdated |= {address[:2]}
        scrubber.report(host.name, 0)
        await trio.sleep(20)
        await sim.store.admin.remove(sim.host(2).name, force=True)
        await trio.sleep(10)
        removed.set()
        await trio.sleep(10)
        assert scrubber.damage.parts
        assert (await sim.store.bucket("b").get("k")).degraded

    simulate(test, nodes=2)
