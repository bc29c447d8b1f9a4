"""Runs nodes and commands in forks of a process that has already imported the product."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.process import BaseProcess
from pathlib import Path

from dyn_cli.main import run
from dynamo_py.storage import checkpoints
from dynamo_py.storage.engines.rocksdb import space

LOG = Path("log")
"""The output of all nodes and commands."""
TIMEOUT_S = 90
CHECKPOINT_LOG_BYTES = 1024 * 1024
FIRST_PORT = 26000
"""Every port is free, because the network namespace is private."""

_forks = multiprocessing.get_context("forkserver")


def prepare() -> None:
    """Call this once, before any node starts."""
    commands = ["node.run", "node.scrub", "cluster.commands", "cluster.waiting"]
    modules = ["node.process", "storage.engines.rocksdb.scrub"]
    product = [name for name in sys.modules if name.startswith("dynamo_py.")]
    product += [f"dyn_cli.{name}" for name in commands] + [f"dynamo_py.{name}" for name in modules]
    _forks.set_forkserver_preload([__name__, *product])
    _shrink_buffers()


def _shrink_buffers() -> None:
    """Let a few megabytes cause many checkpoints and compactions."""
    checkpoints.CHECKPOINT_LOG_BYTES = CHECKPOINT_LOG_BYTES
    space.WRITE_BUFFER_BYTES_MAX = space.WRITE_BUFFER_BYTES_MIN


def address(number: int, *, for_peers: bool = False) -> str:
    return f"127.0.0.1:{FIRST_PORT + 10 * number + for_peers}"


def data_directory(number: int) -> Path:
    """Return a node's directory, whose parent the node has to create too."""
    return Path(f"disk{number}/data/node")


def wait_until(condition: Callable[[], object], description: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.02)


def _run_command(arguments: list[str]) -> None:
    gc.freeze()  # A collection would copy all pages that this process shares with its parent.
    _shrink_buffers()
    with LOG.open("ab") as log:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(log.fileno(), stream.fileno())
    sys.exit(run(arguments))


@contextmanager
def _started(command_line: str, stop: signal.Signals) -> Iterator[BaseProcess]:
    process = _forks.Process(target=_run_command, args=(command_line.split(),))
    process.start()
    try:
        yield process
    finally:
        if process.is_alive():
            os.kill(process.pid, stop)
        process.join()
        process.close()


def command(number: int, command_line: str, statuses: tuple[int, ...] = (0,)) -> None:
    """Run a command of dyn-cli against a node, and check its exit status."""
    options = f"--node {address(number)} --timeout {TIMEOUT_S}"
    with _started(f"{command_line} {options}", signal.SIGKILL) as process:
        process.join(2 * TIMEOUT_S)
        assert process.exitcode in statuses, f"`dyn-cli {command_line}` failed"


@contextmanager
def node(number: int, options: str, stop: signal.Signals) -> Iterator[None]:
    """Run a node on its disk. The block starts once the node listens. Node 0 is the seed."""
    options += f" --name n{number} --data {data_directory(number)} --listen {address(number)}"
    options += f" --peer-listen {address(number, for_peers=True)}"
    if number:
        options += f" --seed {address(0, for_peers=True)}"
    with _started(f"node run {options}", stop) as process:
        wait_until(lambda: _listens(number) or not process.is_alive(), f"n{number} listens")
        assert process.is_alive(), f"n{number} did not start"
        yield
        assert process.is_alive(), f"n{number} has exited"


def _listens(number: int) -> bool:
    host, port = address(number).split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0
