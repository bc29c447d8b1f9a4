"""Values with a time to live while the clock of one node is wrong by a day."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.storage.engine import Space
from dynamo_py.testing.faults import RESERVE_BYTES
from dynamo_py.testing.machines.clocks import EPOCH_MS
from dynamo_py.testing.simulation import Simulation

DAY_S = 86_400.0
KEYS = range(12)
"""Enough that each node coordinates some of them."""


@pytest.mark.parametrize("ahead_s", [-DAY_S, DAY_S])
def test_a_value_lives_as_long_as_its_ttl_though_one_clock_is_wrong(ahead_s, caplog):
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        sim.host(1).clock.jump(ahead_s)
        await trio.sleep(10)
        for key in KEYS:
            await bucket.put(f"hour{key}", b"v", ttl=3600)
            await bucket.put(f"short{key}", b"v", ttl=2)
        await trio.sleep(3)
        for key in KEYS:
            assert (await bucket.get(f"hour{key}")).values == (b"v",)
            assert (await bucket.get(f"short{key}")).values == ()
        status = await sim.store.admin.status()
        (line,) = status.waiting_for
        side = "ahead" if ahead_s > 0 else "behind"
        assert line.startswith("n1 has a wrong clock, 86")
        assert "this node's clock is wrong" in caplog.text
        assert line.endswith(f" s {side}: set it")
        sim.host(1).clock.jump(-ahead_s)
        await trio.sleep(10)
        for key in KEYS:
            assert (await bucket.get(f"hour{key}")).values == (b"v",)
        assert (await sim.store.admin.status()).waiting_for == []

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.parametrize("ahead_s", [-DAY_S, DAY_S])
def test_of_two_nodes_with_different_clocks_none_loses_a_value_with_a_ttl(ahead_s):
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        sim.host(1).clock.jump(ahead_s)
        await trio.sleep(10)
        for key in KEYS:
            await bucket.put(f"{key}", b"v", ttl=3600)
        sim.host(1).clock.jump(-ahead_s)
        await trio.sleep(10)
        for key in KEYS:
            assert (await bucket.get(f"{key}")).values == (b"v",)

    Simulation(seed=1, nodes=2, replicas=2).run(main)


def test_a_nearly_full_disk_takes_no_living_value_though_its_clock_is_ahead():
    async def main(sim: Simulation) -> None:
        host, bucket = sim.host(1), sim.store.bucket("b")
        host.clock.jump(DAY_S)
        await trio.sleep(10)
        host.disk.fill(reserve_bytes=RESERVE_BYTES)
        for key in KEYS:
            await bucket.put(f"{key}", b"living", ttl=3600)
        for key in KEYS:
            await bucket.delete(f"{key}")
        written = [change for batch in host.disk.in_reserve for change in batch]
        records = [change.value for change in written if change.space is Space.RECORDS]
        assert records
        assert not any(b"living" in record for record in records if record)

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.parametrize("older", [0, 2])
def test_a_value_lives_as_long_as_its_ttl_though_each_clock_was_ahead_once(older):
    """Of the five nodes, ``older`` ones are of the first release."""

    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        for host in sim.hosts[:older]:
            host.crash()
            host.is_older = True
            host.start()
        await sim.wait_converged()
        for host in sim.hosts:
            host.clock.jump(DAY_S)
            await trio.sleep(4)
            host.clock.jump(-DAY_S)
            await trio.sleep(1)
        for key in KEYS:
            await bucket.put(f"hour{key}", b"v", ttl=3600)
            await bucket.put(f"short{key}", b"v", ttl=2)
        await trio.sleep(3)
        for key in KEYS:
            found = await bucket.get(f"hour{key}")
            assert found.values == (b"v",)
            if not older:
                now_s = EPOCH_MS / 1000 + sim.now
                assert found.siblings[0].timestamp == pytest.approx(now_s, abs=20)
            assert (await bucket.get(f"short{key}")).values == ()

    Simulation(seed=1, nodes=5).run(main)
