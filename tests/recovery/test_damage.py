"""A replica with a damaged row counts again only after the other replicas have repaired it."""

from __future__ import annotations

import pytest
import trio

from dynamo_py import QuorumNotMet
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.store import PROPOSAL
from dynamo_py.testing.machines.disk import Corrupt
from dynamo_py.wire.peer.replicas import ReplicaPut
from simulated_feeds import NO_REPAIR, rolling_restart
from simulated_regions import eventually, in_regions


def addresses(host, space, prefix=b""):
    return sorted(at for at in host.rows.current() if at[0] == space and at[2].startswith(prefix))


def is_repaired(host):
    return not any(isinstance(row, Corrupt) for row in host.rows.current().values())


@in_regions({"eu": 3}, **NO_REPAIR)
async def test_damage_restarts_a_bootstrap_that_follows_one_of_a_distrusted_replica(sim, eu):
    node = sim.nodes[1]
    replicas = node.in_sync_replicas
    replicas.distrust([0])
    node.replica.report_damage(0)
    first, second = replicas.sources(0)
    for source in (first, second):
        await node.background.bootstrap._record_exchanged(source, {0: replicas.sources(0)})
    replicas.hold(0, [second])
    node.replica.report_damage(0)
    assert replicas.sources(0) == (first, second)
    replicas.distrust(())


@in_regions({"eu": 3}, **NO_REPAIR)
async def test_each_damage_during_a_long_bootstrap_repeats_the_finished_sources(sim, eu):
    node = sim.nodes[1]
    sim.crash(3)
    await eventually(lambda: len(node.view.up) == 2)
    for _ in range(3):
        node.replica.report_damage(0)
        assert len(node.in_sync_replicas.sources(0)) == 2
        await eventually(lambda: len(node.in_sync_replicas.sources(0)) == 1)


@pytest.mark.slow
@in_regions({"eu": 3}, **NO_REPAIR)
async def test_a_second_damage_during_a_running_copy_does_not_leave_an_older_value(sim, eu):
    node, rows = sim.nodes[1], sim.host(1).rows
    await eu.bucket("b").put("k", b"old", w=3)
    _, partition, key = address = addresses(sim.host(1), Space.RECORDS)[0]
    old = node.replica.get(partition, key)
    await eu.bucket("b").put("k", b"new", w=3)
    new = node.replica.get(partition, key)
    await rolling_restart(sim, 1)  # Otherwise, the row cache would hide the damage.
    node = sim.nodes[1]
    replicas = node.in_sync_replicas
    node.replica.report_damage(partition)
    await eventually(lambda: len(replicas.sources(partition)) == 1, poll_s=0.0001)
    rows.corrupt(address)
    node.replica.merge([ReplicaPut(partition, key, 0, old)], None)
    assert len(replicas.sources(partition)) == 2
    await eventually(lambda: replicas.is_voting(partition))
    assert node.replica.get(partition, key) == new


@pytest.mark.slow
@in_regions({"eu": 3}, **NO_REPAIR)
async def test_a_tree_is_rebuilt_for_each_new_damage_but_not_for_a_repair(sim, eu):
    for key in ("g/a", "g/b"):
        await eu.bucket("sorted/b").put(key, b"v", w=3)
    await rolling_restart(sim, 1)
    sim.split([1], [2, 3])
    damaged, copies = addresses(sim.host(1), Space.RECORDS), sim.nodes[1].copies
    partition, trees = damaged[0][1], copies.trees
    root = (await sim.nodes[1].background.tree_builder.wait_built(partition)).root()
    for address in damaged:
        sim.host(1).rows.corrupt(address)
        copies.replica.scan(partition, b"", 2)
        assert trees.is_building(partition)
        await eventually(lambda: not trees.is_building(partition))
    # If each repair restarted the scan, steady writes would keep the tree from ever being built.
    for _, _, key in damaged:
        assert not trees.is_built(partition)
        record = sim.nodes[2].replica.get(partition, key)
        copies.replica.merge([ReplicaPut(partition, key, 0, record)], None)
    assert trees.is_built(partition)
    assert trees.tree(partition).root() == root


@pytest.mark.slow
@pytest.mark.parametrize("row", [PROPOSAL, b"ballot"])
@in_regions({"eu": 3})
async def test_damaged_paxos_state_is_noticed_at_startup(sim, eu, row):
    bucket = eu.bucket("strong/b")
    await bucket.put("k", b"old")
    sim.crash(3)
    await trio.sleep(15)
    await bucket.overwrite("k", b"new")
    for k in (1, 2):
        sim.crash(k, lose="all")
    for address in addresses(sim.host(1), Space.META, row):
        sim.host(1).rows.corrupt(address)
    sim.restart(1)
    sim.restart(3)
    await trio.sleep(10)
    with pytest.raises(QuorumNotMet):
        await bucket.get("k")
    await rolling_restart(sim, 2)
    assert (await bucket.get("k")).one() == b"new"
    await eventually(lambda: is_repaired(sim.host(1)))


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("row", [PROPOSAL + b"strong/b\0k", b"ballot"])
def test_a_damaged_paxos_row_that_no_replica_replaces_is_deleted(row, count):
    @in_regions({"eu": count})
    async def run(sim, eu):
        await commit(sim.nodes[1].committer, [RowChange(Space.META, 1, row, b"x")], durable=True)
        sim.crash(1)
        assert sim.host(1).rows.corrupt((Space.META, 1, row))
        sim.restart(1)
        await eventually(lambda: is_repaired(sim.host(1)))

    run()
