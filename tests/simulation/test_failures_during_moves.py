"""The failure of one machine while tokens move loses no write, and stops no key for long."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import pytest
import trio

from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.testing import Simulation

pytestmark = pytest.mark.slow

BUCKETS = ("strong/stock", "carts")
RECOVERY_S = 5


async def start_change(sim, change, processes):
    if change == "join":
        sim.add_machine("d", processes)
    elif change == "grow":
        sim.add_machine("a", processes)
    else:
        for k in sim.numbers_on("d"):
            await sim.store.admin.leave(f"n{k}")


async def wait_for_moment(sim, moment, number):
    """Wait until ``number`` replicas have bootstrapped, or have been mirrored, or for the end."""
    seen = set()
    with trio.move_on_after(8):
        while len(seen) < number:
            await trio.sleep(0.002)
            for k, node in sim.nodes.items():
                replicas, mirror = node.in_sync_replicas, node.replica.mirror
                found = replicas.incomplete() if moment == "bootstrap" else mirror.partitions
                seen.update((k, partition) for partition in found)
    return len(seen) >= number


def fail_during(change, victim, moment, number, *, wipes, seed=1, processes=2, partitions=16):
    """Run one failure, check all keys, and return whether the failure has hit its moment."""
    written = [(bucket, f"k{each}") for bucket in BUCKETS for each in range(2 * partitions)]

    async def write(sim):
        for each in count():
            bucket, key = BUCKETS[each % 2], f"new{each}"
            with suppress(DynamoError):
                await sim.store.bucket(bucket).put(key, b"v")
                written.append((bucket, key))
            await trio.sleep(0.1)

    async def check(sim):
        async def check_key(address):
            bucket, key = sim.store.bucket(address[0]), address[1]
            found = await bucket.get(key)
            assert found.values == (b"v",), address
            await bucket.put(key, b"v", context=found.context)

        await for_each(written, check_key, at_once=len(written))

    async def main(sim):
        for bucket in BUCKETS:
            await sim.store.bucket(bucket).overwrite_many({key: b"v" for _, key in written})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, sim)
            nursery.start_soon(start_change, sim, change, processes)
            is_hit = await wait_for_moment(sim, moment, number)
            sim.wipe(victim) if wipes else sim.power_off(victim)
            await trio.sleep(RECOVERY_S)
            nursery.cancel_scope.cancel()
        assert without_majority(sim, partitions) == []
        await check(sim)
        sim.power_on(victim)
        await sim.wait_converged()
        await check(sim)
        return is_hit

    machines = dict.fromkeys("abcd" if change == "leave" else "abc", processes)
    return Simulation(seed=seed, machines=machines, partitions=partitions, is_formed=True).run(main)


def without_majority(sim, partitions):
    replicas = [node.in_sync_replicas for node in sim.nodes.values()]
    return [at for at in range(partitions) if sum(each.is_voting(at) for each in replicas) < 2]


@pytest.mark.parametrize(
    ("change", "victim", "moment", "processes", "partitions"),
    [
        ("join", "b", "bootstrap", 2, 32),
        ("join", "c", "bootstrap", 1, 16),
        ("leave", "a", "bootstrap", 3, 16),
        ("grow", "a", "mirror", 2, 16),
    ],
)
def test_all_keys_survive_the_loss_of_a_machine(change, victim, moment, processes, partitions):
    sizes = {"processes": processes, "partitions": partitions}
    assert fail_during(change, victim, moment, 1, wipes=True, **sizes), "the moment never came"


def test_partitions_keep_a_majority_while_the_third_zone_joins():
    async def main(sim):
        stock = sim.store.bucket(BUCKETS[0])
        await stock.overwrite_many({f"k{each}": b"v" for each in range(32)})
        await start_change(sim, "join", 3)
        assert await wait_for_moment(sim, "bootstrap", 1)
        sim.power_off("b")
        await trio.sleep(RECOVERY_S)
        assert without_majority(sim, 32) == []
        for each in range(32):
            assert (await stock.get(f"k{each}")).one() == b"v"

    sizes = dict.fromkeys("abc", 2)
    Simulation(machines=sizes, zones=list("xyxz"), partitions=32, is_formed=True).run(main)


def replace_during(change, victim, *, processes=1, partitions=16, second="", restarted=""):
    """Replace a machine that has died during a move. Return whether a replica was waiting for it.

    The machine ``second`` loses its disk as well. The machines ``restarted`` crash with the victim.
    """

    async def main(sim):
        stock = sim.store.bucket(BUCKETS[0])
        await stock.overwrite_many({f"k{each}": b"v" for each in range(32)})
        if restarted:  # With transactions, restarted nodes assume a lower level for the victim.
            await sim.nodes[1].membership.state.decide(has_transactions=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start_change, sim, change, processes)
            assert await wait_for_moment(sim, "bootstrap", 1), "the moment never came"
            sim.power_off(victim)
            for machine in restarted:
                sim.power_off(machine)
                sim.power_on(machine)
        sim.add_machine("e", processes, is_staged=True)
        await trio.sleep(RECOVERY_S)
        if second:
            sim.wipe(second)
            sim.power_on(second)
        await trio.sleep(RECOVERY_S)
        is_awaited = any(node.in_sync_replicas.incomplete() for node in sim.nodes.values())
        await sim.store.admin.replace_machine(victim, "e")
        await sim.wait_converged()
        for each in range(32):
            assert (await stock.get(f"k{each}")).one() == b"v"
        return is_awaited

    machines = dict.fromkeys("abcd" if change == "leave" else "abc", processes)
    return Simulation(seed=1, machines=machines, partitions=partitions, is_formed=True).run(main)


def test_a_dead_source_is_replaced_without_force():
    assert replace_during("join", "b"), "no replica was waiting for the dead machine"


def test_a_dead_source_is_replaced_without_force_after_all_other_machines_have_restarted():
    replace_during("join", "b", processes=2, partitions=32, restarted="acd")


def test_a_dead_source_is_not_replaced_after_a_second_lost_disk():
    with pytest.raises(WrongState, match="incomplete cop"):
        replace_during("join", "b", second="c")
