"""How each client connects, and connects again: the same cases for trio, threads and asyncio."""

from __future__ import annotations

import gc
import os
import socket
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from dynamo_py.client.transport import retries
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.wire.client.values import Fetched, Get, Put, Stored

HELPERS = Path(__file__).resolve().parent.parent / "helpers"
FOUND = Fetched(None, 0, ["n1"], False, 1)
STORED = Stored(b"", ["n1"], [], False, 1, 1)
PLENTY_S = 60.0


@pytest.fixture
def cluster(cluster_elsewhere):
    cluster_elsewhere.answer_all(lambda message: FOUND)
    return cluster_elsewhere


@pytest.fixture
def silent(cluster):
    """An address that accepts connections, and says nothing; beside the first node's."""
    port = split_address(cluster.addresses[0])[1]
    with socket.create_server(("127.0.0.9", port)) as listening:
        listening.settimeout(PLENTY_S)
        yield listening


async def get(store, key: str = "alice") -> None:
    assert not (await store.bucket("users").get(key, timeout=PLENTY_S)).exists


def assert_all_are_closed(silent: socket.socket, count: int) -> None:
    """The connections that were made there: nobody waits for an answer any more."""
    for _ in range(count):
        connection, _ = silent.accept()
        with connection:
            connection.settimeout(PLENTY_S)
            while connection.recv(4096):
                pass


# --- which address ------------------------------------------------------------------------------


@pytest.mark.parametrize("others", [[8], [9], [9, 8, 7]])
def test_of_the_addresses_of_a_name_the_first_that_answers_is_used(
    run, cluster, silent, set_addresses, others
):
    set_addresses(*[f"127.0.0.{each}" for each in others], "127.0.0.1")
    run(get, f"store.example:{silent.getsockname()[1]}")
    assert_all_are_closed(silent, others.count(9))


def test_a_name_whose_addresses_all_refuse_says_so(run, cluster, set_addresses):
    set_addresses("127.0.0.7", "127.0.0.8")
    with pytest.raises(NodeUnavailable, match="connection refused"):
        run(get, f"store.example:{split_address(cluster.addresses[0])[1]}")


def test_a_node_that_comes_back_at_another_address_of_its_name_is_found(
    run, cluster, set_addresses
):
    (node, *_), port = cluster.nodes, split_address(cluster.addresses[0])[1]

    async def start(host: str) -> None:
        node.stop()
        await node.start(cluster.nursery, f"{host}:{port}")
        set_addresses(host)
        node.address = f"store.example:{port}"

    async def main(store) -> None:
        for host in ("127.0.0.2", "127.0.0.1"):
            await get(store)
            cluster.elsewhere(start, host)
        await get(store)

    cluster.nodes = [node]
    set_addresses("127.0.0.1")
    node.address = f"store.example:{port}"
    cluster.tell_ring()
    run(main, node.address)


def test_a_store_that_is_closed_while_it_dials_leaves_nothing_open(run, cluster, silent, caplog):
    run(get, f"127.0.0.9:{silent.getsockname()[1]}", *cluster.addresses)
    assert_all_are_closed(silent, 1)
    gc.collect()
    assert [each for each in caplog.records if each.levelname == "ERROR"] == []


# --- lost and silent nodes ----------------------------------------------------------------------


def test_a_frozen_node_holds_up_no_call_for_long(run, cluster):
    async def main(store) -> None:
        cluster.nodes[0].is_silent = True
        for number in range(20):
            await get(store, f"user {number}")

    run(main, *cluster.addresses)


def test_nodes_that_were_all_frozen_are_used_again(run, cluster):
    async def main(store) -> None:
        cluster.is_silent = True
        with pytest.raises(DynamoError):
            await store.bucket("users").get("alice", timeout=0.3)
        cluster.is_silent = False
        await get(store)

    run(main, *cluster.addresses)


def test_a_write_without_an_answer_is_repeated_elsewhere_as_the_same_write(
    run, cluster, monkeypatch
):
    monkeypatch.setattr(retries, "ATTEMPT_S_MIN", 0.2)
    monkeypatch.setattr(retries, "ATTEMPT_SHARE", 0.0)
    silent: list[Put] = []

    def first_is_silent(message):
        if not silent:
            silent.append(message)
            return None
        return STORED

    async def main(store) -> None:
        await store.bucket("users").put("alice", b"v", timeout=PLENTY_S)

    cluster.answer_all(first_is_silent)
    run(main, *cluster.addresses)
    repeated = [m for m in cluster.asked if isinstance(m, Put) and m.attempt]
    assert msgspec.structs.replace(repeated[0], attempt=0, age_ms=0) == silent[0]


def test_a_lost_connection_is_made_again(run, cluster):
    def cut(message):
        cluster.answer_all(lambda message: FOUND)
        for node in cluster.nodes:
            for link in node.links:
                link.close(NodeUnavailable("cut by the test"))

    async def main(store) -> None:
        for _ in range(5):
            cluster.answer_all(cut)
            await get(store)

    run(main, *cluster.addresses)


def test_many_requests_of_one_call_are_in_flight_at_once(run, cluster):
    waiting = set()

    def answer_when_all_are_here(message):
        waiting.add(message.key)
        return FOUND if len(waiting) == 20 else NodeUnavailable("not yet", outcome="not_applied")

    async def main(store) -> None:
        keys = [f"user {number}" for number in range(20)]
        found = await store.bucket("users").get_many(keys, timeout=PLENTY_S)
        assert not any(isinstance(each, Exception) for each in found.values())

    cluster.answer_all(answer_when_all_are_here)
    run(main, *cluster.addresses)
    assert {m.key for m in cluster.asked if isinstance(m, Get)} == waiting


FORKS = """
import os, sys
from clients import CLIENTS
from dynamo_py import WrongState

async def main(store):
    async def get():
        assert not (await store.bucket("users").get("alice", timeout=60)).exists

    await get()
    if not (child := os.fork()):
        try:
            await get()
            os._exit(0)
        except WrongState as error:
            os._exit(1 if "in the process that this one was forked from" in str(error) else 2)
        finally:
            os._exit(3)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    await get()

CLIENTS[sys.argv[1]](main, *sys.argv[2:])
"""


@pytest.mark.slow
@pytest.mark.parametrize(("client", "status"), [("threads", 0), ("trio", 1), ("asyncio", 1)])
def test_a_forked_process_connects_by_itself_or_learns_that_it_has_to(client, status, cluster):
    command = [sys.executable, "-W", "ignore", "-c", FORKS, client, *cluster.addresses]
    env = {**os.environ, "PYTHONPATH": str(HELPERS)}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=PLENTY_S)
    assert (done.stdout, done.returncode) == (f"{status}\n", 0), done.stderr
