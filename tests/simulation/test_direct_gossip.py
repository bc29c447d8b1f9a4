"""With neighbourhoods, digests and progress reach only partners, and keep their guarantees."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.background.purging.neighbourhoods import tally
from dynamo_py.background.purging.neighbourhoods.sponsors import RosterSponsors
from dynamo_py.cluster import membership
from dynamo_py.cluster.maps import versioned_map
from dynamo_py.server.admin.bucket_requests import BucketRequests
from dynamo_py.testing import Simulation, formation
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties, IndexChange, SetBucket

pytestmark = pytest.mark.slow


@pytest.fixture
def sim(monkeypatch):
    monkeypatch.setattr(formation, "STAGGER_S", 0.1)
    monkeypatch.setattr(membership, "GOSSIP_PARTNERS", 4)
    return Simulation(nodes=14, partitions=16, is_formed=True)


async def commit_and_report(sim) -> int:
    for _ in range(20):
        await sim.nodes[1].membership.state.save()
    await trio.sleep(2)
    return sim.nodes[1].progress.now


def test_progress_reaches_only_partners_until_its_node_fails(sim):
    async def main(sim):
        me, receivers = sim.nodes[1].view.me, sim.nodes[1].membership.report_receivers()
        progress = await commit_and_report(sim)

        def informed():
            nodes = sim.nodes.values()
            return {n.view.me for n in nodes if n.membership.progress_of(me) == progress}

        assert set() < informed() <= receivers
        sim.crash(1)
        await trio.sleep(3)
        assert len(informed()) == 13

    sim.run(main)


def test_partners_reveal_a_rollback_of_which_no_sponsor_knows(sim, monkeypatch):
    rollbacks, decide = [], tally.for_starting

    async def record(self, *, discards):
        rollbacks.append(discards)

    monkeypatch.setattr(RosterSponsors, "on_rollback", record)
    monkeypatch.setattr(tally, "for_starting", lambda *a, **k: decide(*a, **k)._replace(progress=0))

    async def main(sim):
        snapshot = sim.host(1).disk.snapshot()
        await commit_and_report(sim)
        sim.crash(1)
        sim.host(1).disk.roll_back(snapshot)
        sim.restart(1)
        await sim.wait_converged()
        assert rollbacks == [False]

    sim.run(main)


def test_an_unannounced_change_is_noticed_by_a_poll_and_spreads_and_is_purged(sim, monkeypatch):
    monkeypatch.setattr(versioned_map, "DELETED_MAX", 0)

    async def main(sim):
        one, *others = members = [node.membership for node in sim.nodes.values()]
        far = next(each for each in others if each.view.me not in one.report_receivers())
        gossiped = one._agent.members()
        assert all(await one.agreement())
        far.state.merge((), (), [BucketEntry("b", 1, BucketProperties())])
        assert one.is_converged
        assert not (await one.agreement()).is_known_to_all
        await trio.sleep(8)
        assert all(each.state.buckets.floor for each in members)
        assert all(await one.agreement())
        assert one._agent.members() == gossiped

    sim.run(main)


def test_a_node_without_contacts_catches_up_before_it_drops_an_index(sim, monkeypatch):
    async def main(sim):
        one, *others = sim.nodes.values()
        # After a network split, members are up again before their first probe arrives.
        monkeypatch.setattr(one.membership._agent, "is_contact", lambda node: False)
        ensure, drop = (
            SetBucket("b", index_change=IndexChange("a", on, "json")) for on in (True, False)
        )
        entry = one.view.buckets.changed(ensure, replicas=3)
        for node in others:
            node.membership.state.merge((), (), [entry])
        await BucketRequests(
            one.membership, one.background.rollback_detection._peers, lambda: 0
        ).set(drop)
        assert one.view.buckets.get("b").version > entry.version

    sim.run(main)
