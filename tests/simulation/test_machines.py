"""Several nodes on a machine: a machine that dies takes no acknowledged write with it."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.errors import DynamoError, InvalidRequest
from dynamo_py.testing import Simulation


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_no_acknowledged_write_is_lost_with_a_machine_and_its_disks(seed):
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("bucket")
        acknowledged: dict[str, bytes] = {}

        async def write(first: int) -> None:
            for number in range(first, 200, 8):
                try:
                    await bucket.put(f"k{number}", b"%d" % number, w=2)
                except DynamoError:
                    continue
                acknowledged[f"k{number}"] = b"%d" % number

        async with trio.open_nursery() as nursery:
            for first in range(8):
                nursery.start_soon(write, first)
            await trio.sleep(0.05)
            before = len(acknowledged)
            for node in sim.crash_machine(3):
                sim.host(node).disk.wipe()
        assert 0 < before < len(acknowledged)
        for key, value in acknowledged.items():
            assert (await bucket.get(key)).values == (value,)

    Simulation(seed=seed, nodes=6, processes=2).run(main)


@pytest.mark.slow
def test_replicas_spread_over_a_third_machine_when_it_joins():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("bucket")
        for number in range(50):
            await bucket.put(f"k{number}", b"v", w="all")
        assert "on 2 machines" in " ".join((await sim.store.admin.status()).warnings)
        for _ in range(2):
            sim.add()
        await sim.wait_converged()
        assert "machines" not in " ".join((await sim.store.admin.status()).warnings)
        sim.crash_machine(1)
        for number in range(50):
            assert (await bucket.get(f"k{number}", r=2)).values == (b"v",)

    Simulation(seed=1, nodes=4, processes=2).run(main)


@pytest.mark.slow
def test_named_machines_fail_and_join_as_a_whole():
    async def main(sim: Simulation) -> None:
        assert sim.numbers_on("a", "c") == [1, 2, 4]
        with pytest.raises(ValueError, match="no machine 'd', only a, b, c"):
            sim.power_off("d")
        sim.wipe("a")
        sim.power_off("b")
        assert list(sim.nodes) == [4]
        assert [bool(host.rows.synced) for host in sim.hosts] == [False, False, True, True]
        sim.power_on("a", "b")
        await sim.wait_converged()
        assert sim.add_machine("d", 2) + sim.add_machine("a", 1) == [5, 6, 7]
        places = [host.server + host.config.zone for host in sim.hosts]
        assert places == ["ax", "ax", "by", "cx", "dy", "dy", "ax"]

    Simulation(machines={"a": 2, "b": 1, "c": 1}, zones=["x", "y"], partitions=8).run(main)


@pytest.mark.parametrize(
    "options",
    [
        {"machines": {}},
        {"machines": {"a": 0}},
        {"machines": {"a": 2}, "processes": 2},
        {"machines": {"a": 2, "b": 2}, "regions": {"eu": 3, "us": 1}},
        {"machines": {"a": 2, "b": 2}, "regions": {"eu": 2}},
    ],
)
def test_an_impossible_layout_is_rejected(options):
    with pytest.raises(InvalidRequest, match="machines: "):
        Simulation(**options)
