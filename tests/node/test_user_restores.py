"""Restores of users in running clusters: the report, the audit log, and other releases."""

from __future__ import annotations

import json

import pytest

import dynamo_py
from dynamo_py.backup.format import BackupFile, Manifest, SavedSettings, Scope
from dynamo_py.backup.restore import users
from dynamo_py.backup.restore.settings import (
    Selection,
    SettingsReport,
    apply_settings,
    saved_settings,
)
from dynamo_py.client.routing.requests import ask_for
from dynamo_py.config import SecurityConfig
from dynamo_py.errors import PermissionDenied
from dynamo_py.server.access import authentication
from dynamo_py.wire import levels
from dynamo_py.wire.client.backups import RestoreAccess, RestoreUsers
from dynamo_py.wire.peer.membership import AccessEntry
from secure_cluster import Secure

OTHER_ID = "0a" * 16
SAVED = SavedSettings(
    access=[
        AccessEntry("ann", 0, "user", b"", 3),
        AccessEntry(
            "ann", 3, "password", b"", 5, authentication.hashed_password("pw", b"s", (1, 1, 1))
        ),
        AccessEntry("ann", 3, "token", bytes(32), 7),
        AccessEntry("ann", 3, "write", b"carts\0", 9),
    ]
)


@pytest.fixture
def secure(make_cluster, tmp_path, monkeypatch) -> Secure:
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))
    return Secure(make_cluster, tmp_path)


async def restore(store, saved=SAVED, origin=OTHER_ID, *, is_everything=True, is_dry_run=False):
    began = "2026-01-01T00:00:00+00:00"
    manifest = Manifest(1, "0", "c", origin, began, began, Scope(), BackupFile("", 0, ""), [])
    selection = Selection({}, is_everything, replaces=False)
    requests = store.low_level.requests
    return await apply_settings(requests, saved, manifest, selection, is_dry_run=is_dry_run)


@pytest.mark.slow
async def test_each_change_is_reported_and_in_the_audit_log_of_each_member(secure, tmp_path):
    await secure.cluster.start_many(2)
    async with secure.admin_at("n1") as store:
        assert "ann" in (await restore(store, is_everything=False)).notes[0]
        predicted = await restore(store, is_dry_run=True)
        assert list(await store.admin.users()) == ["root"]
        assert await restore(store) == predicted
        assert predicted.changes == [
            "user ann: added",
            "password of user ann: added",
            "token 000000000000 of user ann: added",
            "right write on bucket carts of user ann: added",
        ]
        await secure.cluster.wait_for(lambda: all(secure.may_write()))
        assert await restore(store) == SettingsReport([], [], [], [])
        assert list(await store.admin.users()) == ["ann", "root"]
    address, tls = secure.cluster.runs["n2"].addresses["client"], str(secure.files / "ca.crt")
    async with dynamo_py.connect(address, tls=tls, credential="ann:pw") as store:
        assert "needs an admin" in (await restore(store)).notes[0]

    def lines(name: str) -> list[tuple[object, ...]]:
        found = map(json.loads, (tmp_path / name / "audit.log").read_text().splitlines())
        told = ("user", "action", "of", "credentials")
        return [tuple(map(line.get, told)) for line in found if line.get("by") == "restore"]

    wanted = [
        ("root", "user add", "ann", []),
        ("root", "user change", "ann", ["password"]),
        ("root", "user change", "ann", ["token"]),
        ("root", "grant", "ann", None),
    ]
    await secure.cluster.wait_for(lambda: lines("n1") == lines("n2") == wanted)


async def test_withdrawn_access_stays_withdrawn_for_clients_of_both_releases(secure):
    await secure.cluster.start_many(1)
    async with secure.admin_at("n1") as store:
        requests = store.low_level.requests
        for name in ("ann", "bob", "mallory"):
            await store.admin.add_user(name, password="password")
            await store.admin.grant(name, "write", bucket="carts")
        saved, _ = await saved_settings(requests, Scope())
        assert not (await saved_settings(requests, Scope(prefix="a")))[0].access
        await store.admin.revoke("ann", "write", bucket="carts")
        await store.admin.remove_user("mallory")
        await store.admin.remove_user("bob")
        await store.admin.add_user("bob")
        before = await store.admin.users()
        report = await restore(store, saved, requests.cluster_id)
        await ask_for(requests, RestoreAccess(saved.access), timeout_s=5)
        assert await store.admin.users() == before
    assert [line.partition(" is not restored: ")[0] for line in report.notes] == [
        "user mallory",
        "right write on bucket carts of user ann",
        "password of user bob",
        "right write on bucket carts of user bob",
    ]
    assert not report.changes + report.failures


@pytest.mark.slow
async def test_a_node_without_a_majority_restores_no_user(secure, monkeypatch):
    monkeypatch.setattr(users, "TIMEOUT_S", 0.3)
    await secure.cluster.start_many(2)
    async with secure.admin_at("n1") as store:
        await secure.cluster.crash("n2")
        await secure.cluster.wait_for(lambda: len(secure.cluster["n1"].view.up) == 1)
        assert "majority" in (await restore(store)).failures[0]
        assert list(await store.admin.users()) == ["root"]


async def test_a_node_of_an_older_release_is_not_asked_to_restore_users(secure, monkeypatch):
    await secure.cluster.start_many(1)
    monkeypatch.setattr(levels, "LEVEL", 2)
    async with secure.admin_at("n1") as store:
        report = await restore(store)
        assert "user ann is not restored: that needs a node of release 0.4" in report.failures[0]
        assert not (await restore(store, origin=store.low_level.requests.cluster_id)).failures
        assert list(await store.admin.users()) == ["root"]


async def test_a_client_without_a_credential_restores_no_user_while_security_is_optional(secure):
    optional = SecurityConfig(directory=str(secure.files), mode="optional")
    await secure.cluster.start("n1", security=optional)
    async with secure.cluster.store_at("n1") as store:
        for message in (RestoreAccess(SAVED.access), RestoreUsers(SAVED.access, OTHER_ID, 0, 0)):
            with pytest.raises(PermissionDenied):
                await ask_for(store.low_level.requests, message, timeout_s=5)


async def test_a_cluster_without_security_names_the_users_that_it_leaves_out(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        (note,) = (await restore(store)).notes
    assert "users (ann) are not restored: this cluster runs without security" in note
