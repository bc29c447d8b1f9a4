"""Servers of peers stop with the body, and one that does not start is reported with its log."""

from __future__ import annotations

import os
import sys

import pytest

from bench.peers.servers import _running, _wait_listening, program_in, version_of
from dyn_cli.dev.processes import ProcessState, state_of
from dyn_cli.framework.failures import Refused


async def test_a_server_stops_with_the_body(tmp_path):
    command = [sys.executable, "-c", "import time; time.sleep(60)"]
    async with _running("n1", command, tmp_path) as (name, process):
        assert name == "n1"
        assert state_of(process) is ProcessState.RUNNING
    assert state_of(process) is ProcessState.STOPPED


async def test_a_server_that_ends_early_is_reported_with_its_log(tmp_path):
    command = [sys.executable, "-c", "raise SystemExit('no room on the disk')"]
    async with _running("n1", command, tmp_path) as server:
        with pytest.raises(Refused, match="n1 has ended: no room on the disk"):
            await _wait_listening(server, "127.0.0.1:1", tmp_path)


def test_a_program_is_found_in_its_package_and_made_executable(tmp_path, monkeypatch):
    program = tmp_path / "apackage" / "bin" / "server"
    program.parent.mkdir(parents=True)
    program.touch(0o644)
    (tmp_path / "apackage" / "__init__.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    assert program_in("apackage", "bin/server") == program
    assert os.access(program, os.X_OK)


def test_a_server_on_the_path_takes_priority_over_its_wheel(tmp_path, monkeypatch):
    program = tmp_path / "valkey-server"
    program.write_text("#!/bin/sh\necho Valkey server v=1.22.3 bits=64\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert version_of("valkey") == "1.22.3"


@pytest.mark.parametrize(("package", "path"), [("nosuchpackage", "x"), ("bench", "nosuchfile")])
def test_a_missing_program_is_reported_with_the_command_that_installs_it(package, path):
    with pytest.raises(Refused, match="make bench-peers"):
        program_in(package, path)
