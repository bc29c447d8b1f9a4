"""Leftover proposals do not contradict a get, and cleaning them up loses no acknowledged write."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from dynamo_py.cluster.changes.replica_count import is_handing_over
from dynamo_py.errors import NodeUnavailable
from dynamo_py.requests.strong.coordinator import SETTLE_S
from dynamo_py.requests.strong.survey import ANSWER_S
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.commits import commit
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import Put, Quorum
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.peer.ballots import AskPromise
from simulated_regions import eventually

ORDERS = "strong/orders"
PARTITIONS = 8


@pytest.fixture
def _without_seals(monkeypatch):
    """Make gets rely on surveys alone, as they do during an upgrade."""
    monkeypatch.setattr("dynamo_py.requests.strong.terms.LEVEL_WITH_SEALS", LEVEL + 1)


def partition_of(sim, key):
    return sim.nodes[1].view.partition_of(routing_key(ORDERS, key))


def primaries_of(sim, key):
    view = sim.nodes[1].view
    return [int(view.name_of(node)[1:]) for node in view.route(partition_of(sim, key)).primaries]


def start_put(node, key, value):
    """Send ``node`` a put that no client retries or cancels."""
    put = Put(routing_key(ORDERS, key), value, b"", bytes(16), 0, Quorum(), 0, replaces_all=True)
    node.requests.take_request(put, timeout_s=1, user=None, on_reply=lambda reply: None)


async def hide_proposal(sim, key):
    """Leave a put of ``key`` only on its last primary, and return that node's number."""
    first, *others, last = primaries_of(sim, key)
    await sim.store.bucket(ORDERS).get(key)  # The coordinator obtains its ballot.
    await eventually(lambda: not any(node.proposals.undecided() for node in sim.nodes.values()))
    sim.nodes[last].proposals.undecided = list  # It would otherwise resolve the proposal itself.
    partition = partition_of(sim, key)
    await commit(sim.nodes[first].committer, (), durable=True)  # Only the put is to be lost.
    sim.host(first).disk_delays_s.append(5)
    sim.network.block([(f"n{first}", f"n{other}") for other in others])
    start_put(sim.nodes[first], key, b"paid")
    await eventually(lambda: sim.nodes[last].proposals.holds_any(partition), poll_s=0.001)
    sim.host(first).crash(lose="all", silently=True)
    sim.host(first).disk_delays_s.clear()
    sim.heal()
    sim.restart(first)
    await sim.wait_converged()
    assert [k for k, node in sim.nodes.items() if node.proposals.holds_any(partition)] == [last]
    return last


async def assert_stays(sim, key, value):
    """Check the key's value under a new ballot, once leftover proposals have been resolved."""
    await sim.wait_converged()
    await trio.sleep(3 * SETTLE_S)
    for node in sim.nodes.values():
        node.coordinators.strong.terms.end_all()
    assert (await sim.store.bucket(ORDERS).get(key)).one() == value


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "value"), [(3, b"open"), (3, None), (4, b"open")])
def test_a_get_during_a_step_down_overrules_the_former_primary(replicas, value):
    async def main(sim):
        orders = sim.store.bucket(ORDERS)
        stepper = min(sim.nodes, key=lambda k: sim.nodes[k].view.me)
        key = next(k for k in map(str, range(100)) if primaries_of(sim, k)[-1] != stepper)
        if value:
            await orders.put(key, value)
        former = await hide_proposal(sim, key)
        await sim.store.admin.set_replicas(replicas - 1)
        while sim.nodes[stepper].view.ring.replicas == replicas:
            await sim.nodes[stepper].membership.changed.wait()
        sim.crash(former)
        await eventually(lambda: all(n.view.ring.replicas < replicas for n in sim.nodes.values()))
        await trio.sleep(2)  # The remaining primaries fetch from each other.
        assert (await orders.get(key)).one() == value
        sim.restart(former)
        await assert_stays(sim, key, value)

    Simulation(nodes=replicas, replicas=replicas, partitions=PARTITIONS).run(main)


@pytest.mark.slow
@pytest.mark.usefixtures("_without_seals")
def test_a_get_overrules_a_proposal_that_was_inherited_from_a_removed_member():
    async def main(sim):
        orders = sim.store.bucket(ORDERS)
        stepper = min(sim.nodes, key=lambda k: sim.nodes[k].view.me)
        keys = list(map(str, range(100)))
        key = next(k for k in keys if primaries_of(sim, k)[-1] not in (1, stepper))
        partition = partition_of(sim, key)
        neighbour = next(k for k in keys if k != key and partition_of(sim, k) == partition)
        await orders.put(key, b"open")
        former = await hide_proposal(sim, key)
        proposed, _ = sim.nodes[former].proposals.page(partition, b"")
        await sim.store.admin.set_replicas(3)
        while sim.nodes[stepper].view.ring.replicas == 4:
            await sim.nodes[stepper].membership.changed.wait()
        sim.crash(former)
        await eventually(lambda: all(n.view.ring.replicas == 3 for n in sim.nodes.values()))
        await trio.sleep(2)  # The remaining primaries fetch from each other.
        await orders.get(neighbour)  # All primaries promise.
        coordinator, *others = (sim.nodes[k] for k in primaries_of(sim, key))
        # The former primary was up just long enough for one primary, which the get will not read.
        lagging = coordinator.coordinators.strong._context.lagging
        heir = others[-1]
        lagging.clear()
        lagging.add(heir.view.me)
        heir.proposals.undecided = list
        heir.proposals.inherit(partition, 1, proposed, lambda error: None)
        await trio.sleep(12)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(sim.store.admin.remove, f"n{former}", force=True))
            await eventually(lambda: len(coordinator.view.nodes) == 3, poll_s=0.001)
            value = (await orders.get(key)).one()
        await assert_stays(sim, key, value)

    Simulation(nodes=4, replicas=4, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_gets_stop_writing_once_the_handover_has_finished():
    async def main(sim):
        orders, node = sim.store.bucket(ORDERS), sim.nodes[1]
        await sim.store.admin.set_replicas(2)
        await eventually(lambda: node.view.ring.replicas == 2, poll_s=0.001)
        assert is_handing_over(node.view.regions[node.view.region].current)
        while is_handing_over(node.view.regions[node.view.region].current):
            await orders.get_many(map(str, range(10)))
            await trio.sleep(0.1)
        await sim.wait_converged()
        await orders.get_many(f"new {number}" for number in range(20))
        nodes = sim.nodes.values()
        rows = [n.replica.scan(at, b"", 100).rows for n in nodes for at in range(PARTITIONS)]
        assert [key for page in rows for key, _ in page if b"new" in key] == []

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_new_primary_drops_a_proposal_from_an_abandoned_transfer():
    async def main(sim):
        orders, key = sim.store.bucket(ORDERS), "1"
        await orders.put(key, b"open")
        giver, partition = sim.nodes[await hide_proposal(sim, key)], partition_of(sim, key)
        sim.add(is_staged=True)
        await eventually(lambda: 4 in sim.nodes and sim.nodes[1].view.named("n4"))
        new = sim.nodes[4]
        # The new node has taken over the proposal, and the giver has then lost it with its disk.
        proposed, _ = giver.proposals.page(partition, b"")
        new.proposals.inherit(partition, 1, proposed, lambda error: None)
        giver.proposals.drop(partition)
        assert (await orders.get(key)).one() == b"open"
        await sim.store.admin.leave("n3", staged=True)
        await sim.store.admin.commit()
        await eventually(lambda: new.view.is_primary(partition, new.view.me))
        assert new.proposals.page(partition, b"")[0] != proposed
        await eventually(lambda: 3 not in sim.nodes)
        await assert_stays(sim, key, b"open")

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_bootstrapping_replica_keeps_a_chosen_proposal_until_it_has_the_record():
    async def main(sim):
        orders, key = sim.store.bucket(ORDERS), "1"
        partition, (first, holder, missing) = partition_of(sim, key), primaries_of(sim, key)
        await orders.put(key, b"open")
        await sim.wait_converged()
        sim.network.block([(f"n{first}", f"n{missing}")])
        await orders.overwrite(key, b"paid")
        assert sim.nodes[holder].proposals.holds_any(partition)
        sim.crash(holder, lose="all")
        status = Space.META, partition, b"complete"
        assert sim.host(holder).disk.corrupt_row(sim.host(holder).database, status)
        sim.restart(holder)
        await eventually(lambda: holder in sim.nodes, poll_s=0.001)
        await eventually(lambda: not sim.nodes[holder].proposals.holds_any(partition), poll_s=1e-4)
        sim.crash(first)
        sim.host(first).disk.wipe()
        sim.restart(first)
        await trio.sleep(5)  # The blocked link would otherwise still deliver the proposal.
        sim.heal()
        await assert_stays(sim, key, b"paid")

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_bootstrapping_replica_keeps_an_unchosen_proposal_that_replaced_a_chosen_one():
    async def main(sim):
        orders, key = sim.store.bucket(ORDERS), "1"
        partition, (first, holder, missing) = partition_of(sim, key), primaries_of(sim, key)

        def proposed():
            return sim.nodes[holder].proposals.page(partition, b"")[0]

        await orders.put(key, b"open")
        await sim.wait_converged()
        sim.network.block([(f"n{first}", f"n{missing}")])
        await orders.overwrite(key, b"paid")
        chosen = proposed()
        assert chosen
        sim.host(first).disk_delays_s.extend([5, 5])
        start_put(sim.nodes[first], key, b"sent")
        await eventually(lambda: proposed() != chosen, poll_s=1e-4)
        sim.host(first).crash(lose="all", silently=True)
        sim.host(first).disk_delays_s.clear()
        await commit(sim.nodes[holder].committer, (), durable=True)
        sim.crash(holder, lose="all")
        sim.restart(first)
        await trio.sleep(1)
        status = Space.META, partition, b"complete"
        assert sim.host(holder).disk.corrupt_row(sim.host(holder).database, status)
        sim.restart(holder)
        await eventually(lambda: holder in sim.nodes, poll_s=0.001)
        await eventually(lambda: not proposed(), poll_s=1e-4)
        sim.crash(first)
        sim.host(first).disk.wipe()
        sim.restart(first)
        await trio.sleep(5)
        sim.heal()
        await sim.wait_converged()
        assert (await orders.get(key)).one() in (b"paid", b"sent")

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("value", [b"open", None])
def test_a_get_overrules_a_former_primary_whose_successor_has_lost_its_disk(value):
    async def main(sim):
        orders, key = sim.store.bucket(ORDERS), "3"
        if value:
            await orders.put(key, value)
        sim.add(is_staged=True)
        await eventually(lambda: 4 in sim.nodes and sim.nodes[1].view.named("n4"))
        former, partition = await hide_proposal(sim, key), partition_of(sim, key)
        giver = sim.nodes[former]
        await sim.store.admin.join("n4")
        await eventually(lambda: not giver.view.is_primary(partition, giver.view.me), poll_s=0.001)
        await eventually(lambda: former not in primaries_of(sim, key), poll_s=0.001)
        assert giver.proposals.holds_any(partition)
        sim.crash(former)
        sim.crash(4)
        sim.host(4).disk.wipe()
        sim.restart(4)
        await trio.sleep(15)
        assert (await orders.get(key)).one() == value
        sim.crash(4)
        await trio.sleep(15)
        await sim.store.admin.remove("n4", force=True)
        sim.restart(former)
        await eventually(lambda: sim.nodes[1].view.is_primary(partition, giver.view.me))
        await assert_stays(sim, key, value)

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_coordinator_lost", [False, True])
def test_a_proposal_stays_void_after_its_node_has_missed_the_seal(is_coordinator_lost):
    async def main(sim):
        orders, key = sim.store.bucket(ORDERS), "1"
        partition, (first, second, _) = partition_of(sim, key), primaries_of(sim, key)
        last = await hide_proposal(sim, key)
        await commit(sim.nodes[last].committer, (), durable=True)
        sim.crash(last)
        await sim.wait_converged()
        assert not (await orders.get(key)).values
        assert not sim.nodes[first].proposals.newest(partition, routing_key(ORDERS, key))
        sim.crash(second)
        sim.restart(second)
        if is_coordinator_lost:
            sim.crash(first)
        sim.restart(last)
        await assert_stays(sim, key, None)
        assert not sim.nodes[last].proposals.undecided()

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
@pytest.mark.usefixtures("_without_seals")
def test_without_seals_gets_write_only_while_a_member_cannot_be_surveyed():
    async def main(sim):
        orders = sim.store.bucket(ORDERS)
        keys = [key for key in map(str, range(100)) if 4 not in primaries_of(sim, key)]
        partition = partition_of(sim, keys[0])
        first, *later = (key for key in keys if partition_of(sim, key) == partition)

        async def get_writes(key):
            await orders.get(key)
            coordinator = sim.nodes[primaries_of(sim, key)[0]]
            return bool(coordinator.replica.get(partition, routing_key(ORDERS, key)))

        sim.crash(4)
        assert await get_writes(first)
        sim.restart(4)
        await sim.wait_converged()
        await trio.sleep(ANSWER_S)
        await orders.get(first)  # Only a request repeats the survey.
        await trio.sleep(1)
        assert not await get_writes(later[0])
        for node in sim.nodes.values():
            node.coordinators.strong.terms.end_all()
        assert not await get_writes(later[1])

    Simulation(nodes=4, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_failing_survey_is_repeated_only_with_the_member_that_cannot_be_reached():
    async def main(sim):
        orders, key = sim.store.bucket(ORDERS), "1"
        first, *_ = primaries = primaries_of(sim, key)
        cut_off, reachable = sorted(sim.nodes.keys() - set(primaries))
        terms, asked = sim.nodes[first].coordinators.strong.terms, []
        ask = terms._peers.ask

        def record(view, node, message, **options):
            if isinstance(message, AskPromise) and not message.ballot:
                asked.append(view.name_of(node))
            ask(view, node, message, **options)

        terms._peers.ask = record
        sim.network.block([(f"n{first}", f"n{cut_off}"), (f"n{cut_off}", f"n{first}")])
        with trio.fail_after(10 * ANSWER_S):
            while asked.count(f"n{cut_off}") < 3:
                await orders.get(key)
                await trio.sleep(1)
        assert asked.count(f"n{reachable}") == 1

    Simulation(nodes=5, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_restart_does_not_revive_the_handover_of_a_promise():
    async def main(sim):
        for number in range(40):
            await sim.store.bucket(ORDERS).put(f"k{number}", b"v")
        sim.add()
        await eventually(lambda: len(sim.nodes) == 5 and sim.has_tokens_in_place())
        await sim.wait_converged()
        await eventually(lambda: not any(map(given_away, sim.nodes.values())))
        former = [k for k, node in sim.nodes.items() if has_former_promise(node)]
        sim.crash(5)
        await commit(sim.nodes[former[0]].committer, (), durable=True)
        sim.crash(former[0])
        sim.restart(former[0])
        await trio.sleep(5)
        assert has_former_promise(sim.nodes[former[0]])
        assert given_away(sim.nodes[former[0]]) == set()

    def given_away(node):
        return set(node.background._handover.held()) - set(node.in_sync_replicas.held())

    def has_former_promise(node):
        others = set(range(16)) - set(node.in_sync_replicas.held())
        return any(node.proposals.promised(partition).ballot for partition in others)

    Simulation(nodes=4, partitions=16).run(main)


@pytest.mark.slow
def test_a_cleanup_with_an_outdated_list_keeps_the_proposals_of_a_primary():
    async def main(sim):
        await sim.store.bucket(ORDERS).put("1", b"open")
        node, partition = sim.nodes[await hide_proposal(sim, "1")], partition_of(sim, "1")
        await eventually(lambda: not node.background.receiver.is_recently_started())
        with pytest.raises(NodeUnavailable, match="the ring is changing"):
            await node.background.cleanup._remove(partition)
        assert node.proposals.holds_any(partition)

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_cleanup_keeps_the_proposals_of_a_partition_that_returns_while_it_asks_the_primaries():
    async def main(sim):
        await sim.store.bucket(ORDERS).put("1", b"open")
        holder, partition = sim.nodes[await hide_proposal(sim, "1")], partition_of(sim, "1")
        (number,) = sim.nodes.keys() - set(primaries_of(sim, "1"))
        node, (proposed, _) = sim.nodes[number], holder.proposals.page(partition, b"")
        receiver = node.background.receiver
        await eventually(lambda: not receiver.is_recently_started())
        node.proposals.inherit(partition, 1, proposed, lambda error: None)

        async def start_receiving():
            receiver.is_receiving = {partition}.__contains__

        async with trio.open_nursery() as nursery:
            nursery.start_soon(start_receiving)  # It runs while the first request is in flight.
            with pytest.raises(NodeUnavailable, match="the ring is changing"):
                await node.background.cleanup._remove(partition)
        assert node.proposals.holds_any(partition)
        assert not node.proposals.is_handed_over(partition)
        del receiver.is_receiving

    Simulation(nodes=4, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_strong_puts_go_on_while_an_additional_primary_confirms_its_copies():
    async def main(sim):
        orders, durations_s = sim.store.bucket(ORDERS), []
        await orders.put("0", b"open")
        sim.add()
        sim.host(3).disk_delays_s.append(0.3)
        await eventually(
            lambda: any(n.replica.mirror.partitions for n in sim.nodes.values()), 60, 0.01
        )
        while not sim.has_tokens_in_place():
            started_s = sim.now
            await orders.overwrite(str(len(durations_s)), b"paid")
            durations_s.append(sim.now - started_s)
            await trio.sleep(0.1)
        assert len(durations_s) > 5
        assert max(durations_s) < 1

    Simulation(nodes=2, partitions=32).run(main)


@pytest.mark.slow
def test_a_join_finishes_although_a_giver_that_keeps_its_vote_keeps_replacing_proposals():
    async def main(sim):
        async def overwrite(key):
            while True:
                await sim.store.bucket(ORDERS).overwrite(key, b"paid")

        await sim.store.bucket("b").overwrite_many({str(number): b"v" for number in range(60)})
        names = ["n1", "n2", "n3", "n4"]
        sim.network.slow({(a, b): 0.03 for a in names for b in names if a != b})
        keys = [key for key in map(str, range(1000)) if partition_of(sim, key) == 7]
        async with trio.open_nursery() as nursery:
            for key in keys[:3]:
                nursery.start_soon(overwrite, key)
            await trio.sleep(0.3)
            sim.add()
            await eventually(
                lambda: 4 in sim.nodes and sim.is_converged() and sim.has_tokens_in_place(), 20
            )
            nursery.cancel_scope.cancel()

    Simulation(nodes=3).run(main)
