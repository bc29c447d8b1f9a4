"""A node without peers commits in one batch, which is atomic and is applied exactly once."""

from __future__ import annotations

from contextlib import suppress
from unittest.mock import patch

import pytest
import trio
from msgspec.structs import replace

from dynamo_py import ConditionFailed, DeadlineExceeded, DiskFull, DynamoError, WrongState
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.requests.strong.transactions.commits import CommitCoordinator
from dynamo_py.requests.strong.transactions.steps import StepRunner
from dynamo_py.testing import Simulation
from dynamo_py.testing.faults import RESERVE_BYTES
from dynamo_py.testing.monitors.reserve import ReserveMonitor
from dynamo_py.wire.client.transactions import CommitPart
from stalled_commits import half_applied, write_all

KEYS = "abcd"


def simulate(main):
    Simulation(nodes=1, partitions=4).run(
        lambda sim: main(sim, sim.store.bucket("strong/b", codec="json"))
    )


async def set_all(sim, bucket, value):
    await write_all(sim.store, bucket, dict.fromkeys(KEYS, value))


async def scanned(bucket):
    return [each.one() async for each in bucket.scan(values=True)]


async def unsent_commit(sim, bucket, value):
    """Return the request of a transaction that writes all keys without a condition."""
    lost = WrongState("", outcome="unknown")
    with patch.object(CommitCoordinator, "commit", side_effect=lost) as commit:
        with pytest.raises(WrongState):
            await set_all(sim, bucket, value)
        return commit.call_args_list[0].args[0]


async def send(sim, commit):
    node = sim.nodes[1].coordinators
    await node.commits.commit(commit, deadline=node.main.monotonic() + 5, is_forwarded=False)


def test_a_commit_awaits_one_sync_and_no_step_and_reaches_indexes_feeds_and_expiry(monkeypatch):
    async def main(sim, bucket):
        async def counting(*arguments, commit=CommitCoordinator.commit, **options):
            reply = await commit(*arguments, **options)
            commits_at_reply.append(committer.statistics().commits)
            return reply

        async def change(tx):
            await tx.read_many(bucket, ["a", "d", "missing"])
            tx.write(bucket, "a", {"n": 1})
            tx.write(bucket, "b", {"n": 1}, ttl=10)
            tx.delete(bucket, "c")

        async def changed():
            seen = []
            while (each := await feed.poll(1)) is not None:
                seen.append(each.key)
            return sorted(seen)

        await bucket.ensure_index("n")
        await set_all(sim, bucket, {"n": 0})
        await bucket.get("missing")
        feed, committer = bucket.changes(), sim.nodes[1].committer
        assert await changed() == list(KEYS)
        before, commits_at_reply = committer.statistics().commits, []
        monkeypatch.setattr(CommitCoordinator, "commit", counting)
        await sim.store.transaction(change)
        assert commits_at_reply == [before + 1]
        assert [each.key async for each in bucket.find("n", 1)] == ["a", "b"]
        assert [each.key async for each in bucket.find("n", 0)] == ["d"]
        assert await changed() == ["a", "b", "c"]
        await trio.sleep(10)
        assert sorted([key async for key in bucket.scan()]) == ["a", "d"]

    monkeypatch.delattr(StepRunner, "run")
    simulate(main)


@pytest.mark.parametrize("event", ["none", "crash", pytest.param("join", marks=pytest.mark.slow)])
def test_no_other_attempt_applies_a_commit_again(event):
    async def main(sim, bucket):
        commit = await unsent_commit(sim, bucket, 1)
        await send(sim, commit)
        if event == "crash":
            sim.crash(1, lose="all")
            sim.restart(1)
        elif event == "join":
            sim.add()
        await sim.wait_converged()
        assert await scanned(bucket) == [1] * 4
        async with sim.client("other") as other:
            await write_all(other, other.bucket("strong/b", codec="json"), dict.fromkeys(KEYS, 2))
        await send(sim, replace(commit, attempt=1))
        with suppress(DynamoError):
            await send(sim, commit)
        assert await scanned(bucket) == [2] * 4

    simulate(main)


def test_a_first_attempt_cannot_commit_after_a_get_has_settled_one_of_its_keys():
    async def main(sim, bucket):
        commit = await unsent_commit(sim, bucket, 1)
        assert not (await bucket.get(KEYS[-1])).exists
        with pytest.raises(DynamoError):
            await send(sim, commit)
        assert await scanned(bucket) == []

    simulate(main)


def test_a_changed_or_held_key_stops_the_whole_batch():
    async def main(sim, bucket):
        async def fails(part):
            commit = await unsent_commit(sim, bucket, 1)
            with pytest.raises(ConditionFailed):
                await send(sim, replace(commit, parts=[*commit.parts, part]))

        async with half_applied(sim.store, bucket, {"x": 0, "y": 0}):
            await fails(CommitPart(b"strong/b\0x", b""))
            await fails(CommitPart(b"strong/b\0y", None))
        assert await scanned(bucket) == [0, 0]

    simulate(main)


def test_a_full_disk_rejects_a_whole_commit_but_accepts_deletes():
    async def main(sim, bucket):
        async def delete_all(tx):
            for key in KEYS:
                tx.delete(bucket, key)

        await set_all(sim, bucket, 1)
        await sim.store.bucket("other").put("k", b"commits the chosen records")
        sim.host(1).disk.fill(reserve_bytes=RESERVE_BYTES)
        for _ in range(2):  # The first batch fails on the disk, and the second is not submitted.
            with pytest.raises(DiskFull):
                await send(sim, await unsent_commit(sim, bucket, 2))
            assert await scanned(bucket) == [1] * 4
        await sim.store.transaction(delete_all)
        assert await scanned(bucket) == []
        assert ReserveMonitor(sim).check() == []

    simulate(main)


def test_a_failed_sync_has_an_unknown_outcome_and_tears_nothing():
    async def main(sim, bucket):
        await set_all(sim, bucket, 1)
        commit = await unsent_commit(sim, bucket, 2)
        sim.host(1).disk.fail_next_sync()
        with pytest.raises(DynamoError) as raised:
            await send(sim, commit)
        assert raised.value.outcome == "unknown"
        sim.crash(1)
        sim.restart(1)
        await sim.wait_converged()
        assert await scanned(bucket) in ([1] * 4, [2] * 4)

    simulate(main)


def test_a_hung_disk_holds_a_commit_only_until_its_deadline():
    async def main(sim, bucket):
        await set_all(sim, bucket, 1)
        commit = await unsent_commit(sim, bucket, 2)
        with patch.object(Proposals, "accept") as accept, pytest.raises(DeadlineExceeded) as raised:
            await send(sim, commit)
        assert raised.value.outcome == "unknown"
        sim.nodes[1].proposals.accept(*accept.call_args.args)
        assert await scanned(bucket) == [2] * 4

    simulate(main)
