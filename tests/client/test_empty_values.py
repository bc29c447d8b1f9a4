"""An empty string never widens an action, and never selects a default target."""

from __future__ import annotations

import http.client
import inspect

import msgspec
import pytest

from dynamo_py.client.admin import Admin
from dynamo_py.client.timeouts import DefaultTimeout
from dynamo_py.client.users import Grant, scope_of, user_from
from dynamo_py.errors import InvalidRequest
from dynamo_py.sync import open_node
from dynamo_py.wire.client import users as wire

EXAMPLES = {
    **dict.fromkeys(("node", "nodes", "successor", "machine", "name", "region"), "n1"),
    **dict.fromkeys(("bucket", "key", "prefix", "user", "role", "password", "token"), "ab"),
    "right": "read",
    "replicas": 3,
    "changes": {"log_level": "info"},
}
HARMLESS = {
    ("config", "node"),  # It only reads, and this is its documented default.
    ("add_user", "password"),  # The user then cannot log in with any password.
    *(("set_bucket", each) for each in ("codec", "index", "resolver")),  # It is the new value.
    *((each, "prefix") for each in ("grant", "revoke")),  # A released default, which warns.
}
"""Arguments for which an empty string has a meaning of its own."""


def text_arguments() -> list[tuple[str, str]]:
    """Return each method of `Admin` with each of its arguments that takes a string."""
    return [
        (name, parameter.name)
        for name, method in inspect.getmembers(Admin, inspect.iscoroutinefunction)
        for parameter in inspect.signature(method).parameters.values()
        if not name.startswith("_") and "str" in str(parameter.annotation).split(" | ")
    ]


class NoRequests:
    """Fails the test if a call gets as far as sending a request."""

    default_timeout = DefaultTimeout()

    def __getattr__(self, name: str):
        raise AssertionError(f"the call has used requests.{name}")


@pytest.mark.parametrize(("name", "empty"), sorted(set(text_arguments()) - HARMLESS))
async def test_admin_rejects_an_empty_string_before_it_sends_anything(name, empty):
    method = getattr(Admin(NoRequests()), name)
    positional, named = [], {}
    for each in inspect.signature(method).parameters.values():
        value = "" if each.name == empty else EXAMPLES.get(each.name)
        if each.kind is not each.KEYWORD_ONLY:
            positional.append(value)
        elif value is not None:
            named[each.name] = value
    with pytest.raises(InvalidRequest):
        await method(*positional, **named)


def test_an_empty_prefix_warns_unless_it_comes_from_a_listed_right(caplog):
    (grant,) = user_from(wire.User("ann", False, [], [wire.Grant("read", b"carts\0")])).grants
    assert grant == Grant("read", "carts", "")
    assert msgspec.json.encode(grant) == b'{"right":"read","bucket":"carts","prefix":""}'
    assert scope_of(grant.bucket, grant.prefix, everything=False) == b"carts\0"
    assert not caplog.text
    assert scope_of("carts", "", everything=False) == b"carts\0"
    assert "empty prefix" in caplog.text


@pytest.mark.slow
def test_an_empty_context_does_not_widen_a_delete_over_http():
    with open_node(None, http_listen="127.0.0.1:0") as node:
        node.store.bucket("b").put("k", b"v")
        connection = http.client.HTTPConnection(node.addresses["http"])
        connection.request("DELETE", "/buckets/b/keys/k", headers={"X-Riak-Vclock": ""})
        status = connection.getresponse().status
        connection.close()
        assert (status, node.store.bucket("b").get("k").one()) == (400, b"v")
