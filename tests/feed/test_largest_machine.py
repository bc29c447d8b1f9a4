"""The feed shows no state that only one machine has, even if that machine has most primaries."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.testing import Simulation
from dynamo_py.wire.client.changes import ReadChanges
from dynamo_py.wire.peer.replicas import ReplicaPut
from feeds import cursor_now, read_all
from simulated_feeds import NO_REPAIR

pytestmark = pytest.mark.slow


def run(main):
    """Run ``main`` with a key that only the three primaries on the machine a have stored."""

    async def prepared(sim):
        bucket = sim.store.bucket("b", codec="json")
        await sim.store.bucket("other", codec="json").put("k", 1)
        record = (await sim.store.low_level.get(b"other\0k")).record
        cursor = await cursor_now(bucket)
        partition = sim.nodes[1].view.partition_of(b"b\0k")
        for k in sim.numbers_on("a"):
            put = ReplicaPut(partition, b"b\0k", 0, record)
            sim.nodes[k].replica.merge([put], lambda error: None)
        await main(sim, bucket, cursor)

    machines = {"a": 3, "b": 1, "c": 1}
    Simulation(1, machines=machines, replicas=5, partitions=8, is_formed=True, **NO_REPAIR).run(
        prepared
    )


def test_a_state_that_the_feed_has_shown_survives_the_largest_machine():
    async def main(sim, bucket, cursor):
        assert (await read_all(bucket, cursor))[0] == [("k", 1)]
        sim.power_off("a")
        assert (await bucket.get("k", r=2)).one() == 1

    run(main)


def test_a_sweep_waits_for_a_distant_second_machine():
    async def main(sim, bucket, cursor):
        for k in sim.numbers_on("b", "c"):
            sim.slow(k, delay_s=0.3)
        links = sim.store.low_level.requests.session.links
        page = await links.ask(sim.host(1).config.listen, ReadChanges(b"b\0"), wait_s=10)
        assert [offset.key for offset in page.offsets] == [b"b\0k"]

    run(main)


@pytest.mark.parametrize("fault", ["down", "full"])
def test_the_feed_waits_until_a_second_machine_can_store_a_state(fault):
    async def main(sim, bucket, cursor):
        others = sim.numbers_on("b", "c")
        for k in others:
            if fault == "down":
                sim.crash(k)
            else:
                sim.host(k).disk.fill(reserve_bytes=0)
        await trio.sleep(10)
        assert await bucket.changes(cursor).poll(2) is None

    run(main)
