"""The data directories, backups, cursors and contexts of release 0.6 keep their meaning.

That release wrote ``cacc56d0-data.tar.xz``. The directories of running nodes were copied, so they
look like those after a crash. Only RocksDB's text logs were left out.

    format-7, format-8    single nodes with SQLite and RocksDB, after the same writes. Two
                          transactions share a hold on the key `tax`. The one that writes `a` and
                          `b` has been decided, and the one that writes `c` and `d` has not.
    chain                 a backup of `format-7`, from before these transactions
    cluster               four nodes after the removal of a fifth. `n2` was down during the last
                          strong gets, so the others have sealed their ballots.
    marked                `n0` of that cluster, after direct calls of that release's classes. In one
                          partition, `n2` is a displaced primary and the source of a bootstrap. In
                          another, it is a successor and the source of a bootstrap after a loss.
    facts.json            the times of the last writes, cursors, contexts, and the state of `n0`
"""

from __future__ import annotations

import json
import tarfile
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from shutil import copytree

import pytest
import trio

import dynamo_py
from backups import restore
from dynamo_py.background.copying.stored_histories import StoredHistories
from dynamo_py.backup.places import Folder
from dynamo_py.causality.intents import CommitMark, Intent, stored_entries
from dynamo_py.cluster import state
from dynamo_py.cluster.joining.old_removals import OldRemovals
from dynamo_py.config import NodeConfig
from dynamo_py.embedded.requests import EmbeddedRequests
from dynamo_py.embedded.running import running_node
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.node.node import Node
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.storage.node_storage import open_storage
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.keys import routing_key
from feeds import read_all
from ports import free_ports
from simulated_regions import contents, eventually
from stalled_commits import write_all

BANK_KEYS = (*"abcd", "tax")
MEMBER = {"name": "n0", "cluster": "released"}

with_each_engine = pytest.mark.parametrize("entry", ["format-7", "format-8"])


@dataclass
class Task:
    title: str
    state: str = "open"
    assignee: str = ""


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    """The unpacked archive, which no test may change."""
    folder = tmp_path_factory.mktemp("release-0.6")
    with tarfile.open(Path(__file__).with_name("cacc56d0-data.tar.xz")) as packed:
        packed.extractall(folder)
    return folder


@pytest.fixture
def directory(archive, entry, tmp_path):
    if entry == "format-8":
        pytest.importorskip("rocksdict")
    return Path(copytree(archive / entry, tmp_path / entry))


@pytest.fixture(autouse=True)
def facts(archive, entry, monkeypatch):
    """The facts about the entry. The clock is set to ten seconds after its last write."""
    found, real = json.loads((archive / "facts.json").read_text())[entry], RealClock.wall_ms
    shift_ms = found["time_ms"] + 10_000 - RealClock().wall_ms()
    monkeypatch.setattr(RealClock, "wall_ms", lambda self: real(self) + shift_ms)
    return found


@contextmanager
def opened(directory, name="old", **settings):
    """Yield the arguments of `Node`."""
    engine = "rocksdb" if directory.name == "format-8" else "sqlite"
    settings = {"engine": engine, "listen": None, "peer_listen": None} | settings
    config = NodeConfig(name=name, data_dir=str(directory), **settings)
    with open_storage(config, real_environment()) as storage:
        yield config, real_environment(), storage


@pytest.fixture
async def store(directory):
    with opened(directory) as arguments:
        async with running_node(*arguments) as node:
            yield dynamo_py.Store(EmbeddedRequests(node))


async def check_values(store):
    assert (await contents(store.bucket("carts")))["bob"] == [b"pears", b"\xff"]
    sessions, tags = store.bucket("sessions"), store.bucket("tags").set_of("alice")
    assert 1800 < await sessions.ttl("hour") < 3600
    assert [await sessions.ttl(key) for key in ("permanent", "visits")] == [None, None]
    assert (await sessions.get("permanent")).one() == b"1"
    assert await sessions.counter("visits").add(1) == 4
    assert await tags.value() == {"red", "green"}
    assert (await store.bucket("tasks", model=Task).get("t")).one() == Task("Paint", "done", "bo")


@with_each_engine
async def test_values_are_intact_and_a_cursor_and_a_context_still_work(store, facts):
    await check_values(store)
    carts, tasks = store.bucket("carts"), store.bucket("tasks", model=Task)
    await carts.put("new", b"1")
    changes, _ = await read_all(carts, facts["cursor"])
    assert dict(changes) == {"later": b"last", "new": b"1"}
    # The context is from a read of `Task("Paint")`.
    await tasks.put("t", Task("Paint twice"), context=bytes.fromhex(facts["context"]))
    assert (await tasks.get("t")).one() == Task("Paint twice", "done", "bo")


@pytest.mark.parametrize("entry", ["format-7"])
async def test_a_backup_is_restored(archive):
    async with dynamo_py.open_node(data_dir=None, partitions=4) as node:
        await restore(Folder(archive / "chain"), node.store)
        await check_values(node.store)
        bank = await contents(node.store.bucket("strong/bank"))
        assert bank == {key: [b'"old"'] for key in BANK_KEYS}


@with_each_engine
async def test_the_intents_of_a_shared_hold_are_read(directory):
    with opened(directory) as arguments:
        node, found = Node(*arguments), []
        assert state.load(node.committer).has_shared_holds
        proposals = Proposals(node.committer, node.replica, 2, before_fields=bool, on_accepted=max)
        for key in BANK_KEYS:
            first, second = (proposals.newest(at, routing_key("strong/bank", key)) for at in (0, 1))
            found.append(list(map(type, stored_entries(first or second))))
    assert found == [[CommitMark], [Intent], [], [Intent], [Intent, Intent]]


@pytest.mark.slow
@with_each_engine
async def test_only_the_decided_transaction_is_applied_and_all_keys_are_freed(store, directory):
    bank = store.bucket("strong/bank", codec="json")
    values = [(await bank.get(key, timeout=60)).one() for key in BANK_KEYS]
    assert values == ["new"] * 2 + ["old"] * 3
    await write_all(store, bank, dict.fromkeys(BANK_KEYS, "newer"))
    assert (await bank.get("tax")).one() == "newer"
    assert f"format-{json.loads((directory / 'node.json').read_text())['format']}" == directory.name


@pytest.mark.parametrize("entry", ["cluster"])
async def test_seals_histories_and_the_time_of_a_removal_are_read(directory, facts):
    with opened(directory / "n0", peer_listen="127.0.0.1:0", **MEMBER) as arguments:
        async with Node(*arguments).running() as node:
            assert list(map(node.proposals.seal_of, range(8))) == facts["seals"]
            histories = StoredHistories(node.committer).load(node.view.placement)
            lengths = {str(at): len(history.past) for at, history in histories.items()}
            assert lengths == facts["past_placements"]
            (removed,) = node.view.members.removed
            assert removed not in OldRemovals(node.committer, int, node.view.members)


@pytest.mark.parametrize("entry", ["marked"])
async def test_displaced_primaries_and_the_mark_of_kept_writes_are_read(directory, facts):
    with opened(directory, peer_listen="127.0.0.1:0", **MEMBER) as arguments:
        node = Node(*arguments)
        replicas = InSyncReplicas(node.committer, 8)
        assert list(map(replicas.has_kept_writes, facts["partitions"])) == [True, False]
        async with node.running():
            found = {at: of for at in range(8) if (of := node.background.displaced.of(at))}
            assert found == {at: {bytes.fromhex(facts["n2"])} for at in facts["partitions"]}


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["cluster"])
async def test_a_cluster_with_seals_restarts_and_keeps_its_strong_keys(directory):
    seed, stores, done = f"127.0.0.1:{free_ports(nodes=1)}", [], trio.Event()

    async def run(number):
        async with dynamo_py.open_node(
            data_dir=directory / f"n{number}",
            name=f"n{number}",
            cluster="released",
            peer_listen="127.0.0.1:0" if number else seed,
            seeds=[seed] if number else [],
        ) as node:
            stores.append(node.store)
            await done.wait()

    async with trio.open_nursery() as nursery:
        for number in range(4):
            nursery.start_soon(run, number)
        await eventually(lambda: len(stores) == 4, 100)
        bucket = stores[0].bucket("strong/b")
        for number in range(16):
            found = await bucket.get(f"k{number}", timeout=60)
            assert found.one() == b"%d" % number
            await bucket.put(f"k{number}", b"new", context=found, timeout=60)
        done.set()
