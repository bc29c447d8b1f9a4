"""A cut counts the votes for a proposal as Paxos does, if one machine has most primaries."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import trio

from dynamo_py.client.scans.whole_buckets import MAJORITY
from dynamo_py.errors import DynamoError
from dynamo_py.requests.cuts import coordinator
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import Scan
from simulated_cuts import ask, cut_of, scan, sweep

pytestmark = pytest.mark.slow


@pytest.fixture(params=["settled", "unsettled"], autouse=True)
def kind_of_cut(request, monkeypatch):
    if request.param == "unsettled":  # As with a node of an older release.
        take = coordinator._take_request
        monkeypatch.setattr(
            coordinator, "_take_request", lambda *args, can_settle: take(*args, can_settle=False)
        )


def run(main, **machines):
    async def prepared(sim):
        bucket = sim.store.bucket("strong/b", codec="json")
        await bucket.overwrite("k", 1)
        await trio.sleep(1)
        await main(sim, bucket, (await sweep(sim, b""))[2])

    Simulation(1, machines=machines, replicas=5, partitions=8, is_formed=True).run(prepared)


def fill_disks(sim, machines):
    for machine in machines:
        for k in sim.numbers_on(machine):
            sim.host(k).disk.fill(reserve_bytes=0)


async def fail_on_one_machine(sim, bucket):
    with pytest.raises(DynamoError):
        await bucket.overwrite("k", 2, timeout=1)
    holders = [sim.host(k).server for k, node in sim.nodes.items() if node.proposals.undecided()]
    assert holders == ["a"] * 3


def test_a_cut_lacks_a_write_that_only_the_largest_machine_has_stored():
    async def main(sim, bucket, position):
        fill_disks(sim, "bc")
        await fail_on_one_machine(sim, bucket)
        async with cut_of(sim) as cut:
            assert await scan(sim, cut.id) == ({"k": 1}, True)
            changes, _, _ = await sweep(sim, cut.id, position)
            assert changes.get("k", 1) == 1

    run(main, a=4, b=1, c=1)


def test_a_write_that_a_silent_machine_may_have_accepted_is_not_taken_as_chosen():
    async def main(sim, bucket, position):
        fill_disks(sim, "b")
        sim.crash(*sim.numbers_on("c"))
        await fail_on_one_machine(sim, bucket)
        partition = sim.nodes[1].view.partition_of(b"strong/b\0k")
        async with cut_of(sim, wait_s=0) as cut:
            page = await ask(sim, Scan(partition, b"", b"", 9, MAJORITY, 0, cut=cut.id))
            assert not page.is_cut

    run(main, a=4, b=1, c=1)


@pytest.mark.parametrize(
    ("machines", "down"),
    [({"a": 5}, ""), ({"a": 4, "b": 1}, "b"), ({"a": 4, "b": 1, "c": 1}, "c")],
)
def test_an_acknowledged_proposal_is_in_a_cut_of_full_disks(machines, down):
    async def main(sim, bucket, position):
        for k in sim.numbers_on(down) if down else ():
            sim.crash(k)
        with patch.object(Proposals, "choose"):
            await bucket.overwrite("k", 2)
            await trio.sleep(0.1)
            fill_disks(sim, machines.keys() - {down})
            async with cut_of(sim, wait_s=0) as cut:
                assert await scan(sim, cut.id) == ({"k": 2}, True)

    run(main, **machines)
