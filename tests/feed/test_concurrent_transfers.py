"""A cursor from the time of an outage survives transfers that overlap or are abandoned.

Of three primaries, one was down when the cursor was issued, one has lost its disk since, and the
third is the only witness. The tests run the steps of the transfers one by one, in a fixed order.
"""

from __future__ import annotations

import pytest
import trio

from dynamo_py.copying.former_logs import FormerLogs
from dynamo_py.ownership_transfer.target_ring import TargetRing
from feeds import cursor_now, is_expired
from simulated_feeds import fill, grow, rolling_restart, simulated

pytestmark = pytest.mark.slow

PARTITIONS = 4
FIRST, SECOND = 4, 5
"""The numbers of the two nodes that join."""


class Steps:
    """Replaces a cluster's own transfers, and keeps former primaries from offering their logs."""

    def __init__(self, sim, monkeypatch):
        self._sim = sim

        async def keep_owners(target_ring):
            return list(target_ring._state.table.owners)

        async def offer_nothing(former_logs, view, node, starts):
            return []

        monkeypatch.setattr(TargetRing, "owners", keep_owners)
        monkeypatch.setattr(TargetRing, "is_spare", True)  # A node without tokens has converged.
        monkeypatch.setattr(FormerLogs, "_offer_to", offer_nothing)

    async def copy(self, giver, receiver, *, replaces_giver):
        """Make ``receiver`` take over all logs of ``giver``, without a change of the ring."""
        handover = self._sim.nodes[receiver].background._logs
        giver_id = self._sim.nodes[giver].view.me
        for partition in range(PARTITIONS):
            await handover.take_over(partition, giver_id, replaces_giver=replaces_giver)

    async def displace(self, old, new):
        """Give all tokens of node ``old`` to node ``new``."""
        state = self._sim.nodes[old].membership.state
        old_id, new_id = (self._sim.nodes[k].view.me for k in (old, new))
        tokens = [at for at, owner in enumerate(state.table.owners) if owner == old_id]
        await state.decide([state.table.transferred(token, old_id, new_id) for token in tokens])
        await self._sim.wait_converged()

    async def transfer(self, giver, receiver):
        """Run a whole transfer, after which the giver stops its logs."""
        await self.copy(giver, receiver, replaces_giver=True)
        await self.displace(giver, receiver)
        for partition in range(PARTITIONS):
            self._sim.nodes[giver].background.former_logs.on_replaced(partition)


async def a_short_log_is_displaced(steps, down, witness, wiped):
    await steps.copy(down, FIRST, replaces_giver=False)
    await steps.displace(wiped, FIRST)
    await steps.transfer(down, SECOND)


async def a_transfer_is_abandoned(steps, down, witness, wiped):
    await steps.copy(down, FIRST, replaces_giver=True)
    await steps.transfer(wiped, FIRST)
    await steps.transfer(down, SECOND)


async def the_witness_is_displaced_and_returns(steps, down, witness, wiped):
    await steps.copy(wiped, SECOND, replaces_giver=False)
    await steps.transfer(witness, FIRST)
    await steps.displace(FIRST, SECOND)
    await steps.transfer(down, FIRST)


@pytest.mark.parametrize(
    "order",
    [a_short_log_is_displaced, a_transfer_is_abandoned, the_witness_is_displaced_and_returns],
)
@pytest.mark.parametrize("is_witness_lost", [False, True])
@simulated(partitions=PARTITIONS)
async def test_a_cursor_from_an_outage_expires_only_if_its_witness_is_lost(
    sim, bucket, monkeypatch, order, is_witness_lost
):
    # A receiver copies the longest log first, so let that be the log with the outage.
    down, witness, wiped = sorted(
        sim.nodes, key=lambda k: sim.nodes[k].copies.change_log.coverage[0].start
    )
    await fill(bucket, 12)
    steps = Steps(sim, monkeypatch)
    await grow(sim, 2)
    sim.crash(down)
    await trio.sleep(10)
    cursor = await cursor_now(bucket)
    await rolling_restart(sim, down)
    await rolling_restart(sim, wiped, *([witness] if is_witness_lost else []), wipe=True)
    await order(steps, down, witness, wiped)
    assert await is_expired(bucket, cursor) == is_witness_lost
