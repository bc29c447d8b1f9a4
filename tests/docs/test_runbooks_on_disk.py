"""The manual's advice for a symptom ends it: real nodes in this process, and their files.

Commands and programs are taken from the page.
"""

from __future__ import annotations

import re
import shlex
import shutil
import socket
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

import pytest

from certificates import new_authority, write_node
from dyn_cli.dev.state import PORT_STEP
from dyn_cli.main import run
from dynamo_py.background.recovery.reporter import ProgressReporter
from dynamo_py.errors import DynamoError, StorageError, WrongState
from dynamo_py.net.security import node_security
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.requests.coordinator import slow_requests
from dynamo_py.server.http.protocol import connection
from dynamo_py.sync import EmbeddedNode, open_node
from ports import address_for_restarts, free_ports

PAGE = (Path(__file__).parents[2] / "docs/operate/troubleshooting.md").read_text(encoding="utf-8")
WAIT_S = 30.0
"""How long any condition may take to come true."""


def commands_for(message: str) -> list[list[str]]:
    """Return the `dyn-cli` commands in the section whose heading starts with ``message``."""
    section = PAGE.partition(f"\n### `{message}`")[2].partition("\n#")[0]
    found = re.findall(r"`dyn-cli ([^`]+)`", section)
    assert found, message
    return [shlex.split(each) for each in found]


def wait_for(condition: Callable[[], bool]) -> None:
    until = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.02)


def addresses_from(port: int) -> dict[str, str]:
    return {role: f"127.0.0.1:{port + k}" for k, role in enumerate(("client", "peer", "http"))}


class Nodes:
    """Nodes of one cluster, each of which keeps its addresses. The first one founds it."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self._monkeypatch = monkeypatch
        # With port 0, another process could get the ports of a node while it is stopped.
        base = free_ports(nodes=2)
        self._addresses = {"n1": addresses_from(base), "n2": addresses_from(base + PORT_STEP)}
        self.running: dict[str, EmbeddedNode] = {}

    def start(self, name: str, **fields: object) -> EmbeddedNode:
        """Start a node; commands ask it from now on."""
        addresses = self._addresses[name]
        given = {
            "partitions": 4,
            "listen": addresses["client"],
            "peer_listen": addresses["peer"],
            "http_listen": addresses["http"],
            **fields,
        }
        node = open_node(data_dir=self._directory / name, **given)
        self.running[name] = node
        self._monkeypatch.setenv("DYN_NODES", node.addresses["client"])
        return node

    def stop(self, name: str) -> None:
        self.running.pop(name).close()

    def seed(self, name: str) -> tuple[str, ...]:
        return (self._addresses[name]["peer"],)

    def status_of(self, path: str, name: str, **request: object) -> int:
        """The HTTP status of a request to a node."""
        url = f"http://{self._addresses[name]['http']}{path}"
        try:
            with urllib.request.urlopen(
                urllib.request.Request(url, **request), timeout=WAIT_S
            ) as reply:
                return reply.status
        except urllib.error.HTTPError as error:
            error.close()
            return error.code
        except OSError:
            return 0


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    made = Nodes(tmp_path, monkeypatch)
    yield made
    for name in list(made.running):
        made.stop(name)


@pytest.fixture
def pair(nodes):
    """Two nodes, n1 and n2, with keys of which both have copies."""
    nodes.start("n1")
    node = nodes.start("n2", seeds=nodes.seed("n1"))
    assert run(["cluster", "wait", "--for", "converged,transfers"]) == 0
    for number in range(20):
        node.store.bucket("b").put(f"k{number}", b"v", w="all")
    return nodes


def has_all(node: EmbeddedNode, name: str) -> bool:
    """Whether the node itself has a copy of each key."""
    bucket = node.store.bucket("b")
    return all(bucket.get(f"k{number}", node=name).exists for number in range(20))


@pytest.fixture
def in_background():
    """Begins to start a node that has to wait for others; `Future.result` waits with it."""

    def begin(start: Callable[..., EmbeddedNode], *names: str, **fields: object) -> Future:
        future: Future[EmbeddedNode] = Future()

        def work() -> None:
            try:
                future.set_result(start(*names, **fields))
            except DynamoError as error:
                future.set_exception(error)

        threading.Thread(target=work, daemon=True).start()
        return future

    return begin


@pytest.mark.slow
def test_a_cluster_serves_again_once_enough_nodes_are_started(pair, capsys, caplog, in_background):
    pair.stop("n1")
    assert run(["set", "k", "v"]) == 4
    assert pair.status_of("/buckets/default/keys/k", "n2") == 503
    wait_for(lambda: "request failed" in caplog.text)
    capsys.readouterr()
    (command,) = commands_for("QuorumNotMet")
    assert run(command) == 1
    assert "There is no answer from node n1 (node_down)" in capsys.readouterr().out
    pair.start("n1")
    assert run(["cluster", "wait", "--for", "converged"]) == 0
    assert run(["get", "k"]) in (0, 1)
    assert run(["set", "k", "v"]) == 0
    for name in ("n1", "n2"):
        pair.stop(name)
    starting = in_background(pair.start, "n1")
    wait_for(lambda: pair.status_of("/health", "n1") == 503)
    pair.start("n2")
    starting.result(WAIT_S)
    wait_for(lambda: pair.status_of("/health", "n1") == 200)


def test_a_node_starts_once_what_keeps_it_from_starting_is_gone(tmp_path):
    data = tmp_path / "data"
    with open_node(data_dir=data, partitions=4), pytest.raises(WrongState, match="is in use by pr"):
        open_node(data_dir=data)
    address = address_for_restarts()
    with (
        socket.create_server(split_address(address)),
        pytest.raises(WrongState, match="cannot listen on"),
    ):
        open_node(data_dir=data, listen=address)
    with pytest.raises(WrongState, match="belongs to the cluster"):
        open_node(data_dir=data, cluster="other")
    with open_node(data_dir=data, listen=address, peer_listen="127.0.0.1:0") as node:
        seeds = [node.addresses["peer"]]
        with pytest.raises(WrongState, match="belongs to cluster"):
            open_node(data_dir=tmp_path / "n2", cluster="other", seeds=seeds)
        with open_node(data_dir=tmp_path / "n2", seeds=seeds) as joined:
            joined.store.bucket("b").put("k", b"v", w=2)


@pytest.mark.slow
def test_a_node_with_a_damaged_store_is_filled_by_the_others(pair, tmp_path, caplog):
    store = tmp_path / "n2" / "store.sqlite3"
    for content, said in (
        (b"?" * 8192, "is damaged"),
        (None, "but its records are lost"),
    ):
        pair.stop("n2")
        if content is None:
            for file in store.parent.glob("store.sqlite3*"):
                file.unlink()
        else:
            store.write_bytes(content)
        with pytest.raises((StorageError, WrongState), match=said):
            pair.start("n2")
        node = pair.start("n2", seeds=pair.seed("n1"))
        for command in commands_for("damaged store set aside"):
            assert run(command) == 0
        assert has_all(node, "n2")
    wait_for(lambda: "damaged store set aside" in caplog.text)
    for kept in store.parent.glob("store.sqlite3.damaged-*"):
        kept.unlink()
    pair.stop("n2")
    assert has_all(pair.start("n2"), "n2")


@pytest.mark.slow
def test_nodes_of_two_authorities_connect_once_each_knows_both(
    nodes, tmp_path, caplog, monkeypatch, in_background
):
    monkeypatch.setattr(node_security, "LOOK_S", 0.1)
    authorities = {name: new_authority(name) for name in ("n1", "n2")}
    fields = {}
    for name, authority in authorities.items():
        files = write_node(tmp_path / f"files-{name}", authority)
        fields[name] = {"security": {"directory": str(files)}}
    nodes.start("n1", **fields["n1"])
    joining = in_background(nodes.start, "n2", seeds=nodes.seed("n1"), **fields["n2"])
    wait_for(lambda: "no secure connection" in caplog.text)
    wait_for(lambda: "from an authority that is unknown here" in caplog.text)
    for name in authorities:
        known = b"".join(each.certificate for each in authorities.values())
        (tmp_path / f"files-{name}" / "ca.crt").write_bytes(known)
    joining.result(WAIT_S)


@pytest.fixture(params=[True, False], ids=["reported", "unreported"])
def is_reported(request, monkeypatch):
    """Whether nodes report their progress, from which other nodes recognize a rollback."""
    if not request.param:
        monkeypatch.setattr(ProgressReporter, "report", lambda _: None)
    return request.param


@pytest.mark.slow
def test_what_a_damaged_commit_log_has_lost_comes_from_the_others(
    is_reported, pair, tmp_path, caplog
):
    pair.stop("n2")
    for log in (tmp_path / "n2").glob("store.sqlite3.log.*"):
        content = bytearray(log.read_bytes())
        at = content.find(b"k7")
        if at >= 0:
            content[at : at + 2] = b"??"
            log.write_bytes(content)
    node = pair.start("n2")
    found = node.store.bucket("b").get("k7", node="n2")
    assert found.exists or found.degraded
    assert is_reported or "rolled back" not in caplog.text
    wait_for(lambda: "commit log damaged" in caplog.text)
    assert run(["cluster", "wait", "--for", "sync"]) == 0
    wait_for(lambda: has_all(node, "n2"))


def test_a_slow_request_over_http_is_explained(nodes, caplog, capsys, monkeypatch):
    for module in (connection, slow_requests):
        monkeypatch.setattr(module, "SLOW_S", 0.0)
    nodes.start("n1")
    put = {"method": "PUT", "data": b"apples", "headers": {"Content-Type": "text/plain"}}
    assert nodes.status_of("/buckets/default/keys/alice", "n1", **put) == 204
    wait_for(lambda: "slow request" in caplog.text)  # The node logs after it has responded.
    for command in commands_for("slow request"):
        assert run([word.replace("KEY", "alice") for word in command]) == 0
    assert "slow request for this key" in capsys.readouterr().out


@pytest.mark.slow
def test_what_a_second_cluster_has_taken_is_copied_into_the_first_one(
    pair, tmp_path, caplog, monkeypatch, in_background
):
    monkeypatch.chdir(tmp_path)
    for name in ("n1", "n2"):
        pair.stop(name)
    shutil.rmtree(tmp_path / "n1")
    second = pair.start("n1")
    second.store.bucket("carts").put("alice", b"apples")
    starting = in_background(pair.start, "n2")
    wait_for(lambda: "second cluster founded" in caplog.text)
    with pytest.raises(WrongState, match="holds a second cluster"):
        pair.stop("n1")
    # As the page says: the directory is moved away, then backed up from a node by itself.
    (tmp_path / "n1").rename(tmp_path / "old")
    pair.start("n1", seeds=pair.seed("n2"))
    starting.result(WAIT_S)
    with open_node(data_dir="old", listen="127.0.0.1:0") as old:
        assert run(["backup", "copy", "--node", old.addresses["client"]]) == 0
    assert run(["restore", "copy", "--merge"]) == 0
    assert pair.running["n2"].store.bucket("carts").get("alice").values == (b"apples",)
