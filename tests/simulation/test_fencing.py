"""Fencing tokens keep increasing after a restore into a new cluster, and can be raised."""

from __future__ import annotations

import msgspec
import pytest

from backups import back_up
from dynamo_py.backup.fencing import MARGIN_BALLOTS, raise_tokens_after
from dynamo_py.backup.format import Manifest, Scope
from dynamo_py.backup.places import Folder
from dynamo_py.client.arguments import access_of
from dynamo_py.errors import InvalidRequest, ProtocolError, QuorumNotMet, WrongState
from dynamo_py.requests.strong.ballots import COUNT_BITS, ballot_of
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines import encryption
from dynamo_py.wire.levels import LEVEL_WITH_STRONG

pytestmark = pytest.mark.slow

HIGH = 1000 << COUNT_BITS


async def tokens(sim: Simulation) -> list[int]:
    """Take enough locks to reach every partition."""
    found = []
    for number in range(24):
        async with sim.store.lock(f"job {number}") as lease:
            found.append(lease.token)
    return found


async def restore_tokens(sim: Simulation, manifest: Manifest) -> str | None:
    requests = sim.store._requests
    return await raise_tokens_after(manifest, requests, requests.cluster_id, wait_s=20)


def test_tokens_increase_after_a_restore_into_a_new_cluster(tmp_path):
    async def old(sim: Simulation) -> tuple[Manifest, int]:
        await sim.store.admin.raise_fencing_tokens(HIGH)
        before = max(await tokens(sim))
        manifest = await back_up(Folder(tmp_path), sim.store, Scope(("carts",)))
        assert manifest.token_bound >= before
        assert await restore_tokens(sim, manifest) is None
        assert await sim.store.admin.fencing_token_bound() == manifest.token_bound
        sim.crash(1)  # The cluster outlives its backup, and uses further ballots.
        last = max(await tokens(sim))
        assert last > manifest.token_bound
        return manifest, last

    async def new(sim: Simulation) -> None:
        assert await restore_tokens(sim, manifest) is None
        first = await tokens(sim)
        assert min(first) > last
        assert await restore_tokens(sim, manifest) is None
        assert ballot_of(max(await tokens(sim))) == ballot_of(max(first))

    manifest, last = Simulation(seed=1, nodes=3, partitions=4).run(old)
    Simulation(seed=2, nodes=4, partitions=8).run(new)

    async def without_bound(sim: Simulation) -> None:
        warning = await restore_tokens(sim, msgspec.structs.replace(manifest, token_bound=None))
        assert "cluster fencing --above" in warning
        assert ballot_of(min(await tokens(sim))) > MARGIN_BALLOTS

    Simulation(seed=3, nodes=1, partitions=4).run(without_bound)


def test_raised_tokens_reach_nodes_that_were_down_or_join_later():
    async def main(sim: Simulation) -> None:
        await tokens(sim)
        sim.crash(1)
        await sim.store.admin.raise_fencing_tokens(HIGH)
        sim.crash(2, lose="all")
        sim.restart(1)
        assert await sim.store.admin.fencing_token_bound() > HIGH
        sim.restart(2)
        sim.add()
        await sim.wait_converged()
        assert min(await tokens(sim)) > HIGH

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_a_minority_neither_reports_nor_raises_tokens():
    async def main(sim: Simulation) -> None:
        sim.crash(1)
        sim.crash(2)
        with pytest.raises(QuorumNotMet, match="n1, n2"):
            await sim.store.admin.fencing_token_bound(timeout=5)
        with pytest.raises(QuorumNotMet, match="n1, n2"):
            await sim.store.admin.raise_fencing_tokens(HIGH, timeout=5)

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_a_held_lock_stays_held_and_a_huge_value_is_rejected():
    async def main(sim: Simulation) -> None:
        admin = sim.store.admin
        for wrong in (-1, 1 << 62, 1 << 64):
            with pytest.raises(InvalidRequest):
                await admin.raise_fencing_tokens(wrong, force=True)
        with pytest.raises(WrongState, match="force"):
            await admin.raise_fencing_tokens(1 << 52)
        async with sim.store.lock("job") as lease:
            assert lease.token < HIGH
            await admin.raise_fencing_tokens((1 << 62) - 1, force=True)
            await lease.renew()
        await admin.raise_fencing_tokens(0)
        assert min(await tokens(sim)) > 1 << 62

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_a_user_who_is_no_admin_records_the_bound_and_is_told_how_to_raise_tokens(tmp_path):
    async def main(sim: Simulation) -> None:
        admin = sim.store.admin
        await admin.add_user("ann", password="correct horse")
        await admin.grant("ann", "write", bucket="carts")
        await sim.wait_converged()
        sim.access = access_of("ann:correct horse", str(encryption.directory() / "ca.crt"))
        async with sim.client("ann") as store:
            manifest = await back_up(Folder(tmp_path), store, Scope(("carts",)))
            warning = await raise_tokens_after(manifest, store._requests, "other", wait_s=20)
        assert f"--above {manifest.token_bound + (MARGIN_BALLOTS << COUNT_BITS)}`" in warning
        assert await admin.fencing_token_bound() == manifest.token_bound

    Simulation(seed=1, nodes=1, partitions=4, is_encrypted=True).run(main)


def test_one_upgraded_node_is_enough_to_raise_tokens():
    async def downgrade(sim: Simulation, k: int) -> None:
        sim.crash(k)
        sim.host(k).level = LEVEL_WITH_STRONG
        sim.restart(k)
        await sim.wait_converged()

    async def main(sim: Simulation) -> None:
        await downgrade(sim, 1)
        await downgrade(sim, 2)
        for _ in range(3):  # The client starts with another node each time.
            await sim.store.admin.raise_fencing_tokens(HIGH)
        assert await sim.store.admin.fencing_token_bound() > HIGH
        sim.crash(3)
        with pytest.raises(ProtocolError, match="upgrade"):
            await sim.store.admin.raise_fencing_tokens(HIGH)

    Simulation(seed=1, nodes=3, partitions=4).run(main)
