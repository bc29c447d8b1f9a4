"""The faults of processes, disks and clocks: what each does to a running cluster, and its end."""

from __future__ import annotations

import random
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from dynamo_py.errors import DynamoError
from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation
from dynamo_py.testing import faults as faults_module
from dynamo_py.testing.faults import KINDS, FaultInjector
from dynamo_py.testing.machines.clocks import EPOCH_MS
from dynamo_py.testing.monitors.reserve import ReserveMonitor
from dynamo_py.testing.standard import OUTDATED_S_MIN
from dynamo_py.wire.levels import RELEASES

CLIENTS = ("c1", "c2", "c3")
SEEDS = range(30)
faults: Any = faults_module  # A kind may return None; where a test expects a fault it does not.
injected: Any = FaultInjector  # Tests pass stand-ins for a simulation.


def simulate(main, *, nodes=3, seed=1):
    return Simulation(seed=seed, nodes=nodes).run(main)


def injector_of(sim, *numbers, seed=1, **fields):
    """An injector for these nodes alone, all of them victims."""
    hosts = [sim.host(k) for k in numbers] or sim.hosts
    few = SimpleNamespace(hosts=hosts, network=sim.network, now=sim.now, seeds_of=sim.seeds_of)
    return injected(few, random.Random(seed), CLIENTS, tuple(hosts), **fields)


async def put(sim, key="k", value=b"v", **quorum):
    return await sim.store.bucket("b").put(key, value, **quorum)


async def got(sim, key="k", **quorum):
    return sorted((await sim.store.bucket("b").get(key, **quorum)).values)


async def refuses(sim, key="k"):
    try:
        await put(sim, key, timeout=1.0)
    except DynamoError:
        return True
    return False


async def wait_for(condition, *, timeout_s=60.0):
    with trio.fail_after(timeout_s):
        while not condition():  # noqa: ASYNC110 - no event marks it.
            await trio.sleep(0.05)


def rows(host):
    return host.disk.addresses(host.database, Space.RECORDS)


def test_the_delays_of_slow_disk_faults_add_up():
    async def main(sim):
        async def took_s():
            began = sim.now
            await put(sim)
            return sim.now - began

        assert await took_s() < 0.02
        first, second = (faults.slow_disk(injector_of(sim, 1, seed=seed)) for seed in (1, 2))
        slow = list(sim.host(1).disk_delays_s)
        for delay_s, fault in zip(slow, (first, second), strict=True):
            assert f"{delay_s * 1000:.0f} ms" in fault.text
        assert await took_s() >= sum(slow)
        first.end()
        assert slow[1] <= await took_s() < sum(slow)
        second.end()
        assert await took_s() < 0.02
        assert sim.host(1).disk_delays_s == []

    simulate(main, nodes=1)


def test_a_paused_node_commits_nothing_until_it_is_resumed():
    async def main(sim):
        changed = []
        sim.on_disk_change.append(lambda host: changed.append(host.name))
        fault = faults.pause(injector_of(sim, 2))
        for k in range(20):
            await put(sim, f"k{k}")
        assert set(changed) == {"n1", "n3"}
        fault.end()
        await sim.wait_converged()
        await put(sim, w="all")
        assert "n2" in changed

    simulate(main)


def test_a_paused_node_cannot_be_paused_again():
    async def main(sim):
        injector = injector_of(sim, 2)
        faults.pause(injector)
        assert faults.pause(injector) is None

    simulate(main)


def test_the_end_of_a_pause_does_not_start_a_crashed_node():
    async def main(sim):
        injector = injector_of(sim, 2)
        pause = faults.pause(injector)
        crash = faults.crash(injector)
        pause.end()
        await trio.sleep(3)
        assert not sim.host(2).is_running
        crash.end()
        await sim.wait_converged()
        assert len(sim.nodes) == 3

    simulate(main)


def test_the_end_of_a_pause_does_not_resume_the_next_process():
    async def main(sim):
        injector = injector_of(sim, 2)
        first = faults.pause(injector)
        faults.crash(injector).end()
        await sim.wait_converged()
        second = faults.pause(injector)
        first.end()
        assert sim.host(2).is_paused
        second.end()
        assert not sim.host(2).is_paused

    simulate(main)


def test_a_crash_ends_the_process_and_its_end_starts_another():
    async def main(sim):
        fault = faults.crash(injector_of(sim, 2))
        assert sorted(sim.nodes) == [1, 3]
        await trio.sleep(5)
        assert sorted(sim.nodes) == [1, 3]
        fault.end()
        await sim.wait_converged()
        assert sorted(sim.nodes) == [1, 2, 3]
        return sim.host(2).boots

    assert simulate(main) == 2


def test_a_crash_loses_all_or_some_writes_by_power_failure_or_without():
    seen = set()

    class Crashed:
        name, is_running, is_retired, start = "n1", True, False, None

        def crash(self, *, lose, silently):
            self.text = f"({'power lost' if silently else 'process ended'}, {lose} unsynced"

    for seed in SEEDS:
        host = Crashed()
        injector = injected(SimpleNamespace(hosts=[host]), random.Random(seed), (), ())
        fault = faults.crash(injector)
        assert host.text in fault.text
        seen.add(host.text)
    assert len(seen) == 4


@pytest.mark.parametrize(
    "kind",
    [
        "pause",
        "crash",
        "sync",
        "wipe",
        "damage",
        "rollback",
        "rot",
        "log",
        "address",
        "copy",
        "founder",
        "older",
    ],
)
def test_a_crashed_node_gets_no_fault_of_its_process_or_disk(kind):
    async def main(sim):
        sim.host(2).copy_disk()
        sim.crash(2)
        return KINDS[kind](injector_of(sim, 2))

    assert simulate(main) is None


def test_a_node_refuses_puts_while_its_disk_is_full():
    async def main(sim):
        injector = injector_of(sim, 1)
        await put(sim)
        fault = faults.full_disk(injector)
        assert faults.full_disk(injector) is None
        assert await refuses(sim)
        assert await got(sim) == [b"v"]
        fault.end()
        await trio.sleep(10)
        assert not await refuses(sim)
        return sim.host(1).boots

    assert simulate(main, nodes=1) == 1


def test_a_nearly_full_disk_takes_deletes_once_a_put_has_found_it_full():
    async def main(sim):
        bucket = sim.store.bucket("b")
        keys = [f"k{k}" for k in range(5)]
        for key in keys:
            await put(sim, key)
        disk = sim.host(1).disk
        disk.fill(reserve_bytes=faults_module.RESERVE_BYTES)
        assert await refuses(sim)
        for key in keys:
            await bucket.delete(key)
            assert await got(sim, key) == []
            assert await refuses(sim, key)
        assert ReserveMonitor(sim).check() == []
        disk.empty()
        await trio.sleep(10)
        assert not await refuses(sim)

    simulate(main, nodes=1)


@pytest.mark.slow
def test_a_node_that_lost_a_batch_of_its_log_has_those_behind_it_and_gets_the_batch_back():
    async def main(sim):
        host = sim.host(2)
        numbers = {}
        for key in ("first", "second", "third"):
            await put(sim, key, w="all")
            numbers[key] = host.progress[-1][1]
            await trio.sleep(OUTDATED_S_MIN)

        class Second(random.Random):
            def choice(self, seq):
                return numbers["second"] if numbers["second"] in seq else super().choice(seq)

        held = rows(host)
        injector = FaultInjector(sim, Second(1), CLIENTS, (host,), outdated_s_min=OUTDATED_S_MIN)
        fault = faults.lost_batch(injector)
        assert [row[2] for row in held if row not in rows(host)] == [b"b\0second"]
        fault.end()
        await sim.wait_converged()
        await wait_for(lambda: rows(host) == held)

    simulate(main)


@pytest.mark.slow
def test_no_batch_of_a_new_store_is_old_enough_because_the_former_one_had_its_number():
    async def main(sim):
        host, generator = sim.host(2), random.Random(1)
        for number in range(40):
            await put(sim, f"k{number}", w="all")
        await trio.sleep(OUTDATED_S_MIN)
        host.crash()
        host.damage_store()
        host.start()
        await sim.wait_converged()
        host.crash()
        assert host.lose_a_batch(generator, before_s=sim.now - OUTDATED_S_MIN) is None
        assert host.lose_a_batch(generator, before_s=sim.now) is not None

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("run", [2, 35, 40])
def test_nodes_swap_addresses_or_one_gets_another(run):
    """In the later two a member learns of the swap by dialing, from whoever answers there."""

    async def main(sim):
        seen = set()
        for seed in range(6):
            before = {host.config.peer_listen for host in sim.hosts}
            fault = faults.address(injector_of(sim, 1, 2, seed=seed))
            is_swapped = before == {host.config.peer_listen for host in sim.hosts}
            assert fault.text.startswith("addresses swapped" if is_swapped else "new address")
            seen.add(is_swapped)
            fault.end()
            await sim.wait_converged()
            await put(sim, w="all")
        assert seen == {True, False}

    simulate(main, seed=run)


def test_a_node_keeps_its_disk_until_gossip_has_spread_its_new_address():
    async def main(sim):
        moved = sim.host(2)
        member = moved.node.view.me
        injector = injector_of(sim)
        injector.crash(moved)
        moved.move(moved.machine, 7800)
        for k in (1, 3):
            sim.host(k).node.membership.record_address(member, moved.config.peer_listen)
        assert moved not in injector.victims_in_place
        moved.start()
        await wait_for(lambda: moved in injector.victims_in_place)

    simulate(main)


def test_a_node_without_its_disk_keeps_its_address_until_it_is_a_member_again():
    """The others refuse an empty directory at any other address."""

    async def main(sim):
        faults.second_cluster(injector_of(sim, 2))
        await trio.sleep(1)
        before = sim.host(2).config.peer_listen
        for seed in range(6):
            faults.address(injector_of(sim, 1, 2, seed=seed))
        assert sim.host(2).config.peer_listen == before

    simulate(main)


@pytest.mark.parametrize("release", RELEASES[:-1])
def test_a_node_of_an_earlier_release_is_known_as_such_until_it_is_upgraded(release):
    async def main(sim):
        async def releases():
            await sim.wait_converged()
            return sorted(node.release for node in (await sim.store.admin.status()).nodes)

        injector = injector_of(sim, 2)
        injector.random.randrange = lambda below: RELEASES.index(release)
        fault = faults.older_release(injector)
        assert await releases() == [release, *[RELEASES[-1]] * 2]
        await put(sim, w="all")
        fault.end()
        assert await releases() == [RELEASES[-1]] * 3

    simulate(main)


def test_a_node_refuses_puts_from_a_failed_fsync_to_its_restart():
    async def main(sim):
        await put(sim)
        fault = faults.failed_sync(injector_of(sim, 1))
        for _ in range(3):
            assert await refuses(sim, "other")
            await trio.sleep(10)
        fault.end()
        await sim.wait_converged()
        assert not await refuses(sim, "other")
        assert await got(sim) == [b"v"]
        return sim.host(1).boots

    assert simulate(main, nodes=1) == 2


@pytest.mark.slow
def test_a_crash_ends_the_fault_of_a_failing_fsync():
    async def main(sim):
        injector = injector_of(sim, 2)
        sync = faults.failed_sync(injector)
        crash = faults.crash(injector)
        sync.end()
        await trio.sleep(3)
        assert not sim.host(2).is_running, "the end of the first fault has started it"
        crash.end()
        await sim.wait_converged()
        sync.end()
        for k in range(10):
            await put(sim, f"k{k}", w="all")
        return sim.host(2).boots

    assert simulate(main) == 2


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["wipe", "damage"])
def test_a_node_that_lost_its_store_gets_its_data_back_from_the_others(kind):
    async def main(sim):
        keys = [f"k{k}" for k in range(10)]
        for key in keys:
            await put(sim, key, w="all")
        host = sim.host(2)
        held = rows(host)
        assert held
        fault = KINDS[kind](injector_of(sim, 2))
        assert rows(host) == []
        await trio.sleep(10)  # Until the others know that it is down.
        fault.end()
        await sim.wait_converged()
        await wait_for(lambda: rows(host) == held)
        assert [await got(sim, key, r="all") for key in keys] == [[b"v"]] * 10

    simulate(main)


@pytest.mark.slow
def test_a_node_that_lost_its_disk_is_given_the_present_addresses_of_the_others():
    async def main(sim):
        for k in (1, 3):
            moved = faults.address(injector_of(sim, k))
            moved.end()
            await sim.wait_converged()
        faults.wipe(injector_of(sim, 2)).end()
        await sim.wait_converged()

    simulate(main)


@pytest.mark.slow
def test_a_member_of_an_elected_cluster_returns_without_its_disk_after_others_joined():
    async def main(sim):
        sim.add()
        await sim.wait_converged()
        for kind in ("wipe", "founder"):
            KINDS[kind](FaultInjector(sim, random.Random(1), CLIENTS, (sim.host(2),))).end()
            await sim.wait_converged()

    Simulation(nodes=3, expect=2).run(main)


def test_only_the_disks_of_victims_are_destroyed():
    async def main(sim):
        for host in sim.hosts:
            host.copy_disk()
        injector = FaultInjector(sim, random.Random(1), CLIENTS, ())
        kinds = ("wipe", "damage", "rollback", "rot", "log", "copy", "founder")
        return {KINDS[kind](injector) for kind in kinds}

    assert simulate(main) == {None}


def test_a_disk_is_rolled_back_to_its_latest_copy():
    async def main(sim):
        host = sim.host(2)
        injector = injector_of(sim, 2)
        assert faults.rollback(injector) is None, "there is no copy yet"
        await put(sim, "old", w="all")
        then = rows(host)
        host.copy_disk()
        await trio.sleep(3.0)
        await put(sim, "new", w="all")
        assert len(rows(host)) == len(then) + 1
        injector = injector_of(sim, 2)
        fault = faults.rollback(injector)
        assert fault.text.startswith("rolled back by 3.0 s: n2")
        assert rows(host) == then
        assert not host.is_running
        fault.end()
        await wait_for(lambda: host.node is not None)

    simulate(main)


def test_a_disk_is_rolled_back_only_to_a_copy_outdated_for_long_enough():
    async def main(sim):
        host = sim.host(2)
        await trio.sleep(10.0)  # The nodes first store each other's progress reports.
        host.copy_disk()
        await trio.sleep(5.0)
        await put(sim, w="all")

        def roll_back(*known):
            injector = injector_of(sim, *known, outdated_s_min=3.0)
            return faults.rollback(replace(injector, victims=(host,)))

        assert roll_back(1, 2) is None
        assert host.is_running
        await trio.sleep(2.9)
        assert roll_back(1, 2) is None
        await trio.sleep(0.2)
        assert roll_back(2) is None, "no other node would know its progress"
        assert roll_back(1, 2).text.startswith("rolled back")
        assert rows(host) == []

    simulate(main)


@pytest.mark.parametrize("kind", ["pause", "sleep", "isolation", "one-way"])
def test_a_disk_loses_only_the_writes_that_its_node_could_report(kind):
    async def main(sim):
        host = sim.host(2)
        injector = FaultInjector(
            sim, random.Random(1), CLIENTS, (host,), outdated_s_min=3.0, aim=lambda: [host]
        )
        await trio.sleep(10.0)
        host.copy_disk()
        await put(sim, w="all")
        reported_until_s = sim.now - 3.0
        for _ in range(2):  # The pause between two silences is too short for a report.
            silence = KINDS[kind](injector)
            await trio.sleep(5.0)
            assert injector.reported_until_s(host) == reported_until_s
            silence.end()
            await trio.sleep(2.9)
        assert faults.rollback(injector) is None
        await trio.sleep(0.2)
        assert faults.rollback(injector).text.startswith("rolled back")

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize(("old_s", "is_noticed"), [(0.0, False), (OUTDATED_S_MIN, True)])
def test_a_node_detects_the_rollbacks_of_bounded_faults(old_s, is_noticed, caplog):
    """It cannot detect that it lost a write which its peers do not know of yet: hence the bound."""

    async def main(sim):
        host = sim.host(2)
        await trio.sleep(5.0)
        host.copy_disk()
        await put(sim, w="all")
        await trio.sleep(old_s)
        injector = replace(injector_of(sim, outdated_s_min=old_s), victims=(sim.host(2),))
        faults.rollback(injector).end()
        await wait_for(
            lambda: (
                host.node is not None and host.node.background.rollback_detection.confirmed.is_set()
            )
        )

    simulate(main)
    assert ("rolled back: " in caplog.text) is is_noticed


class RecordsFirst(random.Random):
    """Draws the first record where it draws from rows."""

    def choice(self, seq):
        records = [each for each in seq if isinstance(each, tuple) and each[0] is Space.RECORDS]
        return records[0] if records else super().choice(seq)


def test_a_corrupt_row_is_read_from_other_replicas_and_repaired():
    async def main(sim):
        await put(sim, w="all")
        host = sim.host(2)
        injector = FaultInjector(sim, RecordsFirst(1), CLIENTS, (host,))
        fault = faults.rot(injector)
        assert fault.text.startswith("rot: n2, records")
        ((_, partition, key),) = rows(host)
        with pytest.raises(DynamoError):
            host.node.committer.engine.get(Space.RECORDS, partition, key)
        assert await got(sim) == [b"v"]

        def is_sound():
            try:
                return host.node.committer.get(Space.RECORDS, partition, key) is not None
            except DynamoError:
                return False

        await wait_for(is_sound)
        fault.end()
        assert await got(sim, r="all") == [b"v"]

    simulate(main)


def off_by_s(sim, k):
    return round((sim.host(k).clock.wall_ms() - EPOCH_MS) / 1000 - sim.now, 2)


def test_the_end_of_a_clock_jump_keeps_another_jump_and_a_drift():
    async def main(sim):
        injector = injector_of(sim, 2, seed=2)
        first, drift, second = (
            kind(injector) for kind in (faults.clock_jump, faults.clock_drift, faults.clock_jump)
        )
        first.end()
        assert off_by_s(sim, 2) == float(second.text.split()[4])
        assert sim.host(2).clock.is_drifting
        second.end()
        drift.end()
        assert off_by_s(sim, 2) == 0

    simulate(main)


@pytest.mark.slow
def test_the_end_of_a_clock_drift_keeps_a_jump():
    async def main(sim):
        injector = injector_of(sim, 2, seed=3)
        jump = faults.clock_jump(injector)
        drift = faults.clock_drift(injector)
        assert faults.clock_drift(injector) is None, "it drifts already"
        seconds = float(jump.text.split()[4])
        assert off_by_s(sim, 2) == seconds
        await trio.sleep(100)
        assert off_by_s(sim, 2) != seconds
        assert off_by_s(sim, 1) == 0
        drift.end()
        assert off_by_s(sim, 2) == seconds
        jump.end()
        await trio.sleep(10)
        assert off_by_s(sim, 2) == 0
        assert not sim.host(2).clock.is_drifting
        assert faults.clock_drift(injector) is not None

    simulate(main)


@pytest.mark.slow
def test_a_stall_pauses_one_or_two_nodes_and_may_restart_another():
    async def main(sim):
        seen = set()
        for seed in range(10):
            boots = sum(host.boots for host in sim.hosts)
            fault = faults.stall(injector_of(sim, seed=seed))
            paused = sum(host.is_paused for host in sim.hosts)
            fault.end()
            await trio.sleep(0.1)
            assert all(host.is_running and not host.is_paused for host in sim.hosts)
            seen.add((paused, sum(host.boots for host in sim.hosts) - boots))
        return seen

    assert simulate(main) == {(1, 0), (1, 1), (2, 0), (2, 1)}
