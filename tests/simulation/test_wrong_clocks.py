"""Values with a time to live while the clock of one node is wrong by a day."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.causality import decode_record
from dynamo_py.requests.strong.register import Limits
from dynamo_py.storage.engine import Space
from dynamo_py.testing.faults import RESERVE_BYTES
from dynamo_py.testing.machines.clocks import EPOCH_MS
from dynamo_py.testing.simulation import Simulation

DAY_S = 86_400.0
KEYS = range(12)
"""Enough that each node coordinates some of them."""


@pytest.mark.slow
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


@pytest.mark.slow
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
        written = [change for change, _ in host.disk.in_reserve]
        records = [change.value for change in written if change.space is Space.RECORDS]
        assert records
        assert not any(b"living" in record for record in records if record)

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("older", [0, 2])
def test_a_value_lives_as_long_as_its_ttl_though_each_clock_was_ahead_once(older):
    """Of the five nodes, ``older`` ones are of the first release."""

    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        for host in sim.hosts[:older]:
            host.crash()
            host.level = 0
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


@pytest.mark.slow
@pytest.mark.parametrize("skews_s", [(8, 0, 0), (-8, 0, 0), (7, 0, -7)])
def test_tolerated_skews_leave_few_receipts_and_cause_few_rejections(skews_s, monkeypatch):
    async def main(sim: Simulation) -> None:
        for number, skew_s in enumerate(skews_s, 1):
            sim.host(number).clock.jump(skew_s)
        await trio.sleep(2)
        stock, keys = sim.store.bucket("strong/stock"), [f"{key}" for key in KEYS]
        writes = [
            lambda key: stock.counter(f"counter {key}").add(1),
            lambda key: stock.overwrite(key, b"v", timeout=1),
            lambda key: stock.expire(key, 60),
        ]
        for _ in range(8):
            for key in keys:
                for write in writes:
                    await write(key)
        assert {await stock.counter(f"counter {key}").add(1) for key in keys} == {9}
        rows = [row for at in range(8) for row in sim.nodes[1].replica.scan(at, b"", 100).rows]
        assert max(len(decode_record(record).retired) for _, record in rows) <= 2
        assert 0 < len(rejections) <= 2 * len(keys)

    rejections, expired = [], Limits.expired
    monkeypatch.setattr(Limits, "expired", lambda limits: rejections.append(1) or expired(limits))
    Simulation(seed=1, nodes=3, partitions=8).run(main)
