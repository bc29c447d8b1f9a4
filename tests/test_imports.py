"""What a program has to import before it can do anything."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest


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
    # Its files may be of another release by then.
    program = """
import sys, time
from dynamo_py.sync import open_node
with open_node(data_dir=sys.argv[1], http_listen="127.0.0.1:0"):
    while "dynamo_py.http.metrics" not in sys.modules:
        time.sleep(0.01)
"""
    subprocess.run([sys.executable, "-c", program, str(tmp_path / "n")], check=True, timeout=100)
