"""The status has the same typed reasons, whichever members run release 0.5."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.testing import Simulation
from dynamo_py.wire.levels import RELEASES
from dynamo_py.wire.reasons import compat, sentences
from dynamo_py.wire.reasons.kinds import Kind


async def check_that_a_leave_waits_for_n4(sim):
    # Without data, n1 would give its tokens away before n4 is known to be down.
    await sim.store.bucket("b").overwrite_many({f"k{number}": b"v" for number in range(32)})
    await sim.wait_converged()
    await sim.store.admin.leave("n1")
    sim.crash(4)
    with trio.fail_after(60):
        while True:
            await trio.sleep(1)
            status = await sim.store.admin.status()
            blocked = [n for n in compat.waits_of(status) if n.kind == Kind.TOKENS_BLOCKED]
            if any(each.node == "n1" and each.awaited.names == ("n4",) for each in blocked):
                break
    (transfer,) = (job for job in status.nodes[0].jobs if job.kind == "transfer")
    assert list(transfer.waits_for) == ["n4"]
    return status


@pytest.mark.slow
@pytest.mark.parametrize("older", [[], [1], [2, 3], [1, 2, 3, 4]], ids=str)
def test_blocked_tokens_name_the_member_that_is_down(older):
    async def main(sim):
        for number in older:
            sim.crash(number)
            sim.host(number).level = RELEASES.index("0.5")
            sim.host(number).start()
        await sim.wait_converged()
        await check_that_a_leave_waits_for_n4(sim)

    Simulation(seed=1, nodes=4, partitions=16).run(main)


@pytest.mark.slow
def test_a_reworded_obstacle_still_names_the_member_that_is_down(monkeypatch):
    async def main(sim):
        status = await check_that_a_leave_waits_for_n4(sim)
        assert any("away: no sign of life from n4" in line for line in status.waiting_for)

    monkeypatch.setattr(sentences, "member_down", lambda name: f"no sign of life from {name}")
    Simulation(seed=1, nodes=4, partitions=16).run(main)
