"""Moving the home of strong buckets, and replacing a lost home."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager, suppress
from itertools import pairwise

import pytest
import trio

from dynamo_py import DynamoError, Overloaded, QuorumNotMet, WrongState
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.regions.home import fencing, recent_changes
from dynamo_py.background.regions.service import RegionService
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.wire.client.values import Put, Quorum, Scan
from dynamo_py.wire.peer.ballots import GetBallots
from dynamo_py.wire.peer.replicas import ReplicaPut
from dynamo_py.wire.region_entries import HomeState, HomeTerm
from simulated_regions import contents, eventually, in_regions, primaries_of

THREE = {"eu": 1, "us": 1, "ap": 1}


@pytest.fixture
def without_stream(monkeypatch):
    """Leave it to the takeover to carry the latest records over."""
    monkeypatch.setattr(RegionService, "send", lambda self, puts: None)


async def home_is(store, name):
    async def has_moved():
        return [each.name for each in await store.admin.regions() if each.is_home] == [name]

    await eventually(has_moved)


async def claimed(sim):
    with trio.move_on_after(5):
        while not any(node.view.regions.home_state.claims for node in sim.nodes.values()):  # noqa: ASYNC110
            await trio.sleep(0.005)


class Load:
    """Clients that draw numbers from one counter, and compete for one lock."""

    def __init__(self, sim):
        self.sim, self.is_running = sim, True
        self.numbers, self.leases, self.errors = [], [], []

    async def count(self, store):
        counter = store.bucket("strong/b").counter("n")
        while self.is_running:
            began_s = self.sim.now
            try:
                self.numbers.append((await counter.add(1), began_s, self.sim.now))
            except DynamoError as error:
                self.errors.append(error)
            await trio.sleep(0.1)

    async def lock(self, store):
        while self.is_running:
            with suppress(DynamoError):
                async with store.lock("job", ttl=3, wait=0) as lease:
                    now_s = self.sim.now
                    self.leases.append((now_s, now_s + min(0.4, lease.left), lease.token))
                    await trio.sleep(0.4)
            await trio.sleep(0.3)

    def check(self):
        """The numbers must be unique and ordered like their calls, and leases must not overlap."""
        assert self.leases
        numbers, latest_start_s = sorted(self.numbers), 0
        for (number, began_s, _), (later, _, ended_s) in pairwise(numbers):
            latest_start_s = max(latest_start_s, began_s)
            assert number < later
            assert latest_start_s < ended_s
        assert numbers[-1][0] - len(numbers) <= sum(e.outcome == "unknown" for e in self.errors)
        for (_, ended_s, token), (began_s, _, later) in pairwise(self.leases):
            assert ended_s <= began_s
            assert token < later


@asynccontextmanager
async def checked_load(sim, *stores):
    load = Load(sim)
    async with trio.open_nursery() as nursery:
        for store in stores:
            nursery.start_soon(load.count, store)
            nursery.start_soon(load.lock, store)
        await trio.sleep(0.5)
        yield load
        count = len(load.numbers)
        await eventually(lambda: len(load.numbers) > count + 5)
        load.is_running = False
    load.check()


@pytest.mark.slow
@in_regions()
async def test_moving_there_and_back_only_pauses_the_clients(sim, eu, us, without_stream):
    async with checked_load(sim, eu, us) as load:
        for name in ("us", "eu"):
            assert (await eu.admin.set_home(name)).done
            await home_is(eu, name)
    assert not load.errors
    assert max(ended_s - began_s for _, began_s, ended_s in load.numbers) < 0.5
    assert not (await eu.admin.set_home("eu")).done


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_moves_under_faults_keep_counters_linearizable_and_locks_exclusive(seed, without_stream):
    @in_regions(seed=seed, partitions=8)
    async def run(sim, eu, us):
        rng = random.Random(seed)
        async with checked_load(sim, eu, us):
            for name in ("us", "eu", "us"):
                k = rng.randint(1, 6)
                others = [other for other in range(1, 7) if other != k]
                (fault, *arguments), (undo, *undo_arguments) = rng.choice(
                    [
                        ((sim.crash, k), (sim.restart, k)),
                        ((sim.pause, k), (sim.resume, k)),
                        ((sim.split, [k], others), (sim.heal,)),
                        ((sim.cut, "us"), (sim.heal,)),
                    ]
                )
                with suppress(DynamoError):
                    await rng.choice([eu, us]).admin.set_home(name)
                await claimed(sim)
                await trio.sleep(rng.uniform(0, 0.12))
                fault(*arguments)
                await trio.sleep(rng.uniform(0.1, 4))
                undo(*undo_arguments)
                await trio.sleep(2)
        await eventually(lambda: not any(n.proposals.undecided() for n in sim.nodes.values()))

    run()


@pytest.mark.slow
@in_regions(THREE, replicas=1)
async def test_concurrent_moves_end_with_one_home(sim, eu, us, ap, without_stream):
    async with checked_load(sim, eu, us, ap):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(us.admin.set_home, "us")
            nursery.start_soon(ap.admin.set_home, "ap")
        await claimed(sim)
        await trio.sleep(0.05)
        await ap.admin.set_home("ap")
        for store in (eu, us, ap):
            await home_is(store, "ap")
        await us.admin.remove_region("eu")
        await eventually(lambda: sorted(sim.nodes) == [2, 3])


@pytest.mark.slow
@pytest.mark.parametrize("keys_max", [1, 1000])
@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_changes_during_the_comparison_arrive(
    sim, eu, us, keys_max, monkeypatch, without_stream
):
    monkeypatch.setattr(recent_changes, "KEYS_MAX", keys_max)
    monkeypatch.setattr(fencing, "PAGE_BYTES_MAX", 200)
    await eu.admin.set_home("us")
    written = {}
    while sim.nodes[1].view.regions.deciding != "us#1":
        written[key := f"k{len(written)}"] = [b"v"]
        await eu.bucket("strong/b").put(key, b"v")
        await trio.sleep(0.01)
    sim.cut("eu")
    assert await contents(us.bucket("strong/b")) == written


@pytest.mark.slow
@in_regions()
async def test_a_node_that_missed_the_move_neither_decides_nor_blocks_it(sim, eu, us):
    await eu.bucket("strong/b").put("k", b"old")
    sim.split([1], [2, 3, 4, 5, 6])
    await us.admin.set_home("us")
    await home_is(us, "us")
    await us.bucket("strong/b").overwrite("k", b"new")
    for k in (2, 3):
        sim.crash(k, lose="all")
    sim.heal()
    sim.cut("us")
    for k in (2, 3):
        sim.restart(k)
    with pytest.raises(DynamoError):
        await eu.bucket("strong/b").get("k")
    sim.heal()
    await sim.wait_converged()
    assert (await eu.bucket("strong/b").get("k")).one() == b"new"


@pytest.mark.slow
@in_regions(THREE, replicas=1)
async def test_the_heir_of_a_lost_home_outwaits_and_outbids_a_lock_it_never_saw(sim, eu, us, ap):
    await eu.admin.raise_fencing_tokens(1 << 50)
    await trio.sleep(2)
    sim.cut("us")
    await eu.bucket("strong/b").put("only in ap", b"v")
    await trio.sleep(0.2)
    sim.cut("eu")
    unseen = await eu.lock("job", ttl=45).__aenter__()
    sim.crash(1)
    sim.heal()
    assert (
        "last changes may be gone; us takes over"
        in (await ap.admin.remove_region("eu", force=True)).done[1]
    )
    await home_is(ap, "us")
    assert (await us.bucket("strong/b").get("only in ap")).one() == b"v"
    with pytest.raises(Overloaded, match="was lost"):
        await ap.lock("job", ttl=45, wait=0).__aenter__()
    async with ap.lock("job", ttl=45, wait=60) as lease:
        assert not unseen.left
        assert lease.token > unseen.token
    sim.crash(2)
    sim.restart(2)
    async with us.lock("job", wait=5):
        pass


@pytest.mark.parametrize("lost", ["eu", "us"])
@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_either_region_can_be_removed_halfway(sim, eu, us, lost):
    store, name = (us, "us") if lost == "eu" else (eu, "eu")
    await eu.bucket("strong/b").put("k", b"v")
    await eu.admin.set_home("us")
    with pytest.raises(WrongState, match="us takes part in a move"):
        await eu.admin.remove_region("us")
    await claimed(sim)
    await trio.sleep(0.05)
    sim.crash(*sim.numbers_in(lost))
    if lost == "us":
        with pytest.raises(QuorumNotMet, match="is moving to us"):
            await store.bucket("strong/b").get("k")
        assert "us is becoming the home" in (await store.admin.regions())[1].waiting_for[0]
    await store.admin.remove_region(lost, force=True)
    await home_is(store, name)
    assert (await store.bucket("strong/b").get("k")).one() == b"v"


@pytest.mark.slow
@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_a_move_to_an_unreachable_region_leaves_the_home_working(sim, eu, us):
    sim.cut("us")
    await eu.admin.set_home("us")
    await trio.sleep(20)
    await eu.bucket("strong/b").put("k", b"v")
    assert "stays the home" in (await eu.admin.set_home("eu")).done[0]
    with pytest.raises(WrongState, match="us has no majority without n2"):
        await eu.admin.set_home("us")
    sim.heal()
    await trio.sleep(20)
    await home_is(us, "eu")


@pytest.mark.slow
@in_regions()
async def test_a_stale_node_serves_no_page_and_inherits_the_fence_with_the_promises(sim, eu, us):
    stale, claim = sim.nodes[1], HomeState(claims=(HomeTerm(1, "us#1"),))
    for k in (2, 3):
        sim.nodes[k].proposals.home = claim  # Unlike the cluster state, this is not gossiped.
    with pytest.raises(DynamoError, match="is moving"):
        await stale.requests.ask(Scan(0, b"strong/b\0", b"", 9, Quorum(), 0), timeout_s=1)
    assert not stale.proposals.is_fenced
    await ask(stale.background.context.peers, stale.view, sim.nodes[2].view.me, GetBallots([]))
    assert stale.proposals.is_fenced
    await eventually(lambda: all(sim.nodes[k].proposals.is_fenced for k in (2, 3)))


@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_proposals_ballots_and_the_retry_floor_are_carried_over(sim, eu, us, monkeypatch):
    await eu.admin.raise_fencing_tokens(20 << 40)
    sim.nodes[1].proposals.floor.raise_to(7, lambda error: None)
    with monkeypatch.context() as patch:
        patch.setattr(Proposals, "choose", lambda self, chosen: None)
        await eu.bucket("strong/b").put("k", b"v")
        await eu.admin.set_home("us")
        await home_is(us, "us")
    assert (await us.bucket("strong/b").get("k")).one() == b"v"
    assert sim.nodes[2].proposals.floor.value == 7
    async with us.lock("new") as lease:
        assert lease.token > 20 << 40


@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_a_page_that_waits_for_the_move_is_read_in_the_new_home(sim, eu, us):
    await us.admin.set_home("us")
    await claimed(sim)
    scan = Scan(0, b"strong/b\0", b"", 9, Quorum(), 0)
    assert not (await sim.nodes[2].requests.ask(scan, timeout_s=5)).degraded


@pytest.mark.slow
@in_regions()
async def test_a_replica_that_has_missed_two_moves_does_not_vote(sim, eu, us):
    for name in ("us", "eu"):
        await eu.admin.set_home(name)
        await sim.wait_converged()
    view = sim.nodes[1].view
    first = view.route(view.partition_of(b"strong/b\0k")).primaries[0]
    coordinator, *others = sorted(map(sim.nodes.get, (1, 2, 3)), key=lambda n: n.view.me != first)
    # This node would drop its proposals if it learned of the first move before the second.
    others[0].proposals.home = HomeState()
    for _ in range(20):
        acked = (await eu.bucket("strong/b").overwrite("k", b"v")).acked
        assert set(acked) == {view.name_of(node.view.me) for node in (coordinator, others[1])}
    others[0].proposals.home = view.regions.home_state


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True])
@in_regions()
async def test_a_write_that_a_read_has_shown_absent_never_appears(sim, eu, us, is_lost):
    key = b"strong/b\0k"
    k = primaries_of(sim, "eu", key)[0]
    await eu.bucket("strong/b").put("k", b"early")  # The key needs a record of this ballot.
    await eu.bucket("strong/b").delete("k")
    sim.split([k], set(sim.nodes) - {k})
    put = Put(key, b"late", b"", bytes(16), 0, Quorum(), 0)
    with pytest.raises(DynamoError) as caught:
        await sim.nodes[k].requests.ask(put, timeout_s=1)
    assert caught.value.outcome == "unknown"
    sim.host(k).crash(silently=True)  # Otherwise its kernel could still deliver the proposal.
    sim.heal()
    await us.admin.set_home("us")
    await home_is(us, "us")
    await trio.sleep(5)
    assert not (await us.bucket("strong/b").get("k")).values
    if is_lost:
        await trio.sleep(3)
        for other in sim.numbers_in("us"):
            sim.crash(other)
        await eu.admin.remove_region("us", force=True)
    else:
        await eu.admin.set_home("eu")
    await home_is(eu, "eu")
    sim.restart(k)
    await trio.sleep(10)
    assert not (await eu.bucket("strong/b").get("k")).values


@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_gets_stop_writing_once_the_old_home_has_no_proposals(sim, eu, us):
    await us.admin.set_home("us")
    await home_is(us, "us")
    await trio.sleep(5)
    sim.cut("eu")
    sim.crash(2)
    sim.restart(2)
    assert not (await us.bucket("strong/b").get("k")).values
    node, key = sim.nodes[2], b"strong/b\0k"
    assert node.proposals.newest(node.view.partition_of(key), key) is None


@pytest.mark.slow
@in_regions()
async def test_the_heir_collects_a_change_that_only_its_slowest_replica_has(
    sim, eu, us, without_stream
):
    keys = [b"strong/b\0k%d" % at for at in range(20)]
    await eu.bucket("strong/b").overwrite_many({key[9:]: b"v" for key in keys})
    for key in keys:
        partition = sim.nodes[1].view.partition_of(key)
        record = sim.nodes[primaries_of(sim, "eu", key)[0]].proposals.newest(partition, key)
        sim.nodes[6].replica.merge([ReplicaPut(partition, key, 0, record)], None)
    for k in sim.numbers_in("eu"):
        sim.crash(k)
    sim.slow(6, delay_s=0.02)
    await us.admin.remove_region("eu", force=True)
    await home_is(us, "us")
    found = await us.bucket("strong/b").get_many([key[9:] for key in keys])
    assert [len(each.values) for each in found.values()] == [1] * len(keys)


@pytest.mark.slow
@pytest.mark.parametrize(("k", "reserve_bytes"), [(3, 0), (2, 1 << 20)])
@in_regions(THREE, replicas=1)
async def test_a_full_disk_delays_a_move_without_stopping_the_home(
    sim, eu, us, ap, k, reserve_bytes
):
    sim.host(k).disk.fill(reserve_bytes=reserve_bytes)
    await eu.admin.set_home("us")
    await trio.sleep(5)
    assert f"n{k}: no room" in (await eu.admin.regions())[1].waiting_for[0]
    await eu.bucket("strong/b").put("k", b"v")
    sim.host(k).disk.empty()
    await home_is(eu, "us")


def first_node_in(sim, region):
    return min(sim.numbers_in(region), key=lambda k: sim.nodes[k].view.me)


@pytest.mark.slow
@in_regions()
async def test_another_node_finishes_a_move_if_the_first_cannot_reach_the_old_home(sim, eu, us):
    await eu.bucket("strong/b").put("k", b"v")
    await eu.admin.set_home("us")
    await claimed(sim)
    sim.split([first_node_in(sim, "us")], sim.numbers_in("eu"))
    assert (await us.bucket("strong/b").get("k", timeout=10)).one() == b"v"


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True])
@in_regions()
async def test_another_node_takes_over_if_the_first_has_a_full_disk(sim, eu, us, is_lost):
    await eu.bucket("strong/b").put("k", b"v", w="everywhere")
    k = first_node_in(sim, "us")
    if is_lost:
        for lost in sim.numbers_in("eu"):
            sim.crash(lost)
    sim.host(k).disk.fill(reserve_bytes=0)
    await (us.admin.remove_region("eu", force=True) if is_lost else eu.admin.set_home("us"))
    await trio.sleep(3)
    assert f"n{k}: no room" in (await us.admin.regions())[-1].waiting_for[-1]
    await home_is(us, "us")
    assert (await us.bucket("strong/b").get("k")).one() == b"v"


@pytest.mark.slow
@in_regions(THREE, replicas=1)
async def test_clients_do_not_wait_for_the_changes_made_while_a_move_was_blocked(
    sim, eu, us, ap, monkeypatch
):
    monkeypatch.setattr(fencing, "PAGE_BYTES_MAX", 1)
    sim.host(3).disk.fill(reserve_bytes=0)
    await eu.admin.set_home("us")
    await eu.bucket("strong/b").overwrite_many({f"k{at}": b"v" for at in range(100)})
    await trio.sleep(10)
    sim.host(3).disk.empty()
    await claimed(sim)
    with trio.fail_after(0.5):
        assert (await us.bucket("strong/b").get("k0")).one() == b"v"
