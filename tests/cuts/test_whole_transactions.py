"""A backup that is a cut has all writes of a transaction, or none."""

from __future__ import annotations

from datetime import datetime, timedelta
from functools import partial
from itertools import combinations

import pytest
import trio

import backups
from backups import add_increment, back_up, restore
from dyn_cli.backups import backup_report
from dynamo_py.backup.chains.chain import read_chain
from dynamo_py.backup.chains.discovery import FoundBackup
from dynamo_py.backup.chains.times import state_at
from dynamo_py.backup.format import Scope
from dynamo_py.backup.places import Folder
from dynamo_py.client.scans.whole_buckets import RecordPages
from dynamo_py.errors import DynamoError, QuorumNotMet, WrongState
from dynamo_py.requests.coordinator.scan import ScanCoordinator
from dynamo_py.requests.cuts import coordinator, requests
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.requests.strong.transactions.steps import StepRunner
from dynamo_py.requests.strong.transactions.unfinished import UnfinishedKeys
from dynamo_py.storage.replica.tombstones.due_index import DueIndex
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.changes import FeedPosition, ReadChanges
from dynamo_py.wire.client.cuts import TakeCut
from simulated_regions import in_regions
from stalled_commits import half_applied, write_all

BANK = "strong/bank"


@pytest.fixture
def place(tmp_path, monkeypatch):
    async def run_inline(function, *arguments, **options):
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    return Folder(tmp_path / "backup")


@pytest.fixture
def unsettled(monkeypatch):
    """Take cuts as beside a node of release 0.5, which cannot resolve intents."""
    request = coordinator._take_request
    monkeypatch.setattr(
        coordinator, "_take_request", lambda *given, can_settle: request(*given, can_settle=False)
    )


async def restored(sim, place):
    await restore(place, sim.store, Scope((BANK,)), replaces=True)
    return await balances(sim)


async def delete_bank(sim):
    await sim.store.low_level.delete_keys(f"{BANK}\0".encode())


async def balances(sim):
    return {each.key: each.one() async for each in bank_of(sim).scan(values=True)}


def bank_of(sim):
    return sim.store.bucket(BANK, codec="json")


@pytest.mark.slow
@pytest.mark.parametrize("intent", ["record", "not indexed"])
@pytest.mark.parametrize("scope", [Scope(), Scope((BANK,), "k")], ids=["all", "no anchor"])
def test_readers_of_a_cut_notice_a_held_key(place, monkeypatch, unsettled, intent, scope):
    async def main(sim):
        values = {"anchor": 1, "k1": 1, "k2": 1}
        async with half_applied(sim.store, bank_of(sim), values):
            await trio.sleep(0.2)
            assert "transaction" in (await back_up(place, sim.store, scope)).cut_problem
            # The intent is older than this sweep.
            assert "transaction" in (await add_increment(place, sim.store, scope)).cut_problem
        assert (await add_increment(place, sim.store, scope)).whole_transactions

    monkeypatch.setattr(requests, "_is_held", lambda snapshot: False)
    monkeypatch.setattr(UnfinishedKeys, "on_record", lambda *arguments: None)
    if intent == "not indexed":
        monkeypatch.setattr(DueIndex, "unfinished_keys", lambda *arguments: None)
    Simulation(nodes=3, partitions=4).run(main)


def test_an_intent_counts_while_it_is_only_a_proposal(monkeypatch, unsettled):
    async def main(sim):
        ask = partial(sim.store.low_level.requests.ask, timeout_s=5)
        position = (await ask(ReadChanges(b"", FeedPosition(), skips_existing=True))).next
        monkeypatch.setattr(Proposals, "choose", lambda self, chosen: None)
        async with half_applied(sim.store, bank_of(sim), {"a": 1, "b": 1}):
            with pytest.raises(QuorumNotMet, match="held by a transaction"):
                await ask(TakeCut((b"",)))
            monkeypatch.setattr(requests, "_is_held", lambda snapshot: False)
            cut = (await ask(TakeCut((b"",)))).cut
            monkeypatch.undo()
        pages = RecordPages(sim.store.low_level.requests, wait_s=5, cut=cut)
        await pages.read(sim.nodes[1].view.partition_of(f"{BANK}\0b".encode()), b"", b"")
        assert not pages.is_cut
        assert not (await ask(ReadChanges(b"", position, for_backup=True, cut=cut))).is_cut

    Simulation(nodes=3, partitions=4).run(main)


def test_a_backup_waits_for_a_held_key_only_within_its_scope(place, unsettled):
    async def main(sim):
        values = {"a": 1, "b": 1}
        async with trio.open_nursery() as nursery, half_applied(sim.store, bank_of(sim), values):
            other = await back_up(place.child("other"), sim.store, Scope((BANK,), "a"))
            assert other.whole_transactions
            nursery.start_soon(back_up, place.child("all"), sim.store)
            await trio.sleep(2)
        assert read_chain(place.child("all")).last.manifest.whole_transactions
        assert await restored(sim, place.child("all")) == values

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("step", ["decide", "apply"])
@pytest.mark.parametrize("take", [back_up, add_increment])
@pytest.mark.parametrize("scope", [Scope(), Scope((BANK,), "k")], ids=["all", "no anchor"])
def test_a_backup_resolves_the_intents_of_a_stalled_commit(place, step, take, scope, monkeypatch):
    async def main(sim):
        old, new = {"anchor": 0, "k1": 0}, {"anchor": 1, "k1": 1, "k2": 1}
        await write_all(sim.store, bank_of(sim), old)
        if take is add_increment:
            await back_up(place, sim.store, scope)
        async with half_applied(sim.store, bank_of(sim), new, before=step):
            assert (await take(place, sim.store, scope)).whole_transactions
        await delete_bank(sim)
        await restore(place, sim.store)
        saved = new if step == "apply" else old
        assert await balances(sim) == {k: v for k, v in saved.items() if k.startswith(scope.prefix)}

    if scope.prefix:  # As if a partition had too many intents for the index.
        monkeypatch.setattr(DueIndex, "unfinished_keys", lambda *arguments: None)
    Simulation(nodes=3, partitions=4).run(main)


def test_no_commit_runs_between_the_snapshots_of_two_nodes(place, monkeypatch):
    take, has_snapshot, late = requests.SnapshotRequests._take, trio.Event(), []

    def take_in_turn(self, asked, reply):
        if self._view().me in late:
            self._timers.set(0.2, partial(take, self, asked, reply))
        else:
            take(self, asked, reply)
            has_snapshot.set()

    async def main(sim):
        view, by_node = sim.nodes[1].view, {}
        for key in "abcdefghijkl":
            (node,) = view.route(view.partition_of(f"{BANK}\0{key}".encode())).primaries
            by_node.setdefault(node, key)
        late.append(max(by_node, key=by_node.get))
        await write_all(sim.store, bank_of(sim), dict.fromkeys(by_node.values(), 0))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(back_up, place, sim.store)
            await has_snapshot.wait()
            await write_all(sim.store, bank_of(sim), dict.fromkeys(by_node.values(), 1))
        assert read_chain(place).last.manifest.whole_transactions
        assert list((await restored(sim, place)).values()) == [0, 0]

    monkeypatch.setattr(requests.SnapshotRequests, "_take", take_in_turn)
    Simulation(nodes=2, replicas=1, partitions=4).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_every_state_of_a_chain_has_the_total_of_a_busy_bank(place, monkeypatch, nodes):
    async def main(sim):
        bank, stop = bank_of(sim), trio.Event()

        async def transfer(pair, tx):
            balances = await tx.read_many(bank, [f"from{pair}", f"to{pair}"], default=0)
            tx.write(bank, f"from{pair}", balances[f"from{pair}"] - 1)
            tx.write(bank, f"to{pair}", balances[f"to{pair}"] + 1)

        async def keep_transferring(pair):
            while not stop.is_set():
                await sim.store.transaction(partial(transfer, pair))

        if nodes == 1:
            sim.slow(1, delay_s=0.02)
        for link in combinations(sim.nodes, 2):
            sim.slow(link, delay_s=0.002 * sum(link))
        async with trio.open_nursery() as nursery:
            for pair in range(8):
                nursery.start_soon(keep_transferring, pair)
            for _ in range(3):  # Each cut succeeds at its first attempt.
                await trio.sleep(0.2)
                await sim.store.low_level.requests.ask(TakeCut((b"",)), timeout_s=0.4)
            manifests = [await take(place, sim.store) for take in [back_up] + 5 * [add_increment]]
            stop.set()
        assert [each.cut_problem for each in manifests] == 6 * [""]
        found, states = FoundBackup("", place, read_chain(place)), []
        for manifest in manifests:
            at = datetime.fromisoformat(manifest.cut)
            chain = state_at([found], at, at + timedelta(days=1), pytest.fail)
            monkeypatch.setattr(backups, "read_chain", lambda place, chain=chain: chain)
            states.append(await restored(sim, place))
        assert [sum(each.values()) for each in states] == 6 * [0]
        assert states[0] != states[-1]

    monkeypatch.setattr(backups, "WAIT_S", 1.0)
    Simulation(nodes=nodes, partitions=4).run(main)


@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_after_a_transaction_only_the_home_has_cuts(sim, eu, us, place, capsys):
    async def check(name, store, scope, is_cut, take=back_up):
        fields = backup_report.cut_fields(await take(place.child(name), store, scope))
        assert (fields["cut"], fields["whole_transactions"]) == (is_cut, is_cut)
        backup_report.note_limits(read_chain(place.child(name)))
        assert ("half of a transaction" in capsys.readouterr().err) != is_cut

    take_as_release_04 = partial(us.low_level.requests.ask, TakeCut((b"",)), timeout_s=5)
    await eu.bucket(BANK).put("k", b"v", w="everywhere")
    await check("before", us, Scope(), True)
    await take_as_release_04()
    await write_all(eu, eu.bucket(BANK, codec="json"), {"a": 1, "b": 1})
    await check("outside", us, Scope(), False)
    await check("before", us, Scope(), False, add_increment)
    await check("home", eu, Scope(), True)
    await check("ordinary", us, Scope(("b",)), True)
    with pytest.raises(WrongState, match="half of a transaction"):
        await take_as_release_04()


@pytest.mark.parametrize("step", ["decide", "apply"])
@pytest.mark.parametrize("saved", [{"a": 100, "b": 0}, {}], ids=["existing", "new"])
@pytest.mark.parametrize("action", ["restore", "drop"])
def test_no_part_of_a_stalled_commit_outlives_a_restore_or_a_drop(place, action, saved, step):
    async def main(sim):
        bank = bank_of(sim)
        await write_all(sim.store, bank, saved)
        await back_up(place, sim.store)
        stalled = half_applied(sim.store, bank, {"a": 90, "b": 10}, before=step)
        async with trio.open_nursery() as nursery, stalled:
            if action == "restore":
                nursery.start_soon(partial(restore, place, sim.store, replaces=True))
            else:
                nursery.start_soon(delete_bank, sim)
            await trio.sleep(1)
            with trio.fail_after(0.5):  # An ordinary scan does not wait.
                assert (await balances(sim)).get("b") == saved.get("b")
        assert await balances(sim) == (saved if action == "restore" else {})

    Simulation(nodes=3, partitions=4).run(main)


def test_a_restore_undoes_a_commit_whose_node_has_crashed(place, monkeypatch):
    run, stopped, reached = StepRunner.run, [], trio.Event()

    async def stop_before_applying(runner, step, deadline):
        if step.kind == "apply" and not stopped:
            stopped.append(runner._coordinator)
            reached.set()
            await trio.sleep_forever()
        await run(runner, step, deadline)

    async def main(sim):
        await write_all(sim.store, bank_of(sim), {"a": 100, "b": 0})
        await back_up(place, sim.store)
        monkeypatch.setattr(StepRunner, "run", stop_before_applying)
        async with sim.client("gone") as store, trio.open_nursery() as nursery:
            nursery.start_soon(
                write_all, store, store.bucket(BANK, codec="json"), {"a": 90, "b": 10}
            )
            await reached.wait()
            nursery.cancel_scope.cancel()
        sim.crash(next(k for k, n in sim.nodes.items() if n.coordinators.main in stopped))
        await restored(sim, place)
        assert [(await bank_of(sim).get(key)).one() for key in "ab"] == [100, 0]

    Simulation(nodes=3, partitions=4).run(main)


def test_a_restore_and_a_drop_change_nothing_while_a_key_stays_held(place, monkeypatch):
    async def main(sim):
        await back_up(place, sim.store)
        async with half_applied(sim.store, bank_of(sim), {"a": 1, "b": 1}):
            with pytest.raises(DynamoError, match="unfinished transaction"):
                await restore(place, sim.store, replaces=True)
            with pytest.raises(DynamoError, match="unfinished transaction"):
                await delete_bank(sim)
            await restore(place, sim.store, Scope(("strong/other",)), replaces=True)
        assert await balances(sim) == {"a": 1, "b": 1}

    monkeypatch.setattr(backups, "WAIT_S", 1.0)
    Simulation(nodes=1, replicas=1, partitions=4).run(main)


def test_a_restore_knows_when_it_may_split_a_transaction(place):
    async def risks(sim, name, *scope, **options):
        async with backups.restoration(place.child(name), sim.store, *scope, **options) as run:
            await run.survey()
            return " ".join(await run.split_risks())

    async def source(sim):
        await bank_of(sim).put("a", 1)
        await back_up(place.child("before"), sim.store)
        await delete_bank(sim)
        assert not await risks(sim, "before", Scope((BANK,)))
        await write_all(sim.store, bank_of(sim), {"b": 1, "c": 1})
        assert "keeps later writes" in await risks(sim, "before")
        assert "only some" in await risks(sim, "before", Scope((BANK,)), replaces=True)
        assert not await risks(sim, "before", replaces=True)
        await back_up(place.child("after"), sim.store)
        assert not await risks(sim, "after")

    async def empty(sim):
        assert not await risks(sim, "after")
        assert "only some" in await risks(sim, "after", Scope(prefix="b"))

    for main in (source, empty):
        Simulation(nodes=1, replicas=1, partitions=4).run(main)


def test_a_restore_into_a_new_cluster_knows_that_a_backup_without_a_cut_is_a_risk(
    place, monkeypatch, unsettled
):
    async def source(sim):
        async with half_applied(sim.store, bank_of(sim), {"a": 1, "b": 1}):
            await back_up(place, sim.store)

    async def empty(sim):
        async with backups.restoration(place, sim.store, replaces=True) as run:
            await run.survey()
            assert await run.split_risks() == ["the backup is not a cut"]

    monkeypatch.setattr(backups, "WAIT_S", 1.0)
    for main in (source, empty):
        Simulation(nodes=1, replicas=1, partitions=4).run(main)


@pytest.mark.parametrize(("region", "prefix"), [("eu", b"s"), ("us", b"strong/bank\0")])
@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_deleting_a_prefix_waits_for_the_first_transaction(sim, eu, us, region, prefix):
    bank = eu.bucket(BANK, codec="json")
    stalled = half_applied(eu, bank, {"a": 1, "b": 1}, before="decide")
    async with trio.open_nursery() as nursery, stalled:
        nursery.start_soon({"eu": eu, "us": us}[region].low_level.delete_keys, prefix)
        await trio.sleep(2)
    assert not [each async for each in bank.scan()]


def test_without_transactions_no_key_is_scanned_for_intents(place, monkeypatch):
    scan, listed = ScanCoordinator.scan, []

    async def record(*arguments, **options):
        page = await scan(*arguments, **options)
        listed.extend(page.keys)
        return page

    async def main(sim):
        await bank_of(sim).put("a", 1)
        await back_up(place, sim.store)
        monkeypatch.setattr(ScanCoordinator, "scan", record)
        await backups.survey(place, sim.store, replaces=True)
        assert len(listed) == 1
        await delete_bank(sim)
        assert len(listed) == 2

    Simulation(nodes=1, replicas=1, partitions=4).run(main)
