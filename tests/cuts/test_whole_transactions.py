"""A backup that is a cut has all writes of a transaction, or none."""

from __future__ import annotations

from datetime import datetime, timedelta
from functools import partial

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
from dynamo_py.cuts import requests
from dynamo_py.cuts.commit_gate import ADVANCE_S, CLOSED_S_MAX, CLOSED_SHARE
from dynamo_py.errors import QuorumNotMet
from dynamo_py.replica.tombstones.due_index import DueIndex
from dynamo_py.strong.proposals import Proposals
from dynamo_py.strong.transactions.unfinished import UnfinishedKeys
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


async def restored(sim, place):
    await restore(place, sim.store, Scope((BANK,)), replaces=True)
    return {each.key: each.one() async for each in bank_of(sim).scan(values=True)}


def bank_of(sim):
    return sim.store.bucket(BANK, codec="json")


@pytest.mark.slow
@pytest.mark.parametrize("intent", ["record", "not indexed"])
@pytest.mark.parametrize("scope", [Scope(), Scope((BANK,), "k")], ids=["all", "no anchor"])
def test_readers_of_a_cut_notice_a_held_key(place, monkeypatch, intent, scope):
    async def main(sim):
        values = {"anchor": 1, "k1": 1, "k2": 1}
        async with half_applied(sim.store, bank_of(sim), values):
            await trio.sleep(0.2)
            assert "transaction" in (await back_up(place, sim.store, scope)).cut_problem
            # The intent is older than this sweep.
            assert "transaction" in (await add_increment(place, sim.store, scope)).cut_problem
        assert (await add_increment(place, sim.store, scope)).has_whole_transactions

    monkeypatch.setattr(requests, "_is_held", lambda snapshot: False)
    monkeypatch.setattr(UnfinishedKeys, "on_record", lambda *arguments: None)
    if intent == "not indexed":
        monkeypatch.setattr(DueIndex, "unfinished_keys", lambda *arguments: None)
    Simulation(nodes=3, partitions=4).run(main)


def test_an_intent_counts_while_it_is_only_a_proposal(monkeypatch):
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


def test_a_backup_waits_for_a_held_key_only_within_its_scope(place):
    async def main(sim):
        values = {"a": 1, "b": 1}
        async with trio.open_nursery() as nursery, half_applied(sim.store, bank_of(sim), values):
            other = await back_up(place.child("other"), sim.store, Scope((BANK,), "a"))
            assert other.has_whole_transactions
            nursery.start_soon(back_up, place.child("all"), sim.store)
            await trio.sleep(2)
        assert read_chain(place.child("all")).last.manifest.has_whole_transactions
        assert await restored(sim, place.child("all")) == values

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
        assert read_chain(place).last.manifest.has_whole_transactions
        assert list((await restored(sim, place)).values()) == [0, 0]

    monkeypatch.setattr(requests.SnapshotRequests, "_take", take_in_turn)
    Simulation(nodes=2, replicas=1, partitions=4).run(main)


@pytest.mark.slow
def test_every_state_of_a_chain_has_the_total_of_a_busy_bank(place, monkeypatch):
    async def main(sim):
        bank, stop = bank_of(sim), trio.Event()

        async def transfer(pair, tx):
            balances = await tx.read_many(bank, [f"from{pair}", f"to{pair}"], default=0)
            tx.write(bank, f"from{pair}", balances[f"from{pair}"] - 1)
            tx.write(bank, f"to{pair}", balances[f"to{pair}"] + 1)

        async def keep_transferring(pair):
            while not stop.is_set():
                await sim.store.transaction(partial(transfer, pair))

        for link in ((1, 2), (1, 3), (2, 3)):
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
    Simulation(nodes=3, partitions=4).run(main)


@in_regions({"eu": 1}, replicas=1)
async def test_abandoned_probes_delay_commits_only_for_their_share(sim, eu):
    gate, began_s = sim.nodes[1]._gate.commits, sim.now
    for _ in range(100):
        gate.close(lambda: None)
        await gate.enter(float("inf"))
        gate.leave()
        gate._check()
    assert CLOSED_S_MAX < sim.now - began_s < 1.5 * ADVANCE_S * CLOSED_SHARE


@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_only_the_home_promises_whole_transactions(sim, eu, us, place, capsys):
    await eu.bucket(BANK).put("k", b"v", w="everywhere")
    for name, store, scope, is_whole in (
        ("home", eu, Scope(), True),
        ("outside", us, Scope(), False),
        ("ordinary", us, Scope(("b",)), True),
    ):
        manifest = await back_up(place.child(name), store, scope)
        fields = backup_report.cut_fields(manifest)
        assert (fields["cut"], fields["whole_transactions"]) == (True, is_whole)
        backup_report.note_limits(read_chain(place.child(name)))
        assert ("half of a transaction" in capsys.readouterr().err) != is_whole
