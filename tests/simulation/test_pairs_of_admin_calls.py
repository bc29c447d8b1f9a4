"""On a healthy cluster, two concurrent changes of settings or users act like one of their orders.

The tables work like those of `test_pairs_of_calls`. A state is a dict without its unset entries.
"""

from __future__ import annotations

import json
from itertools import combinations_with_replacement, count
from typing import Any, NamedTuple

import pytest

from dynamo_py.errors import InvalidRequest, NodeUnavailable, PermissionDenied, WrongState
from dynamo_py.server.access import authentication
from dynamo_py.server.http.riak.properties import kept_in
from dynamo_py.testing import Simulation
from dynamo_py.testing.spikes.http_client import HttpClient
from dynamo_py.testing.spikes.measurement import HTTP_PORT, run_with_http
from tests.simulation.test_pairs_of_calls import (
    OFFSETS_S,
    REFUSED,
    Call,
    is_explained,
    race,
    two_clients,
)

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def cheap_passwords(monkeypatch):
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))


class Client(NamedTuple):
    sim: Simulation
    store: Any
    near: int
    name: str
    """The bucket or user of the current pair of calls."""

    async def put_props(self, path, props):
        transport = self.sim.network.transport(f"proxy{self.near}")
        http = HttpClient(transport, [f"n{self.near}:{HTTP_PORT}"])
        try:
            await http.put(path.format(self.name), json.dumps({"props": props}).encode())
        except NodeUnavailable as error:
            if error.message != "HTTP status 409":
                raise
            raise WrongState(error.message) from None


def call(run, change, *, allowed=lambda state: True):
    """Return a call whose ``change`` is a dict of new entries, or computes one from the state."""

    async def refusing(client):
        try:
            await run(client)
        except InvalidRequest, PermissionDenied:
            return REFUSED
        return None

    def model(state):
        after = state | (change(state) if callable(change) else change)
        after = {name: value for name, value in after.items() if value}
        return (after, None) if allowed(state) and is_valid(after) else (state, REFUSED)

    return Call(refusing, model)


def is_valid(state):
    has_index = any(name.startswith("index ") for name in state)
    cannot_merge = (state.get("resolver"), state.get("codec")) == ("fields", "cbor")
    return not (cannot_merge or (has_index and "codec" not in state))


def cleared(state):
    return dict.fromkeys(state)


# --- buckets --------------------------------------------------------------------------------------


def setting(**properties):
    return call(lambda c: c.store.admin.set_bucket(c.name, **properties), properties)


def ensuring(field):
    return call(
        lambda c: c.store.bucket(c.name, codec="json").ensure_index(field),
        {f"index {field}": True, "codec": "json"},
        allowed=lambda state: state.get("codec") != "cbor",
    )


def putting(props, change=None):
    return call(lambda c: c.put_props("/buckets/{}/props", props), change or props)


def typing(datatype):
    return call(
        lambda c: c.put_props("/types/{}/props", {"datatype": datatype}),
        {"datatype": datatype},
        allowed=lambda state: state.get("datatype", datatype) == datatype,
    )


BUCKETS = {
    "ttl": setting(ttl=60),
    "w and r": setting(w=3, r=2),
    "unset r": setting(r=None),
    "fields": setting(resolver="fields"),
    "last write wins": setting(resolver="last_write_wins"),
    "cbor": setting(codec="cbor"),
    "ensure": ensuring("a"),
    "reset": call(lambda c: c.store.admin.drop_bucket(c.name), cleared),
    "HTTP rw": putting({"rw": 1}),
    "HTTP backend": putting({"backend": "fast", "w": 1}),
    "HTTP siblings": putting(
        {"allow_mult": True},
        lambda state: {"resolver": None} if state.get("resolver") == "last_write_wins" else {},
    ),
}
INDEXES = {
    "ensure": ensuring("a"),
    "ensure another": ensuring("b"),
    "drop": call(lambda c: c.store.bucket(c.name).drop_index("a"), {"index a": None}),
    "unset codec": setting(codec=None),
    "ttl": BUCKETS["ttl"],
    "reset": BUCKETS["reset"],
}
TYPES = {"set": typing("set"), "map": typing("map")}


def bucket_on(node, name):
    buckets = node.view.buckets
    own = buckets.properties_of(name)
    state = {each: getattr(own, each) for each in ("r", "w", "resolver", "codec")}
    state |= {"ttl": own.ttl_ms / 1000} | {f"index {field}": True for field in own.indexes}
    state |= {each: kept_in(buckets, name).get(each) for each in ("rw", "backend")}
    return state | {"datatype": kept_in(buckets, f"{name}/").get("datatype")}


# --- users ----------------------------------------------------------------------------------------


def of_user(run, change, needs="exists"):
    return call(lambda c: run(c.store.admin, c.name), change, allowed=lambda state: needs in state)


def with_password(password):
    return of_user(lambda admin, user: admin.set_password(user, password), {"password": password})


def adding(password):
    return call(
        lambda c: c.store.admin.add_user(c.name, password=password),
        {"exists": True, "password": password},
        allowed=lambda state: "exists" not in state,
    )


def granting(right):
    return of_user(lambda admin, user: admin.grant(user, right, bucket="b"), {right: True})


async def remove_first_token(client):
    await client.store.admin.remove_token(client.name, FIRST_TOKENS[client.name])


async def add_full_user(client):
    admin, user = client.store.admin, client.name
    await admin.add_user(user)
    await admin.add_user(f"{user} role")
    await admin.grant(user, "read", bucket="b")
    await admin.add_token(user)
    (FIRST_TOKENS[user],) = (await admin.users())[user].tokens


FIRST_TOKENS: dict[str, str] = {}
PASSWORDS = ("password one", "password two")
USERS = {
    "add": adding(PASSWORDS[0]),
    "remove": of_user(lambda admin, user: admin.remove_user(user), cleared),
    "password": with_password(PASSWORDS[1]),
    "add token": of_user(
        lambda admin, user: admin.add_token(user),
        lambda state: {"new tokens": state.get("new tokens", 0) + 1},
    ),
    "remove token": call(remove_first_token, {"token": None}, allowed=lambda s: "token" in s),
    "grant again": granting("read"),
    "grant": granting("write"),
    "revoke": of_user(
        lambda admin, user: admin.revoke(user, "read", bucket="b"), {"read": None}, needs="read"
    ),
}
NEW_USERS = {"add another": adding(PASSWORDS[1])} | {
    name: USERS[name] for name in ("add", "remove", "grant")
}
ROLES = {
    "give": call(
        lambda c: c.store.admin.give_role(c.name, f"{c.name} role"),
        {"role": True},
        allowed=lambda state: "role exists" in state,
    ),
    "remove the role": call(
        lambda c: c.store.admin.remove_user(f"{c.name} role"),
        {"role": None, "role exists": None},
        allowed=lambda state: "role exists" in state,
    ),
}
FULL_USER = {"exists": True, "read": True, "token": True}


def user_on(node, name):
    known = node.view.access
    tokens = [each.scope.hex()[:12] for each in known.given(name, "token")]
    has_first = FIRST_TOKENS.get(name) in tokens
    state = {"exists": known.is_user(name), "token": has_first}
    state |= {"new tokens": len(tokens) - has_first}
    state |= {kind: bool(known.given(name, kind)) for kind in ("read", "write", "role")}
    if held := known.password(name):
        state["password"] = next(p for p in PASSWORDS if authentication.is_password(p, held.secret))
    return state


def role_on(node, name):
    return user_on(node, name) | {"role exists": node.view.access.is_user(f"{name} role")}


# --- the tables -----------------------------------------------------------------------------------


class Table(NamedTuple):
    calls: dict[str, Call]
    start: Call
    state_on: Any


NOTHING = call(lambda c: c.store.admin.buckets(), {})
TABLES = {
    "bucket": Table(BUCKETS, setting(r=1), bucket_on),
    "indexed bucket": Table(INDEXES, ensuring("a"), bucket_on),
    "bucket type": Table(TYPES, NOTHING, bucket_on),
    "user": Table(USERS, call(add_full_user, FULL_USER), user_on),
    "new user": Table(NEW_USERS, NOTHING, user_on),
    "role": Table(ROLES, call(add_full_user, FULL_USER | {"role exists": True}), role_on),
}


@pytest.mark.parametrize("kind", TABLES)
def test_two_concurrent_changes_give_the_result_of_one_of_their_orders(kind):
    table, numbers = TABLES[kind], count()
    start, _ = table.start.model({})

    async def main(sim):
        wrong = []
        async with two_clients(sim) as stores:
            for names in combinations_with_replacement(table.calls, 2):
                calls = [table.calls[name] for name in names]
                for offset_s in OFFSETS_S:
                    name = f"{kind[0]}{next(numbers)}"
                    clients = [Client(sim, stores[0], 1, name), Client(sim, stores[1], 3, name)]
                    await table.start.run(clients[0])
                    results = await race(clients, calls, offset_s)
                    for node in sim.nodes.values():
                        final = {k: v for k, v in table.state_on(node, name).items() if v}
                        if not is_explained(start, calls, results, final):
                            wrong.append(f"{names} at {offset_s}: {results}, then {final}")
        assert wrong == []

    if "bucket" in kind:
        run_with_http(main, seed=1, nodes=3)
    else:
        Simulation(seed=1, nodes=3, partitions=4, is_encrypted=True).run(main)


# --- pairs of which only one call may succeed -----------------------------------------------------


async def two_admins(admin, name):
    for user in (f"{name}a", f"{name}b"):
        await admin.add_user(user, password=PASSWORDS[0])
        await admin.grant(user, "admin", everything=True)


@pytest.mark.parametrize(
    "depose",
    [
        lambda admin, user: admin.remove_user(user),
        lambda admin, user: admin.revoke(user, "admin", everything=True),
        lambda admin, user: admin.set_password(user, PASSWORDS[1]),
    ],
    ids=["remove", "revoke", "password"],
)
def test_only_one_of_two_admins_can_depose_the_other(depose):
    async def main(sim):
        for number, offset_s in enumerate(OFFSETS_S):
            await two_admins(sim.store.admin, number)
            users, access = [f"{number}a", f"{number}b"], sim.access
            sim.access = access._replace(credential=f"{users[0]}:{PASSWORDS[0]}")
            async with sim.client("left") as left:
                sim.access = access._replace(credential=f"{users[1]}:{PASSWORDS[0]}")
                async with sim.client("right") as right:
                    for k in sim.nodes:
                        sim.slow(k, delay_s=0.02)
                    await right.admin.users()  # The clients now use different nodes next.
                    clients = [Client(sim, left, 1, users[1]), Client(sim, right, 3, users[0])]
                    calls = [call(lambda c: depose(c.store.admin, c.name), {})] * 2
                    assert set(await race(clients, calls, offset_s)) == {None, REFUSED}
                    sim.heal()

    Simulation(seed=1, nodes=3, partitions=4, is_encrypted=True).run(main)


@pytest.mark.parametrize("offset_s", [0.0, 0.004, 0.008])
def test_a_quorum_and_a_number_of_replicas_that_cannot_meet_it_are_not_both_set(offset_s):
    async def main(sim):
        async with two_clients(sim) as stores:
            await stores[1].admin.buckets()  # The clients now use different nodes next.
            calls = [call(lambda c: c.store.admin.set_replicas(2, force=True), {}), setting(w=3)]
            clients = [Client(sim, store, 1, "b") for store in stores]
            assert set(await race(clients, calls, offset_s)) == {None, REFUSED}

    Simulation(seed=1, nodes=3, partitions=4).run(main)
