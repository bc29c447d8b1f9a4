"""`open_store` opens and closes each kind of store in all three clients."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import trio

import dynamo_py
from dynamo_py import aio, sync


def visit_sync(url):
    with sync.open_store(url, codec="json") as store:
        visits = store.bucket("visits").update("k", lambda n: (n or 0) + 1).value
    store.close()
    return visits


async def visit_async(module, url):
    async with module.open_store(url, codec="json") as store:
        return (await store.bucket("visits").update("k", lambda n: (n or 0) + 1)).value


@pytest.fixture(params=["sync", "asyncio", "trio"])
def visit(request):
    return {
        "sync": visit_sync,
        "asyncio": lambda url: asyncio.run(visit_async(aio, url)),
        "trio": lambda url: trio.run(visit_async, dynamo_py, url),
    }[request.param]


def test_each_store_in_memory_is_new_and_stops_its_node(visit):
    before = set(threading.enumerate())
    assert [visit("memory:"), visit("memory:")] == [1, 1]
    assert "dynamo_py node" not in {each.name for each in set(threading.enumerate()) - before}


def test_a_directory_is_shared_and_released(visit, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DYN_URL", "file:my%20data?partitions=4")
    assert visit(None) == 1
    with sync.open_store():
        assert visit((tmp_path / "my data").as_uri()) == 2
    sync.open_node("my data").close()


def test_a_path_is_taken_literally_and_shared(visit, tmp_path):
    directory = tmp_path / "100% #1?"
    with sync.open_store(f"{directory.as_uri()}?partitions=4"):
        (in_bytes,) = os.scandir(bytes(tmp_path))
        assert [visit(directory), visit(in_bytes)] == [1, 2]
    with pytest.raises(sync.InvalidRequest, match="as a string"):
        visit(Path("memory:"))


def test_a_cluster_is_named_by_a_url_or_by_dyn_nodes(visit, monkeypatch):
    with sync.open_node(None, listen="127.0.0.1:0") as node:
        address = node.addresses["client"]
        assert visit(f"dynamo://{address}") == 1
        monkeypatch.setenv("DYN_NODES", address)
        assert visit(None) == 2
        with pytest.raises(sync.WrongState, match="region"):
            visit(f"dynamo://{address}?region=eu")


def test_connect_uses_dyn_url_only_if_nothing_else_names_a_node(monkeypatch):
    async def timeout_of(module):
        async with module.connect() as store:
            return store.low_level.requests.default_timeout.call_s

    monkeypatch.delenv("DYN_NODES", raising=False)
    with sync.open_node(None, listen="127.0.0.1:0") as node:
        address = node.addresses["client"]
        monkeypatch.setenv("DYN_URL", f"dynamo://{address}?timeout=77")
        assert asyncio.run(timeout_of(aio)) == trio.run(timeout_of, dynamo_py) == 77
        with pytest.raises(sync.WrongState, match="region"):
            sync.connect(region="eu")
        monkeypatch.setenv("DYN_URL", "memory:")
        with pytest.raises(sync.InvalidRequest, match="call open_store"):
            sync.connect()
        sync.connect(address).close()
        monkeypatch.setenv("DYN_NODES", address)
        sync.connect().close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prelude", "expected"),
    [
        ("monkey.patch_all()", "gevent has patched"),
        ("monkey.patch_all(select=False)", "gevent has patched"),
        ("import trio; monkey.patch_all()", "gevent has patched"),
        ("monkey.patch_socket()", "opened"),
    ],
)
def test_an_error_names_gevent_if_its_patches_break_the_node(prelude, expected, tmp_path):
    pytest.importorskip("gevent")  # It is not among the lowest versions that are tested.
    program = f"""from gevent import monkey; {prelude}
from dynamo_py.sync import WrongState, open_store
for url in "memory:", "{tmp_path.as_uri()}":
    try:
        with open_store(url):
            print("opened")
    except WrongState as error:
        print(error)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).count(expected) == 2
