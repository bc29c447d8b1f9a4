"""The manual's memory bounds are those of the code, and the sizing page has their sums."""

from __future__ import annotations

import re
from contextlib import closing
from importlib import import_module
from pathlib import Path

import pytest

import dynamo_py
from dynamo_py.storage.engine import STORE_NAMES
from dynamo_py.storage.engines.logged import LoggedEngine

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "reference/memory.md").read_text(encoding="utf-8")
FACTORS = {"": 1, "KiB": 1024, "MiB": 1024**2}


def full_mb(heading: str) -> int:
    """Return the sum of the last column, between this heading and the next one."""
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    return sum(map(int, re.findall(r"\| (\d+)\*? \|$", section, re.M)))


@pytest.mark.slow
def test_each_documented_bound_is_the_value_of_its_constant():
    pytest.importorskip("rocksdict")
    rows = re.findall(r"\| `([\w.]+)\.([A-Z_]+)` \| ([\d,]+) ?(\w*) \|", PAGE)
    assert len(rows) == PAGE.count("\n| ") - PAGE.count("\n|---")
    for module, name, number, unit in rows:
        documented = int(number.replace(",", "")) * FACTORS[unit]
        assert getattr(import_module(f"dynamo_py.{module}"), name) == documented, (module, name)


def test_the_sizing_page_has_the_sums_of_the_tables():
    sizing = (DOCS / "operate/sizing.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| [\w ]+ \| (\d+) MB \| (\d+) MB \|", sizing, re.M)
    for engine, column in zip(("SQLite", "RocksDB"), zip(*rows, strict=True), strict=True):
        process, caches, queues, maximum = map(int, column)
        assert caches == full_mb("Caches") + full_mb(f"With {engine}")
        assert queues == full_mb("Queues and old versions")
        assert maximum == process + caches + queues


@pytest.mark.slow
async def test_the_page_explains_exactly_the_tables_that_nodes_report(tmp_path):
    pytest.importorskip("rocksdict")
    async with dynamo_py.open_node(data_dir=tmp_path / "node", partitions=4) as node:
        reported = {each.table for each in node.node.table_usage()}
    with closing(LoggedEngine(tmp_path / STORE_NAMES["rocksdb"])) as engine:
        reported |= {each.table for each in engine.table_usage()}
    # Some builds of Python cannot measure SQLite's pages.
    assert reported | {"sqlite_pages"} == set(re.findall(r"^\| `(\w+)` \|", PAGE, re.M))
