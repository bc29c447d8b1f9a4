"""A store's timeout applies to connecting, and to each call that has no timeout of its own."""

from __future__ import annotations

import asyncio
import inspect
import math
import pickle
import socket
from contextlib import closing
from functools import partial

import pytest
import trio

import dynamo_py
from dynamo_py import InvalidRequest, NodeUnavailable, Store, aio, sync
from dynamo_py.client.admin import Admin
from dynamo_py.client.parts.sources import open_source


class Sent(BaseException):
    """Ends a call at its first request, whose timeout is the argument."""


async def first_timeout(memory, default_s, call):
    async def ask(message, *, timeout_s):
        raise Sent(timeout_s)

    memory.ask, memory.cluster_id = ask, "00"
    memory.default_timeout.set(default_s)
    with pytest.raises((Sent, BaseExceptionGroup)) as caught:
        await call(Store(memory))
    error = caught.value
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return pytest.approx(error.args[0])


async def change_map(store, **own):
    async with store.bucket("b").map("k").change(**own) as fields:
        fields.counter("n").add(1)


def of_bucket(name, *arguments):
    return lambda store, **own: getattr(store.bucket("b", codec="json"), name)(*arguments, **own)


def of_admin(name, method):
    special = {"above": 1, "changes": {"a": 1}, "right": "read", "replicas": 3, "count": 3}
    _, *parameters = inspect.signature(method).parameters.values()
    arguments = [
        special.get(each.name, each.name)
        for each in parameters
        if each.kind is each.POSITIONAL_OR_KEYWORD and each.default is each.empty
    ]
    scope = {"bucket": "b"} if name in ("grant", "revoke") else {}
    return lambda store, **own: getattr(store.admin, name)(*arguments, **scope, **own)


CALLS = {
    **{
        n: of_bucket(n, "k")
        for n in ("get", "delete", "ttl", "count", "ensure_index", "drop_index")
    },
    **{n: of_bucket(n, "k", 1) for n in ("put", "overwrite", "expire")},
    **{n: of_bucket(n, {"j": 1, "k": 1}) for n in ("get_many", "overwrite_many", "delete_many")},
    **{
        f"admin.{name}": of_admin(name, method)
        for name, method in vars(Admin).items()
        if not name.startswith("_")
    },
    "update": of_bucket("update", "k", str),
    "scan": lambda store, **own: anext(store.bucket("b").scan(values=True, **own)),
    "find": lambda store, **own: anext(store.bucket("b").find("f", 1, **own)),
    "changes": lambda store, **own: anext(store.bucket("b").changes(follow=False, **own)),
    "counter": lambda store, **own: store.bucket("b").counter("k").add(**own),
    "set": lambda store, **own: store.bucket("b").set_of("k").value(**own),
    "map": change_map,
    "snapshot": lambda store, **own: store.snapshot("b", **own).__aenter__(),
    "transaction": lambda store, **own: store.transaction(
        lambda tx: tx.read(store.bucket("strong/b"), "k"), **own
    ),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
async def test_a_call_takes_the_default_unless_it_has_its_own(autojump_clock, memory, call):
    for seconds in (0.5, 5.0, 12):
        own = partial(call, timeout=seconds)
        expected = (await first_timeout(memory, None, own)).expected
        assert await first_timeout(memory, seconds, call) == expected
        assert await first_timeout(memory, 2, own) == expected


async def test_a_lock_takes_the_default_for_each_request(autojump_clock, memory):
    assert await first_timeout(memory, 0.5, lambda store: store.lock("l").__aenter__()) == 0.5


@pytest.mark.parametrize(("own", "expected_s"), [({}, 1), ({"wait": 10}, 11)])
async def test_a_lock_outlasts_an_outage_only_by_its_own_wait(
    autojump_clock, memory, own, expected_s
):
    async def ask(message, *, timeout_s):
        await trio.sleep(timeout_s)
        raise NodeUnavailable("down", outcome="not_applied")

    memory.ask = ask
    memory.default_timeout.set(0.5)
    with pytest.raises(NodeUnavailable):
        await Store(memory).lock("l", **own).__aenter__()
    assert trio.current_time() == pytest.approx(expected_s, abs=0.5)


async def test_none_still_lifts_the_limit_of_a_transaction(autojump_clock, memory):
    store = Store(memory)

    async def slow(tx):
        await trio.sleep(60)
        await tx.read(store.bucket("strong/b"), "k")

    await store.transaction(slow, timeout=None)


@pytest.fixture(params=["sync", "asyncio", "trio"])
def default_of(request):
    async def opened(module, url, keywords):
        async with module.open_store(url, **keywords) as store:
            return store.low_level.requests.default_timeout.call_s

    def default_of(url, **keywords):
        if request.param == "asyncio":
            return asyncio.run(opened(aio, url, keywords))
        if request.param == "trio":
            return trio.run(opened, dynamo_py, url, keywords)
        with sync.open_store(url, **keywords) as store:
            return store.low_level.requests.default_timeout.call_s

    return default_of


def test_every_url_takes_a_timeout_which_the_keyword_overrides(default_of, tmp_path):
    with sync.open_node(tmp_path, shared=True, partitions=4, listen="127.0.0.1:0") as node:
        for url in ("memory:", tmp_path.as_uri(), f"dynamo://{node.addresses['client']}"):
            assert default_of(f"{url}?timeout=60.5") == 60.5
            assert default_of(f"{url}?timeout=60.5", timeout=math.inf) == math.inf


def test_connecting_to_a_silent_node_ends_with_the_timeout(default_of):
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        pytest.raises(NodeUnavailable, match=r"within 0\.1 s"),
    ):
        default_of(f"dynamo://127.0.0.1:{silent.getsockname()[1]}?timeout=0.1")


def test_a_part_takes_the_default_to_its_worker():
    with (
        sync.open_node(None, listen="127.0.0.1:0") as node,
        sync.connect(node.addresses["client"], timeout=77) as store,
    ):
        (part,) = pickle.loads(pickle.dumps(store.bucket("b").parts(1)))
        with closing(open_source(part._selection.bucket.source)) as worker:
            assert part._selection.timeout_s == worker.requests.default_timeout.call_s == 77


@pytest.mark.parametrize("timeout", [0, -1, math.nan, True, "5s"])
def test_a_timeout_must_be_a_positive_number(timeout):
    with pytest.raises(InvalidRequest, match=r"timeout: .* above 0"):
        sync.open_store("memory:", timeout=timeout)
    with pytest.raises(InvalidRequest, match=r"timeout: .* above 0"):
        sync.open_store(f"memory:?timeout={timeout}")
