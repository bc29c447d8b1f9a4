"""A large cluster detects each rollback that a small one does, and starts with members down."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.background.purging.neighbourhoods import tally
from dynamo_py.background.purging.neighbourhoods.sponsors import RosterSponsors
from dynamo_py.background.recovery import remote_check
from dynamo_py.cluster import membership
from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation, formation

pytestmark = pytest.mark.slow

SMALL, LARGE = 5, 14


@pytest.fixture(autouse=True)
def rollbacks(monkeypatch):
    """Records each detected rollback. As in a very large cluster, no sponsor has the report."""
    found, on_rollback, decide = [], RosterSponsors.on_rollback, tally.for_starting

    async def record(self, *, discards):
        found.append(self._view().name_of(self._view().me))
        await on_rollback(self, discards=discards)

    monkeypatch.setattr(RosterSponsors, "on_rollback", record)
    monkeypatch.setattr(tally, "for_starting", lambda *a, **k: decide(*a, **k)._replace(progress=0))
    monkeypatch.setattr(formation, "STAGGER_S", 0.1)
    monkeypatch.setattr(membership, "GOSSIP_PARTNERS", 4)
    return found


def run(main, nodes=LARGE, **options):
    Simulation(**{"nodes": nodes, "partitions": 16, "is_formed": True} | options).run(main)


async def until(condition):
    with trio.fail_after(30):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.05)


async def start(sim, numbers):
    for k in numbers:
        sim.restart(k)
    await until(lambda: all(k in sim.nodes and sim.nodes[k].is_ready for k in numbers))


def crash(sim, numbers):
    for k in numbers:
        sim.crash(k)


def numbers_of(sim, ids):
    return [k for k, node in sim.nodes.items() if node.view.me in ids]


def partners(sim):
    """Return the partners of node 1. In a small cluster, return as many as leave a majority."""
    found = numbers_of(sim, sim.nodes[1].membership.report_receivers())
    return found[: len(sim.nodes) // 2]


async def lose_commits(sim, report_s=4):
    """Crash node 1, and roll it back past commits that it has had time to report."""
    snapshot = sim.host(1).disk.snapshot()
    for _ in range(20):
        await sim.nodes[1].membership.state.save()
    await trio.sleep(report_s)
    sim.crash(1)
    sim.host(1).disk.roll_back(snapshot)


async def partners_crash_too_and_return_first(sim):
    others = partners(sim)
    await lose_commits(sim)
    crash(sim, others)
    await start(sim, others)
    await start(sim, [1])


async def partners_crash_too_and_return_last(sim):
    others = partners(sim)
    await lose_commits(sim)
    crash(sim, others)
    sim.restart(1)
    await trio.sleep(5)
    await start(sim, [*others, 1])


async def a_split_has_just_healed(sim):
    view = sim.nodes[1].view
    lists = map(view.preference_list, view.placement.partitions_of(view.me))
    primaries = numbers_of(sim, {node for each in lists for node in each.primaries})
    side = [1, max(set(primaries) - {1, *partners(sim)})]
    sim.split(side, [k for k in sim.nodes if k not in side])
    await lose_commits(sim, 3)
    # Among hundreds of members, gossip takes longer to spread the report than a start takes.
    sim.nodes[side[1]].membership._agent._swim._direct.release = lambda now, node: None
    sim.heal()
    await until(lambda: all(len(node.view.up) == len(sim.nodes) for node in sim.nodes.values()))
    await start(sim, [1])


async def all_crash(sim):
    await lose_commits(sim)
    crash(sim, others := list(sim.nodes))
    await start(sim, [1, *others])


@pytest.mark.parametrize("nodes", [SMALL, LARGE])
@pytest.mark.parametrize(
    "scenario",
    [
        partners_crash_too_and_return_first,
        partners_crash_too_and_return_last,
        a_split_has_just_healed,
        all_crash,
    ],
)
def test_a_rollback_is_detected(scenario, nodes, rollbacks):
    async def main(sim):
        await trio.sleep(2)
        await scenario(sim)

    run(main, nodes)
    assert rollbacks == ["n1"]


def test_a_rollback_is_detected_if_all_nodes_have_stopped_just_after_the_lost_commits(rollbacks):
    async def main(sim):
        await trio.sleep(2)
        await lose_commits(sim, report_s=1.5)
        for k in (2, 3):
            sim.host(k).restart_gracefully()
        await until(lambda: not sim.nodes)
        await trio.sleep(0.5)
        await start(sim, [1, 2, 3])

    run(main, 3)
    assert rollbacks == ["n1"]


async def restore_snapshots_of_different_ages(sim):
    """Stop all three nodes, and restore snapshots of which node 1 has the oldest."""
    snapshots = {}
    for k in (1, 2, 3):
        for number in range(10):
            await sim.store.bucket("b").put(f"{k}-{number}", b"v", w="all")
        await trio.sleep(6)
        snapshots[k] = sim.host(k).disk.snapshot()
    crash(sim, snapshots)
    for k, snapshot in snapshots.items():
        sim.host(k).disk.roll_back(snapshot)


def test_a_small_cluster_that_is_restored_from_snapshots_serves_the_newest_writes(rollbacks):
    async def main(sim):
        await restore_snapshots_of_different_ages(sim)
        await start(sim, [1, 2, 3])
        sim.crash(3)
        assert (await sim.store.bucket("b").get("3-9")).one() == b"v"

    run(main, 3)
    assert sorted(rollbacks) == ["n1", "n2"]


def test_the_report_of_a_later_process_replaces_a_higher_stored_report(rollbacks):
    async def main(sim):
        await restore_snapshots_of_different_ages(sim)
        await start_bootstrapping(sim, [1, 2])
        await start(sim, [3])
        await sim.wait_converged()
        await trio.sleep(6)
        rollbacks.clear()
        crash(sim, [1, 2, 3])
        await start(sim, [2, 3])

    run(main, 3)
    assert not rollbacks


def test_an_idle_small_cluster_stops_writing():
    async def main(sim):
        await sim.nodes[1].membership.state.save()
        await trio.sleep(7)
        before = [node.progress.now for node in sim.nodes.values()]
        assert sim.nodes[2].membership.reports.stored[sim.nodes[1].view.me] > 0
        await trio.sleep(20)
        assert [node.progress.now for node in sim.nodes.values()] == before

    run(main, 3)


def test_stored_reports_cause_no_further_commits_and_a_start_asks_only_partners():
    async def main(sim):
        await sim.nodes[1].membership.state.save()
        await trio.sleep(7)
        before = [node.progress.now for node in sim.nodes.values()]
        await trio.sleep(3)
        assert [node.progress.now for node in sim.nodes.values()] == before
        sim.crash(1)
        await start(sim, [1])
        assert numbers_of(
            sim, sim.nodes[1].background.rollback_detection._answers._request_counts
        ) == partners(sim)
        joiner = sim.add(is_staged=True)
        await until(
            lambda: joiner in sim.nodes and not sim.nodes[joiner].in_sync_replicas.is_suspended
        )
        assert len(sim.nodes[joiner].background.rollback_detection._answers._request_counts) <= 4

    run(main)


def test_a_bare_majority_serves_after_a_power_failure(monkeypatch, rollbacks):
    monkeypatch.setattr(membership, "GOSSIP_PARTNERS", 12)

    async def main(sim):
        for number in range(30):
            await sim.store.bucket("b").put(str(number), b"v")
            await trio.sleep(0.2)
        lost = numbers_of(sim, sim.nodes[1].view.placement.neighbourhood(0)[5:])
        for k in (everyone := list(sim.nodes)):
            sim.host(k).crash(lose="all")
        await start(sim, [k for k in everyone if k not in lost])
        await sim.store.bucket("b").put("k", b"v")

    run(main, 15, durability="interval")
    assert not rollbacks


def test_starts_and_joins_need_only_sponsors_in_a_large_region(monkeypatch):
    asked, ask = [], remote_check.ask

    async def record(peers, view, node, message, **options):
        asked.append(node)
        return await ask(peers, view, node, message, **options)

    async def main(sim):
        def has_passed(k):
            return sim.nodes[k].background.rollback_detection.remote_check.passed.is_set()

        async def prepare_with_dead_peer(self, local_peers):
            local_peers = list(local_peers)
            assert local_peers or len(self._view().local_nodes) == 1, "its sources may be old"
            await prepare(self, [*local_peers, dead] if dead in self._view().local_nodes else [])

        await sim.store.bucket("b").put("k", b"v")
        await trio.sleep(1)
        large, dead = sim.nodes[1].view.local_nodes.keys(), sim.nodes[13].view.me
        prepare = remote_check.RemoteCheck.prepare
        monkeypatch.setattr(remote_check, "ask", record)
        monkeypatch.setattr(remote_check.RemoteCheck, "prepare", prepare_with_dead_peer)
        crash(sim, [13, 14])
        await start(sim, [14, joiner := sim.add()])
        await until(lambda: has_passed(14) and has_passed(joiner))
        assert large.isdisjoint(asked)

    run(main, is_formed=False, regions={"eu": 13, "us": 1})


async def snapshots_before_a_withdrawal(sim, numbers):
    """Return snapshots that are too old although no key was ever deleted, as after any join."""
    snapshots = {k: sim.host(k).disk.snapshot() for k in numbers}
    for node in map(sim.nodes.get, numbers):
        await node.membership.state.save()
        await node.background.neighbourhoods.stored.relist(withdrawn_at=node.progress.now)
    await trio.sleep(2)
    return snapshots


async def start_bootstrapping(sim, numbers):
    """Like `start`, but do not wait for the replicas, of which a source may be down."""

    def accepts_writes(node):
        parts = node.background
        return parts.rollback_detection.confirmed.is_set() and parts.neighbourhoods.is_ready

    for k in numbers:
        sim.restart(k)
    await until(lambda: all(k in sim.nodes and accepts_writes(sim.nodes[k]) for k in numbers))


async def put_everywhere(sim):
    """Write the key k, and return the numbers of its primaries."""
    await sim.store.bucket("b").put("k", b"v")
    await trio.sleep(1)
    return [k for k, node in sim.nodes.items() if not node.progress.store.is_empty(Space.RECORDS)]


def test_primaries_that_are_too_old_together_keep_their_partition():
    async def main(sim):
        snapshots = await snapshots_before_a_withdrawal(sim, await put_everywhere(sim))
        crash(sim, snapshots)
        for k, snapshot in snapshots.items():
            sim.host(k).disk.roll_back(snapshot)
        await start(sim, snapshots)
        assert (await sim.store.bucket("b").get("k")).one() == b"v"

    run(main)


def test_wiped_primaries_start_while_the_third_is_down():
    async def main(sim):
        dead, *wiped = await snapshots_before_a_withdrawal(sim, await put_everywhere(sim))
        crash(sim, [dead, *wiped])
        for k in wiped:
            sim.host(k).disk.wipe()
            await start_bootstrapping(sim, [k])

    run(main)


@pytest.mark.parametrize("is_wiped", [True, False])
def test_a_region_without_sponsors_starts_while_a_member_is_down(is_wiped):
    async def main(sim):
        # The other region need not be large any more.
        await sim.nodes[1].membership.state.decide(has_neighbourhoods=True)
        await trio.sleep(3)
        await put_everywhere(sim)
        *lost, dead = sim.numbers_in("us")
        snapshots = {k: sim.host(k).disk.snapshot() for k in lost}
        for k in lost * 20:
            await sim.nodes[k].membership.state.save()
        await trio.sleep(5)
        crash(sim, lost)
        await trio.sleep(5)  # Gossip takes their last reports to the other region.
        sim.crash(dead)
        for k, snapshot in snapshots.items():
            sim.host(k).disk.wipe() if is_wiped else sim.host(k).disk.roll_back(snapshot)
        await start_bootstrapping(sim, lost)

    run(main, is_formed=False, regions={"eu": 2, "us": 3})
