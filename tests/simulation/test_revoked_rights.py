"""Outcomes stay truthful if a user's right is revoked between the attempts of a strong write."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from dynamo_py.client.arguments import access_of
from dynamo_py.errors import PermissionDenied, WrongState
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines import encryption
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.locks import LOCKS

pytestmark = pytest.mark.slow

SHOP = "strong/shop"
SPREAD_S = 0.5
"""Virtual time in which a change of rights reaches every running node."""


@asynccontextmanager
async def writer_of(sim: Simulation, bucket: str):
    """The store of the user ``app``, who has separate rights to read and to write."""
    admin = sim.store.admin
    await admin.add_user("app")
    token = await admin.add_token("app")
    for right in ("read", "write"):
        await admin.grant("app", right, bucket=bucket)
    await trio.sleep(SPREAD_S)
    usual, sim.access = sim.access, access_of(f"token:{token}", f"{encryption.directory()}/ca.crt")
    async with sim.client("app") as store:
        sim.access = usual
        yield store


def test_a_get_that_may_not_cancel_a_pending_write_gives_no_answer() -> None:
    async def main(sim: Simulation) -> None:
        view = sim.nodes[1].view
        first = view.route(view.partition_of(routing_key(SHOP, "seat"))).primaries[0]
        coordinator = int(view.name_of(first)[1:])
        async with writer_of(sim, SHOP) as store:
            seats = store.bucket(SHOP)
            await seats.put("seat", b"old")
            sim.pause(coordinator)
            with trio.move_on_after(0.3):
                await seats.overwrite("seat", b"new", timeout=60)
            await sim.store.admin.revoke("app", "write", bucket=SHOP)
            await trio.sleep(SPREAD_S)
            with pytest.raises(PermissionDenied, match="earlier write") as denied:
                await seats.get("seat")
            assert denied.value.outcome == "not_applied"
            await sim.store.admin.grant("app", "write", bucket=SHOP)
            await trio.sleep(SPREAD_S)
            assert (await seats.get("seat")).one() == b"old"
            sim.resume(coordinator)
            await trio.sleep(5)
            assert (await seats.get("seat")).one() == b"old"

    Simulation(nodes=3, partitions=4, is_encrypted=True).run(main)


def test_a_lock_that_is_denied_after_a_lost_answer_has_an_unknown_outcome() -> None:
    async def main(sim: Simulation) -> None:
        async def revoke_after_the_first_poll() -> None:
            await trio.sleep(5.2)
            await sim.store.admin.revoke("app", "write", bucket=LOCKS)
            heal()

        async with writer_of(sim, LOCKS) as store, trio.open_nursery() as nursery:
            async with store.lock("job"):
                pass
            heal = sim.network.block([(f"n{k}", "app") for k in sim.nodes])
            nursery.start_soon(revoke_after_the_first_poll)
            with pytest.raises(PermissionDenied) as denied:
                async with store.lock("job", ttl=300, wait=60):
                    pass
            assert denied.value.outcome == "unknown"

    Simulation(nodes=3, partitions=4, is_encrypted=True).run(main)


def test_a_change_of_a_user_sees_the_previous_change_on_another_node() -> None:
    async def main(sim: Simulation) -> None:
        for k in sim.nodes:
            sim.slow(k, delay_s=0.02)
        admin = sim.store.admin
        await admin.add_user("app")
        await admin.grant("app", "read", bucket=SHOP)
        await admin.remove_user("app")
        with pytest.raises(WrongState, match="there is no user"):
            await admin.grant("nobody", "read", bucket=SHOP, timeout=0.2)

    Simulation(nodes=3, partitions=4, is_encrypted=True).run(main)
