"""Nodes and clients neither dial nor remember the members that a cluster once had."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.gossip import GossipConfig
from dynamo_py.net.links.outgoing_links import OutgoingLinks
from dynamo_py.requests.strong.ballots import tag_of
from dynamo_py.testing import Simulation
from dynamo_py.testing.object_graph import reachable
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_OPTIONAL_MEMBERS
from gossip.messages import Digests, TableSummary
from gossip.outbox import Outbox
from gossip.swim import Swim

FORGET_S = 8

ALLOWED = (
    # A removal is permanent, so the member map keeps the entry.
    "MemberMap.",
    "Ports.other_machines",
    # The lists of the previous ring, which the next change replaces.
    "PreferenceList.primaries",
    # The answers of the members that the process has asked at its start.
    "MemberAnswers.",
    # The senders of the latest transfer, which the next transfer drops.
    "TransferReceiver._busy_s",
)
# The nodes that have recently delayed a request. The next watch forgets them.
ALLOWED_IN_CLIENTS = {"Delays._windows"}


@pytest.fixture
def short_memory(monkeypatch):
    """Shorten the times for which nodes and clients remember a member on purpose."""
    config = partial(GossipConfig, forget_after_s=FORGET_S)
    monkeypatch.setattr("dynamo_py.gossip.GossipConfig", config)
    monkeypatch.setattr("gossip.swim.FORGET_INTERVAL_S", 1)
    monkeypatch.setattr("dynamo_py.background.copying.history.KEEP_S", FORGET_S)
    monkeypatch.setattr("dynamo_py.client.transport.session.RING_AGE_S_MAX", FORGET_S)


@pytest.fixture
def failed_dials(monkeypatch):
    """Count the failed connection attempts of all nodes and clients, by address."""
    failed, on_dial_failed = Counter(), OutgoingLinks._on_dial_failed

    def count(links, destination, error):
        failed[destination.address] += 1
        on_dial_failed(links, destination, error)

    monkeypatch.setattr(OutgoingLinks, "_on_dial_failed", count)
    return failed


@pytest.fixture
def gossip_sent(monkeypatch):
    """Count the gossip messages of all nodes, by type."""
    sent, send_with = Counter(), Outbox.send_with

    def count(outbox, address, body, updates=()):
        sent[type(body)] += 1
        send_with(outbox, address, body, updates)

    monkeypatch.setattr(Outbox, "send_with", count)
    return sent


async def use(store):
    """Send the kinds of requests for which nodes and clients measure other nodes."""
    plain, strong = store.bucket("plain"), store.bucket("strong/keys")
    for number in range(12):
        for bucket in (plain, strong):
            await bucket.update(f"k{number}", lambda _: b"value")
    assert await plain.count() == 12
    await store.admin.status()


async def joined(sim):
    number = sim.add()
    await trio.sleep(2)
    await sim.wait_converged()
    return number


async def leave(sim, number):
    await sim.store.admin.leave(f"n{number}")
    while not sim.host(number).is_retired:  # noqa: ASYNC110
        await trio.sleep(0.5)


def addresses_of(host):
    return {host.config.listen, host.config.peer_listen}


def traces_of(host):
    node = host.node.view.me
    return {node, node.hex(), tag_of(node), host.name, *addresses_of(host)}


def holders(root, traces):
    names = ((at, found) for at, found in reachable(root) if type(found) in (str, bytes, int))
    return {holder for holder, found in names if found in traces}


@pytest.mark.slow
def test_no_trace_remains_of_members_that_left_were_removed_or_moved(short_memory):
    async def main(sim):
        admin = sim.store.admin
        async with sim.client("idle") as idle:
            leaver, dead, mover = await joined(sim), await joined(sim), await joined(sim)
            for store in (sim.store, idle):
                await use(store)
            traces = traces_of(sim.host(leaver)) | traces_of(sim.host(dead))
            traces |= addresses_of(sim.host(mover))
            assert "Membership._last_levels" in holders(sim.nodes[1], traces)
            assert "Distances._floors" in holders(idle, traces)
            sim.host(2).restart_gracefully()  # It now starts with the stored addresses.
            await trio.sleep(3)

            sim.crash(mover)
            sim.host(mover).move("elsewhere", 8800)
            sim.restart(mover)
            await sim.wait_converged()
            await leave(sim, leaver)
            sim.host(dead).retire()
            await use(sim.store)
            await sim.wait_converged()
            await admin.remove(f"n{dead}")
            await sim.wait_converged()
            await use(sim.store)
            await trio.sleep(3 * FORGET_S)

            for number in (1, 2, 3):  # The other node has the departed members as seeds.
                found = holders(sim.nodes[number], traces)
                assert {holder for holder in found if not holder.startswith(ALLOWED)} == set()
            for store in (sim.store, idle):
                assert holders(store, traces) <= ALLOWED_IN_CLIENTS

    Simulation(nodes=3, partitions=8).run(main)


@pytest.mark.slow
def test_restarts_do_not_keep_a_departed_member_in_gossip(short_memory, failed_dials):
    async def main(sim):
        await leave(sim, await joined(sim))
        # No process lives long enough to forget a member that it has learned of at its start.
        for number in (1, 2, 3) * 3:
            await trio.sleep(FORGET_S / 4)
            sim.host(number).restart_gracefully()
        await trio.sleep(2)
        assert failed_dials["n4:7701"]
        failed_dials.clear()
        await trio.sleep(3)
        assert not failed_dials

    Simulation(nodes=3, partitions=8).run(main)


@pytest.mark.slow
def test_a_node_that_joins_after_a_removal_causes_no_lasting_push_pulls(gossip_sent):
    async def main(sim):
        await leave(sim, 2)
        await joined(sim)
        await trio.sleep(20)
        gossip_sent.clear()
        await trio.sleep(20)
        assert gossip_sent[TableSummary]
        assert not gossip_sent[Digests]

    Simulation(nodes=2, replicas=1, partitions=4).run(main)


@pytest.mark.slow
def test_gossip_counts_removed_members_until_the_last_node_is_upgraded(monkeypatch):
    optional = {}
    monkeypatch.setattr(Swim, "set_optional", lambda swim, to: optional.update({swim.me.name: to}))

    async def main(sim):
        await leave(sim, 3)
        for level, count in ((LEVEL_WITH_OPTIONAL_MEMBERS - 1, 0), (LEVEL, 1)):
            sim.host(2).level = level
            sim.host(2).restart_gracefully()
            await trio.sleep(5)
            assert len(optional["n1"]) == count

    Simulation(nodes=3, replicas=1, partitions=4).run(main)


@pytest.mark.slow
def test_a_node_of_a_region_forgets_that_a_past_member_was_leaving():
    async def main(sim):
        traces = {sim.nodes[3].view.me}
        await sim.store.admin.leave("n3")
        with trio.fail_after(10):
            while "Refill._leavers" not in holders(sim.nodes[2], traces):  # noqa: ASYNC110
                await trio.sleep(0.2)
        await trio.sleep(15)
        assert sim.host(3).is_retired
        assert "Refill._leavers" not in holders(sim.nodes[2], traces)

    Simulation(regions={"eu": 1, "us": 2}, replicas=1, partitions=4).run(main)


@pytest.mark.slow
def test_only_gossip_probes_the_seeds_of_departed_members(short_memory, failed_dials):
    async def main(sim):
        for number in (1, 2):  # They now have all nodes as seeds, as the client has.
            sim.host(number).restart_gracefully()
            await trio.sleep(3)
        await leave(sim, 3)
        await leave(sim, 4)
        await trio.sleep(2 * FORGET_S)
        failed_dials.clear()
        await trio.sleep(20)
        assert 0 < failed_dials.total() <= 2 * 21
        assert not any(address.endswith(":7700") for address in failed_dials)

    Simulation(nodes=4, replicas=2, partitions=8).run(main)


@pytest.mark.slow
def test_sides_that_removed_each_other_find_out_although_all_nodes_restarted():
    async def main(sim):
        for host in sim.hosts:  # No seed leads to the other side.
            host.config = replace(host.config, seeds=())
        sim.split([1, 2], [3, 4])
        await trio.sleep(15)
        for operator, others in (("a", ("n3", "n4")), ("b", ("n1", "n2"))):
            sim.network.block([(operator, other) for other in others])
            async with sim.client(operator) as store:
                for other in others:
                    await store.admin.remove(other, force=True)
        await trio.sleep(3)
        for number in (1, 2, 3, 4):
            sim.host(number).restart_gracefully()
            await trio.sleep(4)
        assert len(sim.nodes) == 4
        sim.heal()
        with trio.fail_after(30):
            while len(sim.nodes) > 2:  # noqa: ASYNC110
                await trio.sleep(0.5)

    Simulation(nodes=4, replicas=2, partitions=8).run(main)
