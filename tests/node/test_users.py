"""Users and rights on a cluster of secure nodes: changed on one, in force on all."""

from __future__ import annotations

import json
import shutil

import pytest

import dynamo_py
from certificates import new_authority, write_pair
from dyn_cli.security.files import SecurityFiles
from dynamo_py.cluster.maps.access import first_admin
from dynamo_py.config import SecurityConfig
from dynamo_py.errors import DynamoError, InvalidRequest, Locked, PermissionDenied
from dynamo_py.net.security import node_security
from dynamo_py.server.access import authentication
from secure_cluster import Secure


@pytest.fixture
def secure(make_cluster, tmp_path, monkeypatch) -> Secure:
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))
    return Secure(make_cluster, tmp_path)


@pytest.mark.slow
async def test_a_change_is_in_force_on_all_nodes_and_on_those_that_join_later(secure):
    cluster = secure.cluster
    await cluster.start_many(2)
    async with secure.admin_at("n1") as store:
        await store.admin.add_user("ann", password="password")
        await store.admin.grant("ann", "write", bucket="carts")
    await cluster.wait_for(lambda: all(secure.may_write()))
    await cluster.start("n3")
    assert secure.may_write() == [True, True, True]
    async with secure.admin_at("n2") as store:
        await store.admin.revoke("ann", "write", bucket="carts")
    await cluster.wait_for(lambda: not any(secure.may_write()))


async def test_the_right_to_write_to_a_prefix_is_enough_to_queue_for_its_locks(secure):
    await secure.cluster.start_many(1)
    address, tls = secure.cluster.runs["n1"].addresses["client"], str(secure.files / "ca.crt")
    async with secure.admin_at("n1") as store:
        await store.admin.add_user("ann", password="password")
        await store.admin.grant("ann", "write", bucket="strong/locks", prefix="ann/")
    async with dynamo_py.connect(address, tls=tls, credential="ann:password") as store:
        async with store.lock("ann/job", renew=True):
            with pytest.raises(Locked):
                await store.lock("ann/job", wait=0.05).__aenter__()
        with pytest.raises(PermissionDenied):
            await store.lock("bob/job").__aenter__()


@pytest.mark.slow
async def test_a_node_that_was_away_does_not_bring_a_withdrawn_right_back(secure):
    cluster = secure.cluster
    await cluster.start_many(3)
    async with secure.admin_at("n1") as store:
        await store.admin.add_user("ann", password="password")
        await store.admin.grant("ann", "write", bucket="carts")
        await cluster.wait_for(lambda: all(secure.may_write()))
        await cluster.crash("n3")
        await store.admin.revoke("ann", "write", bucket="carts")
    await cluster.start("n3")
    await cluster.wait_settled()
    assert secure.may_write() == [False, False, False]


@pytest.mark.slow
async def test_a_node_without_a_certificate_brings_no_admin_into_a_cluster_on_its_conversion(
    secure,
):
    optional = SecurityConfig(directory=str(secure.files), mode="optional")
    cluster = secure.cluster
    await cluster.start("n1", security=optional)
    without = await cluster.start("n2", security=SecurityConfig())
    await cluster.start("n3", security=optional)
    await without.membership.state.decide(access=first_admin("mallory"))
    async with secure.admin_at("n1") as store:
        await store.admin.add_user("ann", password="password")
        await store.admin.grant("ann", "write", bucket="carts")
        await cluster.wait_for(lambda: cluster["n3"].view.access.is_user("ann"))
        await cluster.wait_settled()
        assert sorted(await store.admin.users()) == ["ann", "root"]


async def test_a_role_that_is_removed_is_not_given_to_anybody_when_its_name_returns(secure):
    await secure.cluster.start("n1")
    async with secure.admin_at("n1") as store:
        for name in ("editors", "ann"):
            await store.admin.add_user(name)
        await store.admin.give_role("ann", "editors")
        await store.admin.remove_user("editors")
        await store.admin.add_user("editors")
        await store.admin.grant("editors", "write", bucket="carts")
        assert (await store.admin.users())["ann"].roles == ()
    assert secure.may_write() == [False]


@pytest.mark.slow
async def test_a_revoked_certificate_ends_its_connections_and_opens_no_others(secure, monkeypatch):
    monkeypatch.setattr(node_security, "LOOK_S", 0.05)
    await secure.cluster.start("n1")
    async with secure.admin_at("n1") as store:
        await store.admin.users()
        secure.revoke_admin()
        (node,) = secure.cluster.nodes
        await secure.cluster.wait_for(lambda: not node.metrics()["client_connections"])
        with pytest.raises(DynamoError):  # It may have been sent before the connection ended.
            await store.admin.users(timeout=0.1)
        with pytest.raises(DynamoError, match="the certificate of 'root' was revoked"):
            await store.admin.users()


@pytest.mark.slow
async def test_renewed_certificates_keep_requests_going_when_the_former_ones_expire(
    make_cluster, tmp_path, monkeypatch
):
    monkeypatch.setattr(node_security, "LOOK_S", 0.05)
    secure = Secure(make_cluster, tmp_path, days=1)
    cluster = secure.cluster
    await cluster.start_many(3)
    secure.renew()

    def first_expiry_s() -> float:
        links = [node.links for node in cluster.nodes]
        return min(
            destination.link.connection.certificate.expires_s if destination.link else 0
            for each in links
            for destination in each._destinations.values()
        )

    former_s = first_expiry_s()
    async with secure.puts() as wait_for_puts:
        for ahead_s in (-20, 1):
            for node in cluster.nodes:
                security = node.connections.security
                security._wall_ms = lambda ahead_s=ahead_s: 1000 * (former_s + ahead_s)
            await cluster.wait_for(lambda: first_expiry_s() > former_s)
            await wait_for_puts()


@pytest.mark.slow
async def test_nodes_get_names_of_their_own_one_after_the_other_while_requests_go_on(
    make_cluster, tmp_path, monkeypatch
):
    monkeypatch.setattr(node_security, "LOOK_S", 0.05)
    secure = Secure(make_cluster, tmp_path)
    made = SecurityFiles(tmp_path / "made")
    made.create([], "root")
    secure.use_authority_of(made)  # Which gives its nodes no name, as earlier releases did.
    places = [tmp_path / f"of-n{k}" for k in (1, 2, 3)]
    for k, place in enumerate(places, 1):
        shutil.copytree(made.nodes, place)
        await secure.cluster.start(f"n{k}", security=SecurityConfig(directory=str(place)))
    await secure.cluster.wait_settled()
    assert not any(node.connections.security.keys.node_names for node in secure.cluster.nodes)
    made.renew([])
    async with secure.puts() as wait_for_puts:
        for node, place in zip(secure.cluster.nodes, places, strict=True):
            shutil.copytree(made.nodes, place, dirs_exist_ok=True)
            security = node.connections.security
            await secure.cluster.wait_for(lambda seen=security: bool(seen.keys.node_names))
            await wait_for_puts()


@pytest.mark.slow
async def test_each_member_records_who_has_joined_and_who_has_changed_users(secure, tmp_path):
    cluster = secure.cluster
    await cluster.start_many(2)
    async with secure.admin_at("n2") as store:
        await store.admin.add_user("ann", password="password")
        await store.admin.grant("ann", "write", bucket="carts")
    await cluster.start("n3")

    def lines(name: str) -> set[tuple[object, ...]]:
        file = tmp_path / name / "audit.log"
        found = map(json.loads, file.read_text().splitlines()) if file.exists() else ()
        told = ("user", "action", "member", "of")
        return {tuple(map(line.get, told)) for line in found if line["action"] != "login"}

    wanted = {
        ("nodes", "member join", "n2", None),
        ("nodes", "member join", "n3", None),
        ("root", "user add", None, "ann"),
        ("root", "grant", None, "ann"),
    }
    await cluster.wait_for(lambda: all(lines(name) == wanted for name in ("n1", "n2", "n3")))


async def test_a_name_that_no_user_can_have_is_refused_with_its_limits(secure):
    await secure.cluster.start("n1")
    async with secure.admin_at("n1") as store:
        for name in ("", "a" * 65):
            with pytest.raises(InvalidRequest, match="1 to 64 characters"):
                await store.admin.add_user(name)


@pytest.mark.slow
async def test_a_node_remembers_who_was_turned_away_but_no_unknown_name(secure, tmp_path):
    await secure.cluster.start_many(1)
    address, tls = secure.cluster.runs["n1"].addresses["client"], str(secure.files / "ca.crt")
    stranger = write_pair(tmp_path / "stranger.pem", new_authority().sign_user("root"))
    async with secure.admin_at("n1") as store:
        await store.admin.add_user("ann", password="password")
    for credential in ("ann:password", "ann:wrong", "secret:ann", f"cert:{stranger}"):
        with pytest.raises(DynamoError):
            async with dynamo_py.connect(address, tls=tls, credential=credential) as store:
                await store.bucket("carts").get("k")
    (node,) = secure.cluster.nodes

    def problems():
        found = node.client_service.problems().problems
        return {(each.operation, each.user, each.bucket) for each in found}

    expected = {("get", "ann", "carts"), ("login", "ann", ""), ("login", "", ""), ("tls", "", "")}
    await secure.cluster.wait_for(lambda: problems() >= expected)
    assert {user for _, user, _ in problems()} == {"ann", ""}
