"""`dyn-cli changes` on an embedded store."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dyn_cli.main import run
from dynamo_py import PermissionDenied, sync
from dynamo_py.client.changes.reader import FeedReader

CHANGES = ["--data", "data", "changes"]


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with sync.open_node("data", shared=True, partitions=4) as node:
        node.store.admin.set_bucket("default", codec="json")
        yield node.store.bucket("default", codec="raw")


def test_each_change_is_one_document_even_if_it_cannot_be_decoded(bucket, capsys):
    assert run([*CHANGES, "--json", "--prefix", "a"]) == 0
    out, err = capsys.readouterr()
    assert out == ""
    bucket.overwrite_many({b"a\xff": b"\xfe", b"b": b"1"})
    assert run([*CHANGES, "--json", "--prefix", "a", "--cursor", err.split()[-1]]) == 0
    document = json.loads(capsys.readouterr().out)
    assert (document["key"], document["values"]) == ({"base64": "Yf8="}, [{"base64": "/g=="}])
    assert list(bucket.changes(document["cursor"], "a", follow=False)) == []


def test_a_cursor_file_resumes_each_run(bucket, capsys):
    def printed():
        assert run([*CHANGES, "--cursor", "now", "--cursor-file", "cursor"]) == 0
        return sorted(capsys.readouterr().out.splitlines())

    bucket.overwrite("old", b"1")
    assert printed() == []
    bucket.delete("old")
    bucket.overwrite("new", b"2")
    assert printed() == ["new\t2", "old"]
    assert printed() == []


def test_wrong_cursors_are_rejected_and_their_file_is_kept(bucket, dynamo_store, capsys):
    foreign = dynamo_store.bucket("default").changes().cursor
    for text, message in [("notes", "'notes' is not a cursor"), (foreign, "(delete cursor)")]:
        Path("cursor").write_text(text)
        assert run([*CHANGES, "--cursor-file", "cursor"]) == 5
        assert message in capsys.readouterr().err
        assert Path("cursor").read_text() == text
    os.mkfifo("pipe")
    assert run([*CHANGES, "--cursor-file", "pipe"]) == 2


@pytest.mark.slow
@pytest.mark.parametrize(("end", "status"), [("SIGINT", 130), ("SIGTERM", -15), ("close", 141)])
def test_follow_prints_each_line_immediately_until_it_is_ended(bucket, end, status):
    command = [sys.executable, "-m", "dyn_cli", *CHANGES, "--follow", "--timeout", "60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        for key in (b"a", b"b"):
            bucket.overwrite(key, b"1")
            assert process.stdout.readline() == key + b"\t1\n"
        if end != "close":
            process.send_signal(signal.Signals[end])
            assert b"resume with --cursor c1" in process.stderr.read()
        else:
            process.stdout.close()
            assert process.stderr.read() == b""
    assert process.returncode == status


def test_a_feed_that_fails_prints_its_cursor(bucket, capsys, monkeypatch):
    async def deny(*_):
        raise PermissionDenied("the right was revoked")

    monkeypatch.setattr(FeedReader, "fill", deny)
    assert run([*CHANGES, "--follow", "--cursor", "now"]) == 5
    assert "resume with --cursor c1" in capsys.readouterr().err
