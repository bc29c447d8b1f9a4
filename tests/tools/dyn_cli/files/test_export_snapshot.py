"""`export --snapshot` writes one state, or leaves nothing behind."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from dyn_cli.files.exporting import Exporter
from dyn_cli.framework.failures import OutputFailed
from dynamo_py import SnapshotLost
from dynamo_py.client.snapshots.reader import CutReader

pytestmark = pytest.mark.slow


def exported():
    rows = map(json.loads, Path("out.jsonl").read_text().splitlines())
    return {row["key"]: row["text"] for row in rows}


def test_writes_during_the_export_are_left_out(dyn_cli, store, monkeypatch):
    def write(reader):
        bucket.overwrite_many(dict.fromkeys(["a1", "a2", "b1"], b"new"))

    bucket = store.bucket("strong/moving")
    bucket.overwrite_many(dict.fromkeys(["a1", "b1", "c1"], b"old"))
    monkeypatch.setattr(CutReader, "keep_renewed", write)
    dyn_cli(
        "export", "out.jsonl", "--snapshot", "--bucket", bucket.name, "--prefix=a", "--prefix=b"
    )
    assert exported() == {"a1": "old", "b1": "old"}


def test_a_lost_snapshot_leaves_only_the_earlier_file(dyn_cli, store, monkeypatch):
    async def lose_midway(reader, scan, *, timeout_s):
        if "out.jsonl.part" in os.listdir():
            raise SnapshotLost("n1 has restarted")
        return await ask(reader, scan, timeout_s=timeout_s)

    store.bucket("lost").overwrite_many({str(n): b"x" for n in range(1000)})
    Path("out.jsonl").write_text("earlier")
    ask = CutReader.ask
    monkeypatch.setattr(CutReader, "ask", lose_midway)
    ran = dyn_cli("export", "out.jsonl", "--snapshot", "--bucket", "lost", "--force")
    assert ran.status
    assert "run the command again (n1 has restarted)" in ran.err
    assert (os.listdir(), Path("out.jsonl").read_text()) == (["out.jsonl"], "earlier")


def test_the_rows_of_an_interrupted_export_are_not_reused(dyn_cli, store, monkeypatch):
    def fail(exporter):
        raise OutputFailed("no space")

    store.bucket("resumed").overwrite("k", b"old")
    with monkeypatch.context() as patch:
        patch.setattr(Exporter, "_finish", fail)
        assert dyn_cli("export", "out.jsonl", "--bucket", "resumed").status
    store.bucket("resumed").overwrite("k", b"new")
    dyn_cli("export", "out.jsonl", "--bucket", "resumed", "--snapshot")
    assert (os.listdir(), exported()) == (["out.jsonl"], {"k": "new"})


def test_a_value_that_a_later_delete_hides_is_not_exported(dyn_cli, store):
    bucket = store.bucket("hidden")
    context = bucket.put("k", b"first").context
    bucket.put("k", b"second", context=context)
    bucket.delete("k", context=context)
    store.admin.set_bucket("hidden", resolver="last_write_wins")
    assert "no keys" in dyn_cli("export", "out.jsonl", "--snapshot", "--bucket", "hidden").err
