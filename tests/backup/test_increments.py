"""The merged state of a chain equals a full backup, whatever happens between two increments."""

from __future__ import annotations

from contextlib import closing
from random import Random

import pytest
import trio
from msgspec.structs import replace

from backups import ALL, add_increment, back_up, restore, survey
from dynamo_py.backup import increments, taking
from dynamo_py.backup.chains.chain import read_chain
from dynamo_py.backup.chains.merging import MergedChain
from dynamo_py.backup.format import Scope
from dynamo_py.backup.places import Folder
from dynamo_py.config import LAST_WRITE_WINS
from dynamo_py.errors import CursorExpired, QuorumNotMet, WrongState
from dynamo_py.testing import Simulation
from dynamo_py.testing.small_bounds import small_bounds
from dynamo_py.wire.levels import LEVEL_WITH_STRONG
from dynamo_py.wire.peer.replicas import ReplicaPut
from feeds import cursor_now, read_all
from simulated_feeds import replace_nodes, until

pytestmark = pytest.mark.slow

BUCKETS = ("plain", "strong/b", "sorted/b")


def rows_in(place) -> list:
    with closing(MergedChain(read_chain(place))) as merged:
        rows = [row for link, file in merged.files for row in merged.rows(link, file)]
    return sorted(rows, key=lambda row: row.routing_key)


class Trial:
    """A chain of a simulated cluster."""

    def __init__(self, sim, path) -> None:
        self.sim, self.store, self.place = sim, sim.store, Folder(path / "chain")
        self._path, self._random = path, Random(1)

    async def change(self, count=30) -> None:
        for _ in range(count):
            bucket = self.store.bucket(self._random.choice(BUCKETS))
            key = f"{self._random.randrange(5)}/{self._random.randrange(2)}"
            if self._random.random() < 0.3:
                await bucket.delete(key)
            else:
                await bucket.overwrite(key, self._random.randbytes(4))
        await trio.sleep(2)

    async def add_and_compare(self, scope=ALL):
        manifest = await add_increment(self.place, self.store, scope)
        full = Folder(self._path / str(len(read_chain(self.place).links)))
        await back_up(full, self.store, scope)
        assert rows_in(self.place) == rows_in(full)
        return manifest


@pytest.fixture
def simulate(tmp_path, monkeypatch):
    async def without_thread(call, *arguments):  # Virtual time would pass while a thread works.
        await trio.lowlevel.checkpoint()
        return call(*arguments)

    def simulate(story, nodes=3, seed=1, **settings):
        with small_bounds():
            sim = Simulation(seed, nodes, partitions=8, **settings)
            sim.run(lambda sim: story(Trial(sim, tmp_path)))

    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    return simulate


def test_a_chain_follows_the_cluster_through_a_crash_a_restart_and_a_join(simulate):
    async def story(trial):
        sim = trial.sim
        await trial.change()
        await back_up(trial.place, trial.store)
        idle = await trial.add_and_compare()
        assert (idle.keys, idle.deleted) == ({}, 0)
        for event in (lambda: sim.crash(2), lambda: sim.restart(2), sim.add):
            await trial.change(10)
            event()
            await trial.change(10)
            await trio.sleep(30)
            manifest = await trial.add_and_compare()
            assert (manifest.cut_problem, manifest.increment.copied) == ("", {})

    simulate(story, forget_after_s=1)


def test_a_late_increment_copies_partitions_and_loses_no_delete(simulate):
    async def story(trial):
        await trial.change()
        await back_up(trial.place, trial.store)
        await trial.change()
        await trio.sleep(150)
        assert (await trial.add_and_compare()).increment.copied
        await trial.change()
        assert not (await trial.add_and_compare()).increment.copied

    simulate(story, nodes=1, change_log_s=20, forget_after_s=1)


@pytest.mark.parametrize("scope", [ALL, Scope(BUCKETS[::2]), Scope(prefix="1")])
@pytest.mark.parametrize("fate", ["expired", "deferred"])
def test_a_copied_partition_replaces_only_its_own_keys(simulate, monkeypatch, scope, fate):
    async def losing_half(requests, prefix, *more, read=increments.read_page, **named):
        page = await read(requests, prefix, *more, **named)
        if prefix.startswith(b"sorted"):
            return page
        kept = [at for at, each in enumerate(page.offsets) if each.partition > 3 or at % 2]
        offsets, records = ([part[at] for at in kept] for part in (page.offsets, page.records))
        page = replace(page, offsets=offsets, records=records)
        if fate == "expired":
            return replace(page, expired=[0, 1, 2, 3])
        backlog = page.next.backlog._replace(partitions=((page.next.since, b"\x0f"),))
        return replace(page, next=page.next._replace(backlog=backlog))

    async def story(trial):
        await trial.change(60)
        await back_up(trial.place, trial.store, scope)
        for _ in range(2):
            await trial.change()
            copied = (await trial.add_and_compare(scope)).increment.copied
            assert list(copied.values()) == [[0, 1, 2, 3]]

    monkeypatch.setattr(increments, "read_page", losing_half)
    simulate(story, nodes=1)


@pytest.mark.parametrize("take", [back_up, add_increment])
@pytest.mark.parametrize("losses", [1, taking.RESTARTS_MAX + 1])
def test_a_backup_starts_again_if_a_restart_loses_its_cut(simulate, monkeypatch, take, losses):
    write = taking.RecordCopier.write

    async def story(trial):
        attempts = 0

        async def write_during_restart(copier, read):
            nonlocal attempts
            attempts += 1
            if attempts <= losses:
                trial.sim.crash(1)
                trial.sim.restart(1)
                await trio.sleep(5)
                await trial.store.bucket("plain").overwrite(f"late{attempts}", b"x")
            await write(copier, read)

        await trial.change(10)
        if take is add_increment:
            await back_up(trial.place, trial.store)
            await trial.change(10)
        monkeypatch.setattr(taking.RecordCopier, "write", write_during_restart)
        manifest = await take(trial.place, trial.store)
        assert attempts == min(losses, taking.RESTARTS_MAX) + 1
        assert bool(manifest.cut) == (losses <= taking.RESTARTS_MAX)
        listed = {file.name for file in (manifest.settings, *manifest.records)}
        assert set(read_chain(trial.place).last.place.names()) == {"manifest.json", *listed}
        assert any(row.key == "late1" for row in rows_in(trial.place))
        await trial.add_and_compare()

    simulate(story, nodes=1)


def test_a_resumed_backup_is_no_cut_but_its_increment_is(simulate, monkeypatch):
    def interrupt(progress):
        if progress.keys > 5:
            raise ZeroDivisionError

    async def story(trial):
        await trial.change()
        with pytest.raises(ZeroDivisionError):
            await back_up(trial.place, trial.store, on_progress=interrupt)
        await trial.change()
        resumed = await back_up(trial.place, trial.store)
        assert (resumed.cut, resumed.cut_problem) == ("", "it was interrupted and resumed")
        before = rows_in(trial.place)
        with pytest.raises(ZeroDivisionError):
            await add_increment(trial.place, trial.store, on_progress=interrupt)
        assert read_chain(trial.place).has_unfinished
        assert rows_in(trial.place) == before
        await trial.change(5)
        assert (await trial.add_and_compare()).cut

    monkeypatch.setattr(taking, "FILE_S", 0.0)  # A file for each page.
    simulate(story, nodes=1)


def test_each_link_keeps_the_order_of_concurrent_writes(simulate):
    async def write_in_order(bucket):
        for number in range(10**6):
            await bucket.overwrite(str(number % 10), b"%d" % number)

    async def story(trial):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_in_order, trial.store.bucket("plain"))
            for take in (back_up, add_increment, add_increment):
                await trio.sleep(0.05)
                assert (await take(trial.place, trial.store)).cut
                numbers = [int(row.values[-1].value) for row in rows_in(trial.place)]
                assert max(numbers) - min(numbers) == len(numbers) - 1
            nursery.cancel_scope.cancel()
        await trio.sleep(1)
        await trial.add_and_compare()

    simulate(story)


def test_expiry_times_and_keys_that_a_resolver_hides_are_followed(simulate):
    async def put_beside_a_later_delete(bucket, key):
        first = await bucket.put(key, b"first")
        await bucket.put(key, b"concurrent")
        await trio.sleep(1)
        await bucket.delete(key, context=first.context)

    async def story(trial):
        bucket = trial.store.bucket("plain")
        await bucket.overwrite_many({"short": b"x", "long": b"x"})
        await put_beside_a_later_delete(bucket, "old")
        await back_up(trial.place, trial.store)
        await bucket.expire("short", ttl=1)
        await bucket.expire("long", ttl=1000)
        await trio.sleep(2)
        assert (await trial.add_and_compare()).deleted == 1
        await trial.store.admin.set_bucket("plain", resolver=LAST_WRITE_WINS)
        assert "resolver of plain" in (await trial.add_and_compare()).increment.copy_reason
        await put_beside_a_later_delete(bucket, "new")
        assert (await trial.add_and_compare()).deleted == 1

    simulate(story, nodes=1)


@pytest.mark.parametrize("change", ["N is lowered", "N falls and rises", "leaves", "replacements"])
@pytest.mark.parametrize("seed", [1, 7])
def test_a_write_that_only_a_skipped_node_had_is_saved_after_the_others_depart(
    simulate, change, seed
):
    async def story(trial):
        sim, admin, view = trial.sim, trial.store.admin, trial.sim.nodes[1].view
        await trial.store.bucket("plain").put("other", b"x", w=3)
        record = (await trial.store.low_level.get(b"plain\0other")).record
        put = ReplicaPut(view.partition_of(b"plain\0k"), b"plain\0k", 0, record)
        numbers = {node.view.me: k for k, node in sim.nodes.items()}
        first, *others = map(numbers.get, view.preference_list(put.partition).primaries)
        for k in others:  # The skipped node's log is the longest, so it is never extended.
            sim.nodes[k].copies.change_log.start_again()
        sim.pause(first)
        await trio.sleep(20)
        sim.nodes[first].replica.merge([put], lambda error: None)
        await trio.sleep(10)
        assert (await back_up(trial.place, trial.store)).keys == {"plain": 1}
        sim.resume(first)
        await sim.wait_converged()
        if change == "replacements":
            await replace_nodes(sim, others)
        elif change == "leaves":
            for k in others:
                await admin.leave(f"n{k}", force=True)
                await until(lambda k=k: k not in sim.nodes)
        else:
            await admin.set_replicas(1, force=True)
        await sim.wait_converged()
        if change == "N falls and rises":
            await admin.set_replicas(3)
            await sim.wait_converged()
        increment = (await trial.add_and_compare()).increment
        assert put.partition in increment.copied[""]
        assert ("fewer replicas" in increment.copy_reason) == (change in ("N is lowered", "leaves"))
        assert not (await trial.add_and_compare()).increment.copied

    simulate(story, seed=seed)


def test_one_of_two_concurrent_increments_stops_even_without_file_locks(simulate, monkeypatch):
    async def story(trial):
        async def add():
            try:
                await add_increment(Folder(trial.place._path), trial.store)
            except WrongState as error:
                errors.append(error.message)

        await back_up(trial.place, trial.store)
        await trial.change()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(add)
            nursery.start_soon(add)
        assert len(read_chain(trial.place).links) == 2
        await trial.add_and_compare()

    errors = []
    monkeypatch.setattr("fcntl.flock", lambda *arguments: None)
    simulate(story, nodes=1)
    assert ["another command" in each for each in errors] == [True]


def test_older_nodes_prevent_increments_and_cuts_but_not_backups_or_restores(simulate, tmp_path):
    async def story(trial):
        sim = trial.sim
        await trial.change()
        await back_up(trial.place, trial.store)
        for numbers, names in (([2], "n2"), ([1, 3], "n1, n2, n3")):
            for k in numbers:
                sim.crash(k)
                sim.host(k).level = LEVEL_WITH_STRONG
                sim.restart(k)
                await sim.wait_converged()
            with pytest.raises(WrongState, match=f"upgrade {names}$"):
                await add_increment(trial.place, trial.store)
            assert not trial.place.folders()
            plain = await back_up(Folder(tmp_path / names), trial.store)
            assert (plain.cut, plain.positions) == ("", {})
            assert await restore(trial.place, trial.store) == 0

    simulate(story)


def test_an_increment_without_a_majority_fails_and_leaves_no_hole(simulate):
    async def story(trial):
        await back_up(trial.place, trial.store)
        await trial.change()
        for k in (1, 2):
            trial.sim.crash(k)
        with pytest.raises(QuorumNotMet):
            await add_increment(trial.place, trial.store)
        trial.sim.restart(1)
        await trio.sleep(20)
        assert not (await trial.add_and_compare()).increment.copied

    simulate(story)


def test_a_restore_expires_the_cursors_of_its_target_but_not_the_chain(simulate):
    async def story(trial):
        plain, copy = trial.store.bucket("plain"), trial.store.bucket("copy")
        await trial.change()
        await back_up(trial.place, trial.store)
        of_plain, of_copy = await cursor_now(plain), await cursor_now(copy)
        await survey(trial.place, trial.store)
        await restore(trial.place, trial.store, Scope(("plain",)), rename_to="copy")
        assert (await read_all(plain, of_plain))[0] == []
        with pytest.raises(CursorExpired):
            await read_all(copy, of_copy)
        assert await restore(trial.place, trial.store) == 0
        with pytest.raises(CursorExpired):
            await read_all(plain, of_plain)
        assert not (await trial.add_and_compare()).increment.copied

    simulate(story, nodes=1)


def test_a_proposal_that_is_lost_with_its_node_does_not_stay_in_the_chain(simulate):
    async def story(trial):
        sim, key, other = trial.sim, b"strong/b\0k", b"strong/b\0other"
        await trial.store.bucket("strong/b").put("k", b"1")
        sim.crash(3)
        await trio.sleep(20)
        node = sim.nodes[1]
        record = node.replica.get(node.view.partition_of(key), key)
        node.proposals.adopt(node.view.partition_of(other), 0, [(other, record)], lambda _: None)
        await back_up(trial.place, trial.store)
        sim.crash(1)
        sim.restart(3)
        await trio.sleep(20)
        await trial.change(40)
        await trial.add_and_compare()

    simulate(story)
