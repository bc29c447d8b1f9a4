"""An import accounts for every row, and neither it nor an export trusts its progress note."""

from __future__ import annotations

import errno
import json
import math
import os
import random
import subprocess
import sys
from contextlib import closing
from itertools import islice
from pathlib import Path

import pytest

from dyn_cli.files import exporting, importing
from dyn_cli.files.ledger import Ledger
from dyn_cli.files.plans import FileSource
from dyn_cli.framework.failures import ExitStatus
from dynamo_py.backup.restore.expected import ExpectedKeys
from dynamo_py.backup.sending import restore_keys
from dynamo_py.causality.data_types import TypeState, encode_state
from dynamo_py.client.routing.bulk import by_node
from dynamo_py.server.http.riak.operations import change_in
from dynamo_py.wire.client.backups import SavedKey, SavedValue
from dynamo_py.wire.keys import routing_key

ROWS = 60


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    """Make windows of exactly ten rows. A slow node or disk must not end a window early."""
    monkeypatch.setattr(importing, "WINDOW_ROWS", 10)
    monkeypatch.setattr(importing, "WINDOW_S", math.inf)


@pytest.fixture
def bucket(request, store):
    return store.bucket(request.node.name)


def write_rows(rows) -> None:
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def contents(bucket) -> dict:
    return {found.key: found.one() for found in bucket.scan(values=True)}


def interrupt_import(dyn_cli, monkeypatch, *command, windows: int) -> None:
    """Run an import, and end it when it has stored one window more than it has counted."""
    left = iter(range(windows))

    def add(self, rows, original=Ledger.add) -> None:
        if next(left, None) is None:
            raise KeyboardInterrupt
        original(self, rows)

    with monkeypatch.context() as patched:
        patched.setattr(Ledger, "add", add)
        assert dyn_cli(*command).status == ExitStatus.INTERRUPTED


@pytest.mark.parametrize("seed", range(4))
def test_rows_read_are_stored_replaced_expired_or_rejected(seed, bucket, dyn_cli, monkeypatch):
    chance = random.Random(seed)
    kinds = {"plain": {}, "lasting": {"expires_ms": 2**45}, "expired": {"expires_ms": 1}}
    kinds["rejected"] = {"key": ""}
    chosen = ["plain", *chance.choices(list(kinds), k=ROWS - 1)]
    rows = [
        {"bucket": bucket.name, "key": f"k{chance.randrange(25)}", "text": f"{n}"} | kinds[kind]
        for n, kind in enumerate(chosen)
    ]
    write_rows(rows)
    if seed:
        interrupt_import(dyn_cli, monkeypatch, "import", "rows.jsonl", windows=seed)
    counts = dyn_cli("import", "rows.jsonl", "--json").document
    good = [row for row in rows if row["key"] and row.get("expires_ms") != 1]
    assert contents(bucket) == (last := {row["key"]: row["text"].encode() for row in good})
    assert [counts[name] for name in ("read", "stored", "replaced", "expired", "rejected")] == [
        *(ROWS, len(last), len(good) - len(last)),
        *(chosen.count("expired"), chosen.count("rejected")),
    ]
    assert len(Path("rows.jsonl.rejected").read_text().splitlines()) == counts["rejected"]
    assert sorted(os.listdir()) == ["rows.jsonl", "rows.jsonl.rejected"]


def test_each_window_is_sent_in_the_order_of_partitions_and_keys(
    bucket, dyn_cli, store, monkeypatch
):
    sent = []

    def record(requests, pending, partition_and_size):
        sent.append([each.entry.routing_key for each in pending])
        return by_node(requests, pending, partition_and_size)

    monkeypatch.setattr(importing, "by_node", record)
    write_rows({"bucket": bucket.name, "key": f"k{n}", "text": ""} for n in range(20))
    assert dyn_cli("import", "rows.jsonl").status == 0
    keys = [routing_key(bucket.name, f"k{n}") for n in range(20)]
    partition_of = store.low_level.requests.partition_of
    windows = (keys[:10], keys[10:])
    assert sent == [sorted(each, key=lambda key: (partition_of(key), key)) for each in windows]


@pytest.mark.parametrize(
    "metadata",
    [
        {"fields": {"m:large": "x" * 10_000}},
        {"fields": {f"m:{n}": "" for n in range(100)}},
        {"siblings": [{"text": str(n)} for n in range(90)]},
    ],
    ids=["large field", "many fields", "many siblings"],
)
def test_the_size_of_a_window_includes_fields_and_siblings(metadata, bucket, dyn_cli, monkeypatch):
    sizes = []

    def record(requests, pending, partition_and_size):
        sizes.append(len(pending))
        return by_node(requests, pending, partition_and_size)

    def without_text(self, end, line, rows=FileSource.rows):
        """Yield rows without their original text, as Parquet files and Riak do."""
        return (row._replace(text=b"") for row in rows(self, end, line))

    monkeypatch.setattr(importing, "by_node", record)
    monkeypatch.setattr(importing, "WINDOW_BYTES", 10_000)
    monkeypatch.setattr(FileSource, "rows", without_text)
    write_rows({"bucket": bucket.name, "key": f"k{n}", "text": ""} | metadata for n in range(3))
    assert dyn_cli("import", "rows.jsonl").status == 0
    assert sizes == [1, 1, 1]


def test_a_window_is_counted_although_reading_the_next_window_fails(bucket, dyn_cli, monkeypatch):
    def fail_in_second_window(self, end, line, rows=FileSource.rows):
        yield from islice(rows(self, end, line), 11)
        raise OSError(errno.EIO, "the disk has failed")

    write_rows({"bucket": bucket.name, "key": f"k{n}", "text": ""} for n in range(20))
    command = ("import", "rows.jsonl", "--bucket", bucket.name)
    with monkeypatch.context() as patched:
        patched.setattr(FileSource, "rows", fail_in_second_window)
        assert "the disk has failed" in dyn_cli(*command).err
    assert "going on after 10 lines" in dyn_cli(*command).err
    assert len(contents(bucket)) == 20


def rewrite_source(bucket) -> None:
    before = os.stat("rows.jsonl")
    Path("rows.jsonl").write_text(Path("rows.jsonl").read_text().replace("good", "fine"))
    os.utime("rows.jsonl", ns=(before.st_atime_ns, before.st_mtime_ns))


CHANGES = {
    "nothing": lambda bucket: None,
    "a key deleted": lambda bucket: bucket.delete("k7"),
    "a key overwritten": lambda bucket: bucket.overwrite("k7", b"bad"),
    "a key given a ttl": lambda bucket: bucket.overwrite("k7", b"good", ttl=3600),
    "the note removed": lambda bucket: os.remove("rows.jsonl.importing"),
    "the table removed": lambda bucket: os.remove("rows.jsonl.importing.keys"),
    "the table damaged": lambda bucket: os.truncate("rows.jsonl.importing.keys", 5000),
    "the rejected rows removed": lambda bucket: os.remove("rows.jsonl.rejected"),
    "the source rewritten": rewrite_source,
}


@pytest.mark.parametrize("change", CHANGES)
def test_an_import_resumes_only_if_its_earlier_work_is_intact(change, bucket, dyn_cli, monkeypatch):
    monkeypatch.setattr(importing, "LOOKED_UP_MAX", 0 if "key" in change else ROWS)
    keys = ["k0", "", *(f"k{number}" for number in range(1, ROWS))]
    write_rows({"bucket": bucket.name, "key": key, "text": "good"} for key in keys)
    interrupt_import(dyn_cli, monkeypatch, "import", "rows.jsonl", windows=3)
    CHANGES[change](bucket)
    ran = dyn_cli("import", "rows.jsonl")
    assert ("going on after 30 lines" in ran.err) == (change == "nothing")
    assert f"{ROWS + 1} lines read = {ROWS} stored + 0 replaced" in ran.err
    value = b"fine" if "source" in change else b"good"
    assert contents(bucket) == dict.fromkeys(filter(None, keys), value)
    assert bucket.get("k7").siblings[0].ttl is None
    assert json.loads(Path("rows.jsonl.rejected").read_text())["line"] == 2


def test_a_file_that_grows_during_its_import_is_no_success(bucket, dyn_cli, monkeypatch):
    def append_and_finish(self, finish=Ledger.finish) -> None:
        with Path("rows.jsonl").open("a") as file:
            file.write('{"id": 2}\n')
        finish(self)

    write_rows([{"id": 1}])
    monkeypatch.setattr(Ledger, "finish", append_and_finish)
    ran = dyn_cli("import", "rows.jsonl", "--key", "id", "--bucket", bucket.name)
    assert (ran.status, "has changed" in ran.err) == (ExitStatus.ANSWER_IS_NO, True)


def test_every_kind_of_foreign_row_gets_the_ttl_of_its_bucket(bucket, dyn_cli, store):
    store.admin.set_bucket(bucket.name, ttl=3600)
    kinds = {"text": "x", "set": ["x"], "counter": 1}
    write_rows({"key": kind, kind: value} for kind, value in kinds.items())
    assert dyn_cli("import", "rows.jsonl", "--bucket", bucket.name).status == 0
    Path("rows.csv").write_text("id,name\n1,Ann\n")
    assert dyn_cli("import", "rows.csv", "--bucket", bucket.name, "--key", "id").status == 0
    assert [0 < found.siblings[0].ttl <= 3601 for found in bucket.scan(values=True)] == [True] * 4


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
def test_an_exported_key_without_an_expiry_time_never_expires(bucket, dyn_cli, store, suffix):
    raw, path = store.bucket(bucket.name, codec="raw"), f"rows.{suffix}"
    raw.put("plain", b"sold")
    raw.put("siblings", b"one")
    raw.put("siblings", b"two")
    raw.counter("counter").add()
    raw.set_of("set").add("ann")
    raw.put("timed", b"held", ttl=5000)
    assert dyn_cli("export", path, "--bucket", raw.name).status == 0
    for key in ("plain", "siblings", "counter", "set"):
        raw.expire(key, 600)
    for name in (raw.name, f"{raw.name} copy"):
        store.admin.set_bucket(name, ttl=600)
        assert dyn_cli("import", path, "--bucket", name).status == 0
        found = store.bucket(name).scan(values=True)
        ttls = {each.key: [sibling.ttl for sibling in each.siblings] for each in found}
        assert ttls.pop("timed")[0] > 4000
        assert ttls == {"plain": [None], "siblings": [None] * 2, "counter": [None], "set": [None]}


def test_never_is_rejected_for_a_bucket_whose_type_has_a_ttl(dyn_cli, store):
    store.admin.set_bucket("timed/", ttl=600)
    ran = dyn_cli("bucket", "set", "timed/seats", "ttl=never")
    assert (ran.status != 0, "inherits a TTL from its type timed/" in ran.err) == (True, True)
    assert dyn_cli("bucket", "set", "timed/seats", "ttl=none").status == 0
    assert dyn_cli("bucket", "set", "timed/", "ttl=never").status == 0
    assert store.admin.bucket("timed/").ttl is None


@pytest.mark.slow
@pytest.mark.parametrize("damage", [b"", b"X" * 100_000, None], ids=["cut", "changed", "removed"])
def test_an_export_starts_again_if_its_partial_file_has_changed(
    damage, bucket, dyn_cli, monkeypatch
):
    def interrupt(self) -> None:
        raise KeyboardInterrupt

    bucket.overwrite_many({f"k{number}": b"value" for number in range(ROWS)})
    command = ("export", "out.jsonl", "--bucket", bucket.name)
    with monkeypatch.context() as patched:
        patched.setattr(exporting.Exporter, "_finish", interrupt)
        assert dyn_cli(*command).status == ExitStatus.INTERRUPTED
    part = Path("out.jsonl.part")
    part.unlink() if damage is None else part.write_bytes(damage)
    assert dyn_cli(*command).status == 0
    assert (
        len({json.loads(line)["key"] for line in Path("out.jsonl").read_text().splitlines()})
        == ROWS
    )


def test_an_import_starts_again_if_the_codec_has_changed(bucket, dyn_cli, store, monkeypatch):
    write_rows({"bucket": bucket.name, "key": f"k{n}", "value": [1]} for n in range(ROWS))
    interrupt_import(dyn_cli, monkeypatch, "import", "rows.jsonl", windows=3)
    store.admin.set_bucket(bucket.name, codec="cbor")
    assert dyn_cli("import", "rows.jsonl").status == 0
    assert list(contents(bucket).values()) == [[1]] * ROWS


@pytest.mark.slow
def test_the_last_row_that_the_nodes_accept_is_stored(dyn_cli, store):
    write_rows({"key": "k", "text": text} for text in ("1", "2", "3", "x" * 2**21))
    counts = dyn_cli("import", "rows.jsonl", "--bucket", "strong/last", "--json").document
    assert [counts[name] for name in ("stored", "replaced", "rejected")] == [1, 2, 1]
    assert store.bucket("strong/last").get("k").one() == b"3"


def test_an_import_that_cannot_use_its_folder_lists_rejected_rows_elsewhere(bucket, dyn_cli):
    write_rows([{"id": 1}, {"id": ""}, *({"id": n} for n in range(2, ROWS))])
    with closing(ExpectedKeys(Path("rows.jsonl.importing.keys"))):  # As another import does.
        ran = dyn_cli("import", "rows.jsonl", "--key", "id", "--bucket", bucket.name, "--json")
    assert ran.document["stored"] == ROWS - 1
    assert json.loads(Path(ran.document["rejected_file"]).read_text())["line"] == 2
    assert not Path("rows.jsonl.rejected").exists()


def test_concurrent_states_of_a_counter_are_exported_as_their_sum(bucket, dyn_cli, store):
    def state(actor: int, amount: int) -> SavedValue:
        change = change_in(b"%d" % amount, "counter")
        made = encode_state(TypeState().changed(change, actor, 1))
        return SavedValue(made, 0, {"type": b"counter"})

    key = SavedKey(routing_key(bucket.name, "k"), 0, bytes(16), [state(7, 10), state(8, 1)])
    store._runner.run(restore_keys(store.low_level.requests, [key], wait_s=5))
    assert dyn_cli("export", "out.jsonl", "--bucket", bucket.name).status == 0
    assert json.loads(Path("out.jsonl").read_text())["counter"] == 11
    assert dyn_cli("backup", "monday", "--bucket", bucket.name).status == 0
    assert dyn_cli("restore", "monday", "--bucket", bucket.name, "--as", "strong/sum").status == 0
    assert store.bucket("strong/sum").counter("k").value() == 11


@pytest.mark.slow
def test_unmerged_states_in_an_export_of_release_03_are_reported(bucket, dyn_cli):
    write_rows([{"bucket": bucket.name, "key": "k", "counter": 10, "siblings": [{"counter": 1}]}])
    ran = dyn_cli("import", "rows.jsonl", "--json")
    assert (ran.status, ran.document["incomplete"]) == (ExitStatus.ANSWER_IS_NO, 1)


@pytest.mark.long
def test_a_huge_row_of_release_03_is_imported_with_higher_limits(bucket, dyn_cli):
    text = "\0" * 9_000_000
    write_rows([{"bucket": bucket.name, "key": "k", "text": text}])
    command = [sys.executable, "-m", "dyn_cli", "import", "rows.jsonl"]
    refused = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (refused.returncode > 0, "DYN_IMPORT_LIMITS" in refused.stderr) == (True, True)
    subprocess.run(command, env=os.environ | {"DYN_IMPORT_LIMITS": "2"}, check=True)
    assert bucket.get("k").one() == text.encode()


@pytest.mark.slow
def test_skipped_titles_that_could_be_a_short_table_are_shown(bucket, dyn_cli):
    Path("a.csv").write_text("Stock\nsku,count\nA,1\n\nid,name,age\n1,Ann,3\n")
    ran = dyn_cli("import", "a.csv", "--key", "id", "--bucket", bucket.name, "--json")
    assert ran.document["skipped_title_lines"] == [1, 2, 3]
    assert "line 3 is skipped as a title above the header (--header-line): 'A,1'" in ran.err
