"""A node replaces a store with lasting damage, but only if the other nodes can spare it."""

from __future__ import annotations

from functools import partial
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace

from dynamo_py import WrongState
from dynamo_py.storage.engine import DamagedStore, RowChange, Space
from dynamo_py.testing import Simulation
from dynamo_py.testing.standard import StandardRun, run_standard

KEYS = [f"k{number}" for number in range(8)]

pytestmark = pytest.mark.slow


def simulated(test, nodes=3, replicas=3):
    async def start_hosts(sim):
        for host in sim.hosts:
            host.has_pages = True
            host.start()

    async def main(sim):
        await sim.store.bucket("b").overwrite_many(dict.fromkeys(KEYS, b"v"))
        await trio.sleep(3)
        await test(sim)

    def run():
        sim = Simulation(nodes=nodes, replicas=replicas, partitions=4)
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
    async def fail(local_peers):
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


@simulated
async def test_a_join_that_waits_for_a_malformed_page_does_not_block_the_replacement(sim):
    host = sim.host(2)  # The new node gets its token from n1.
    host.node._replacement._check_disk = Mock(side_effect=WrongState("not yet"))
    for address in records(host):
        host.rows.zeroed |= {address}
        host.rows.corrupt(address)
    host.node.trees.mark_all_dirty()
    joiner = sim.host(sim.add())
    await trio.sleep(8)
    assert joiner.node.in_sync_replicas.incomplete()
    del host.node._replacement._check_disk
    await sim.wait_converged()
    assert host.boots == 2
    assert {key async for key in sim.store.bucket("b").scan()} == {*KEYS}


@partial(simulated, nodes=4, replicas=4)
async def test_two_malformed_stores_are_replaced_if_two_replicas_remain(sim):
    for host in sim.hosts[:2]:
        zero_a_page(host)
    await sim.wait_converged()
    assert [(host.boots, len(records(host))) for host in sim.hosts[:2]] == [(2, len(KEYS))] * 2


@simulated
async def test_two_malformed_stores_of_three_stay_and_name_each_other(sim):
    for host in sim.hosts[:2]:
        zero_a_page(host)
    await trio.sleep(10)
    for host, other in zip(sim.hosts, ("n2", "n1"), strict=False):
        assert host.boots == 1
        assert f"{other} may have lost records" in advice(host)
        assert "dyn-cli salvage" in advice(host)


@simulated
async def test_a_replica_that_has_lost_its_disk_does_not_count_as_a_new_one(sim):
    sim.crash(3)
    sim.host(3).disk.wipe()
    zero_a_page(host := sim.host(2))
    sim.restart(3)
    await trio.sleep(12)
    assert (host.boots, "n3 may have lost records" in advice(host)) == (1, True)


def restart_with_unreadable_stores(sim, *numbers):
    for k in numbers:
        sim.crash(k)
        sim.host(k).damage_store()
        sim.restart(k)


@simulated
async def test_a_node_with_an_unreadable_store_takes_writes_while_it_waits_for_another(sim):
    sim.crash(3)
    restart_with_unreadable_stores(sim, 2)
    await trio.sleep(10)
    assert "n3 is down" in advice(sim.host(2))
    await sim.store.bucket("b").put("new", b"v", w=2)
    sim.restart(3)
    await sim.wait_converged()
    assert (advice(sim.host(2)), len(records(sim.host(2)))) == ("", len(KEYS) + 1)


@simulated
async def test_two_unreadable_stores_hide_no_write_until_an_operator_gives_them_up(sim):
    sim.crash(1)
    await (bucket := sim.store.bucket("b")).put("new", b"v")
    restart_with_unreadable_stores(sim, 2, 3)
    sim.restart(1)
    await trio.sleep(8)
    for k in (2, 3):
        sim.crash(k)
        sim.restart(k)
    joiner = sim.host(sim.add())
    await trio.sleep(15)
    assert (await bucket.get("new")).degraded
    assert joiner.node.in_sync_replicas.incomplete()
    for host in sim.hosts[1:3]:
        assert "dyn-cli salvage" in advice(host)
        assert host.node.metrics()["damaged_parts"] == 1
        host.disk.delete(host.database.parent, f"{host.database.name}.damaged-")
    await sim.wait_converged()
    assert not (await bucket.get("new")).degraded


@simulated
async def test_three_unreadable_stores_serve_nothing(sim):
    restart_with_unreadable_stores(sim, 1, 2, 3)
    await trio.sleep(10)
    assert not sim.nodes


@simulated
async def test_peers_are_stored_off_the_event_loop(sim):
    host = sim.host(1)
    storage, offloaded = host.node._storage, []

    async def offload(work):
        offloaded.append(work)
        await trio.sleep_forever()

    host.node._replacement._offload = offload
    peers, storage.directory.peers = storage.peers, ()
    await trio.sleep(3)
    assert not storage.peers
    offloaded[0]()
    assert storage.peers == peers != ()


@pytest.mark.parametrize("seed", [21, *(pytest.param(s, marks=pytest.mark.long) for s in (17, 29))])
def test_damaged_pages_heal_while_members_change(seed):
    faults = "page,zeros,zeros,zeros,key,join,join,join,leave"
    run = StandardRun(seed, duration_s=8, nodes=3, faults=faults, clients=2, operations_per_s=10)
    assert not run_standard(run).violations


@simulated
async def test_records_before_between_and_after_malformed_pages_are_handed_over(sim):
    await sim.store.bucket("b").overwrite_many({f"m{number}": b"v" for number in range(50)})
    await trio.sleep(1)
    before = records(host := sim.host(1))
    rows = sorted(address for address in before if address[1] == 0)
    for other in sim.hosts[1:]:
        other.node.committer.engine.apply([RowChange(*rows[at], None) for at in (0, 2, 4, -1)])
    for address in (rows[1], rows[5], rows[-2]):
        host.rows.zeroed |= {address}
        host.rows.corrupt(address)
    for node in sim.nodes.values():
        node.committer.save_memory(is_short=True)
        node.trees.mark_all_dirty()
    host.node.background.scrubber.report(host.name, 0)
    await sim.wait_converged()
    assert (host.boots, set(before) - set(records(host))) == (2, set())


@simulated
async def test_stores_that_were_replaced_earlier_do_not_block_later_bootstraps(sim):
    for host in sim.hosts[:2]:
        zero_a_page(host)
        await sim.wait_converged()
    sim.crash(3)
    for k in (1, 2):  # Some changes of placement make every replica catch up like this.
        node = sim.nodes[k]
        node.in_sync_replicas.hold(0, node.view.nodes.keys() - {node.view.me})
    await trio.sleep(1)
    for k in (1, 2):
        sim.crash(k)
    for k in (1, 2, 3):
        sim.restart(k)
    await sim.wait_converged(timeout_s=30)


@simulated
async def test_a_restart_does_not_replace_a_second_store_without_a_handover(sim):
    zero_a_page(host := sim.host(2))
    await sim.wait_converged()
    zero_a_page(host)
    sim.crash(2)
    sim.restart(2)
    await trio.sleep(8)
    assert "has done so before" in advice(host)


@simulated
async def test_a_new_replica_does_not_count_if_a_former_primary_has_lost_its_disk(sim):
    joiner = sim.host(sim.add())
    await sim.wait_converged()
    view = joiner.node.view
    address = records(joiner)[0]
    partition = address[1]
    (former,) = (k for k, n in sim.nodes.items() if not view.is_primary(partition, n.view.me))
    damaged = 3 if former == 2 else 2
    source = sim.nodes[damaged].view.me
    sim.crash(damaged)
    joiner.node.in_sync_replicas.hold(partition, [source])
    sim.crash(former)
    sim.host(former).disk.wipe()
    sim.restart(former)
    restart_with_unreadable_stores(sim, damaged)
    await trio.sleep(15)
    assert partition in sim.nodes[damaged].in_sync_replicas.quarantined


@simulated
async def test_a_write_during_the_handover_is_handed_over_too(sim):
    host = sim.host(1)
    replacement, address = host.node._replacement, records(host)[-1]
    withdraw = replacement._withdraw

    async def withdraw_after_a_write_that_only_this_node_has():
        for other in sim.hosts[1:]:
            other.node.committer.engine.apply([RowChange(*address, None)])
            other.node.committer.save_memory(is_short=True)
            other.node.trees.mark_all_dirty()
        return await withdraw()

    replacement._withdraw = withdraw_after_a_write_that_only_this_node_has
    zero_a_page(host)
    await sim.wait_converged()
    assert address in records(host)


@simulated
async def test_a_node_rejects_writes_only_during_its_last_handover(sim):
    host, refusals = sim.host(1), []

    async def hand_over():
        refusals.append(host.node.committer.refusal is not None)
        await sim.store.bucket("b").overwrite_many(dict.fromkeys(KEYS, b"w"))
        if len(refusals) == 2:
            raise WrongState("interrupted")

    host.node._replacement._hand_over = hand_over
    host.rows.misplaced |= {(Space.HINTS, 0, b"k")}
    host.node.background.scrubber.report(host.name, 0)
    await sim.wait_converged()
    assert refusals == [False, True, False, True]
