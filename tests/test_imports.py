"""What a program has to import before it can do anything."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path
from subprocess import PIPE

import pytest

from dynamo_py.sync import open_node

CLIENT = """
    cbor2 mmh3 msgspec ring typing_extensions
    .causality .client .net .net.security .runtime .runtime.observability .storage
    .storage.replica .wire
"""
"""The packages outside the standard library. A leading dot stands for `dynamo_py`."""
TRIO = " attr attrs idna outcome sniffio sortedcontainers trio "
NODE = f"""{CLIENT} {TRIO}
    caio gossip zstandard
    .background .cluster .embedded .node .requests .server
"""
NESTED = {"net.security", "runtime.observability", "storage.replica"}
"""The packages inside a group that the lists name separately, because clients import the group."""
ONLY_WITH_PORTS = {
    "dynamo_py.server.http.application",
    "dynamo_py.server.http.metrics",
    "dynamo_py.server.http.serving",
    "dynamo_py.net.tls.core",
    "dynamo_py.background.regions.home.service",
    "dynamo_py.background.regions.home.takeover",
    "dynamo_py.background.regions.service",
    "dynamo_py.background.regions.streaming",
}
ONLY_WITH_A_NODE = {"dynamo_py.wire.topics", "dynamo_py.storage.engines", "sqlite3"}
GET = "from dynamo_py.sync import open_store\nwith open_store({!r}) as s: s.bucket('b').get('k')"
CLI_GET = "from dyn_cli.main import run\nassert run(['get', 'k', '--node', NODE]) == 0"
ENTRY_POINTS = {
    "package": ("import dynamo_py", "msgspec typing_extensions .runtime.observability"),
    "sync": ("from dynamo_py.sync import connect", CLIENT + ".sync"),
    "asyncio": ("from dynamo_py.aio import connect", CLIENT + ".aio"),
    "trio": ("from dynamo_py import connect", CLIENT + TRIO),
    "dyn-cli": (CLI_GET, CLIENT + "click dyn_cli"),
    "memory": (GET.format("memory:"), NODE + ".sync"),
    "file": (GET.format("file:data"), NODE + ".sync"),
}


def output_of(program: str, directory: Path) -> str:
    command = [sys.executable, "-c", program]
    return subprocess.check_output(command, cwd=directory, text=True, timeout=100)


def package_of(module: str) -> str:
    """Return the name under which the lists above have a module, or "" if they leave it out."""
    top, *rest = module.split(".")
    if top == "dynamo_py":
        depth = 2 if ".".join(rest[:2]) in NESTED else 1
        return "." + ".".join(rest[:depth]) if len(rest) > depth else ""
    return "" if top in sys.stdlib_module_names or top.startswith("_") else top


@pytest.mark.slow
@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_an_entry_point_imports_only_its_listed_packages(name: str, tmp_path: Path) -> None:
    start, allowed = ENTRY_POINTS[name]
    program = f"import sys\nbefore = set(sys.modules)\n{start}\nprint(*sys.modules.keys() - before)"
    with open_node(None, listen="127.0.0.1:0") as node:
        node.store.bucket("default").put("k", b"\n")
        program = f"NODE = {node.addresses['client']!r}\n{program}"
        imported = set(output_of(program, tmp_path).split())
    assert set(map(package_of, imported)) - {"", *allowed.split()} == set()
    assert not imported & ONLY_WITH_PORTS
    assert imported & ONLY_WITH_A_NODE == (ONLY_WITH_A_NODE if ".node" in allowed else set())


@pytest.mark.slow
@pytest.mark.parametrize("ports", [{}, {"listen": "127.0.0.1:0", "http_listen": "127.0.0.1:0"}])
def test_a_takeover_imports_nothing(ports: dict[str, str], tmp_path: Path) -> None:
    program = f"""
import sys
from dynamo_py.sync import open_node
with open_node("data", shared=True, **{ports}) as node:
    before = set(sys.modules)
    input("opened\\n")
    node.store.bucket("b").overwrite("k", b"v")
print(sorted(sys.modules.keys() - before), sorted({ONLY_WITH_PORTS} & before))
"""
    command = [sys.executable, "-c", program]
    with (
        open_node(tmp_path / "data", shared=True, **ports) as owner,
        subprocess.Popen(command, cwd=tmp_path, stdin=PIPE, stdout=PIPE, text=True) as second,
    ):
        assert second.stdout.readline() == "opened\n"
        owner.close()
        output, _ = second.communicate("\n", timeout=100)
    http = sorted(name for name in ONLY_WITH_PORTS if ".http." in name)
    assert output == f"[] {http if ports else []}\n"


@pytest.mark.slow
def test_programs_do_not_import_what_they_do_not_use() -> None:
    # To import trio takes as long as all else that a command does.
    program = """
import sys
import dynamo_py.aio, dynamo_py.sync, dyn_cli.main
dyn_cli.main.run(["get", "key", "--node", sys.argv[1]])
unused = {"trio", "rich", "opentelemetry", "sqlite3", "dyn_cli.cluster.commands", "dyn_cli.bench"}
print(sorted(unused & set(sys.modules)))
"""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # Nobody else listens there, nor does this.
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        command = [sys.executable, "-c", program, address]
        done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert f"no node answered at {address}" in done.stderr
    assert done.stdout == "[]\n"


@pytest.mark.slow
def test_a_node_loads_what_it_may_need_before_it_is_asked_for_it(tmp_path: Path) -> None:
    # Its files may be of another release by then. `open_node` would import them even earlier.
    program = """
import sys, trio
from dynamo_py.config import NodeConfig
from dynamo_py.embedded.node import unshared_node
async def main():
    config = NodeConfig(
        name="n", data_dir="n", listen=None, peer_listen=None, http_listen="127.0.0.1:0"
    )
    async with unshared_node(config, has_own_thread=False):
        while "dynamo_py.server.http.metrics" not in sys.modules:
            await trio.sleep(0.01)
trio.run(main)
"""
    output_of(program, tmp_path)
