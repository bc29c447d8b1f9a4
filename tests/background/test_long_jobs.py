"""Long jobs are paced beside a client, and the status shows their progress."""

from __future__ import annotations

import pytest
import trio

from dyn_cli.cluster.commands import _document
from dyn_cli.cluster.jobs import job_lines
from dynamo_py.background.rate_control import RATE_MIN
from dynamo_py.backup.sending import restore_keys
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.backups import SavedKey

pytestmark = pytest.mark.slow


async def watch(sim, seconds):
    """Be a client, and return the statuses that were seen meanwhile."""
    seen = []
    for _ in range(seconds * 4):
        await sim.store.bucket("b").get("k")
        seen.append(await sim.store.admin.status())
        await trio.sleep(0.25)
    assert not any(node.jobs for node in seen[-1].nodes)
    return seen


def test_the_status_predicts_the_end_of_an_index_build():
    async def main(sim):
        in_all_partitions = {f"k{number}": {"a": 1} for number in range(800)}
        await sim.store.bucket("b", codec="json").overwrite_many(in_all_partitions)
        await sim.store.admin.set_bucket("b", codec="json", index="a")
        return await watch(sim, 20)

    seen = Simulation(1, 1, replicas=1, partitions=128, background_budget_ms=0).run(main)
    building = [
        each for each in seen if "index build on n1" in "".join(job_lines(each, is_summed=False))
    ]
    (node,) = _document(building[8])["nodes"]
    (job,) = (each for each in node["jobs"] if each["kind"] == "index build")
    assert job["per_hour"] == pytest.approx(RATE_MIN * 3600, rel=0.1)
    assert job["eta_s"] == pytest.approx(len(building[8:]) / 4, abs=1)


def test_the_status_shows_a_transfer_and_the_fill_of_a_region():
    async def main(sim):
        await sim.store.bucket("b").overwrite_many({f"k{n}": b"v" for n in range(100)})
        sim.add()
        sim.add(region="us")
        seen = await watch(sim, 20)
        await sim.store.admin.add_region("us")
        return seen + await watch(sim, 20)

    seen = Simulation(1, 1, replicas=1, partitions=16, background_budget_ms=0).run(main)
    kinds = {job.kind for each in seen for node in each.nodes for job in node.jobs}
    assert kinds >= {"transfer", "region fill"}


@pytest.mark.parametrize("has_client", [False, True])
def test_a_restore_is_paced_only_beside_a_client(has_client):
    async def main(sim):
        if has_client:
            await sim.store.bucket("b").get("k")
        saved = [SavedKey(b"b\0%d" % n, 1, n.to_bytes(16, "big"), []) for n in range(256)]
        started_s = trio.current_time()
        outcomes = await restore_keys(sim.store.low_level.requests, saved, wait_s=1)
        assert [type(each) for each in outcomes.values()] == [int] * len(saved)
        return trio.current_time() - started_s

    took_s = Simulation(1, 1, replicas=1, partitions=2, background_budget_ms=0).run(main)
    assert (took_s >= 6 / RATE_MIN) == has_client
