"""Damage that no other replica can repair stays visible, and its errors advise no retry."""

from __future__ import annotations

import pytest
import trio

from dynamo_py import Damaged
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.testing import Simulation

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
