"""A cluster that the tests of this folder share, and commands as users type them."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import dynamo_py.sync
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.main import run
from ports import free_ports


class Ran(NamedTuple):
    """How a command has ended, and what it has printed."""

    status: int
    out: str
    err: str

    @property
    def document(self) -> Any:
        return json.loads(self.out)


@pytest.fixture(scope="module")
def cluster_options() -> list[str]:
    """Further options of `dev up`. A module overrides this fixture to get a smaller cluster."""
    return []


@pytest.fixture(scope="module")
def nodes(tmp_path_factory, cluster_options) -> Iterator[str]:
    """The addresses of a running cluster."""
    path = tmp_path_factory.mktemp("cluster") / "dev"
    up = ["dev", "up", "--detach", "--base-port", str(free_ports(nodes=3)), "--dir", str(path)]
    try:
        assert run([*up, *cluster_options]) == 0
        yield ",".join(DevCluster.open(path).addresses)
    finally:
        assert run(["dev", "down", "--purge", "--dir", str(path)]) == 0


@pytest.fixture
def store(nodes) -> Iterator[dynamo_py.sync.Store]:
    with dynamo_py.sync.connect(*nodes.split(",")) as store:
        yield store


@pytest.fixture
def dyn_cli(nodes, monkeypatch, capsysbinary, tmp_path, tmp_path_factory) -> Callable[..., Ran]:
    """Runs a command in the directory of the test."""
    monkeypatch.setenv("DYN_NODES", nodes)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dyn_cli.main.close_output", lambda: None)  # Other tests go on printing.

    def run_command(*arguments: str | Path) -> Ran:
        capsysbinary.readouterr()
        status = run([str(each) for each in arguments])
        shown = capsysbinary.readouterr()
        return Ran(status, shown.out.decode(), shown.err.decode())

    return run_command
