"""The manual's steps recover the keys of a damaged store that has no other replicas."""

from __future__ import annotations

import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from dynamo_py.errors import StorageError
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.sqlite_file import FORMAT_WITH_LARGE_TABLE, PAGE_BYTES, version_of
from dynamo_py.sync import open_node

PAGE = Path(__file__).parents[2] / "docs" / "operate/running-a-cluster.md"
KEYS = 300
LARGE = bytes(5000)


def commands() -> str:
    """The block below the heading, as it is to be typed."""
    _, text = PAGE.read_text().split("\n### Recovering a damaged store without other replicas\n")
    block = re.search(r"^```text\n(.*?)^```$", text, re.M | re.S)
    assert block
    return block[1]


def format_of(store: Path) -> int:
    with closing(sqlite3.connect(store)) as connection:
        return version_of(connection)


@pytest.mark.slow
def test_a_damaged_store_of_a_single_node_is_read_as_far_as_it_can_be(tmp_path):
    data = tmp_path / "data"
    with open_node(data_dir=data, partitions=4) as node:
        found = node.store.bucket("b").overwrite_many({str(n): bytes(1000) for n in range(KEYS)})
        assert len(found) == KEYS
        node.store.bucket("b").overwrite("large", LARGE)
    store = data / "store.sqlite3"
    engine = LoggedEngine(store)
    engine.allow_large_table()
    while engine.checkpoint():
        pass
    engine.close()
    content = bytearray(store.read_bytes())
    middle = len(content) // PAGE_BYTES // 2 * PAGE_BYTES
    content[middle : middle + 100] = b"?" * 100
    store.write_bytes(content)
    (data / "store.sqlite3-damaged").touch()  # As a node does that has met it.
    with pytest.raises(StorageError, match="is damaged"), open_node(data_dir=data):
        pass
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(["sh", "-e", "-c", commands()], cwd=tmp_path, env=env, check=False)
    assert done.returncode == 1
    assert format_of(store) == FORMAT_WITH_LARGE_TABLE
    with open_node(data_dir=data) as node:
        assert KEYS - 20 < len(list(node.store.bucket("b").scan())) < KEYS
        assert node.store.bucket("b").get("large").one() == LARGE
