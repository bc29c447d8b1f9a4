"""Purging in clusters that are larger than one neighbourhood."""

from __future__ import annotations

from itertools import count, permutations
from unittest.mock import patch

import pytest
import trio

from bench.fleet.meters import TrafficMeter, WorkClock
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.purging.neighbourhoods import admissions
from dynamo_py.background.purging.neighbourhoods.removals import PAUSE_S
from dynamo_py.errors import DynamoError, NodeUnavailable, WrongState
from dynamo_py.server.admin.member_requests import ALONE_AFTER_S
from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation, formation
from dynamo_py.testing.convergence import have_settled_rosters
from dynamo_py.testing.machines.network import Pipe
from dynamo_py.wire.client.regions import ConfirmEverywhere
from dynamo_py.wire.client.values import EVERYWHERE, Get, Put, Quorum
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.peer.replicas import ReplicaPut, ReplicaPuts
from dynamo_py.wire.peer.roster import LinkChallenge

pytestmark = pytest.mark.slow

KEY = routing_key("b", "k")
PUT = Put(KEY, b"v", b"", bytes(range(16)), 0, Quorum(), 0)


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch):
    monkeypatch.setattr(formation, "STAGGER_S", 0.1)
    monkeypatch.setattr(admissions, "NEEDED_S", 2.0)


async def until(condition, timeout_s=40):
    with trio.fail_after(timeout_s):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.1)


class Scene:
    """The roles of the nodes for `KEY`, by node number."""

    def __init__(self, sim):
        self.sim, self.bucket, view = sim, sim.store.bucket("b"), sim.nodes[1].view
        self.ids = {k: node.view.me for k, node in sim.nodes.items()}
        numbers = {node: k for k, node in self.ids.items()}
        self.partition = view.partition_of(KEY)
        near = [numbers[node] for node in view.placement.neighbourhood(self.partition)]
        self.primaries, self.fallbacks = near[:3], near[3:]
        self.outsiders = [k for k in self.ids if k not in near]

    def record(self, k):
        return self.sim.nodes[k].replica.read(self.partition, KEY)[0]

    def holders(self):
        return [k for k in self.sim.nodes if self.record(k)]

    def gate(self, k):
        return self.sim.nodes[k].replica.gate

    def is_asked(self, k):
        return self.ids[k] in self.sim.nodes[self.primaries[0]].view.holders(self.partition)

    def isolate(self, *side):
        self.sim.split(side, [k for k in self.ids if k not in side])

    def blocked(self):
        return str([n.background.tombstone_collector.blocked() for n in self.sim.nodes.values()])

    def hint(self, k, record):
        hint = ReplicaPut(self.partition, KEY, 0, record, self.ids[self.primaries[0]])
        self.sim.nodes[k].replica.merge([hint], lambda error: None)

    async def request(self, k, message):
        return await self.sim.nodes[k].requests.ask(message, timeout_s=5)

    async def write(self):
        await self.bucket.put("k", b"v", w="all")
        return self.record(self.primaries[0])

    async def purge(self):
        await self.bucket.delete("k")
        await until(lambda: not self.holders())

    async def restart(self, k):
        self.sim.restart(k)
        await until(lambda: k in self.sim.nodes and self.sim.nodes[k].is_ready)

    async def assert_stays_deleted(self):
        await trio.sleep(2)
        assert not (await self.bucket.get("k", r="all")).values
        await until(lambda: not self.holders())


def simulated(**options):
    def decorate(main):
        async def run(sim):
            await main(sim, Scene(sim))
            for node in sim.nodes.values():
                node._check()

        def test():
            defaults = {"nodes": 14, "partitions": 16, "is_formed": True, "forget_after_s": 1.0}
            Simulation(**defaults | options).run(run)

        return test

    return decorate


@simulated(nodes=16, partitions=32)
async def test_a_dead_node_blocks_only_its_neighbourhoods_even_after_a_restart_and_a_join(sim, at):
    dead = at.outsiders[0]
    sim.crash(dead)
    sim.crash(at.primaries[0])
    await at.restart(at.primaries[0])
    joiner = sim.add()
    await until(lambda: joiner in sim.nodes and len(sim.nodes[joiner].view.ring.nodes) == 17)
    await at.write()
    await at.purge()
    view = sim.nodes[joiner].view
    near = view.placement.partitions_near(at.ids[dead])
    key = next(f"k{n}" for n in count() if view.partition_of(routing_key("b", f"k{n}")) in near)
    await at.bucket.put(key, b"v")
    await at.bucket.delete(key)
    await until(lambda: f"n{dead}, which is down" in at.blocked())


@simulated()
async def test_a_hint_that_only_cut_off_sponsors_know_of_blocks_the_purge(sim, at):
    record, stranger = await at.write(), at.outsiders[0]
    at.isolate(stranger, *at.fallbacks[:3])
    at.gate(stranger).on_needed(1 << at.partition)
    await until(lambda: at.gate(stranger).admits(at.partition))
    at.hint(stranger, record)
    await trio.sleep(0.1)
    sim.crash(stranger)
    assert not at.is_asked(stranger)
    sim.heal()
    await at.bucket.delete("k")
    await until(lambda: f"'n{stranger}, which is down" in at.blocked() or not at.holders())
    await at.restart(stranger)
    await at.assert_stays_deleted()
    await until(lambda: not at.is_asked(stranger))


@simulated(nodes=16)
async def test_a_removal_needs_an_answer_from_each_member_but_a_leave_does_not(sim, at):
    leaver, dead = at.fallbacks[:2]
    collector = sim.nodes[at.primaries[0]]
    await sim.store.admin.leave(f"n{leaver}")
    await until(lambda: at.ids[leaver] not in collector.view.nodes)
    await trio.sleep(0.6)
    assert not collector.view.unsettled_removals()
    stranger = next(k for k in at.outsiders if not at.is_asked(k))
    sim.crash(stranger)
    sim.host(dead).retire()
    state = collector.membership.state
    await state.decide(members=[state.removal_of(at.ids[dead])])
    await trio.sleep(3)
    assert collector.view.holders(at.partition) == collector.view.nodes.keys()
    sim.restart(stranger)
    await until(lambda: len(collector.view.holders(at.partition)) == 12)
    stored = collector.background.neighbourhoods.stored
    assert stored.is_cleared(at.ids[leaver]), "the removed node may have sponsored it again"


@simulated(nodes=17, partitions=32)
async def test_overlapping_failures_stop_purging_until_all_dead_nodes_are_removed(sim, at):
    collector = sim.nodes[at.primaries[0]]

    def unsettled():
        return collector.background.neighbourhoods.metrics()["partitions_unsettled"]

    async def remove(k):
        await until(lambda: not any(node.view.is_up(at.ids[k]) for node in sim.nodes.values()))
        await sim.store.admin.remove(f"n{k}", force=True)
        await trio.sleep(3 * PAUSE_S)
        view = collector.view
        assert unsettled() == sum(view.holders(p) == view.nodes.keys() for p in range(32))
        return unsettled()

    first, second, third = at.fallbacks[0], at.outsiders[1], at.outsiders[-1]
    await at.write()
    sim.crash(first)
    sim.crash(second)
    after_first = await remove(first)
    sim.crash(third)
    assert 0 < after_first < await remove(second)
    assert at.ids[third] not in collector.view.placement.neighbourhood(at.partition)
    await at.bucket.delete("k")
    await until(lambda: f"n{third}, which is down" in at.blocked())
    assert await remove(third) == 0
    await until(lambda: not at.holders())


@simulated()
async def test_an_isolated_outsider_neither_enters_nor_takes_a_write(sim, at):
    record, stranger = await at.write(), at.outsiders[0]
    at.isolate(*at.outsiders)
    with pytest.raises(NodeUnavailable, match="still entering"):
        at.hint(stranger, record)
    with pytest.raises(DynamoError):
        await at.request(stranger, PUT)
    await until(lambda: "cannot store 1 of its" in str(sim.nodes[stranger].stats().warnings))
    assert not at.gate(stranger).admits(at.partition)
    assert not set(at.holders()) & set(at.outsiders)


@simulated()
async def test_a_write_through_an_outsider_needs_any_two_neighbours(sim, at):
    for k in (*at.primaries, *at.fallbacks[:-2]):
        sim.crash(k)
    await until(lambda: all(len(node.view.up) == 4 for node in sim.nodes.values()))
    await at.request(at.outsiders[0], PUT)
    assert at.holders() == sorted(at.fallbacks[-2:])


@simulated()
async def test_an_outsider_repairs_a_replica_but_cannot_bring_a_purged_value_back(sim, at):
    record, behind = await at.write(), at.primaries[0]
    replica, reader = sim.nodes[behind].replica, sim.nodes[at.outsiders[0]]
    replica.drop(at.partition, replica.scan(at.partition, b"", 1))
    await at.request(at.outsiders[0], Get(KEY, Quorum(3), 0))
    await until(lambda: at.record(behind) == record, 0.5)
    await at.purge()
    late = ReplicaPuts([ReplicaPut(at.partition, KEY, 0, record, is_repair=True)])
    with pytest.raises(NodeUnavailable, match="offered writes"):
        await ask(reader.background.context.peers, reader.view, at.ids[behind], late)
    assert not at.holders()


@simulated()
async def test_entering_waits_for_running_work_and_rejects_records_from_before(sim, at):
    record, k, primary = await at.write(), at.outsiders[0], at.primaries[0]
    puts = ReplicaPuts([ReplicaPut(at.partition, KEY, 0, record)])
    own = sim.nodes[primary]
    with sim.nodes[k].background.context.peers.in_flight.work_on(at.partition):
        with pytest.raises(NodeUnavailable, match="still entering"):
            await ask(own.background.context.peers, own.view, at.ids[k], puts)
        await trio.sleep(1)
        assert at.is_asked(k)
        assert not at.gate(k).admits(at.partition)
    await at.gate(k).enter(at.partition)
    delayed = await own.links.ask(own.view.address_of(at.ids[k]), puts, wait_s=1)
    assert isinstance(delayed, LinkChallenge)
    assert not at.record(k)


@simulated()
async def test_a_record_from_a_neighbours_previous_process_is_not_read_after_the_purge(sim, at):
    record, k, primary = await at.write(), at.fallbacks[0], at.primaries[1]
    own = sim.nodes[k]
    digest = own.view.route(at.partition).placement_digest
    puts = ReplicaPuts([ReplicaPut(at.partition, KEY, digest, record)])
    await ask(own.background.context.peers, own.view, at.ids[primary], puts)  # Echoes.
    delay_s, sent_s = 5.0, sim.now
    end_delay = sim.network.slow({(sim.host(k).machine, sim.host(primary).machine): delay_s})
    with trio.move_on_after(0.01):
        await own.links.ask(own.view.address_of(at.ids[primary]), puts, wait_s=60)
    with patch.object(Pipe, "truncate"):  # The record stays on its way.
        sim.crash(k)
    end_delay()
    await at.restart(k)
    await at.purge()
    assert sim.now < sent_s + delay_s
    await trio.sleep(sent_s + delay_s - sim.now)
    await at.assert_stays_deleted()


def test_the_first_purges_cost_no_more_in_a_larger_cluster():
    """The cost includes the links that the purges open. Gossip and anti-entropy are left out."""
    keys = [f"k{number}" for number in range(5)]

    async def bytes_until_purged(sim):
        bucket, meter = sim.store.bucket("b"), TrafficMeter(WorkClock())
        sim.network.on_send = meter.on_send
        await bucket.overwrite_many(dict.fromkeys(keys, b"v"))
        await trio.sleep(3)
        collectors = [node.background.tombstone_collector for node in sim.nodes.values()]
        with meter.measuring() as work:
            await bucket.delete_many(keys)
            await until(lambda: sum(each.dropped for each in collectors) == len(keys))
        return work.bytes.total() - work.bytes["Gossip"] - work.bytes["GetRoots"]

    small, large = (
        Simulation(nodes=nodes, partitions=64, is_formed=True, forget_after_s=1.0).run(
            bytes_until_purged
        )
        for nodes in (16, 48)
    )
    assert large < 1.5 * small


@simulated()
async def test_a_sponsor_enters_again_after_its_disk_has_lost_a_write_of_the_roster(sim, at):
    k, stranger, row = at.primaries[0], at.outsiders[0], (Space.META, 0, b"roster")
    host = sim.host(k)
    earlier = host.rows.synced[row]
    await at.gate(stranger).enter(at.partition)
    await until(lambda: at.is_asked(stranger))
    sim.crash(k)
    host.has_pages, host.rows.synced[row], host.rows.outdated = True, earlier, frozenset([row[:2]])
    at.isolate(k)
    sim.restart(k)
    await trio.sleep(1)
    assert not at.gate(k).admitted
    sim.heal()
    await until(lambda: at.gate(k).admits(at.partition))


@simulated()
async def test_a_directory_from_before_a_withdrawal_is_discarded(sim, at):
    record, k = await at.write(), at.outsiders[0]
    await at.gate(k).enter(at.partition)
    await until(lambda: at.is_asked(k))
    at.isolate(k)
    at.hint(k, record)
    await trio.sleep(0.2)
    snapshot = sim.host(k).disk.snapshot()
    sim.heal()
    await until(lambda: not at.is_asked(k))
    sim.crash(k)
    await at.purge()
    sim.host(k).disk.roll_back(snapshot)
    await at.restart(k)
    await at.assert_stays_deleted()
    node = sim.nodes[k]
    answer = await node.background.neighbourhoods.sponsors.ask(node.view.region)
    assert not answer.watermark, "the check with a new region would stop the node"


@pytest.mark.long
@simulated(nodes=24, partitions=32)
async def test_a_rolled_back_node_waits_for_sponsors_although_a_majority_answers(sim, at):
    await at.write()
    k = at.primaries[1]
    snapshot = sim.host(k).disk.snapshot()
    await at.purge()
    for neighbour in (*at.primaries, *at.fallbacks):
        sim.crash(neighbour)
    sim.host(k).disk.roll_back(snapshot)
    sim.restart(k)
    await trio.sleep(8)
    assert sim.nodes[k].in_sync_replicas.is_suspended
    for neighbour in (*at.primaries, *at.fallbacks):
        sim.restart(neighbour)
    await sim.wait_converged()
    await at.assert_stays_deleted()


@simulated()
async def test_restarted_survivors_can_remove_all_lost_nodes_and_then_serve(sim, at):
    await at.write()
    survivors = [*at.primaries[:2], *at.outsiders]
    lost = [k for k in at.ids if k not in survivors]
    for k in at.ids:
        sim.crash(k)
    for k in survivors:
        sim.restart(k)
    await trio.sleep(ALONE_AFTER_S + 1)
    for k in lost:
        await sim.store.admin.remove(f"n{k}", force=True)
    await until(lambda: all(sim.nodes[k].is_ready for k in survivors))
    assert (await at.bucket.get("k")).values == (b"v",)
    await at.purge()


@simulated(is_formed=False, regions={"eu": 13, "us": 1})
async def test_a_growing_cluster_switches_and_its_regions_purge_together(sim, at):
    assert have_settled_rosters(list(sim.nodes.values()))
    await at.write()
    await at.request(at.outsiders[0], ConfirmEverywhere(KEY, True, EVERYWHERE))
    assert at.record(14)
    sim.crash(at.outsiders[0])
    sim.crash(14)
    await at.restart(14)
    await at.purge()


@pytest.mark.long
def test_an_upgraded_cluster_switches_and_still_delivers_an_outsiders_hint():
    async def start_hosts(sim):
        sim.host(13).level = 3
        await start_all(sim)

    async def main(sim):
        at = Scene(sim)
        record, (k,) = await at.write(), at.outsiders
        assert not any(node.view.members.has_neighbourhoods for node in sim.nodes.values())
        sim.split([k], at.primaries[:1])
        at.hint(k, record)
        await at.bucket.delete("k")
        sim.crash(13)
        sim.host(13).level = 4
        await at.restart(13)
        await until(lambda: sim.nodes[at.primaries[0]].view.roster.listings)
        await trio.sleep(5)
        assert at.is_asked(k)
        assert at.holders() == sorted([k, *at.primaries])
        sim.heal()
        await until(lambda: not at.is_asked(k))
        await at.assert_stays_deleted()

    simulation = Simulation(nodes=13, partitions=16, forget_after_s=1.0)
    start_all, simulation.start_hosts = simulation.start_hosts, start_hosts
    simulation.run(main)


@simulated()
async def test_a_former_primary_is_not_removed_while_its_successor_is_down(sim, at):
    former, state = at.primaries[0], sim.nodes[at.primaries[1]].membership.state
    held = {k: set(state.placement.partitions_of(node)) for k, node in at.ids.items()}
    successor = next(k for k in at.ids if held[k].isdisjoint(held[former]))
    sim.crash(successor)
    tokens = [each for each in state.table.entries if each.owner == at.ids[former]]
    moved = [each._replace(version=each.version + 1, owner=at.ids[successor]) for each in tokens]
    sim.crash(former)
    await state.decide(moved)
    await until(lambda: all(len(node.view.up) == 12 for node in sim.nodes.values()))
    with pytest.raises(WrongState, match=f"n{successor} does not answer"):
        await sim.store.admin.remove(f"n{former}")


@simulated(nodes=24, partitions=32)
async def test_a_dead_member_of_other_neighbourhoods_does_not_prevent_a_removal(sim, at):
    placement = sim.nodes[1].view.placement
    removed, dead = next(
        (a, b)
        for a, b in permutations(at.ids, 2)
        if placement.partitions_near(at.ids[a]).isdisjoint(placement.partitions_of(at.ids[b]))
    )
    sim.crash(removed)
    sim.crash(dead)
    await until(lambda: all(len(node.view.up) == 22 for node in sim.nodes.values()))
    await sim.store.admin.remove(f"n{removed}")
