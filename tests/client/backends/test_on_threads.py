"""The client for threads: no call waits for another call to end, or harms the next one."""

from __future__ import annotations

import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
import trio

from dynamo_py import open_node, sync
from dynamo_py.client.backends import on_threads
from dynamo_py.client.backends.blocking_sockets import look_up
from dynamo_py.client.routing import router
from dynamo_py.client.transport.session import REFRESH_S
from dynamo_py.errors import DynamoError, NodeUnavailable, WrongState
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.wire.client.values import Fetched, Get, Put, Stored
from ports import address_for_restarts

FOUND = Fetched(None, 0, ["n1"], False, 1)
STORED = Stored(b"", ["n1"], [], False, 1, 1)
PLENTY_S = 60.0


@pytest.fixture
def cluster(cluster_elsewhere):
    cluster_elsewhere.answer_all(lambda message: STORED if isinstance(message, Put) else FOUND)
    return cluster_elsewhere


@pytest.fixture
def heeds_ctrl_c():
    """Python does not where the tests run in a shell's background."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("heeds_ctrl_c")
def test_ctrl_c_ends_a_call_and_leaves_the_client_usable(cluster):
    main = threading.main_thread().ident
    assert main is not None

    is_due = threading.Event()

    def interrupt(message):
        """Once for each call, which is in the middle of its wait, since its request is here."""
        if not (is_due.is_set() and isinstance(message, Get)):
            return FOUND
        is_due.clear()
        signal.pthread_kill(main, signal.SIGINT)
        return None

    with sync.connect(*cluster.addresses) as store:
        users = store.bucket("users")
        cluster.answer_all(interrupt)
        for _ in range(3):
            is_due.set()
            with pytest.raises(KeyboardInterrupt):
                users.get("alice", timeout=PLENTY_S)
            assert not users.get("alice", timeout=PLENTY_S).exists


def test_a_large_ring_is_fetched_soon_after_a_change_but_not_soon_again(cluster, monkeypatch):
    monkeypatch.setattr(router, "SMALL_RING_NODES", len(cluster.addresses) / 8)
    with sync.connect(*cluster.addresses) as store:
        runtime = store._calls._requests.runtime
        assert isinstance(runtime, on_threads.ThreadRuntime)
        with patch.object(runtime, "monotonic", lambda: 0.0), patch.object(runtime, "_refresh"):
            runtime.on_stale_ring()
            assert runtime._refresh_at == REFRESH_S
            runtime._start_refresh()
            runtime.on_stale_ring()
            assert runtime._refresh_at == 8 * REFRESH_S


def test_updates_of_several_threads_all_count(tmp_path):
    with sync.open_node(data_dir=tmp_path / "data", partitions=4) as node:
        carts = node.store.bucket("carts", codec="json")

        def shop() -> None:
            for _ in range(10):
                carts.update("alice", lambda cart: [*(cart or []), "apples"], timeout=PLENTY_S)
                carts.get("alice", timeout=PLENTY_S).one()

        with ThreadPoolExecutor(4) as threads:
            for done in [threads.submit(shop) for _ in range(4)]:
                done.result()
        assert carts.get("alice").one() == ["apples"] * 40


def test_a_thread_does_not_wait_for_the_call_of_another(cluster):
    is_asked, may_answer = threading.Event(), threading.Event()

    def silent_for_alice(message):
        if message.key == b"users\0alice":
            is_asked.set()
            return None
        return FOUND

    cluster.answer_all(silent_for_alice)
    with sync.connect(*cluster.addresses) as store:
        users = store.bucket("users")

        def wait_for_alice() -> None:
            with pytest.raises((NodeUnavailable, WrongState)) as caught:
                users.get("alice", timeout=PLENTY_S)
            assert "closed" in caught.value.message
            may_answer.set()

        waiting = threading.Thread(target=wait_for_alice)
        waiting.start()
        assert is_asked.wait(PLENTY_S)
        for number in range(100):
            users.get(f"user {number}", timeout=PLENTY_S)
        assert not may_answer.is_set()
    waiting.join(PLENTY_S)
    assert may_answer.is_set(), "closing the store ends the calls of all threads"


def test_no_call_waits_for_a_connection_while_other_nodes_could_answer(cluster, monkeypatch):
    is_asked, may_connect = threading.Event(), threading.Event()
    connect = socket.create_connection

    def late(*arguments):
        assert not is_asked.is_set() or may_connect.wait(PLENTY_S)
        return connect(*arguments)

    def silent_for_alice(message):
        if message.key == b"users\0alice":
            is_asked.set()
            return None
        return FOUND

    monkeypatch.setattr(socket, "create_connection", late)
    with sync.connect(*cluster.addresses) as store:
        users = store.bucket("users")
        while not all(node.links for node in cluster.nodes):
            store.admin.ring(timeout=PLENTY_S)
        cluster.answer_all(silent_for_alice)

        def take_a_connection() -> None:
            with pytest.raises((NodeUnavailable, WrongState)):
                users.get("alice", timeout=PLENTY_S)

        waiting = threading.Thread(target=take_a_connection)
        waiting.start()
        assert is_asked.wait(PLENTY_S)
        for number in range(100):
            assert not users.get(f"user {number}", timeout=PLENTY_S).exists
        may_connect.set()
    waiting.join(PLENTY_S)


def test_a_name_server_that_is_silent_holds_up_no_call(cluster, monkeypatch):
    may_answer = threading.Event()
    resolve = socket.getaddrinfo

    def silent(host, *arguments, **options):
        if host == "localhost":
            if options.get("flags"):
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            assert may_answer.wait(PLENTY_S)
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", silent)
    port = split_address(cluster.addresses[0])[1]
    monotonic = time.perf_counter
    with pytest.raises(NodeUnavailable, match="no name server has told the address of localhost"):
        look_up(f"localhost:{port}", 0.1, monotonic)
    may_answer.set()
    assert {place.numeric_host for place in look_up(f"localhost:{port}", PLENTY_S, monotonic)}


def test_once_connected_no_thread_is_left_that_a_fork_could_meet(cluster, monkeypatch):
    monkeypatch.setattr(on_threads, "OTHERS_S", PLENTY_S)
    with sync.connect(*cluster.addresses):
        assert not [each for each in threading.enumerate() if each.name == "dynamo_py client"]


@pytest.mark.slow
async def test_a_forked_client_rejects_another_cluster_at_the_same_address(tmp_path, monkeypatch):
    address = address_for_restarts()
    async with open_node(tmp_path / "first", listen=address):
        store = await trio.to_thread.run_sync(sync.connect, address)
    monkeypatch.setattr(on_threads, "process_id", lambda: -1)
    with (
        patch.object(on_threads, "Pool", side_effect=InterruptedError),
        pytest.raises(InterruptedError),
    ):
        store._calls._requests.runtime._restart_after_fork()  # As if a signal handler raised.
    async with open_node(tmp_path / "second", listen=address) as second:
        with store, pytest.raises(DynamoError):
            await trio.to_thread.run_sync(lambda: store.bucket("b").put("k", b"v", timeout=0.5))
        assert (await second.store.bucket("b").get("k")).one() is None
