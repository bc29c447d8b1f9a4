"""A commit needs a right on each of its keys, and only nodes may send its steps."""

from __future__ import annotations

import json
import ssl
from base64 import b64encode
from contextlib import asynccontextmanager, closing
from functools import partial
from http.client import HTTPSConnection

import pytest
import trio

import dynamo_py
from certificates import new_authority, write_node
from dynamo_py.errors import InvalidRequest, PermissionDenied
from dynamo_py.server.access import authentication
from dynamo_py.wire.client.transactions import Commit, CommitPart
from dynamo_py.wire.client.values import Quorum
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.messages import Traced
from dynamo_py.wire.peer.transactions import CommitStep

PASSWORD = "password"
OWN = {"bucket": "strong/a", "key": "ann/1", "text": "1"}
"""A write that Ann may make. Its key is the smallest, so it is the anchor."""
ALLOWED = [OWN, {"bucket": "strong/readable", "key": "k", "if_absent": True}]
FORBIDDEN = [
    {"bucket": "strong/a", "key": "bob/1", "text": "1"},
    {"bucket": "strong/a", "key": "bob/1", "if_absent": True},
    {"bucket": "strong/readable", "key": "other", "text": "1"},
    {"bucket": "strong/readable", "key": "other", "delete": True},
    {"bucket": "strong/secret", "key": "k", "if_absent": True},
    {"bucket": "strong/secret", "key": "k", "text": "an error must not reveal the codec"},
]


@pytest.fixture
def secured(tmp_path, monkeypatch):
    """Opens a node. Provides it with a user's store, and with a function that posts as the user."""
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))
    files = write_node(tmp_path / "files", new_authority())
    authority = str(files / "ca.crt")

    def post(address, credential, items):
        trusted = ssl.create_default_context(cafile=authority)
        headers = {"Authorization": f"Basic {b64encode(credential.encode()).decode()}"}
        with closing(HTTPSConnection(address, context=trusted, timeout=60)) as connection:
            connection.request("POST", "/transactions", json.dumps({"keys": items}), headers)
            with connection.getresponse() as response:
                return response.status

    @asynccontextmanager
    async def open_as(user, **settings):
        async with dynamo_py.open_node(
            data_dir=tmp_path / "n",
            partitions=1,
            listen="127.0.0.1:0",
            http_listen="127.0.0.1:0",
            security={"directory": str(files)},
            **settings,
        ) as node:
            admin, credential = node.store.admin, f"{user}:{PASSWORD}"
            for name in ("ann", "boss"):
                await admin.add_user(name, password=PASSWORD)
            await admin.grant("boss", "admin", everything=True)
            await admin.grant("ann", "write", bucket="strong/a", prefix="ann/")
            await admin.grant("ann", "read", bucket="strong/readable")
            await admin.set_bucket("strong/secret", codec="json")
            send = partial(trio.to_thread.run_sync, post, node.addresses["http"], credential)
            address = node.addresses["client"]
            async with dynamo_py.connect(address, credential=credential, tls=authority) as store:
                yield node, store, send

    return open_as


def traced(message):
    return Traced(f"00-{'1' * 32}-{'2' * 16}-01", *encode_body(message))


async def commit_natively(store, wrap, items):
    """Commit the items, and return the status that HTTP would have."""
    requests, parts = store.low_level.requests, []
    for item in items:
        key, value = routing_key(item["bucket"], item["key"]), item.get("text", "").encode() or None
        is_check = "if_absent" in item
        parts.append(CommitPart(key, b"" if is_check else None, not is_check, value))

    async def ask(message, timeout_s):
        return await requests.ask(wrap(message), timeout_s=timeout_s)

    try:
        await requests.writes.commit(ask, Commit(parts, b"", 0, 0), 20)
    except PermissionDenied:
        return 403
    return 204


@pytest.mark.parametrize("protocol", ["http", "native", "traced"])
async def test_every_key_is_checked_even_after_an_allowed_commit(secured, protocol):
    async with secured("ann") as (node, store, commit):
        if protocol != "http":
            wrap = traced if protocol == "traced" else lambda message: message
            commit = partial(commit_natively, store, wrap)
        for before in (None, b"1"):  # In the second round, the node has cached Ann's scopes.
            for item in FORBIDDEN:
                assert await commit([OWN | {"text": "2"}, ALLOWED[1], item]) == 403, item
                assert await commit([item]) == 403, item
            assert (await store.bucket("strong/a").get("ann/1")).one() == before
            assert await commit(ALLOWED[1:]) == await commit(ALLOWED) == 204
        await node.store.admin.revoke("ann", "read", bucket="strong/readable")
        assert await commit(ALLOWED) == 403


async def test_the_audit_log_treats_a_refused_commit_like_a_refused_put(
    secured, tmp_path, monkeypatch
):
    async with secured("ann") as (node, store, post):
        audit, offered = node.node.access_control.audit, []
        changed = audit.changed

        def record(user, remote, message, outcome, is_admin):
            if outcome == "PermissionDenied":
                offered.append((user, remote.partition(":")[0], type(message).__name__))
            changed(user, remote, message, outcome, is_admin=is_admin)

        monkeypatch.setattr(audit, "changed", record)
        with pytest.raises(PermissionDenied):
            await store.bucket("strong/a").put("bob/1", b"1")
        await commit_natively(store, lambda message: message, FORBIDDEN[:1])
        await post(FORBIDDEN[:1])
    assert offered == [("ann", "127.0.0.1", kind) for kind in ("Put", "Commit", "Commit")]
    # The log is for administration, so it keeps no request about single keys.
    assert "PermissionDenied" not in (tmp_path / "n" / "audit.log").read_text()


@pytest.mark.parametrize(("user", "error"), [("ann", PermissionDenied), ("boss", InvalidRequest)])
async def test_no_client_can_send_a_step(secured, user, error):
    async with secured(user) as (_, store, _):
        requests, key = store.low_level.requests, routing_key("strong/a", "ann/1")
        lanes = requests.writes.lanes
        await store.bucket("strong/a").put("ann/2", b"fills the cache of rights")
        for kind in ("hold", "decide", "abort", "apply", "drop", "forget"):
            put = (key, b"1", b"", lanes.next_strong_id(lanes.take_whole(), key), 0, Quorum(), 0)
            step = CommitStep(*put, kind=kind, writes=True, related=(key + b"x",))
            for message in (step, traced(step)):
                with pytest.raises(error, match=r"only nodes|no right to administer"):
                    await requests.ask(message, timeout_s=20)
        assert not (await store.bucket("strong/a").get("ann/1")).exists


async def test_a_read_only_port_rejects_the_transaction_of_an_admin(secured):
    async with secured("boss", http={"read_only": True}) as (_, _, post):
        assert await post(ALLOWED) == 403
