"""A user who may read one prefix can back it up, but cannot scrub or silence the backup alert."""

from __future__ import annotations

import json
from functools import partial

import pytest
import trio

import dynamo_py
from certificates import new_authority, write_node
from dyn_cli.main import run
from dynamo_py.errors import PermissionDenied
from dynamo_py.server.clients.client_requests import _denial
from dynamo_py.wire.client.scrub import Scrub, ScrubReport
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_SCRUBS
from dynamo_py.wire.messages import Failure


@pytest.mark.slow
async def test_each_reader_can_take_a_backup_of_the_only_replica(tmp_path, monkeypatch, capsys):
    files = write_node(tmp_path / "files", new_authority())
    settings = {"partitions": 1, "listen": "127.0.0.1:0", "security": {"directory": str(files)}}
    monkeypatch.setenv("DYN_TLS", str(files / "ca.crt"))
    async with dynamo_py.open_node(tmp_path / "n", **settings) as node:
        admin, scrubber = node.store.admin, node.node.background.scrubber
        await node.store.bucket("carts").overwrite("alice", b"apples")

        async def cli(*arguments):
            line = ["--node", node.addresses["client"], "--json", *map(str, arguments)]
            return await trio.to_thread.run_sync(partial(run, line)), capsys.readouterr().out

        for user, right, scope, options in (
            ("ann", "read", {"bucket": "carts", "prefix": "a"}, ("--bucket=carts", "--prefix=a")),
            ("bob", "read", {"everything": True}, ()),
            ("cat", "admin", {"everything": True}, ()),
        ):
            await admin.add_user(user)
            await admin.grant(user, right, **scope)
            monkeypatch.setenv("DYN_CREDENTIAL", f"token:{await admin.add_token(user)}")
            runs_before = scrubber._requested
            status, report = await cli("backup", tmp_path / user, *options)
            assert (status, json.loads(report).get("keys")) == (0, 1), report
            assert (scrubber._requested > runs_before) == (user != "ann")
            assert ((await cli("scrub"))[0] == 0) == (user != "ann")
            assert bool(node.node.metrics()["last_backup_timestamp_seconds"]) == (user == "cat")


def test_only_the_backup_of_release_0_5_gets_an_empty_report_instead_of_an_error():
    error, of_backup = PermissionDenied("no"), Scrub(b"carts\0", ["n1"], [])
    assert _denial(of_backup, error, LEVEL_WITH_SCRUBS) == ScrubReport([], [], [])
    assert isinstance(_denial(of_backup, error, LEVEL), Failure)
    assert isinstance(_denial(Scrub(b"", [], []), error, LEVEL_WITH_SCRUBS), Failure)
