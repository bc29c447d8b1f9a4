"""A read-only transaction finishes with consistent values, even if each run is disturbed."""

from __future__ import annotations

from itertools import product

import pytest
import trio

from dynamo_py import DeadlineExceeded
from dynamo_py.client.isolation import validation
from dynamo_py.client.snapshots.reader import CutReader
from dynamo_py.errors import Overloaded, PermissionDenied, QuorumNotMet, SnapshotLost, WrongState
from dynamo_py.testing import Simulation


class Rival:
    """Sets keys to the next number on request, from a task that is unrelated to the caller."""

    def __init__(self, sim) -> None:
        self.store, self.number = sim.store, 0
        self.bucket = sim.store.bucket("strong/a", codec="json")
        self._send, self._receive = trio.open_memory_channel(0)

    async def serve(self):
        async for keys, done in self._receive:
            self.number += 1
            await self.bucket.overwrite_many(dict.fromkeys(keys, self.number))
            done.set()

    async def write(self, keys):
        await self._send.send((keys, done := trio.Event()))
        await done.wait()

    async def torn_read(self, tx):
        first = await tx.read_many(self.bucket, ["a", "b"])
        await self.write("abc")
        return {*first.values(), await tx.read(self.bucket, "c")}


def simulated(main):
    async def with_rival(sim):
        rival = Rival(sim)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rival.serve)
            await rival.write("abc")
            await main(rival)
            nursery.cancel_scope.cancel()

    Simulation(nodes=3, partitions=4).run(with_rival)


@pytest.fixture
def snapshots(monkeypatch):
    opened, open_ = [], CutReader.open

    def noted_open(self, *arguments, **options):
        opened.append(self)
        return open_(self, *arguments, **options)

    monkeypatch.setattr(CutReader, "open", noted_open)
    yield opened
    assert all(each.is_released for each in opened)


def test_one_busy_key_needs_no_snapshot(snapshots):
    async def main(rival):
        async def view(tx):
            found = await tx.read_many(rival.bucket, ["a", "b"])
            await rival.write("a")
            return found

        assert await rival.store.transaction(view) == {"a": 2, "b": 1}

    simulated(main)
    assert not snapshots


@pytest.mark.parametrize("missing", ["", "x", "xy"])
def test_several_busy_keys_are_read_from_a_snapshot(snapshots, missing):
    async def main(rival):
        async def fail(tx):
            await tx.read_many(rival.bucket, list(missing))
            tx.write(rival.bucket, "never", 1)
            raise LookupError(await rival.torn_read(tx))

        with pytest.raises(LookupError, match=r"\{3\}"):
            await rival.store.transaction(fail)

    simulated(main)
    assert len(snapshots) == 1


def test_a_side_write_of_another_key_does_not_rule_out_the_snapshot(snapshots):
    async def main(rival):
        async def view(tx):
            await rival.bucket.overwrite("last view", 1)
            return await rival.torn_read(tx)

        assert await rival.store.transaction(view) == {3}

    simulated(main)


def test_keys_may_depend_on_values(snapshots):
    async def main(rival):
        async def follow(tx):
            number = await tx.read(rival.bucket, "a")
            await rival.write(["a", f"item{number}", f"item{rival.number + 1}"])
            return number, await tx.read(rival.bucket, f"item{number}")

        assert await rival.store.transaction(follow) == (3, 3)

    simulated(main)


@pytest.mark.parametrize("is_stale", [False, True])
def test_a_function_that_starts_to_write_commits_only_on_current_values(snapshots, is_stale):
    async def main(rival):
        async def copy(tx):
            number = await tx.read(rival.bucket, "a")
            if number < 3 + is_stale:
                await rival.torn_read(tx)
            if number >= 3:
                tx.write(rival.bucket, "copy", number)

        await rival.store.transaction(copy)
        assert (await rival.bucket.get("copy")).one() == rival.number

    simulated(main)
    assert len(snapshots) == 1


@pytest.mark.parametrize(
    ("step", "error", "tries"),
    [("open", Overloaded, 3), ("open", WrongState, 1), ("get_many", SnapshotLost, 3)],
)
def test_without_a_snapshot_the_transaction_retries(monkeypatch, step, error, tries):
    failures = []

    async def fail(*arguments, **options):
        failures.append(step)
        raise error("no")

    async def main(rival):
        async def view(tx):
            return await (rival.torn_read(tx) if rival.number < 5 else tx.read(rival.bucket, "a"))

        assert await rival.store.transaction(view) == 5
        assert len(failures) == tries
        with pytest.raises(DeadlineExceeded, match=r"conflicts took.*has failed: no") as raised:
            await rival.store.transaction(rival.torn_read, timeout=0.1)
        assert raised.value.outcome == "not_applied"

    monkeypatch.setattr(CutReader, step, fail)
    simulated(main)


@pytest.mark.parametrize(("down", "raised"), [((), DeadlineExceeded), (("n2",), QuorumNotMet)])
def test_a_last_read_without_time_does_not_blame_healthy_nodes(down, raised):
    async def main(rival):
        async def view(tx):
            if rival.number > 1:
                await trio.sleep(0.9)
                raise QuorumNotMet("only 1 answered", required=2, down=down, outcome="not_applied")
            await rival.torn_read(tx)

        with pytest.raises(raised):
            await rival.store.transaction(view, timeout=1)

    simulated(main)


def test_a_user_who_may_not_read_the_bucket_gets_a_snapshot_of_the_keys(monkeypatch):
    async def open_keys(self, *arguments, open_=CutReader.open, **options):
        if b"strong/a\0" in self._prefixes:
            raise PermissionDenied("no")
        await open_(self, *arguments, **options)

    async def main(rival):
        assert await rival.store.transaction(rival.torn_read) == {3}

    monkeypatch.setattr(CutReader, "open", open_keys)
    simulated(main)


async def test_validated_values_have_existed_together_in_every_short_history(monkeypatch):
    """Before each of five single reads, up to two keys are written or deleted, one at a time."""
    monkeypatch.setattr(validation, "_versions_of", lambda found: found)

    async def check(first, steps):
        states, steps = [first], iter(steps)

        async def get(keys):
            found = {}
            for key in keys:
                for step in next(steps):  # A capital letter deletes.
                    states.append(states[-1] | {step.lower(): step.islower() and len(states) + 1})
                found[key] = states[-1][key]
            return found

        reads = await get("ab")
        if result := await validation.read_again(reads, get):
            assert result.changed or reads in states
            assert not result.consistent or result.consistent in states

    for a, *steps in product([0, 1], [""], *[["", "a", "b", "ab", "Ab", "bA", "aB"]] * 4):
        await check({"a": a, "b": 1}, steps)
