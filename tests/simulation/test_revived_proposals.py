"""A rollback brings back the proposals that a node has dropped when the home moved away."""

from __future__ import annotations

import pytest
import trio

from dynamo_py import DynamoError
from dynamo_py.background.recovery.bootstrap import Bootstrap
from dynamo_py.background.recovery.rollback_detection import RollbackDetection
from dynamo_py.background.regions.service import RegionService
from dynamo_py.requests.strong.coordinator import SETTLE_S
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.wire.client.values import Put, Quorum
from simulated_regions import eventually, in_regions, primaries_of

KEY = b"strong/b\0k"
QUIET = {"partitions": 4, "exchange_interval_s": 600}
in_two_regions = in_regions({"eu": 3, "us": 1}, **QUIET)


def home_of(node):
    return node.view.regions.home_state


async def put_decided(sim, client, value):
    await client.bucket("strong/b").overwrite("k", value)
    await eventually(lambda: not any(node.proposals.undecided() for node in sim.nodes.values()))


async def snapshot_with_hidden_proposal(sim):
    """Copy the disk of a node that alone has a proposal, crash the node, and return its number."""
    k = primaries_of(sim, "eu", KEY)[0]
    sim.split([k], set(sim.nodes) - {k})
    late = Put(KEY, b"late", b"", bytes(16), 0, Quorum(), 0, replaces_all=True)
    with pytest.raises(DynamoError):
        await sim.nodes[k].requests.ask(late, timeout_s=1)
    assert sim.nodes[k].proposals.undecided()
    sim.host(k).copy_disk()
    sim.host(k).crash(silently=True)  # Otherwise its kernel could still deliver the proposal.
    sim.heal()
    return k


async def move_away_and_back(sim, us, k, *, reader="eu"):
    """Move the home twice, and read the key without writing while ``reader`` is the home."""
    observer, partition = sim.nodes[4], sim.nodes[4].view.partition_of(KEY)
    for version, region in enumerate(("us", "eu"), 1):
        await us.admin.set_home(region)
        await eventually(lambda version=version: home_of(observer).opened.version == version)
        if k not in sim.nodes:
            sim.restart(k)
        await eventually(lambda: home_of(observer).cleared == home_of(observer).opened)
        if region == reader:
            for _ in range(3):  # These gets prepare a get that only reads.
                await us.bucket("strong/b").get_many([f"other-{number}" for number in range(20)])
                await trio.sleep(1)
            before = observer.replica.read(partition, KEY)
            assert (await us.bucket("strong/b").get("k")).one() == b"early"
            await trio.sleep(1)
            assert observer.replica.read(partition, KEY) == before, "the get has written"
    await trio.sleep(3)  # The node reports its progress.


def roll_back(sim, k):
    host = sim.host(k)
    host.crash()
    host.roll_back(host.copies[-1])
    host.start()


async def read_when_in_sync(sim, client):
    def is_in_sync(k):
        return k in sim.nodes and len(sim.nodes[k].in_sync_replicas.voting()) == 4

    await eventually(lambda: all(map(is_in_sync, (1, 2, 3))))
    await trio.sleep(3 * SETTLE_S)
    return (await client.bucket("strong/b").get("k", timeout=30)).one()


@pytest.mark.parametrize("reader", ["us", "eu"])
@in_two_regions
async def test_a_rollback_to_before_two_moves_does_not_revive_a_proposal(sim, eu, us, reader):
    await put_decided(sim, eu, b"early")
    k = await snapshot_with_hidden_proposal(sim)
    await move_away_and_back(sim, us, k, reader=reader)
    roll_back(sim, k)
    assert await read_when_in_sync(sim, eu) == b"early"


@pytest.mark.parametrize("is_restarted", [False, True])
@in_two_regions
async def test_a_slow_or_interrupted_rollback_check_does_not_revive_a_proposal(
    sim, eu, us, monkeypatch, is_restarted
):
    release, recover = trio.Event(), RollbackDetection._recover

    async def recover_late(self, verdict):
        await release.wait()
        await recover(self, verdict)

    await put_decided(sim, eu, b"early")
    k = await snapshot_with_hidden_proposal(sim)
    await move_away_and_back(sim, us, k)
    monkeypatch.setattr(RollbackDetection, "_recover", recover_late)
    roll_back(sim, k)
    await eventually(lambda: k in sim.nodes and home_of(sim.nodes[k]).opened.version == 2)
    await trio.sleep(4 * SETTLE_S)
    if is_restarted:
        sim.crash(k)
        sim.restart(k)
    release.set()
    assert await read_when_in_sync(sim, eu) == b"early"


@pytest.mark.parametrize("is_one_down", [False, True])
@in_two_regions
async def test_a_rolled_back_node_keeps_a_write_that_the_others_then_lose(
    sim, eu, us, monkeypatch, is_one_down
):
    k, *rest = primaries_of(sim, "eu", KEY)
    await put_decided(sim, eu, b"early")
    with monkeypatch.context() as patch:  # The write stays a proposal during both moves.
        patch.setattr(Proposals, "choose", lambda self, chosen: None)
        patch.setattr(RegionService, "send", lambda self, puts: None)
        await eu.bucket("strong/b").overwrite("k", b"acknowledged")
        sim.host(k).copy_disk()
        await move_away_and_back(sim, us, k, reader=None)
        await eventually(lambda: not sim.nodes[4].proposals.undecided())
        if is_one_down:
            sim.crash(rest[0])
        with monkeypatch.context() as stalled:
            stalled.setattr(Bootstrap, "_reachable_sources", lambda self: [])
            roll_back(sim, k)
            await eventually(
                lambda: k in sim.nodes and not sim.nodes[k].in_sync_replicas.is_suspended
            )
            assert sim.nodes[k].background.rollback_detection.was_rolled_back
            for each in rest:
                sim.host(each).crash()
                sim.host(each).disk.wipe()
    for each in rest:
        sim.host(each).start()
    assert await read_when_in_sync(sim, eu) == b"acknowledged"


@in_two_regions
async def test_a_dropped_proposal_is_replaced_by_the_write_that_it_has_overwritten(
    sim, eu, us, monkeypatch
):
    await put_decided(sim, eu, b"first")
    node = sim.nodes[primaries_of(sim, "eu", KEY)[0]]
    monkeypatch.setattr(node.proposals, "choose", lambda chosen: None)
    await eu.bucket("strong/b").overwrite("k", b"early")
    await trio.sleep(0.5)  # The other primaries store the write as a regular record.
    partition = node.view.partition_of(KEY)
    assert b"first" in node.replica.record_or_none(partition, KEY)
    k = await snapshot_with_hidden_proposal(sim)
    await move_away_and_back(sim, us, k)
    monkeypatch.setattr(Bootstrap, "_reachable_sources", lambda self: [])
    roll_back(sim, k)
    await eventually(lambda: k in sim.nodes and not sim.nodes[k].in_sync_replicas.is_suspended)
    assert not sim.nodes[k].proposals.undecided()
    assert b"early" in sim.nodes[k].proposals.newest(partition, KEY)


@in_two_regions
async def test_a_region_that_is_rolled_back_together_keeps_an_undecided_write(
    sim, eu, us, monkeypatch
):
    k, *rest = primaries_of(sim, "eu", KEY)
    await put_decided(sim, eu, b"early")
    with monkeypatch.context() as patch:  # No other region gets the write as a regular record.
        patch.setattr(Proposals, "choose", lambda self, chosen: None)
        patch.setattr(RegionService, "send", lambda self, puts: None)
        await eu.bucket("strong/b").overwrite("k", b"acknowledged")
        for each in (k, *rest):
            sim.host(each).copy_disk()
        await move_away_and_back(sim, us, k, reader=None)
        for each in (k, *rest):
            sim.crash(each)
    for each in (k, *rest):
        roll_back(sim, each)
    assert await read_when_in_sync(sim, eu) == b"acknowledged"
