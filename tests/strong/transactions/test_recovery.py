"""A commit that is interrupted or delayed at any step ends wholly applied or not at all."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import combinations

import pytest
import trio

from dynamo_py import DeadlineExceeded, DiskFull, DynamoError, Overloaded, QuorumNotMet
from dynamo_py.causality.intents import stored_entries
from dynamo_py.client.activity import held_keys
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.strong.transactions.commits import CommitCoordinator
from dynamo_py.requests.strong.transactions.single_node import SingleNodeCommits
from dynamo_py.requests.strong.transactions.steps import StepRunner
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.testing import Simulation
from dynamo_py.testing.faults import RESERVE_BYTES
from dynamo_py.testing.monitors.reserve import ReserveMonitor
from dynamo_py.testing.simulation import USER
from dynamo_py.wire.peer.transactions import GetCommitStatus
from planted_bugs import with_planted_bugs
from simulated_regions import eventually, in_regions
from stalled_commits import half_applied, meet_obstacle

pytestmark = pytest.mark.slow

KEYS = "abcd"


async def add_one(store, **options):
    bucket = store.bucket("strong/b", codec="json")

    async def add(tx):
        for key, value in (await tx.read_many(bucket, list(KEYS), default=0)).items():
            tx.write(bucket, key, value + 1)

    await store.transaction(add, **options)


async def values(store, **options):
    bucket = store.bucket("strong/b", codec="json")
    return {(await bucket.get(key, **options)).one(0) for key in KEYS}


def is_finished(sim):
    keys = [b"strong/b\0" + key.encode() for key in KEYS]
    return not any(
        stored_entries(node.proposals.newest(node.view.partition_of(key), key))
        for node in sim.nodes.values()
        for key in keys
    )


class StoppedCommit:
    """Stops the first node that reaches a kind of step, until `resumed` is set."""

    def __init__(self, monkeypatch, kind):
        self.resumed, self._runner, run = trio.Event(), None, StepRunner.run

        async def stopping(runner, step, deadline):
            if step.kind == kind and self._runner in (None, runner):
                self._runner = runner
                await self.resumed.wait()
            await run(runner, step, deadline)

        monkeypatch.setattr(StepRunner, "run", stopping)
        monkeypatch.setattr(SingleNodeCommits, "commit", meet_obstacle)

    async def abandon(self, sim):
        """Start the commit, close its client, and return the number of its node."""
        async with sim.client("gone") as store, trio.open_nursery() as nursery:
            nursery.start_soon(add_one, store)
            await eventually(lambda: self._runner, poll_s=0.01)
            nursery.cancel_scope.cancel()
        coordinator = self._runner._coordinator
        return next(k for k, node in sim.nodes.items() if node.coordinators.main is coordinator)


STOPS = pytest.mark.parametrize(("kind", "expected"), [("decide", 0), ("apply", 1), ("forget", 1)])


@STOPS
@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_other_nodes_finish_the_commit_of_a_stopped_node(monkeypatch, fault, kind, expected):
    async def main(sim):
        stopped = StoppedCommit(monkeypatch, kind)
        number = await stopped.abandon(sim)
        getattr(sim, fault)(number)
        assert await values(sim.store, timeout=10) == {expected}
        (sim.restart if fault == "crash" else sim.resume)(number)
        stopped.resumed.set()
        await sim.wait_converged()
        await eventually(lambda: is_finished(sim))
        assert await values(sim.store) == {expected}

    Simulation(nodes=3, partitions=8).run(main)


@STOPS
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_restarted_cluster_finishes_a_commit_without_a_request(
    monkeypatch, nodes, kind, expected
):
    async def main(sim):
        await StoppedCommit(monkeypatch, kind).abandon(sim)
        await trio.sleep(0.1)
        await sim.store.bucket("other").put("k", b"commits the chosen records", w="all")
        assert not is_finished(sim)
        for step in (sim.crash, sim.restart):
            for number in range(1, nodes + 1):
                step(number)
        await sim.wait_converged()
        await eventually(lambda: is_finished(sim), 20)
        assert await values(sim.store) == {expected}

    Simulation(nodes=nodes, partitions=8, forget_after_s=1).run(main)


def test_a_transaction_without_reads_succeeds_right_after_a_restart(monkeypatch):
    async def main(sim):
        async def write(tx):  # Unlike a get, a commit does not show the intent to the sweeper.
            tx.write(sim.store.bucket("strong/b", codec="json"), KEYS[-1], 1)

        await StoppedCommit(monkeypatch, "decide").abandon(sim)
        await trio.sleep(0.1)
        await sim.store.bucket("other").put("k", b"commits the chosen records", w="all")
        for step in (sim.crash, sim.restart):
            for number in (1, 2, 3):
                step(number)
        await sim.wait_converged()
        await sim.store.transaction(write, timeout=3)

    Simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize(("kind", "direction"), [("decide", "back"), ("apply", "forward")])
def test_operators_see_held_keys_and_the_work_of_the_sweeper(monkeypatch, kind, direction):
    async def main(sim):
        admin, number = sim.store.admin, await StoppedCommit(monkeypatch, kind).abandon(sim)
        await trio.sleep(0.25)
        held = dict(held_keys((await admin.activity()).nodes))
        assert sorted(held) == [b"strong/b\0" + key.encode() for key in KEYS[1:]]
        assert all(0.1 < age_s < 0.5 for age_s in held.values())
        found = await admin.explain("strong/b", "b")
        assert found.is_held
        assert "strong/b" not in repr(found), "the anchor's name needs another right"
        assert not (await admin.explain("strong/b", "a")).is_held
        sim.crash(number)
        await eventually(lambda: is_finished(sim))
        await trio.sleep(2)
        metrics = [node.metrics() for node in sim.nodes.values()]
        assert max(each[f"transactions_rolled_{direction}_total"] for each in metrics) == 1
        assert not any(each["transaction_longest_hold_seconds"] for each in metrics)
        assert max(node.swept for node in (await admin.activity()).nodes) == 1

    Simulation(nodes=3, partitions=8).run(main)


def record_aborts(monkeypatch):
    """Return a list that gets the runner of each abort, which is the first step of every sweep."""
    runners, decide = [], StepRunner.decide

    async def recording(runner, step, deadline):
        if step.kind == "abort":
            runners.append(runner)
        return await decide(runner, step, deadline)

    monkeypatch.setattr(StepRunner, "decide", recording)
    return runners


@pytest.mark.parametrize(("kind", "stop_s"), [("decide", 8), ("apply", 8), ("forget", 3)])
def test_a_slow_commit_is_not_swept_even_if_its_node_answers_late(monkeypatch, kind, stop_s):
    aborts, ask = record_aborts(monkeypatch), Peers.ask

    async def main(sim):
        def asking_late(peers, view, node, message, *, wait_s, on_reply):
            send = partial(ask, peers, view, node, message, wait_s=wait_s, on_reply=on_reply)
            if not isinstance(message, GetCommitStatus):
                return send()
            time_out = partial(on_reply, DeadlineExceeded("no reply"))
            timers = next(each.timers for each in sim.nodes.values() if each.view.me == view.me)
            return timers.set(min(wait_s, 2), send if wait_s > 2 else time_out)

        monkeypatch.setattr(Peers, "ask", asking_late)
        stopped = StoppedCommit(monkeypatch, kind)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(add_one, sim.store, timeout=60))
            await trio.sleep(stop_s)
            stopped.resumed.set()
        await eventually(lambda: is_finished(sim))
        await trio.sleep(3)
        assert await values(sim.store) == {1}
        assert not aborts

    Simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize(("fault", "held_s_max"), [("crash", 1), ("pause", 4)])
def test_one_primary_quickly_frees_each_key_of_a_failed_node(monkeypatch, fault, held_s_max):
    aborts = record_aborts(monkeypatch)

    async def main(sim):
        number = await StoppedCommit(monkeypatch, "decide").abandon(sim)
        await trio.sleep(0.1)
        others = [node for k, node in sim.nodes.items() if k != number]
        assert all(node.proposals.unfinished.by_key for node in others)
        getattr(sim, fault)(number)
        await eventually(lambda: not any(n.proposals.unfinished.by_key for n in others), held_s_max)
        if fault == "crash":
            assert len(aborts) == len(KEYS[1:])

    Simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize(
    ("delay_s", "timeout_s", "seed"), [(0.15, 5, 1), (0.15, 5, 6), (0.3, 15, 1)]
)
def test_commits_succeed_over_slow_links(delay_s, timeout_s, seed):
    async def main(sim):
        for link in combinations(sim.nodes, 2):
            sim.slow(link, delay_s=delay_s)
        for _ in range(3):
            await add_one(sim.store, timeout=timeout_s)
        assert await values(sim.store) == {3}

    Simulation(seed, nodes=5, partitions=16).run(main)


@pytest.mark.parametrize(("reaches_coordinator", "seed"), [(True, 1), (True, 6), (False, 1)])
def test_the_first_gets_of_a_client_succeed_over_slow_links(reaches_coordinator, seed):
    async def main(sim):
        for link in combinations(sim.nodes, 2):
            sim.slow(link, delay_s=0.3)
        if not reaches_coordinator:
            sim.network.block([(USER, "n1"), ("n1", USER)])
        get = partial(sim.store.bucket("strong/b").get, timeout=5 if reaches_coordinator else 15)
        async with trio.open_nursery() as nursery:  # The client is still dialling n1.
            for key in KEYS:
                nursery.start_soon(get, key)

    Simulation(seed, nodes=5, partitions=16).run(main)


@in_regions()
async def test_commits_succeed_from_another_region(sim, eu, us):
    for store in (us, eu, us):
        await add_one(store)
    assert await values(us) == {3}
    await eventually(lambda: is_finished(sim))


def test_a_get_after_an_unknown_outcome_is_final(monkeypatch):
    async def main(sim):
        stopped = StoppedCommit(monkeypatch, "hold")
        with trio.move_on_after(0.3), suppress(DynamoError):
            await add_one(sim.store)
        assert not (await sim.store.bucket("strong/b").get(KEYS[-1])).exists
        stopped.resumed.set()
        await trio.sleep(2)
        assert await values(sim.store) == {0}

    Simulation(nodes=3, partitions=8).run(main)


@with_planted_bugs
def test_a_deleted_anchor_is_collected_only_after_the_release():
    async def main(sim):
        def record(key):
            return node.replica.record_or_none(node.view.partition_of(key), key)

        node, bucket, anchor = sim.nodes[1], sim.store.bucket("strong/b"), b"strong/b\0a"
        await bucket.put("unmarked", b"v")
        async with half_applied(sim.store, bucket, {"a": b"v", "b": b"v"}):
            await bucket.delete("a")
            await bucket.delete("unmarked")
            await eventually(lambda: record(b"strong/b\0unmarked") is None, 100, 1)
            assert stored_entries(record(anchor))
            purged = (anchor, digest_of(anchor, record(anchor)), True)
            assert node.replica.collect(node.view.partition_of(anchor), [purged]) == []
        await eventually(lambda: record(anchor) is None, 300, 1)

    Simulation(nodes=1, partitions=4, forget_after_s=1).run(main)


def test_keys_that_were_only_held_are_collected(monkeypatch):
    commits = "dynamo_py.requests.strong.transactions.commits"
    monkeypatch.setattr(f"{commits}.checks_of", lambda commit: [])

    async def main(sim):
        await sim.store.transaction(
            lambda tx: tx.read_many(sim.store.bucket("strong/b"), list(KEYS))
        )
        assert not all(node.copies.is_empty() for node in sim.nodes.values())
        await eventually(lambda: all(node.copies.is_empty() for node in sim.nodes.values()), 300, 1)

    Simulation(nodes=3, partitions=8, forget_after_s=1).run(main)


@in_regions()
async def test_a_commit_whose_reply_is_lost_in_a_home_move_is_applied_once(
    sim, eu, us, monkeypatch
):
    commit, committed = CommitCoordinator.commit, trio.Event()

    async def with_first_reply_lost(self, asked, **options):
        reply = await commit(self, asked, **options)
        if not committed.is_set():
            committed.set()
            await trio.sleep(60)
        return reply

    await add_one(us)
    monkeypatch.setattr(CommitCoordinator, "commit", with_first_reply_lost)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: add_one(us, timeout=30))
        await committed.wait()
        await us.admin.set_home("us")
    assert await values(us) == {2}


def test_readers_of_a_held_key_do_not_use_up_ballots(monkeypatch):
    async def main(sim):
        def ballots():
            return [sim.nodes[1].proposals.promised(partition) for partition in range(8)]

        await StoppedCommit(monkeypatch, "decide").abandon(sim)
        before = ballots()
        with pytest.raises(Overloaded, match="holds this key"):
            await sim.store.bucket("strong/b").get(KEYS[-1])
        assert ballots() == before

    Simulation(nodes=3, partitions=8).run(main)


def test_a_commit_whose_anchor_has_no_majority_holds_nothing():
    async def main(sim):
        def primaries(key):
            view = sim.nodes[1].view
            route = view.route(view.partition_of(b"strong/b\0" + key.encode()))
            return [k for k, node in sim.nodes.items() if node.view.me in route.primaries]

        async def copy_other(tx):
            tx.write(bucket, "a", await tx.read(bucket, other, b""))

        await add_one(sim.store)
        bucket, down = sim.store.bucket("strong/b"), primaries("a")[:2]
        other = next(key for key in "efghijklm" if not {*down} <= {*primaries(key)})
        for number in down:
            sim.crash(number)
        await sim.wait_converged()
        with pytest.raises(QuorumNotMet):
            await sim.store.transaction(copy_other)
        await bucket.put(other, b"free")

    Simulation(nodes=5, partitions=16).run(main)


@pytest.mark.parametrize(("kind", "expected"), [("decide", 1), ("apply", 2)])
def test_full_disks_leave_no_key_held(monkeypatch, kind, expected):
    async def main(sim):
        await add_one(sim.store)
        stopped = StoppedCommit(monkeypatch, kind)
        await stopped.abandon(sim)
        await trio.sleep(0.1)
        await sim.store.bucket("other").put("k", b"commits the chosen records", w="all")
        for host in sim.hosts:
            host.disk.fill(reserve_bytes=RESERVE_BYTES)
        stopped.resumed.set()
        await eventually(lambda: is_finished(sim))
        with pytest.raises(DiskFull):
            await sim.store.bucket("strong/b").overwrite("a", b"7")
        with pytest.raises(DynamoError):
            await add_one(sim.store)
        assert await values(sim.store) == {expected}
        assert any(host.disk.in_reserve for host in sim.hosts)
        assert ReserveMonitor(sim).check() == []

    Simulation(nodes=3, partitions=8).run(main)
