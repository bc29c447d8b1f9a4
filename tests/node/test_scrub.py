"""Scrubs of nodes whose files are damaged, and what operators and clients see of the damage."""

from __future__ import annotations

import json
import shutil
import sqlite3
from contextlib import closing
from random import Random
from unittest.mock import AsyncMock

import pytest
import trio.testing

import dynamo_py
from damaged_stores import lose_rows, move_log_into_tables, replace_bytes
from dyn_cli.main import run
from dynamo_py import CursorExpired, Damaged, WrongState
from dynamo_py.background.scrub import scrubber
from dynamo_py.backup.taking import BackupRun
from dynamo_py.client.scrubbing import scrub
from dynamo_py.cluster.state import KEY as STATE_KEY
from dynamo_py.node.salvage import salvage
from dynamo_py.storage.engine import DamagedStore
from dynamo_py.storage.engines.scrub import TableScrub
from dynamo_py.storage.engines.sqlite_file import PAGE_BYTES
from dynamo_py.sync import open_node

KEYS = [f"k{number:02}" for number in range(40)]
LOST_RECORD = "records WHERE key = CAST('b' || char(0) || 'k07' AS BLOB)"

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    """A directory with an indexed bucket, and a cursor from before its writes."""
    directory = tmp_path_factory.mktemp("healthy") / "data"
    with open_node(directory, partitions=4) as node:
        node.store.admin.set_bucket("b", index="n", codec="json")
        bucket = node.store.bucket("b")
        feed = bucket.changes(follow=False)
        assert not list(feed)
        bucket.overwrite_many({key: {"n": 1, "text": f"value-{key}"} for key in KEYS})
    move_log_into_tables(directory)
    return directory, feed.cursor


@pytest.fixture
def data(healthy, tmp_path):
    return shutil.copytree(healthy[0], tmp_path / "data")


@pytest.fixture
def cli(data, capsys):
    def run_on_data(*arguments):
        status = run(["--data", str(data), "--json", *map(str, arguments)])
        return status, json.loads(capsys.readouterr().out)

    return run_on_data


def test_a_healthy_store_has_no_damage(cli):
    status, report = cli("scrub")
    assert (status, report["is_damaged"]) == (0, False)
    assert report["nodes"][0]["rows"] > 2 * len(KEYS)


@pytest.mark.parametrize("is_small", [True, False])
def test_a_lost_record_degrades_the_reads_of_its_partition(data, cli, monkeypatch, is_small):
    lose_rows(data, LOST_RECORD)
    if not is_small:  # The store then relies on the stored result of its last scrub.
        monkeypatch.setattr(scrubber, "STARTUP_ROWS_MAX", 0)
        assert cli("scrub")[0] == 1
    with open_node(data) as node:
        bucket = node.store.bucket("b")
        assert bucket.get("k07").degraded
        assert not all(bucket.get(key).degraded for key in KEYS)
        status = node.store.admin.status()
        assert status.nodes[0].is_damaged
        assert "rows are missing or outdated in the records" in status.warnings[0]
        bucket.put("k07", {"n": 2})


@pytest.mark.parametrize("is_recorded", [True, False])
async def test_damage_without_a_remedy_is_not_scrubbed_continuously(data, monkeypatch, is_recorded):
    lose_rows(data, LOST_RECORD)
    if not is_recorded:  # Without its sums, the loss cannot be attributed to a partition.
        with closing(sqlite3.connect(data / "store.sqlite3")) as connection, connection:
            connection.execute("DROP TABLE sums")
    steps, step = iter(range(10)), TableScrub.step

    def limited_step(*arguments):
        assert next(steps, None) is not None, "the scrub does not rest"
        return step(*arguments)

    monkeypatch.setattr(TableScrub, "step", limited_step)
    async with dynamo_py.open_node(data) as node:
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert (await node.store.admin.status()).nodes[0].is_damaged


@pytest.mark.parametrize("damage", [(b"value-k07", b"value-k0!"), (b"b\0k07", b"b\0k0!")])
def test_the_error_for_a_damaged_record_advises_no_retry(data, damage, monkeypatch):
    monkeypatch.setattr(scrubber, "STARTUP_ROWS_MAX", 0)
    replace_bytes(data, *damage)
    with open_node(data) as node, pytest.raises(Damaged) as error:
        node.store.bucket("b").get("k07")
    assert not error.value.retryable


@pytest.mark.parametrize("damage", [(b"value-k07", b"value-k0!"), (b"b\0k07", b"b\0k0!")])
def test_writes_that_skip_their_read_still_report_a_damaged_record(data, damage, monkeypatch):
    monkeypatch.setattr(scrubber, "STARTUP_ROWS_MAX", 0)
    replace_bytes(data, *damage)
    with open_node(data) as node:
        bucket = node.store.bucket("b")
        for write in (lambda: bucket.counter("k07").add(1), lambda: bucket.overwrite("k07", {})):
            with pytest.raises(Damaged, match="put that has no context") as error:
                write()
            assert error.value.outcome == "not_applied"


def test_a_damaged_strong_key_advises_no_retry(data):
    with open_node(data) as node:
        node.store.bucket("strong/b").overwrite("k", b"strong-value")
        node.store.bucket("strong/b").overwrite("other", b"this write removes the proposal")
    replace_bytes(data, b"strong-value", b"strong-valu!")
    with open_node(data) as node, pytest.raises(Damaged, match="salvage"):
        node.store.bucket("strong/b").get("k")


def test_a_loss_in_the_commit_log_degrades_all_reads(data):
    with open_node(data) as node:
        node.store.bucket("b").put("lost", {"n": 1})
    for path in data.glob("store.sqlite3.log.*"):
        path.write_bytes(b"")
    with open_node(data) as node:
        assert node.store.bucket("b").get("lost").degraded
        with pytest.raises(Damaged):
            node.store.bucket("strong/b").get("k")


@pytest.mark.parametrize("damage", [(b"{", b"\0"), (b'"cluster_name": "', b'"cluster_name": "x')])
def test_salvage_derives_a_damaged_identity_from_the_store(data, tmp_path, damage):
    intact = (data / "node.json").read_bytes()
    (data / "node.json").write_bytes(intact.replace(*damage))
    assert run(["salvage", str(data), str(tmp_path / "new")]) == 0
    with open_node(tmp_path / "new") as node:
        assert node.store.bucket("b").get("k07").one()["n"] == 1
    assert json.loads(intact)["node_id"] in (tmp_path / "new" / "node.json").read_text()


def test_writing_a_damaged_record_again_clears_the_report(data, cli):
    replace_bytes(data, b"value-k07", b"value-k0!")
    assert cli("scrub")[0] == 1
    with open_node(data) as node:
        node.store.bucket("b").put("k07", {"n": 1})
    assert cli("scrub")[0] == 0


def test_a_damaged_index_is_built_again_and_reported_once(data, cli):
    lose_rows(data, "meta WHERE partition = -2")
    status, report = cli("scrub")
    repaired = ["rows are missing or outdated in the secondary index"]
    assert (status, report["nodes"][0]["repaired"]) == (1, repaired)
    with open_node(data) as node:
        assert [each.key for each in node.store.bucket("b").find("n", 1)] == KEYS
    assert cli("scrub")[0] == 0


def test_a_damaged_change_log_expires_its_cursors(healthy, data):
    lose_rows(data, "meta WHERE partition = -3 AND instr(value, CAST('k07' AS BLOB))")
    with open_node(data) as node, pytest.raises(CursorExpired):
        list(node.store.bucket("b").changes(healthy[1], follow=False))


@pytest.mark.parametrize("options", [(), ("--incremental",)])
def test_the_backup_of_a_damaged_store_fails_and_deletes_nothing(data, cli, tmp_path, options):
    backup = ("backup", tmp_path / "nightly", "--keep", 1, "--timeout", 3600)  # It must not wait.
    status, good = cli(*backup)
    assert (status, good["damage"]) == (0, [])
    lose_rows(data, LOST_RECORD)
    status, bad = cli(*backup, *options)
    assert (status, bad["degraded"], bad["deleted"]) == (1, True, [])
    assert "records of partition" in bad["damage"][0]


@pytest.mark.parametrize("options", [(), ("--incremental",)])
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_backup_does_not_wait_for_damage_that_was_unknown_at_its_start(
    data, cli, tmp_path, monkeypatch, options, is_lost
):
    backup = ("backup", tmp_path / "backup", "--timeout", 3600, *options)
    if options:
        assert cli(*backup)[0] == 0
        with open_node(data) as node:
            node.store.bucket("b").overwrite("k07", {"text": "value-k07"})
    if is_lost:  # The node finds the loss just after the backup has asked.
        lose_rows(data, LOST_RECORD)
        monkeypatch.setattr(BackupRun, "has_known_damage", AsyncMock(return_value=False))
    else:
        monkeypatch.setattr(scrubber, "STARTUP_ROWS_MAX", 0)
        replace_bytes(data, b"value-k07", b"value-k0!")
    for command in (backup, ("backup", tmp_path / "backup", "--check")):
        status, report = cli(*command)
        assert (status, report["keys"], bool(report["damage"])) == (1, len(KEYS) - 1, True)


def test_the_export_of_a_damaged_store_writes_the_intact_keys_and_fails(data, cli, tmp_path):
    lose_rows(data, LOST_RECORD)
    status, report = cli("export", tmp_path / "b.jsonl", "--bucket", "b", "--timeout", 3600)
    assert (status, report["keys"], report["degraded"]) == (1, len(KEYS) - 1, True)


def test_a_scrub_that_keeps_failing_is_reported_as_not_done(cli, monkeypatch):
    def fail(*arguments):
        raise dynamo_py.StorageError("disk I/O error")

    monkeypatch.setattr(TableScrub, "step", fail)
    status, report = cli("scrub", "--timeout", 0.1)
    assert (status, report["is_damaged"], report["not_scrubbed"]) == (4, False, ["data"])


def test_a_store_that_cannot_be_opened_counts_as_damaged(data, cli):
    replace_bytes(data, b"SQLite format 3", b"SQLite format !")
    status, report = cli("scrub")
    assert (status, "salvage" in report["nodes"][0]["damage"][0]) == (1, True)


async def test_a_replica_with_lost_records_is_fetched_again(make_cluster, tmp_path):
    cluster = make_cluster(partitions=4)
    await cluster.start_many(3)
    async with cluster.store_at("n1") as store:
        await store.bucket("b").overwrite_many(dict.fromkeys(KEYS, b"v"))
        await cluster.wait_for(lambda: cluster["n3"].stats().keys == len(KEYS))
        await cluster.stop("n3")
        lose_rows(tmp_path / "n3", "records")
        node = await cluster.start("n3")
        await cluster.wait_for(lambda: len(cluster["n1"].view.up) == 3)
        report = await scrub(store.low_level.requests, [], wait_s=30, on_progress=bool)
        assert [(each.damage, bool(each.repaired)) for each in report.nodes] == [
            ([], False),
            ([], False),
            ([], True),
        ]
        await cluster.wait_settled()
        assert node.stats().keys == len(KEYS)
        assert node.metrics()["damage_found_total"] > node.metrics()["damaged_parts"] == 0


async def test_a_member_finishes_its_start_with_a_malformed_last_page(make_cluster, tmp_path):
    cluster = make_cluster(partitions=4)
    await cluster.start_many(2)
    async with cluster.store_at("n1") as store:
        await store.bucket("b").overwrite("k", b"v")
    await cluster.stop("n2")
    move_log_into_tables(tmp_path / "n2")
    with closing(sqlite3.connect(path := tmp_path / "n2" / "store.sqlite3")) as connection:
        [(page,)] = connection.execute("SELECT rootpage FROM sqlite_master WHERE name = 'records'")
    content = bytearray(path.read_bytes())
    content[(page - 1) * PAGE_BYTES] = 0
    path.write_bytes(content)
    node = await cluster.start("n2")
    await cluster.wait_for(lambda: node.is_damaged and not node.in_sync_replicas.is_suspended)


async def test_an_empty_store_does_not_replace_the_only_replica(tmp_path):
    member = {"peer_listen": "127.0.0.1:0", "partitions": 4, "replicas": 1}
    async with dynamo_py.open_node(tmp_path / "n1", **member) as first:
        member |= {"seeds": [first.addresses["peer"]], "name": "n2"}
        async with dynamo_py.open_node(data := tmp_path / "n2", **member) as node:
            await node.store.bucket("b").overwrite_many(dict.fromkeys(KEYS, b"v"))
        replace_bytes(data, b"SQLite format 3", b"SQLite format !")
        for _ in range(2):
            with pytest.raises(WrongState, match="no other node has its data"):
                async with dynamo_py.open_node(data, **member):
                    pass
        with pytest.raises(WrongState, match="several stores"):
            salvage(data, tmp_path / "new", Random(0), bool)
        assert salvage(*data.glob("*Z"), tmp_path / "new", Random(0), bool).is_complete
        async with dynamo_py.open_node(tmp_path / "new", **member) as node:
            found = await node.store.bucket("b").get_many(KEYS)
            assert [each.one() for each in found.values()] == [b"v"] * len(KEYS)


async def test_an_error_in_its_program_does_not_set_an_embedded_store_aside(data):
    (data / "peers.json").write_text('["127.0.0.1:0"]')  # The directory of a former dyn-node.
    with pytest.raises(DamagedStore):
        async with dynamo_py.open_node(data, peer_listen="127.0.0.1:0"):
            raise DamagedStore("another store is damaged")
    assert (data / "store.sqlite3").exists()


@pytest.mark.parametrize("kind", [WrongState, dynamo_py.StorageError])
def test_a_store_without_its_cluster_state_counts_as_damaged(data, cli, kind):
    if kind is WrongState:
        lose_rows(data, "meta")
    else:
        with closing(sqlite3.connect(data / "store.sqlite3")) as connection, connection:
            connection.execute("UPDATE meta SET value = x'00' WHERE key = ?", [STATE_KEY])
    with pytest.raises(kind) as error, open_node(data):
        pass
    assert error.type is kind
    for command in ("scrub", "doctor"):
        status, report = cli(command)
        assert (status, "salvage" in str(report)) == (1, True), report


async def test_the_writes_that_a_malformed_single_store_rejects_advise_no_retry(make_cluster):
    cluster = make_cluster(partitions=4)
    await cluster.start_many(1)
    async with cluster.store_at("n1") as store:
        cluster["n1"].committer.disk.refuse(DamagedStore("a checkpoint has met a malformed page"))
        for name in ("b", "strong/b"):
            with pytest.raises(Damaged, match="salvage"):
                await store.bucket(name).put("k", b"v")
        with pytest.raises(Damaged, match="salvage"):
            await store.admin.set_bucket("b", codec="json")
