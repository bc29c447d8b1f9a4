"""Fewer zones than replicas: every key is in every zone, and older clusters switch safely."""

from __future__ import annotations

import msgspec
import pytest
import trio

from dynamo_py.background.ownership_transfer.compat import zone_switch
from dynamo_py.client.bucket import Bucket
from dynamo_py.client.routing import router as routing
from dynamo_py.errors import DynamoError
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_ZONE_SPREAD

pytestmark = pytest.mark.slow

OLDER = LEVEL_WITH_ZONE_SPREAD - 1
SEATS = "strong/seats"
KEYS = 30
LOPSIDED = "eeeeew"
"""Zones that need the switch whichever ring the joins produce. Under the old rule, the three tokens
of the only western node make it a primary of about half of the partitions."""


def simulation(zones: str, *, older: int = 0) -> Simulation:
    """A node for each letter of ``zones`` (``-``: no zone); node ``older`` runs release 0.3."""

    async def start(sim: Simulation) -> None:
        for k, (host, zone) in enumerate(zip(sim.hosts, zones, strict=True), 1):
            host.config = msgspec.structs.replace(host.config, zone=zone.strip("-"))
            host.level = OLDER if k == older else LEVEL
            host.start()

    sim = Simulation(nodes=len(zones), partitions=16)
    sim.start_hosts = start
    return sim


def restart_at(sim: Simulation, k: int, level: int) -> None:
    sim.crash(k)
    sim.host(k).level = level
    sim.restart(k)


def switched(sim: Simulation) -> set[bool]:
    return {node.view.ring.spreads_over_zones for node in sim.nodes.values()}


async def until_switched(sim: Simulation, k: int) -> None:
    with trio.fail_after(30):
        while not sim.nodes[k].view.ring.spreads_over_zones:
            await sim.nodes[k].membership.changed.wait()


async def until_up(sim: Simulation, k: int, count: int) -> None:
    """Wait until node ``k`` believes that exactly ``count`` nodes are up."""
    with trio.fail_after(30):
        while len(sim.nodes[k].view.up) != count:
            await sim.nodes[k].membership.changed.wait()


async def warnings(sim: Simulation) -> str:
    return "\n".join(line for line in (await sim.store.admin.status()).warnings if "zone" in line)


async def put_keys(bucket: Bucket) -> None:
    for number in range(KEYS):
        await bucket.put(f"k{number}", b"value", w="all")


async def count_keys(bucket: Bucket) -> int:
    return sum([(await bucket.get(f"k{number}")).exists for number in range(KEYS)])


def moving_key(sim: Simulation, bucket: str) -> tuple[str, int]:
    """A key that gets another primary by the switch, and its partition."""
    view = sim.nodes[1].view
    found = ((f"k{n}", view.partition_of(routing_key(bucket, f"k{n}"))) for n in range(1000))
    return next(each for each in found if each[1] in view.placement.unspread_partitions)


@pytest.mark.parametrize(
    ("zones", "lost"), [("eeewww", (4, 5, 6)), ("eeeew", (1, 2, 3, 4)), ("eeee-", (1, 2, 3))]
)
def test_no_key_is_lost_with_one_of_two_zones(zones: str, lost: tuple[int, ...]) -> None:
    async def main(sim: Simulation) -> None:
        carts = sim.store.bucket("carts")
        await put_keys(carts)
        assert "the 3 replicas of each key are on 2 zones" in await warnings(sim)
        for k in lost:
            sim.crash(k)
        await sim.wait_converged()
        for number in range(KEYS):
            assert (await carts.get(f"k{number}", r=1)).exists

    simulation(zones).run(main)


def test_a_cluster_switches_once_every_member_is_upgraded_and_up() -> None:
    async def main(sim: Simulation) -> None:
        carts = sim.store.bucket("carts")
        await put_keys(carts)
        assert "too many replicas in one zone" in await warnings(sim)
        assert (await warnings(sim)).endswith("upgrade n6")
        sim.crash(5)
        await sim.wait_converged()
        restart_at(sim, 6, LEVEL)
        await sim.wait_converged()
        assert switched(sim) == {False}
        assert "of each key" not in await warnings(sim)
        sim.restart(5)
        await until_switched(sim, 1)
        await sim.wait_converged()
        assert "of each key are on 2 zones" in await warnings(sim)
        for k in range(1, 7):
            sim.crash(k)
        for k in range(1, 7):
            sim.restart(k)
        await sim.wait_converged()
        assert switched(sim) == {True}
        for k in range(1, 6):
            sim.crash(k)
        await sim.wait_converged()
        for number in range(KEYS):
            assert (await carts.get(f"k{number}", r=1)).exists

    simulation(LOPSIDED, older=6).run(main)


@pytest.mark.parametrize("bucket", ["carts", SEATS])
def test_no_read_misses_a_write_while_a_former_primary_is_cut_off(bucket, monkeypatch) -> None:
    """Only the primary that leaves and one other have the write, and neither is reachable."""

    async def never(peers, view) -> bool:
        """Keeps the cluster from switching by itself."""
        return False

    async def main(sim: Simulation) -> None:
        key, partition = moving_key(sim, bucket)
        view = sim.nodes[1].view
        behind, *holders = (int(view.name_of(n)[1:]) for n in view.route(partition).primaries)
        others = [k for k in range(1, 7) if k not in holders]
        sim.split([behind], [k for k in range(1, 7) if k != behind])
        await until_up(sim, holders[0], 5)
        await sim.store.bucket(bucket).put(key, b"ann", timeout=20)
        sim.heal()
        sim.split(holders, others)
        # As if this node had seen all members up a moment ago.
        await sim.nodes[behind].membership.state.spread_over_zones()
        await until_up(sim, behind, len(others))
        await trio.sleep(1)  # The new primary fetches all that it can reach.
        sim.network.block([("user", f"n{k}") for k in holders])
        try:
            found = await sim.store.bucket(bucket).get(key, timeout=3)
        except DynamoError:
            assert bucket == SEATS
        else:
            assert found.degraded or found.values == (b"ann",)
            assert bucket != SEATS
        sim.heal()
        await sim.wait_converged()
        assert switched(sim) == {True}
        assert (await sim.store.bucket(bucket).get(key)).one() == b"ann"

    monkeypatch.setattr(zone_switch, "_are_all_in_sync", never)
    monkeypatch.setattr("dynamo_py.testing.convergence.is_switch_due", lambda view: False)
    simulation(LOPSIDED).run(main)


def test_counters_stay_exact_during_the_switch() -> None:
    async def main(sim: Simulation) -> None:
        key, _ = moving_key(sim, SEATS)
        counter, added = sim.store.bucket(SEATS).counter(key), 0
        await counter.add(1)
        restart_at(sim, 6, LEVEL)
        while not (switched(sim) == {True} and sim.is_converged()):
            added += 1
            assert await counter.add(1) == added + 1
            await trio.sleep(0.02)

    simulation(LOPSIDED, older=6).run(main)


def test_after_the_switch_an_older_node_is_refused_until_it_is_upgraded() -> None:
    async def main(sim: Simulation) -> None:
        carts = sim.store.bucket("carts")
        restart_at(sim, 6, OLDER)
        joiner = sim.add()
        sim.host(joiner).level = OLDER
        await until_up(sim, 1, 5)
        await put_keys(carts)
        states = {node.name: node.state for node in (await sim.store.admin.status()).nodes}
        assert f"n{joiner}" not in states
        assert states["n6"] == "down"
        sim.host(joiner).retire()
        restart_at(sim, 6, LEVEL)
        await sim.wait_converged()
        assert await count_keys(carts) == KEYS

    simulation(LOPSIDED).run(main)


def test_an_older_node_that_was_connected_during_the_switch_is_disconnected() -> None:
    async def main(sim: Simulation) -> None:
        await sim.nodes[1].membership.state.spread_over_zones()
        await until_up(sim, 1, 3)
        sim.crash(4)  # It has not learned of the switch, so it must not answer the status request.
        assert "needs release 0.4: upgrade n4" in await warnings(sim)
        restart_at(sim, 4, LEVEL)
        await until_up(sim, 1, 4)
        await sim.wait_converged()
        assert switched(sim) == {True}

    simulation("eeew", older=4).run(main)


@pytest.mark.parametrize("zones", ["----", "eeee", "eeww", "aabbc"])
def test_a_cluster_that_gains_nothing_by_the_switch_keeps_its_way_back(zones: str) -> None:
    async def main(sim: Simulation) -> None:
        restart_at(sim, 1, LEVEL)
        await sim.wait_converged()
        assert switched(sim) == {False}

    simulation(zones, older=1).run(main)


def test_a_client_that_routes_by_the_old_rule_keeps_working(monkeypatch) -> None:
    placed = routing.Placed
    monkeypatch.setattr(routing, "Placed", lambda *fields: placed(*fields[:4]))

    async def main(sim: Simulation) -> None:
        assert switched(sim) == {True}
        for name in "carts", SEATS:
            bucket = sim.store.bucket(name)
            for number in range(KEYS):
                await bucket.put(f"k{number}", b"value", if_absent=True)
            assert await count_keys(bucket) == KEYS
            assert len([found async for found in bucket.scan()]) == KEYS

    simulation("eeeew").run(main)
