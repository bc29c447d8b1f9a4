"""A reply counts towards a majority only while its sender still has what it acknowledged.

In most tests, one primary replies and loses its disk, a second replies late, and the third fails.
"""

from __future__ import annotations

import pytest
import trio

from dynamo_py import DynamoError, NodeUnavailable, QuorumNotMet
from dynamo_py.background.recovery import rollback_rules
from dynamo_py.background.regions import relay
from dynamo_py.background.regions.home.fencing import ReplicaFencing
from dynamo_py.background.regions.lifecycle import RegionLifecycle
from dynamo_py.background.regions.pulls import Pulls
from dynamo_py.background.regions.service import RegionService
from dynamo_py.background.roll_call import RollCall
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.server.admin import fencing_requests
from dynamo_py.wire.client.fencing import RaiseTokens
from dynamo_py.wire.client.values import Put, Quorum
from simulated_regions import contents, eventually, in_regions, lag_s, primaries_of, states

KEY = b"strong/b\0k"
QUIET = {"partitions": 4, "exchange_interval_s": 600}
LOSSES = pytest.mark.parametrize("loss", ["wiped", "rolled back"])


async def lose_disk(sim, k, loss):
    """Restart a node with an empty disk or its snapshot, and wait until it counts as in sync."""
    host = sim.host(k)
    host.crash()
    if loss == "wiped":
        host.disk.wipe()
    else:
        host.roll_back(host.copies[-1])
    host.start()
    await eventually(lambda: k in sim.nodes and len(sim.nodes[k].in_sync_replicas.voting()) == 4)


def delay(monkeypatch, kind, name, *, late, failing, applies=lambda asked: True):
    """Make a method of ``failing`` fail, and of ``late`` wait for the returned event."""
    release, answer = trio.Event(), getattr(kind, name)

    async def delayed(part, asked):
        if part is failing and applies(asked):
            raise NodeUnavailable("fails in this test")
        if part is late and applies(asked):
            await release.wait()
        return await answer(part, asked)

    monkeypatch.setattr(kind, name, delayed)
    return release


def has_opened(sim):
    return any(node.view.regions.home_state.opened.version for node in sim.nodes.values())


@pytest.mark.slow
@LOSSES
@in_regions(**QUIET)
async def test_a_move_copies_a_write_again_to_a_replica_that_has_lost_it(
    sim, eu, us, monkeypatch, loss
):
    mover, late, lost = sorted(sim.numbers_in("us"), key=lambda k: sim.nodes[k].view.me)
    partition = sim.nodes[lost].view.partition_of(KEY)
    sim.host(lost).copy_disk()
    fencing = {"late": sim.nodes[late].home._fencing, "failing": sim.nodes[mover].home._fencing}
    release = delay(monkeypatch, ReplicaFencing, "adopt", **fencing)
    with monkeypatch.context() as patch:  # The write then travels only with the move.
        patch.setattr(Proposals, "choose", lambda self, chosen: None)
        patch.setattr(RegionService, "send", lambda self, puts: None)
        await eu.bucket("strong/b").put("k", b"v")
        await us.admin.set_home("us")
        await eventually(lambda: sim.nodes[lost].proposals.newest(partition, KEY))
        await trio.sleep(0.5)
        await lose_disk(sim, lost, loss)
        assert sim.nodes[lost].proposals.newest(partition, KEY) is None
        release.set()
        await eventually(lambda: has_opened(sim), poll_s=0.01)
    sim.crash(late)
    assert (await us.bucket("strong/b").get("k", timeout=20)).values == (b"v",)


@pytest.mark.slow
@LOSSES
@in_regions(**QUIET)
async def test_a_move_fences_a_replica_again_that_has_lost_its_disk(sim, eu, us, monkeypatch, loss):
    fenced, fence = [], ReplicaFencing.fence

    async def record(self, asked):
        page = await fence(self, asked)
        fenced.extend([self] * bool(asked.home.claims))
        return page

    monkeypatch.setattr(ReplicaFencing, "fence", record)
    sim.host(3).copy_disk()
    fencing = {"late": sim.nodes[1].home._fencing, "failing": sim.nodes[2].home._fencing}
    release = delay(
        monkeypatch, ReplicaFencing, "fence", **fencing, applies=lambda asked: asked.home.claims
    )
    await us.admin.set_home("us")
    await eventually(lambda: fenced.count(sim.nodes[3].home._fencing) == 4)
    await trio.sleep(0.5)
    await lose_disk(sim, 3, loss)
    release.set()
    await eventually(lambda: has_opened(sim), poll_s=0.01)
    assert fenced.count(sim.nodes[3].home._fencing) >= 4


@pytest.mark.slow
@LOSSES
@in_regions(**QUIET)
async def test_a_region_has_caught_up_only_if_a_majority_still_has_the_write(
    sim, eu, us, monkeypatch, loss
):
    def skip(self, puts):
        for remote in self._remotes.values():
            remote.backlog.miss(puts[0].partition, trio.current_time(), trio.current_time())

    def holders():
        return [k for k in primaries if sim.nodes[k].stats().keys]

    await eventually(lambda: not any(map(lag_s, sim.nodes.values())))
    primaries = lost, late, failing = primaries_of(sim, "us", b"b\0k")
    sim.host(lost).copy_disk()
    monkeypatch.setattr(RegionService, "send", skip)
    # A node that has not heard from both neighbours in time would refill from the other region.
    monkeypatch.setattr(rollback_rules, "may_have_lost_majority", lambda *facts: False)
    monkeypatch.setattr(relay, "_batches", lambda view, records: [])
    pulls = {"late": sim.nodes[late].regions._pulls, "failing": sim.nodes[failing].regions._pulls}
    release = delay(monkeypatch, Pulls, "_pull", **pulls)
    await eu.bucket("b").put("k", b"v")
    await eventually(lambda: sim.nodes[late].regions._pulls.is_busy)
    assert holders() == [lost]
    await lose_disk(sim, lost, loss)
    assert not holders()
    release.set()
    await eventually(lambda: not any(lag_s(sim.nodes[k]) for k in sim.numbers_in("eu")))
    assert holders() == [lost, late]


@pytest.mark.slow
@LOSSES
@in_regions({"eu": 2, "us": 1}, replicas=1, **QUIET)
async def test_a_region_stays_if_its_heir_loses_a_disk_just_after_confirming(
    sim, eu, us, monkeypatch, loss
):
    _, lost = sorted(sim.hosts[:2], key=lambda host: host.node.view.me)
    why_outdated = RegionLifecycle._why_outdated

    def crash_once(self, entry):
        monkeypatch.setattr(RegionLifecycle, "_why_outdated", why_outdated)
        sim.crash(sim.hosts.index(lost) + 1)
        return ""

    lost.copy_disk()
    await us.bucket("b").overwrite_many({f"k{number}": b"v" for number in range(24)})
    monkeypatch.setattr(RegionLifecycle, "_why_outdated", crash_once)
    await us.admin.remove_region("us")
    await eventually(lambda: len(sim.nodes) < 3)
    if loss == "wiped":
        lost.disk.wipe()
    else:
        lost.roll_back(lost.copies[-1])
    lost.start()
    await eventually(lambda: 3 not in sim.nodes)
    await sim.wait_converged()
    assert await states(eu) == {"eu": "active"}
    assert len(await contents(eu.bucket("b"))) == 24


@pytest.mark.slow
@pytest.mark.parametrize(("flaky", "rounds_min"), [(["eu"], 1), (["eu", "eu"], 2), (["us"], 2)])
@in_regions(**QUIET)
async def test_a_removal_starts_again_only_for_broken_links_that_it_cannot_spare(
    sim, eu, us, monkeypatch, flaky, rounds_min
):
    first = min(sim.numbers_in("eu"), key=lambda k: sim.nodes[k].view.me)
    node, restarted, rounds = sim.nodes[first], RollCall.restarted, []
    others = {region: iter(set(sim.numbers_in(region)) - {first}) for region in ("eu", "us")}
    addresses = [node.view.address_of(sim.nodes[next(others[each])].view.me) for each in flaky]

    async def break_links_once(self):
        rounds.append(self)
        for address in addresses if len(rounds) == 1 else ():
            node.links.link_to(address).connection.reset()
        return await restarted(self)

    monkeypatch.setattr(RollCall, "restarted", break_links_once)
    await eu.admin.remove_region("us")
    await eventually(lambda: not node.view.remote)
    assert min(len(rounds), 2) == rounds_min


@LOSSES
@in_regions({"eu": 3}, **QUIET)
async def test_raising_tokens_fails_if_a_replica_has_lost_its_promise(sim, eu, monkeypatch, loss):
    send, release = fencing_requests.send, trio.Event()

    async def send_late(peers, view, node, asked, reply):
        await release.wait()
        peers.ask(view, node, asked, wait_s=1, on_reply=reply)

    def delayed(peers, view, node, asked, *, wait_s):
        reply = AwaitedReply()
        if node == sim.nodes[1].view.me:
            reply(NodeUnavailable("fails in this test"))
        elif node == sim.nodes[2].view.me:
            nursery.start_soon(send_late, peers, view, node, asked, reply)
        else:
            reply = send(peers, view, node, asked, wait_s=wait_s)
        return reply

    async def lose_promise():
        await trio.sleep(0.5)
        await lose_disk(sim, 3, loss)
        assert not sim.nodes[3].proposals.promised(0).ballot
        release.set()

    sim.host(3).copy_disk()
    monkeypatch.setattr(fencing_requests, "send", delayed)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lose_promise)
        with pytest.raises(QuorumNotMet, match="may have lost its disk") as caught:
            await sim.nodes[1].requests.ask(RaiseTokens(2**45), timeout_s=30)
        assert caught.value.outcome == "unknown"
        await sim.nodes[1].requests.ask(RaiseTokens(2**45), timeout_s=30)
    assert sim.nodes[3].proposals.promised(0).ballot


@in_regions({"eu": 3}, **QUIET)
async def test_damage_voids_only_the_replies_about_its_partition(sim, eu):
    node = sim.nodes[1]
    ids = [sim.nodes[k].view.me for k in (1, 2, 3)]
    sim.nodes[3].replica.report_damage(0)
    await trio.sleep(5)
    roll_call = RollCall(node.background.context.peers, lambda: node.view)
    sim.nodes[2].replica.report_damage(0)
    await eventually(lambda: sim.nodes[2].in_sync_replicas.is_voting(0))
    await roll_call.take(ids)
    assert roll_call.holders(ids, 0) == [ids[0], ids[2]]
    assert roll_call.holders(ids, 1) == ids


@pytest.mark.slow
@in_regions({"eu": 3, "us": 1}, **QUIET)
async def test_a_rolled_back_node_does_not_hand_an_old_proposal_to_the_next_move(
    sim, eu, us, monkeypatch
):
    k = primaries_of(sim, "eu", KEY)[0]
    await eu.bucket("strong/b").put("k", b"early")
    await eventually(lambda: not any(node.proposals.undecided() for node in sim.nodes.values()))
    sim.split([k], set(sim.nodes) - {k})
    late = Put(KEY, b"late", b"", bytes(16), 0, Quorum(), 0, replaces_all=True)
    with pytest.raises(DynamoError):
        await sim.nodes[k].requests.ask(late, timeout_s=1)
    assert sim.nodes[k].proposals.undecided()
    sim.host(k).copy_disk()
    sim.host(k).crash(silently=True)  # Otherwise its kernel could still deliver the proposal.
    sim.heal()
    await us.admin.set_home("us")
    await eventually(lambda: sim.nodes[4].view.regions.deciding == sim.nodes[4].view.region)
    sim.restart(k)
    await eventually(lambda: sim.nodes[4].view.regions.home_state.cleared.version)
    assert (await us.bucket("strong/b").get("k")).one() == b"early"
    sim.crash(k)
    sim.host(k).roll_back(sim.host(k).copies[-1])
    late, failing = sorted({1, 2, 3} - {k})
    fencing = {"late": sim.nodes[late].home._fencing, "failing": sim.nodes[failing].home._fencing}
    release = delay(monkeypatch, ReplicaFencing, "adopt", **fencing)
    await eu.admin.set_home("eu")
    await eventually(lambda: sim.nodes[4].view.regions.home_state.claims)
    sim.restart(k)
    release.set()
    await eventually(lambda: not sim.nodes[4].view.regions.home_state.claims, poll_s=0.01)
    sim.crash(failing)  # The rolled-back node is then part of every majority.
    assert (await eu.bucket("strong/b").get("k", timeout=30)).one() == b"early"
