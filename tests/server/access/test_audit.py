"""The audit log says who did what, without values and within bounds."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from dynamo_py.server.access import audit
from dynamo_py.server.access.audit import FILE, AuditLog
from dynamo_py.wire.client.buckets import SetBucket
from dynamo_py.wire.client.members import REMOVE, ChangeMachine, ChangeMember, ClearChanges
from dynamo_py.wire.client.settings import SetConfig
from dynamo_py.wire.client.users import ADD, ChangeGrant, ChangeUser
from dynamo_py.wire.client.values import Quorum, Scan

REMOTE = "10.0.0.7:5000"


async def at_once(work: Any) -> Any:
    await trio.lowlevel.checkpoint()
    return work()


@pytest.fixture
def log(tmp_path) -> AuditLog:
    clock: Any = SimpleNamespace(monotonic=trio.current_time, wall_ms=lambda: 1_797_000_000_123)
    return AuditLog(tmp_path, "n1", clock, at_once)


async def written(log: AuditLog, directory: Path) -> list[dict[str, object]]:
    """What is in the file once the log has ended."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(log.run)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    return [json.loads(line) for line in (directory / FILE).read_text().splitlines()]


async def test_a_change_is_a_line_with_who_what_and_the_outcome(log, tmp_path):
    removed, given = (
        ChangeMember(REMOVE, "n3", force=True),
        ChangeGrant("bob", "read", b"carts\0a/"),
    )
    log.changed("ann", REMOTE, removed, "WrongState", is_admin=True)
    log.changed("ann", REMOTE, given, "done", is_admin=True)
    removal, grant = await written(log, tmp_path)
    about = {"time": "2026-12-11T14:40:00.123+00:00", "node": "n1", "user": "ann", "remote": REMOTE}
    assert removal == about | {
        "action": "member remove",
        "member": "n3",
        "staged": False,
        "force": True,
        "outcome": "WrongState",
    }
    assert grant == about | {
        "action": "grant",
        "of": "bob",
        "right": "read",
        "bucket": "carts",
        "prefix": "a/",
        "outcome": "done",
    }


async def test_the_replacement_of_a_machine_names_both_machines(log, tmp_path):
    log.changed("ann", REMOTE, ChangeMachine("replace", "c", "d"), "done", is_admin=True)
    (line,) = await written(log, tmp_path)
    assert (line["action"], line["machine"], line["successor"]) == ("machine replace", "c", "d")


async def test_the_log_has_no_values_or_secrets(log, tmp_path):
    for message in (
        ChangeUser(ADD, "bob", "s3cret", "s3cret"),
        SetConfig("n1", [("log_level", "s3cret")]),
        SetBucket("carts", codec="s3cret"),
    ):
        log.changed("ann", REMOTE, message, "done", is_admin=True)
    lines = await written(log, tmp_path)
    assert "s3cret" not in str(lines)
    assert [line["action"] for line in lines] == ["user add", "config set", "bucket set"]
    assert lines[1]["settings"] == ["log_level"]
    assert lines[2]["properties"] == ["codec"]


async def test_failed_logins_that_repeat_are_counted(log, tmp_path):
    for _ in range(1000):
        log.login_failed("ann", REMOTE)
    first, rest = await written(log, tmp_path)
    assert (first["user"], first["remote"], first["outcome"]) == ("ann", "10.0.0.7", "refused")
    assert rest["times"] == 999


@pytest.mark.slow
async def test_a_user_who_logs_in_again_and_again_has_a_line_an_hour(log, tmp_path, autojump_clock):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(log.run)
        for _ in range(150):
            for user in ("ann", "bob"):
                log.logged_in(user, REMOTE)
            await trio.sleep(60)
        nursery.cancel_scope.cancel()
    lines = [json.loads(line) for line in (tmp_path / FILE).read_text().splitlines()]
    times = [line.get("times", 1) for line in lines if line["user"] == "ann"]
    assert (len(times), sum(times)) == (4, 150)


@pytest.mark.parametrize("outcome", ["PermissionDenied", "done"])
async def test_nobody_but_an_admin_of_everything_fills_the_log(log, tmp_path, outcome):
    log.changed("root", REMOTE, ChangeUser(ADD, "ann"), "done", is_admin=True)
    drop = Scan(0, b"b\0", b"", 1, Quorum(), 0, deletes=True)
    for number in range(1000):
        change = SetBucket(f"{number}" + "x" * 100_000, r=1)
        log.changed("eve", f"10.0.0.7:{number}", change, outcome, is_admin=False)
        log.changed("eve", REMOTE, drop, outcome, is_admin=True)
    lines = await written(log, tmp_path)
    assert lines[0]["of"] == "ann"
    assert sum(line.get("times", 1) for line in lines) == 2001
    assert (tmp_path / FILE).stat().st_size < 50_000


async def test_the_file_is_its_owners_alone_and_has_a_bound(log, tmp_path, monkeypatch):
    monkeypatch.setattr(audit, "FILE_BYTES_MAX", 500)
    for _ in range(5):
        log.changed("ann", REMOTE, ClearChanges(), "done", is_admin=True)
        await written(log, tmp_path)
    files = list(tmp_path.iterdir())
    assert sorted(file.name for file in files) == [FILE, f"{FILE}.1"]
    assert {file.stat().st_mode & 0o777 for file in files} == {0o600}
    assert all(file.stat().st_size <= 500 for file in files)


async def test_a_log_that_cannot_be_written_stops_nothing(log, tmp_path, caplog):
    (tmp_path / FILE).mkdir()
    log.logged_in("ann", REMOTE)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(log.run)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert "audit log not written" in caplog.text


async def test_lines_wait_for_a_disk_without_room_and_dropped_ones_are_counted(
    log, tmp_path, monkeypatch, autojump_clock
):
    monkeypatch.setattr(audit, "PENDING_MAX", 3)
    (tmp_path / FILE).symlink_to("/dev/full")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(log.run)
        for number in range(5):
            log.logged_in("ann", f"10.0.0.{number}:7")
            await trio.testing.wait_all_tasks_blocked()
        (tmp_path / FILE).unlink()
        await trio.sleep(2 * audit.REPEATED_S)
        nursery.cancel_scope.cancel()
    lines = [json.loads(line) for line in (tmp_path / FILE).read_text().splitlines()]
    kept = [line["remote"] for line in lines if line["action"] == "login"]
    assert kept == ["10.0.0.2:7", "10.0.0.3:7", "10.0.0.4:7"]
    assert (lines[0]["action"], lines[0]["times"]) == ("audit", 2)
