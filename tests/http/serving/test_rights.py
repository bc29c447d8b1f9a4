"""Over HTTP a user may do and see what he may as a native client, and nobody else anything."""

from __future__ import annotations

import json
import re
import ssl
from base64 import b64encode
from contextlib import closing
from functools import partial
from http.client import HTTPSConnection
from typing import Any

import pytest
import trio

import dynamo_py
from certificates import new_authority, write_node
from dynamo_py.server.access import authentication

PASSWORD = "password"
OWNER_ELSEWHERE = "owner of another bucket"
USERS: dict[str, dict[str, Any] | None] = {
    "nothing": None,
    "reader": {"right": "read", "bucket": "carts"},
    "alice": {"right": "read", "bucket": "carts", "prefix": "alice"},
    "writer": {"right": "write", "bucket": "carts"},
    "owner": {"right": "admin", "bucket": "carts"},
    OWNER_ELSEWHERE: {"right": "admin", "bucket": "other"},
    "monitor": {"right": "read", "everything": True},
    "admin": {"right": "admin", "everything": True},
}
ALLOWED = {
    "admin on everything": {"admin"},
    "read on everything": {"monitor", "admin"},
    "admin on the bucket": {"owner", "admin"},
    "write on the key": {"writer", "owner", "admin"},
    "read on the bucket": {"reader", "writer", "owner", "monitor", "admin"},
    "read on the key": {"alice", "reader", "writer", "owner", "monitor", "admin"},
    "a credential": set(USERS),
}
"""The users who have each right, for the key `alice` in the bucket `carts`."""
NEEDS = {
    "admin on everything": "console_stage console_commit console_clear console_drain",
    "read on everything": "get_stats get_status console_cluster console_plan console_loss",
    "admin on the bucket": "set_properties clear_properties set_type console_set_properties",
    "write on the key": "store_object store_new_object delete_object set_ttl commit_transaction"
    " change_data_type change_new_data_type add_to_counter console_put console_delete"
    " console_change",
    "read on the bucket": "list_keys find_keys count_keys query_index query_index_range get_changes"
    " get_properties_and_keys console_keys console_rows console_find console_changes",
    "read on the key": "get_object get_preflist get_ttl get_data_type get_counter get_properties"
    " get_type console_object console_explain console_properties",
    "a credential": "ping get_resources get_health get_live get_ready get_metrics get_description"
    " get_console_file list_buckets console_buckets console_ring console_requests",
}
"""The handlers of all routes, by the right that docs/operate/users.md requires for them."""
QUERY = ("keys=true", "buckets=true", "bucket=carts", "key=alice", "node=none", "kind=remove")
QUERY += ("field=a", "follow=false")
BODIES = {
    "set_type": b'{"props": {"r": 1}}',
    "set_properties": b'{"props": {"r": 1}}',
    "commit_transaction": b'{"keys": [{"bucket": "strong/carts", "key": "alice", "value": 1}]}',
    "set_ttl": b'{"ttl": 100}',
    "console_stage": b'{"kind": "leave", "node": "none"}',
    "console_put": b'{"context": "", "text": "1"}',
    "console_delete": b'{"context": ""}',
    "console_change": b'{"data_type": "counter", "amount": 1}',
    "console_set_properties": b'{"changes": {"r": "1"}}',
}
HEALTH = ("/health", "/health/live", "/health/ready", "/metrics", "/ping")
SHOWS_NO_DATA = {
    *HEALTH,
    *("/", "/openapi.json"),  # What there is to ask for.
    "/console/{file}",
    "/console/data/ring",  # Which node owns what: clients need it.
    "/types/{type}/props",
    # The buckets of which he may read something, here none.
    *("/buckets", "/riak", "/types/{type}/buckets", "/console/data/buckets"),
    "/console/data/requests",  # How many there are, and the keys that he may read.
}
"""What a user without any right is served."""
THERE = {"bucket": "carts", "key": "alice", "type": "kinds"}
MISSING = {"bucket": "cartz", "key": "alicz", "type": "kindz"}
OF_DEFAULT_TYPE = {**THERE, "type": "default"}
SECRET = "in-carts"
"""In all that `carts` has, but its name and the key `alice`."""


class Client:
    """Sends requests in a thread."""

    def __init__(self, address: str, trusted: ssl.SSLContext) -> None:
        host, _, port = address.rpartition(":")
        self._connection = HTTPSConnection(host, int(port), context=trusted, timeout=60)

    def close(self) -> None:
        self._connection.close()

    async def __call__(self, method: str, path: str, user: str | None = None) -> int:
        return (await self.ask(method, path, user))[0]

    async def ask(
        self, method: str, path: str, user: str | None = None, body: bytes | None = None
    ) -> tuple[int, str]:
        """The status, and the headers and the body as a text."""
        return await trio.to_thread.run_sync(partial(self._send, method, path, user, body))

    def _send(
        self, method: str, path: str, user: str | None, body: bytes | None
    ) -> tuple[int, str]:
        headers = {"Content-Type": "application/json", "X-Request-Id": "1"}
        if user is not None:
            shown = b64encode(f"{user}:{PASSWORD}".encode()).decode()
            headers["Authorization"] = f"Basic {shown}"
        if body is None:
            body = BODIES["set_type"] if path.partition("?")[0].endswith("/props") else b"1"
        self._connection.request(method, path, body if method in ("POST", "PUT") else None, headers)
        response = self._connection.getresponse()
        if "event-stream" in response.getheader("Content-Type", ""):  # It never ends.
            response.close()
            self._connection.close()
        kept = [pair for pair in response.getheaders() if pair[0] not in ("date", "Date")]
        return response.status, f"{kept} {response.read()!r}"


@pytest.mark.slow
async def test_each_route_checks_the_rights_of_its_user(tmp_path, monkeypatch):
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))
    files = write_node(tmp_path / "files", new_authority())
    trusted = ssl.create_default_context(cafile=str(files / "ca.crt"))
    opened = dynamo_py.open_node(
        data_dir=tmp_path / "n",
        partitions=1,
        http_listen="127.0.0.1:0",
        security={"directory": str(files)},
    )
    async with opened as node:
        for name, right in USERS.items():
            await node.store.admin.add_user(name, password=PASSWORD)
            if right is not None:
                await node.store.admin.grant(name, **right)
            if right is not None and right.get("bucket") == "carts":
                for bucket in ("strong/carts", "counters/carts"):
                    await node.store.admin.grant(name, **right | {"bucket": bucket})
                await node.store.admin.grant(name, right["right"], bucket="kinds/")
        await fill(node.store)
        with closing(Client(node.addresses["http"], trusted)) as send:
            assert await send("GET", "/health/live") == 200
            server = node.node.connections.http_server
            assert server is not None
            await check_unauthorized(send, server.routes.all())
            await check_users(send)
            await check_console_controls(send)
            await check_table(send, server.routes.all())
    lines = map(json.loads, (tmp_path / "n" / "audit.log").read_text().splitlines())
    remotes = {line["remote"] for line in lines if line["action"] == "bucket set"}
    assert remotes
    assert all(remote.startswith("127.0.0.1:") for remote in remotes)


async def fill(store: dynamo_py.Store) -> None:
    """Store so much that no list is whole, and give what is there properties to be found."""
    await store.bucket("carts").overwrite("alice", b"1")
    await store.bucket("carts").overwrite_many({f"{SECRET}-{n}": b"1" for n in range(300)})
    for n in range(120):
        await store.bucket(f"{SECRET}-{n}").overwrite("k", b"1")
    await store.admin.set_bucket("carts", r=1, codec="json", resolver="last_write_wins")
    await store.admin.set_bucket("kinds/", r=1)


def path_to(pattern: str, names: dict[str, str]) -> str:
    """A path of a route, with parameters that suit all routes."""
    path = re.sub(r"\{(\w+)\}", lambda found: names.get(found[1], "1"), pattern)
    bucket, key = names["bucket"], names["key"]
    return f"{path}?keys=true&buckets=true&bucket={bucket}&key={key}&node=n&kind=remove"


async def check_unauthorized(send: Client, routes: list[tuple[str, str, Any]]) -> None:
    """Nobody, and users without rights there, learn nothing about data from any route.

    What there is, and what there is not, is answered alike.
    """
    served: dict[str | None, set[str]] = {None: set(), "nothing": set(), OWNER_ELSEWHERE: set()}
    for pattern, method, _ in routes:
        for user, its in served.items():
            status, told = await send.ask(method, path_to(pattern, OF_DEFAULT_TYPE), user)
            assert status < 500 or pattern in HEALTH, (method, pattern, status)
            assert not has_secret(told), (user, method, pattern, told)
            if status < 300:
                its.add(pattern)
            if pattern in (*HEALTH, "/console/data/requests"):
                continue  # With figures that change.
            status, told = await send.ask(method, path_to(pattern, THERE), user)
            other, missing = await send.ask(method, path_to(pattern, MISSING), user)
            for name, instead in MISSING.items():
                missing = missing.replace(instead, THERE[name])
            assert (status, told) == (other, missing), (user, method, pattern)
    assert served[None] == set(HEALTH)
    assert served["nothing"] <= SHOWS_NO_DATA
    assert served[OWNER_ELSEWHERE] <= SHOWS_NO_DATA


def has_secret(told: str) -> bool:
    """Whether an answer has a secret, as it is, or as a cursor may have it."""
    forms = [SECRET, SECRET.encode().hex()]
    forms += [b64encode(b"." * n + SECRET.encode())[4 if n else 0 : -4].decode() for n in range(3)]
    return any(form in told for form in forms)


async def check_users(send: Client) -> None:
    """Objects and properties need the right that docs/operate/users.md names."""
    for method, path, need in (
        ("GET", "/buckets/carts/keys/alice", "read on the key"),
        ("PUT", "/buckets/carts/keys/alice", "write on the key"),
        ("GET", "/buckets/carts/props", "read on the key"),
        ("PUT", "/buckets/carts/props", "admin on the bucket"),
        ("GET", "/buckets/carts/keys?keys=stream", "read on the bucket"),
        ("GET", "/buckets/carts/keys?prefix=alice&values=true", "read on the key"),
        ("GET", "/buckets/carts/keys?values=true&limit=1", "read on the bucket"),
        ("GET", "/buckets/carts/index/$key/a?stream=true", "read on the bucket"),
        ("GET", "/console/data/rows?bucket=carts", "read on the bucket"),
        ("GET", "/status", "read on everything"),
        ("GET", "/stats", "read on everything"),
    ):
        allowed = ALLOWED[need]
        statuses = {user: await send(method, path, user) for user in USERS}
        assert {user for user, status in statuses.items() if status < 300} == allowed, path
        assert {status for user, status in statuses.items() if user not in allowed} == {403}, path


async def check_table(send: Client, routes: list[tuple[str, str, Any]]) -> None:
    """Each route rejects exactly the users who lack the right in `NEEDS`."""
    needs = {name: need for need, names in NEEDS.items() for name in names.split()}
    assert {handler.__name__ for _, _, handler in routes} == needs.keys()
    wrong = []
    for pattern, method, handler in routes:
        name = handler.__name__
        kind = "counters" if "datatypes" in pattern else "kinds" if "_type" in name else "default"
        names = {**THERE, "type": kind, "field": "a_int"}
        path = re.sub(r"\{(\w+)\}", lambda found: names.get(found[1], "1"), pattern)  # noqa: B023
        query = "&".join(each for each in QUERY if each.partition("=")[0] in parameters_of(handler))
        asked = partial(send.ask, method, f"{path}?{query}", body=BODIES.get(name))
        # The others go first, because a delete of a missing key only reads it.
        users = sorted(USERS, key=ALLOWED[needs[name]].__contains__)
        allowed = {user for user in users if (await asked(user))[0] != 403}
        if allowed != ALLOWED[needs[name]]:
            wrong.append((method, pattern, allowed ^ ALLOWED[needs[name]]))
    assert not wrong


def parameters_of(handler: Any) -> list[str]:
    return handler.declaration.query.split()


async def check_console_controls(send: Client) -> None:
    """The console offers a change only to the users who may make it."""
    for path, allowed in (
        ("/console/data/object?bucket=carts&key=alice", {"writer", "owner", "admin"}),
        ("/console/data/properties?bucket=carts", {"owner", "admin"}),
    ):
        answers = {user: (await send.ask("GET", path, user))[1] for user in USERS}
        assert {user for user, told in answers.items() if '"read_only":""' in told} == allowed
        assert "reader has no right to" in answers["reader"]
        assert {user for user in USERS if await send("PUT", path, user) != 403} == allowed
