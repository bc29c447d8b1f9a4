"""The client, the embedded node and the dev cluster, without the facilities that only Linux has.

Each test runs real programs under ``like_macos/run``.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dyn_cli.dev.processes import ProcessState, spawn, wait_state
from dyn_cli.dev.temporary import listens, wait_until
from ports import free_ports

RUN = str(Path(__file__).parent / "like_macos" / "run")
PYTHON = [RUN, sys.executable]
WAIT_S = 45.0


@pytest.fixture(scope="module", autouse=True)
def _needs_namespaces():
    done = subprocess.run([RUN, "true"], capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"cannot hide /proc: {done.stderr.strip()}")


def python(directory, *arguments, status=0, **variables):
    done = subprocess.run(
        [*PYTHON, *arguments],
        cwd=directory,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
    )
    assert done.returncode == status, done.stderr
    return done.stderr if status else done.stdout


EMBEDDED = """
import asyncio, os, select, trio
import dynamo_py, dynamo_py.aio, dynamo_py.sync
from dynamo_py.runtime.process_limits import allow_all_files, files_max
from dynamo_py.server.access.authentication import is_password

assert not os.listdir("/proc") and not hasattr(select, "epoll") and files_max() == 256
LARGE = os.urandom(1_000_000)

with dynamo_py.sync.open_node("data") as node:
    node.store.bucket("b").put("large", LARGE)
    if not os.fork():
        try:
            dynamo_py.sync.open_node("data")
        except dynamo_py.WrongState:
            with dynamo_py.sync.open_node("child") as own:
                own.store.bucket("b").put("k", b"v")
            os._exit(0)
        os._exit(1)
    assert os.wait()[1] == 0
    with node.store.lock("job"):
        node.store.bucket("strong/b").counter("n").add(1)

async def with_asyncio():
    async with dynamo_py.aio.open_node("data", shared=True) as node:
        assert (await node.store.bucket("b").get("large")).one() == LARGE

async def with_trio():
    async with dynamo_py.open_node("data") as node:
        assert await node.store.bucket("strong/b").counter("n").add(1) == 2
    print(trio.lowlevel.current_statistics().io_statistics.backend)

async def get(connect, address):
    async with connect(address) as store:
        return (await store.bucket("b").get("large")).one()

with dynamo_py.sync.open_node("data", listen="127.0.0.1:0") as node:
    address = node.addresses["client"]
    with dynamo_py.sync.connect(address) as store:
        assert store.bucket("b").get("large").one() == LARGE
    assert asyncio.run(get(dynamo_py.aio.connect, address)) == LARGE
    assert trio.run(get, dynamo_py.connect, address) == LARGE

asyncio.run(with_asyncio())
trio.run(with_trio)
assert not is_password("wrong", "4:1:1:AAAA:AAAA")
allow_all_files()
assert files_max() > 256
"""


@pytest.mark.slow
def test_an_embedded_node_serves_all_three_clients_and_flushes_the_drive_cache(tmp_path):
    log = tmp_path / "syncs"
    assert python(tmp_path, "-c", EMBEDDED, SYNC_LOG=str(log)) == "kqueue\n"
    assert set(log.read_text().split()) == {"F_FULLFSYNC"}


FULL_SOCKET = """
import socket
from dynamo_py.client.backends.blocking_sockets import Socket

ours, theirs = socket.socketpair()
print(0 < Socket(ours, "a silent node", None).send_now(bytes(1_000_000)) < 1_000_000)
"""


@pytest.mark.slow
def test_the_sync_client_does_not_block_while_sending_to_a_node_that_does_not_read(tmp_path):
    assert python(tmp_path, "-c", FULL_SOCKET) == "True\n"


def test_the_lock_command_is_refused_before_it_connects(tmp_path):
    node = f"127.0.0.1:{free_ports(1)}"
    arguments = "-m", "dyn_cli", "--node", node, "lock", "job", "--", "true"
    assert "lock needs Linux" in python(tmp_path, *arguments, status=5)


@pytest.mark.long
def test_a_dev_cluster_is_operated_from_any_time_zone(tmp_path):
    port, log = free_ports(3), tmp_path / "syncs"

    def cli(line, **variables):
        arguments = "-m", "dyn_cli", "--node", f"127.0.0.1:{port}", *line.split()
        return python(tmp_path, *arguments, SYNC_LOG=str(log), **variables)

    cli(f"dev up --detach --secure --nodes 1 --base-port {port} --dir secure")
    cli("dev down --dir secure")
    try:
        cli(f"dev up --detach --base-port {port}")
        cli("set greeting hello")
        cli("dev kill 2")
        cli("dev pause 3")
        nodes = json.loads(cli("dev status --json", TZ="JST-9"))["nodes"]
        assert [node["state"] for node in nodes] == ["running", "stopped", "paused"]
        cli("dev resume 3")
        cli("dev start 2")
        assert cli("get greeting").strip() == "hello"
        cli("backup copy")
        cli("export keys.jsonl")
    finally:
        cli("dev down --purge")
    assert set(log.read_text().split()) == {"F_FULLFSYNC"}


@pytest.mark.long
def test_the_demo_runs(tmp_path):
    assert python(tmp_path, "-m", "shopping_cart.demo")


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_the_nodes_of_one_command_end_with_it(tmp_path, number):
    port = free_ports(2)
    addresses = [f"127.0.0.1:{port}", f"127.0.0.1:{port + 10}"]
    options = f"--name n --processes 2 --listen {addresses[0]} --peer-listen 127.0.0.1:{port + 1}"
    arguments = ["-m", "dyn_cli", "node", "run", "--data", str(tmp_path / "n"), *options.split()]

    async def all_listen():
        return all([await listens(each) for each in addresses])

    async def none_listens():
        return not any([await listens(each) for each in addresses])

    supervisor = spawn([*PYTHON, *arguments], log=tmp_path / "log")
    try:
        await wait_until(all_listen, "the nodes have not started", within_s=WAIT_S)
    finally:
        os.kill(supervisor.pid, number)
    await wait_until(none_listens, "a node is still running", within_s=WAIT_S)
    assert await wait_state(supervisor, ProcessState.STOPPED, timeout_s=WAIT_S)
