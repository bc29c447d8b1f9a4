"""The plugin in other projects, each of which runs in a pytest process of its own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dyn_cli.dev.temporary import listens, wait_until


def pytest_in(project: Path, source: str, *options: str) -> subprocess.CompletedProcess[str]:
    (project / "test_it.py").write_text(source)
    environment = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-Werror", "-ppytest_dynamo_py", *options],
        cwd=project,
        env=environment | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=110,
    )


UNRELATED = """
import sys

def test_it(request):
    ours = [name for name in sys.modules if "dyn" in name.partition(".")[0] or name == "trio"]
    assert ours == ["pytest_dynamo_py"]
    manager = request.config.pluginmanager
    hooks = manager.get_hookcallers(sys.modules["pytest_dynamo_py"])
    assert [hook.name for hook in hooks] == ["pytest_addoption"]
"""


@pytest.mark.slow
@pytest.mark.parametrize("assertions", ["rewrite", "plain"])
def test_an_unrelated_project_imports_one_module_and_runs_no_hook_per_test(tmp_path, assertions):
    done = pytest_in(tmp_path, UNRELATED, f"--assert={assertions}")
    assert done.returncode == 0, done.stdout + done.stderr


ASYNC = """
import pytest

@pytest.fixture
def anyio_backend():
    return "asyncio"

{mark}
@pytest.mark.parametrize("run", range(2))
async def test_it(dynamo_aio_store, run):
    sessions = dynamo_aio_store.bucket("strong/sessions")
    await sessions.put("k", b"v", ttl=60)
    async with dynamo_aio_store.lock("job", renew=True):
        assert (await sessions.get_many(["k"]))["k"].one() == b"v"
    dynamo_aio_store.advance_clock(60)
    assert (await sessions.get("k")).one() is None
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("mark", "mode"),
    [("@pytest.mark.asyncio", "strict"), ("", "auto"), ("@pytest.mark.anyio", "strict")],
)
def test_the_asyncio_store_works_with_each_plugin_while_all_are_loaded(tmp_path, mark, mode):
    plugins = "-ppytest_asyncio.plugin", "-panyio.pytest_plugin", "-ppytest_trio.plugin"
    options = f"--asyncio-mode={mode}", "-oasyncio_default_fixture_loop_scope=function"
    done = pytest_in(tmp_path, ASYNC.format(mark=mark), *plugins, *options)
    assert "2 passed" in done.stdout, done.stdout + done.stderr


CLUSTER = """
import asyncio
import pytest
from dynamo_py import aio
from dyn_cli.dev.temporary import free_base_port

def test_faults(dynamo_cluster):
    bucket = dynamo_cluster.store.bucket("b")
    dynamo_cluster.kill(1)
    bucket.put("k", b"v")
    dynamo_cluster.pause(2)
    with pytest.raises(Exception, match="paused"):
        dynamo_cluster.pause(2)
    dynamo_cluster.heal()
    assert bucket.get("k", r=3).one() == b"v"
    for node in (1, 2, 3):
        dynamo_cluster.kill(node)
    port = int(dynamo_cluster.addresses[0].rpartition(":")[2])
    assert free_base_port(3, first=port) != port
    dynamo_cluster.heal()
    assert bucket.get("k").one() == b"v"

def test_failing(dynamo_cluster):
    async def main():
        async with aio.connect(*dynamo_cluster.addresses) as store:
            dynamo_cluster.restart(3)
            return (await store.bucket("b").get("k")).one()

    assert asyncio.run(main()) == b"only in the other cluster"
"""


@pytest.mark.long
def test_each_worker_gets_its_own_cluster_and_a_failure_shows_the_logs(tmp_path, monkeypatch):
    # A node would refuse to start if this setting reached it.
    monkeypatch.setenv("DYN_NODE_LOG_LEVEL", "invalid")
    done = pytest_in(tmp_path, CLUSTER, "-pxdist.plugin", "-n2")
    assert "1 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    assert "assert None == b'only in" in done.stdout
    assert "node stopped node=n3" in done.stdout.partition("dynamo_cluster: log of node 3")[2]


KILLED = """
import json, os, signal

def test_it(dynamo_cluster):
    dynamo_cluster.pause(2)
    with open("addresses", "w") as file:
        json.dump(dynamo_cluster.addresses, file)
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.long
async def test_no_node_and_no_file_remains_after_pytest_is_killed(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert pytest_in(tmp_path, KILLED).returncode == -9

    async def is_deleted():
        return not list(tmp_path.glob("dynamo-*"))

    await wait_until(is_deleted, "the cluster still exists", within_s=60)
    for address in json.loads((tmp_path / "addresses").read_text()):
        assert not await listens(address)
