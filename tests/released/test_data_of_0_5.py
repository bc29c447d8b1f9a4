"""The data directories, backups, cursors and contexts of release 0.5 keep their meaning.

That release wrote ``bc3fa1cd-data.tar.xz``. Only RocksDB's text logs were left out of it.

    format-3, format-4    single nodes with RocksDB, without and with named fields
    format-5, format-6    single nodes with SQLite and RocksDB, after the same writes. Their last
                          writes are in the commit log alone. Both ended during two transactions,
                          of which only the one on the keys `a`, `b` and `c` had been decided.
    wide                  a single node with 8,192 partitions
    large                 14 nodes, of which `n13` joined after the switch to neighbourhoods. Two
                          primaries of partitions 2 and 3 were down during the last read of a feed.
    chain                 a backup of `format-5`, with an increment
    behind                a backup of the region `eu`, taken while the region `us` was down
    facts.json            the times of the last writes, cursors, a context and a gossip message,
                          and the state that release 0.5 read from some of these directories

The remaining directories have states that a node reaches only after a fault. They were written by
calling that release's storage functions directly:

    set-aside                a store whose renaming was interrupted
    marked                   `peers.json`, a test write, an established replica that bootstraps,
                             and the marker that the directory predates all other members
    run, run-with-receipt    stores that ended after a run, before and after its receipt

The tests set the clock to a time after the last write, because values and change logs expire.
A node silently rebuilds derived rows that it cannot read, so the tests of such rows examine a node
that has not started.
"""

from __future__ import annotations

import json
import sqlite3
import tarfile
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, make_dataclass
from pathlib import Path
from shutil import copytree
from types import SimpleNamespace

import pytest
import trio

import dynamo_py
from backups import add_increment, restore
from dynamo_py import sync
from dynamo_py.background.recovery.stored_reports import StoredReports
from dynamo_py.backup.chains.chain import read_chain
from dynamo_py.backup.chains.checking import check_chain
from dynamo_py.backup.places import Folder
from dynamo_py.caches import stores
from dynamo_py.causality import decode_record
from dynamo_py.causality.data_types import decode_state
from dynamo_py.causality.intents import CommitMark, Intent, stored_entries
from dynamo_py.causality.siblings import NO_STAMP
from dynamo_py.client.changes.cursors import CursorCodec
from dynamo_py.client.scrubbing import scrub
from dynamo_py.cluster import state
from dynamo_py.cluster.joining.address_book import AddressBook
from dynamo_py.config import NodeConfig
from dynamo_py.embedded.requests import EmbeddedRequests
from dynamo_py.embedded.running import running_node
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.node.node import Node
from dynamo_py.node.vitals.last_backup import LastBackup
from dynamo_py.requests.feed.attendance import decode_attendance
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.storage.disk_health import last_data_batch
from dynamo_py.storage.engine import Space
from dynamo_py.storage.node_storage import open_storage
from dynamo_py.storage.replica.change_log.rows import load_coverage
from dynamo_py.storage.replica.index.index_parts import COMPLETE
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.storage.replica.roster.stored import StoredRoster
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.client.values import Get, Quorum
from dynamo_py.wire.keys import routing_key
from feeds import read_all
from gossip.messages import decode as decode_gossip
from gossip.messages import encode as encode_gossip
from ports import free_ports
from simulated_regions import contents, eventually

HOUR_S = 3600
WITH_ROCKSDB = ("format-3", "format-4", "format-6")
CARTS = {
    "alice": [b"plums"],
    "bob": [b"pears", b"\xff"],
    "=1+1": [b"@SUM(A1)"],
    "indented": [b'{\n  "a": 1\n}'],
}
"""The bucket `carts` at the time of the backup's increment."""

with_each_engine = pytest.mark.parametrize("entry", ["format-5", "format-6"])


@dataclass
class Task:
    title: str
    state: str = "open"
    assignee: str = ""


@dataclass
class File:
    data: bytes


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    """The unpacked archive, which no test may change."""
    folder = tmp_path_factory.mktemp("release-0.5")
    with tarfile.open(Path(__file__).with_name("bc3fa1cd-data.tar.xz")) as packed:
        packed.extractall(folder)
    return folder


@pytest.fixture
def entry():
    """The entry of the archive that a test opens."""
    return "format-5"


@pytest.fixture
def directory(archive, entry, tmp_path):
    if entry in WITH_ROCKSDB:
        pytest.importorskip("rocksdict")
    return Path(copytree(archive / entry, tmp_path / entry))


@pytest.fixture
def facts(archive, entry):
    """The facts about the entry, or those of `format-5` if it has none."""
    by_entry = json.loads((archive / "facts.json").read_text())
    return by_entry.get(entry, by_entry["format-5"])


@pytest.fixture
def age_s():
    """The time since the last write."""
    return 10


@pytest.fixture(autouse=True)
def clock(facts, age_s, monkeypatch):
    real = RealClock.wall_ms
    shift_ms = facts["time_ms"] + 1000 * age_s - RealClock().wall_ms()
    monkeypatch.setattr(RealClock, "wall_ms", lambda self: real(self) + shift_ms)


def config_of(directory, name="old", cluster="dynamo"):
    engine = "rocksdb" if directory.name in WITH_ROCKSDB else "sqlite"
    return NodeConfig(
        name=name,
        cluster=cluster,
        data_dir=str(directory),
        engine=engine,
        listen=None,
        peer_listen=None,
    )


@contextmanager
def storage_of(directory, **names):
    with open_storage(config_of(directory, **names), real_environment()) as storage:
        yield storage


@contextmanager
def unstarted_node(directory, **names):
    """A node that has loaded its state, but has rebuilt nothing."""
    with storage_of(directory, **names) as storage:
        yield Node(config_of(directory, **names), real_environment(), storage)


@asynccontextmanager
async def started_node(directory):
    """Like `open_node`, which does not support RocksDB."""
    with storage_of(directory) as storage:
        async with running_node(config_of(directory), real_environment(), storage) as node:
            yield SimpleNamespace(node=node, store=dynamo_py.Store(EmbeddedRequests(node)))


@pytest.fixture
async def node(directory):
    async with started_node(directory) as node:
        yield node


def format_of(directory):
    return json.loads((directory / "node.json").read_text())["format"]


def stored_record(node, bucket, key):
    """Return the encoded record of a key on a node with two partitions, or None."""
    first, second = (
        node.committer.get(Space.RECORDS, at, routing_key(bucket, key)) for at in (0, 1)
    )
    return first or second


async def sibling_of(store, bucket, key):
    get = Get(routing_key(bucket, key), Quorum(), 0)
    fetched = await store.low_level.requests.ask(get, timeout_s=30)
    (sibling,) = decode_record(fetched.record).siblings
    return sibling


async def damage_in(store):
    report = await scrub(store.low_level.requests, [], wait_s=30, on_progress=bool)
    (result,) = report.nodes
    return result.damage + result.repaired


@pytest.mark.parametrize(("entry", "number"), [("format-3", 3), ("format-4", 4)])
async def test_a_rocksdb_store_opens_whole_and_keeps_its_format(node, directory, number):
    carts = node.store.bucket("carts")
    assert await contents(carts) == {
        "alice": [b"apples"],
        "bob": [b"pears", b"\xff"],
        "large": [bytes(range(256)) * 40],
    }
    assert await node.store.bucket("n").counter("visits").value() == (3 if number == 4 else 0)
    assert await damage_in(node.store) == []
    await carts.overwrite("alice", b"plums")
    assert format_of(directory) == number


@with_each_engine
async def test_keys_and_expiry_times_are_intact_and_a_cursor_continues(node, facts):
    carts, sessions = node.store.bucket("carts"), node.store.bucket("sessions")
    assert await contents(carts) == CARTS | {"later": [b"last"]}
    assert await node.store.bucket("sorted/log").count("day/") == 401
    for key in ("hour", "shortened"):
        assert HOUR_S / 2 < await sessions.ttl(key) < HOUR_S
    assert await damage_in(node.store) == []
    await carts.put("new", b"1")
    changes, _ = await read_all(carts, facts["cursor"])
    assert dict(changes) == {"alice": b"plums", "gone": None, "later": b"last", "new": b"1"}


@with_each_engine
async def test_derived_rows_are_used_without_a_rebuild(directory, facts):
    with unstarted_node(directory) as node:
        copies, partition = node.copies, facts["tree"]["partition"]
        assert copies.trees.sum_of([partition]) == facts["tree"]["sum"]
        assert list(copies.trees.size(partition)) == facts["tree"]["size"]
        assert copies.due.unbuilt is None
        assert copies.group_marker.is_set
        assert copies.index.parts.built(("people", "city")) == COMPLETE
        assert copies.index.parts.built(("people", 'labels."app.name"')) == COMPLETE
        assert LastBackup(copies.store).time_ms // 1000 == facts["last_backup_s"]


async def test_the_stored_sums_reveal_a_lost_row(directory):
    with closing(sqlite3.connect(directory / "store.sqlite3")) as database, database:
        key = routing_key("carts", "alice")
        assert database.execute("DELETE FROM records WHERE key = ?", [key]).rowcount == 1
    async with started_node(directory) as node:
        assert await damage_in(node.store)


@pytest.mark.parametrize("age_s", [2 * HOUR_S])
async def test_the_due_index_leads_to_expired_values_and_tombstones(directory):
    due = [("sessions", "hour"), ("sessions", "shortened"), ("carts", "gone")]
    with unstarted_node(directory) as node:
        assert all(stored_record(node, *key) for key in due)
    async with started_node(directory) as node:
        await eventually(lambda: not any(stored_record(node.node, *key) for key in due), 100)
        assert await contents(node.store.bucket("carts")) == CARTS | {"later": [b"last"]}


@pytest.mark.slow
@with_each_engine
async def test_a_decided_transaction_is_applied_and_an_undecided_one_is_dropped(directory, entry):
    with storage_of(directory) as storage:
        assert storage.has_transactions
        assert state.load(storage.engine).has_transactions
    async with started_node(directory) as node:
        bank, unfinished = (
            node.store.bucket("strong/bank", codec="json"),
            node.node.proposals.unfinished,
        )
        values = [(await bank.get(key, timeout=60)).one() for key in "abcdef"]
        assert values == ["new"] * 3 + ["old"] * 3

        async def write(tx):
            for key in "abcdef":
                tx.write(bank, key, await tx.read(bank, key) + "er")

        await node.store.transaction(write, timeout=60)
        assert [(await bank.get(key)).one() for key in "af"] == ["newer", "older"]
        await eventually(lambda: not unfinished.by_key)
    assert format_of(directory) == {"format-5": 5, "format-6": 6}[entry]


@with_each_engine
async def test_the_intents_and_the_mark_of_unfinished_transactions_are_read(directory):
    with unstarted_node(directory) as node:
        records = [stored_record(node, "strong/bank", key) for key in "abcdef"]
    found = [[type(each) for each in stored_entries(record)] for record in records]
    assert found == [[CommitMark], [Intent], [Intent], [], [Intent], [Intent]]


async def test_siblings_merge_by_field_and_an_old_context_changes_only_its_edits(node, facts):
    tasks = node.store.bucket("tasks", model=Task)
    assert (await tasks.get("t")).one() == Task("Paint", "done", "bo")
    # The context is from a read of `Task("Paint")`, before both siblings were written.
    await tasks.put("t", Task("Paint twice"), context=bytes.fromhex(facts["context"]))
    assert (await tasks.get("t")).one() == Task("Paint twice", "done", "bo")


async def test_ensured_dropped_and_quoted_indexes_keep_their_state(node):
    people, quoted = node.store.bucket("people"), 'labels."app.name"'
    assert [each.key async for each in people.find("city", "Paris")] == ["ann"]
    with pytest.raises(dynamo_py.InvalidRequest, match="age"):
        [each async for each in people.find("age", 45)]
    await node.store.admin.set_bucket("people", index="age")  # This keeps only ensured indexes.
    assert [each.key async for each in people.find(quoted, "blog")] == ["bob"]
    with pytest.raises(dynamo_py.InvalidRequest, match="city"):
        [each async for each in people.find("city", "Paris")]


async def test_counters_keep_their_dormant_stamp_and_their_last_expiry(node, facts):
    restored = await sibling_of(node.store, "sessions", "restored")
    assert restored.expiry_stamp == NO_STAMP
    assert restored.original_stamp.encode().hex() == facts["stamps"]["restored"]
    renewed = await sibling_of(node.store, "sessions", "renewed")
    assert decode_state(renewed.value).expired_ms == facts["expired_ms"]
    sessions = node.store.bucket("sessions")
    assert [await sessions.counter(key).add(1) for key in ("restored", "renewed")] == [4, 2]


async def test_bytes_are_read_in_the_form_that_their_mark_names(node):
    pydantic = pytest.importorskip("pydantic")
    with_url = make_dataclass(
        "WithUrl", [("data", bytes), ("source", pydantic.AnyUrl | None, None)]
    )
    for model in (File, with_url):
        files = node.store.bucket("files", model=model)
        for key in ("msgspec", "pydantic"):
            assert (await files.get(key)).one().data == b"abcd"


@pytest.mark.slow
def test_celery_reads_a_result_and_finishes_a_chord(directory, monkeypatch):
    celery = pytest.importorskip("celery")
    context = pytest.importorskip("celery.app.task").Context
    sent = []
    monkeypatch.setattr(celery.canvas.Signature, "delay", lambda _, values: sent.append(values))
    with (
        sync.open_node(directory, name="old") as node,
        celery.Celery(broker="memory://", backend="dynamo+memory://") as app,
    ):
        monkeypatch.setattr(stores, "_stores", {("memory://",): node.store})
        assert app.AsyncResult("t").get(timeout=30) == {"total": 3}
        # The first and the last of the chord's three tasks have returned.
        callback = app.signature("callback", task_id="callback")
        request = context(id="g-1", group="g", group_index=1, chord=callback)
        app.backend.mark_as_done(request.id, 10, request)
    assert sent == [[0, 10, 20]]


async def test_a_chain_restores_its_stamps_and_field_times(archive, facts):
    place = Folder(archive / "chain")
    _, _, manifest = read_chain(place).last
    assert (manifest.has_transactions, manifest.whole_transactions) == (True, True)
    faults, keys = check_chain(read_chain(place), lambda done, total: None)
    assert (faults, keys["carts"], keys["strong/bank"]) == ([], 4, 6)
    async with dynamo_py.open_node(data_dir=None, partitions=4) as node:
        store = node.store
        assert await restore(place, store) == 19
        assert await contents(store.bucket("carts")) == CARTS
        assert await contents(store.bucket("strong/bank")) == {key: [b'"old"'] for key in "abcdef"}
        for key, stamp in facts["stamps"].items():
            assert (await sibling_of(store, "sessions", key)).original_stamp.encode().hex() == stamp
        assert (await store.bucket("tasks", model=Task).get("t")).one() == Task(
            "Paint", "done", "bo"
        )
        found = store.bucket("people").find('labels."app.name"', "shop")
        assert [each.key async for each in found] == ["ann"]


async def test_a_chain_can_be_continued(node, archive, tmp_path):
    place = Folder(Path(copytree(archive / "chain", tmp_path / "chain")))
    added = await add_increment(place, node.store)
    assert (added.increment.copied, added.keys["carts"]) == ({}, 1)


async def test_a_backup_names_the_region_that_it_was_behind(archive):
    place = Folder(archive / "behind")
    _, _, manifest = read_chain(place).last
    assert (manifest.lag.region, manifest.lag.behind) == ("eu", {"us": 12.563})
    async with dynamo_py.open_node(data_dir=None, partitions=4) as node:
        await restore(place, node.store)
        assert await contents(node.store.bucket("b")) == {"k": [b"1"]}


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["wide"])
async def test_a_compressed_cursor_resumes_in_a_ring_of_8192_partitions(node, facts):
    assert facts["cursor"].startswith("c2")
    assert node.store.low_level.requests.partitions == 8192
    changes, _ = await read_all(node.store.bucket("b"), facts["cursor"])
    assert sorted(changes) == [(key, key.encode()) for key in "abcdef" if key not in facts["seen"]]


@pytest.mark.parametrize("entry", ["set-aside"])
def test_an_interrupted_renaming_of_a_damaged_store_is_finished(directory):
    with storage_of(directory) as storage:
        kept = storage.kept_store()
        assert (
            storage.directory.unchecked_store() == kept == "store.sqlite3.damaged-20261231T083855Z"
        )
    assert (directory / f"{kept}.log.0").exists()


@pytest.mark.parametrize("entry", ["marked"])
async def test_the_markers_of_faults_are_read(directory):
    with storage_of(directory) as storage:
        assert storage.peers == ("127.0.0.5:21621", "127.0.0.5:21622")
        assert last_data_batch(storage.engine) == storage.engine.sequence - 2
    with unstarted_node(directory) as node:
        replicas = InSyncReplicas(node.committer, 2)
        assert replicas.sources(1) == (b"a" * 16, b"b" * 16)
        assert 1 in replicas.established
    with pytest.raises(dynamo_py.WrongState, match="old was the only member, but n1 has joined"):
        async with dynamo_py.open_node(data_dir=directory, name="old", peer_listen="127.0.0.1:0"):
            pass


@pytest.mark.parametrize(("entry", "lacks_receipt"), [("run", True), ("run-with-receipt", False)])
def test_a_run_and_its_receipt_are_found(directory, lacks_receipt):
    with storage_of(directory) as storage:
        assert storage.engine.get(Space.RECORDS, 1, b"k") == b"v"
        assert storage.engine.lacks_receipt is lacks_receipt


@pytest.mark.parametrize("entry", ["large"])
@pytest.mark.parametrize("name", ["n2", "n3"])
async def test_a_member_of_a_large_cluster_loads_its_stored_state(directory, facts, name):
    """Only `n2` has handed promises over, and only the change log of `n3` has gaps."""
    with unstarted_node(directory / name, name=name, cluster="released") as node:
        store, expected = node.committer, facts[name]
        table = state.load(store)
        names = {member.node: member.name for member in table.members}
        assert table.has_neighbourhoods
        assert [member.name for member in table.members if member.joined_with_roster] == ["n13"]
        assert list(AddressBook(store).levels.values()) == [4] * 13

        (me,) = (each for each in names if names[each] == name)
        stored = StoredRoster(store, PartitionGate(), me, 16, lambda: 0, list)
        assert stored.admitted_at_start == expected["admitted"]
        assert expected["listings"] == {
            names[each]: [listing.version, stored.roster.partitions_of(each), listing.withdrawn_at]
            for each, listing in stored.roster.listings.items()
        }

        reports = {}
        StoredReports(store, SimpleNamespace(reports=SimpleNamespace(stored=reports)))
        assert {names[each]: progress for each, progress in reports.items()} == expected["reports"]

        logs = load_coverage(store, 100).items()
        gaps = {str(at): list(map(list, log.gaps)) for at, log in logs if log.gaps}
        assert gaps == expected["gaps"]

        proposals = Proposals(store, node.replica, 16, before_fields=bool, on_accepted=max)
        no_promise = proposals.promised(16)  # The ring has no such partition.
        promised = [at for at in range(16) if proposals.promised(at) != no_promise]
        assert list(filter(proposals.is_handed_over, promised)) == expected["handed_over"]


@pytest.mark.parametrize("entry", ["large"])
def test_a_cursor_names_the_witnesses_of_its_waiting_partitions(directory, facts):
    with storage_of(directory / "n0", cluster="released") as storage:
        table = state.load(storage.engine)
    position = CursorCodec(table.cluster_id.hex(), routing_key("b", "k")[:-1]).decode(
        facts["cursor"]
    )
    names = {member.node: member.name for member in table.members}
    attendance = decode_attendance(position.backlog.promises)
    assert facts["attendance"] == {
        names[node]: [at for at in range(16) if bitmap >> at & 1]
        for node, bitmap in attendance.items()
    }


@pytest.mark.parametrize("entry", ["large"])
def test_gossip_with_direct_payloads_is_read_and_written_as_it_was(facts):
    sent = facts["gossip"]
    message = decode_gossip(bytes.fromhex(sent["bytes"]))
    assert message.sender.name == sent["sender"]
    assert sent["payloads"] == {
        str(topic): [each.version, each.data.hex()]
        for topic, each in message.sender.payloads.items()
    }
    assert encode_gossip(message).hex() == sent["bytes"]


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["large"])
async def test_a_large_cluster_restarts_and_its_cursor_delivers_the_waiting_changes(
    directory, facts
):
    seed, stores_by_number, done = f"127.0.0.1:{free_ports(nodes=1)}", {}, trio.Event()

    async def run(number):
        async with dynamo_py.open_node(
            data_dir=directory / f"n{number}",
            name=f"n{number}",
            cluster="released",
            peer_listen="127.0.0.1:0" if number else seed,
            seeds=[seed] if number else [],
        ) as node:
            stores_by_number[number] = node.store
            await done.wait()

    async with trio.open_nursery() as nursery:
        for number in range(14):
            nursery.start_soon(run, number)
        await eventually(lambda: len(stores_by_number) == 14, 100)
        store = stores_by_number[13]
        changed = {f"k{number}" for number in range(16)}
        changes, _ = await read_all(store.bucket("b"), facts["cursor"])
        assert changed - set(facts["seen"]) <= dict(changes).keys() <= changed
        assert await contents(store.bucket("b")) == {
            f"k{number}": [b"changed" if number < 16 else b"%d" % number] for number in range(32)
        }
        for number in range(16):
            found = await store.bucket("strong/b").get(f"k{number}", timeout=60)
            await store.bucket("strong/b").put(f"k{number}", b"new", context=found, timeout=60)
            assert found.one() == b"%d" % number
        done.set()
