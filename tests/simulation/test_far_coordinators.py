"""With one node in each of three zones, clients turn to the node in their own zone."""

from __future__ import annotations

from statistics import median

import pytest
import trio

from dynamo_py.net.links.latencies import STALE_S
from dynamo_py.testing import Simulation

pytestmark = pytest.mark.slow

ZONES = {"n1": "a", "n2": "b", "n3": "c", "ca": "a", "cb": "b", "cc": "c"}
CLIENTS = ("ca", "cb", "cc")


def separate(sim: Simulation, zones: dict[str, str], one_way_s: float) -> None:
    pairs = [(one, two) for one in zones for two in zones if one != two]
    sim.network.end_all()
    sim.network.slow({(a, b): one_way_s * (zones[a] != zones[b]) for a, b in pairs})


async def median_s(call, *, warm_up: int = 24) -> float:
    times = []
    for number in range(warm_up + 9):
        started_s = trio.current_time()
        await call(f"key {number}")
        times.append(trio.current_time() - started_s)
    return median(times[warm_up:])


@pytest.mark.parametrize("one_way_s", [0.01, 0.04, 0.15])
def test_a_request_takes_one_far_round_trip(one_way_s):
    async def use(sim: Simulation, name: str) -> None:
        async with sim.client(name) as store:
            bucket = store.bucket(name)
            for call in (lambda key: bucket.put(key, b"v"), lambda key: bucket.get(key, r=2)):
                assert await median_s(call) < 3.5 * one_way_s

    async def main(sim: Simulation) -> None:
        separate(sim, ZONES, one_way_s)
        async with trio.open_nursery() as nursery:
            for name in CLIENTS:
                nursery.start_soon(use, sim, name)

    Simulation(seed=1, nodes=3).run(main)


def test_a_get_compares_the_two_nearest_copies():
    async def main(sim: Simulation) -> None:
        separate(sim, dict.fromkeys(ZONES, "a") | {"n3": "b"}, 0.01)
        for name in CLIENTS:
            async with sim.client(name) as store:
                assert await median_s(store.bucket(name).get) < 0.01

    Simulation(seed=1, nodes=3).run(main)


def test_a_client_follows_the_nearest_node_and_strong_keys_stay_with_their_first_primary():
    async def main(sim: Simulation) -> None:
        async with sim.client("ca") as store:
            bucket, strong = store.bucket("carts"), store.bucket("strong/seats")
            coordinators = set()
            for zone in "abc":
                separate(sim, ZONES | {"ca": zone}, 0.04)
                assert await median_s(lambda key: bucket.put(key, b"v"), warm_up=50) < 0.12
                before = {k: answered(sim, k) for k in (1, 2, 3)}
                await strong.overwrite("12A", b"v")
                coordinators |= {k for k in before if answered(sim, k) > before[k]}
            assert len(coordinators) == 1

    Simulation(seed=1, nodes=3).run(main)


def answered(sim: Simulation, k: int) -> float:
    return sim.nodes[k].requests.metrics()["requests_answered_total"]


def test_a_client_that_cannot_hedge_stays_with_the_near_coordinator():
    """The threaded client. It must not take far nodes for quick once their latencies expire."""

    async def use(sim: Simulation, name: str) -> None:
        async with sim.client(name) as store:
            store._requests.session.path._direct._hedges = False
            bucket = store.bucket("carts")
            await median_s(bucket.get, warm_up=12)
            end_s = trio.current_time() + STALE_S + 2
            while (started_s := trio.current_time()) < end_s:
                await bucket.get("key")
                assert trio.current_time() - started_s < 0.12
                await trio.sleep(0.2)

    async def main(sim: Simulation) -> None:
        separate(sim, ZONES, 0.04)
        async with trio.open_nursery() as nursery:
            for name in CLIENTS:
                nursery.start_soon(use, sim, name)

    Simulation(seed=1, nodes=3, partitions=4).run(main)
