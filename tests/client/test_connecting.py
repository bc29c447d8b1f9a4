"""`connect`: through any node, with the reasons if none answers, and the body's own exceptions."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
import trio

import dynamo_py
from dynamo_py import aio
from dynamo_py.client.connecting import connect
from dynamo_py.errors import InvalidRequest, NodeUnavailable, ProtocolError, WrongState
from dynamo_py.net.tcp.real_environment import TcpTransport
from dynamo_py.wire.client.values import Fetched, Get, Put


async def unused_address() -> str:
    """An address on which no process listens."""
    listening = await TcpTransport().listen("127.0.0.1:0")
    await listening.aclose()
    return listening.address


async def test_one_address_that_answers_is_enough(running_cluster):
    async with running_cluster(3) as cluster:
        async with connect(await unused_address(), cluster.addresses[1]) as store:
            await store.bucket("carts").put("alice", b"apples", timeout=30)
        (message,) = cluster.asked
        assert isinstance(message, Put)
        assert (message.key, message.value) == (b"carts\0alice", b"apples")


async def test_if_no_node_answers_the_error_has_the_reason_for_each_address():
    addresses = [await unused_address(), await unused_address()]
    with pytest.raises(NodeUnavailable) as caught:
        async with connect(*addresses, "a..b:7700"):
            pytest.fail("connected")
    assert caught.value.reasons == {
        addresses[0]: "connection refused",
        addresses[1]: "connection refused",
        "a..b:7700": "'a..b' is not a host name",
    }
    assert all(address in caught.value.message for address in addresses)
    assert isinstance(caught.value, ConnectionError)


async def test_a_list_of_addresses_is_refused_with_what_to_do():
    with pytest.raises(InvalidRequest, match="a text of its own"):
        async with connect(["127.0.0.1:7700"]):
            pytest.fail("connected")


@pytest.mark.parametrize("address", ["http://127.0.0.1:7700", "a b:2", "a"])
async def test_what_is_no_address_is_never_looked_up(address):
    with pytest.raises(InvalidRequest, match="write HOST:PORT"):
        async with connect(address):
            pytest.fail("connected")


async def entered(opening) -> None:
    async with opening:
        pytest.fail("opened")


async def awaited(opening) -> None:
    await opening


@pytest.mark.parametrize("use", [entered, awaited])
@pytest.mark.parametrize(
    "open_store",
    [lambda: dynamo_py.connect("127.0.0.1:1"), lambda: dynamo_py.open_node(data_dir="/nowhere")],
)
def test_under_asyncio_the_error_names_the_module_for_it(open_store, use):
    with pytest.raises(WrongState, match=r"needs trio.* in asyncio use dynamo_py\.aio"):
        asyncio.run(use(open_store()))


def test_under_trio_the_store_for_asyncio_names_the_module_for_it():
    with pytest.raises(WrongState, match=r"needs asyncio: in trio use dynamo_py"):
        trio.run(entered, aio.connect("127.0.0.1:1"))


@pytest.mark.parametrize(
    ("opening", "advice"),
    [(aio.connect("a:1"), "write `await`"), (dynamo_py.connect("a:1"), "write `async with")],
    ids=["asyncio", "trio"],
)
def test_a_store_that_is_not_open_yet_says_what_was_forgotten(opening, advice):
    with pytest.raises(AttributeError, match=f"'bucket' is there once it is open: {advice}"):
        opening.bucket("carts")


async def test_an_await_of_the_store_for_trio_is_refused_with_what_to_write():
    with pytest.raises(WrongState, match=r"write `async with dynamo_py.connect\(...\) as ...`"):
        await awaited(dynamo_py.connect("127.0.0.1:1"))


def test_without_an_event_loop_the_error_names_the_module_for_it():
    with (
        pytest.raises(WrongState, match=r"needs trio.* without an event loop.*dynamo_py\.sync"),
        dynamo_py.connect("127.0.0.1:1"),
    ):
        pytest.fail("connected")


async def test_a_store_that_is_used_in_another_thread_says_what_to_use(running_cluster):
    async with running_cluster(1) as cluster, connect(*cluster.addresses) as store:
        get = store.bucket("carts").get
        for use, module in ((asyncio.run, "aio"), (trio.run, "sync")):
            with pytest.raises(WrongState, match=f"belongs to .* use dynamo_py.{module}"):
                await trio.to_thread.run_sync(
                    use, get("a") if module == "aio" else partial(get, "a")
                )


async def test_another_cluster_name_than_expected_is_refused(running_cluster):
    async with running_cluster(2) as cluster:
        with pytest.raises(NodeUnavailable, match="belongs to cluster 'dynamo', not 'other'"):
            async with connect(*cluster.addresses, cluster="other"):
                pytest.fail("connected")
        async with connect(*cluster.addresses, cluster="dynamo"):
            pass


async def test_an_impossible_ring_is_a_protocol_error(running_cluster):
    async with running_cluster(1) as cluster:
        cluster.ring.owners.append(0)
        with pytest.raises(ProtocolError):
            async with connect(*cluster.addresses):
                pytest.fail("a ring of nine tokens was accepted")


@pytest.mark.parametrize("error", [ValueError("mine"), ExceptionGroup("mine", [KeyError(1)])])
async def test_an_exception_in_the_body_is_raised_unchanged(running_cluster, error):
    async with running_cluster(2) as cluster:
        with pytest.raises(type(error)) as caught:
            async with connect(*cluster.addresses):
                raise error
        assert caught.value is error


async def test_an_error_of_the_store_leaves_as_it_is(running_cluster):
    async with running_cluster(2) as cluster:
        cluster.answer_all(lambda message: InvalidRequest("no"))
        with pytest.raises(InvalidRequest, match="no"):
            async with connect(*cluster.addresses) as store:
                await store.bucket("carts").put("alice", b"apples", timeout=30)


async def test_a_cancelled_body_raises_no_error(running_cluster):
    async with running_cluster(2) as cluster:
        with trio.CancelScope() as scope:
            async with connect(*cluster.addresses) as store:
                cluster.answer_all(lambda message: scope.cancel())
                await store.bucket("carts").get("alice", timeout=30)
        assert scope.cancelled_caught


async def test_the_body_may_return_from_its_function(running_cluster):
    async with running_cluster(2) as cluster:
        cluster.answer_all(lambda message: Fetched(None, 0, ["n1"], False, 1))

        async def fetch():
            async with connect(*cluster.addresses) as store:
                return await store.bucket("carts").get("alice", timeout=30)

        assert not (await fetch()).exists
        assert isinstance(cluster.asked[0], Get)


@pytest.mark.parametrize(
    ("addresses", "options"),
    [
        ((), {}),
        (("localhost",), {}),
        (("localhost:port",), {}),
        (("localhost:1",), {"credential": "secret"}),
        (("localhost:1",), {"tls": "no such file"}),
    ],
)
async def test_wrong_arguments_are_refused(addresses, options):
    with pytest.raises(InvalidRequest):
        async with connect(*addresses, **options):
            pytest.fail("connected")
