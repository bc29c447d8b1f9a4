"""Nodes with RocksDB: mixed clusters, changing the engine, and replacing a damaged store."""

from __future__ import annotations

import random
import sys
from contextlib import closing
from pathlib import Path

import pytest

from dynamo_py.config import NodeConfig
from dynamo_py.embedded.sharing.guest import open_as_guest
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.node.salvage import salvage
from dynamo_py.storage.engine import STORE_NAMES, DamagedStore, RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.node_storage import open_storage
from dynamo_py.sync import open_node

pytest.importorskip("rocksdict")


def opened(path: Path, engine: str):
    return open_storage(NodeConfig(name="a", data_dir=str(path), engine=engine), real_environment())


@pytest.mark.parametrize(("own", "other"), [("sqlite", "rocksdb"), ("rocksdb", "sqlite")])
def test_a_directory_keeps_its_engine(tmp_path: Path, own: str, other: str):
    with opened(tmp_path, own) as storage:
        assert not storage.has_fields
        storage.allow_fields()
    with pytest.raises(WrongState, match=f"--engine {own}"), opened(tmp_path, other):
        pass
    with opened(tmp_path, own) as storage:
        assert storage.has_fields
    assert not any(tmp_path.glob(f"store.{other}*"))


def test_no_other_way_of_opening_takes_rocksdb_for_an_empty_store(tmp_path: Path):
    with opened(path := tmp_path / "node", "rocksdb") as storage:
        storage.join_cluster(bytes(16), storage.node_id)
    for shared in (False, True):
        with pytest.raises(WrongState, match="engine rocksdb"), open_node(path, shared=shared):
            pass
    with pytest.raises(WrongState, match="engine rocksdb"):
        open_as_guest(path, 5)
    identity = path / "node.json"
    identity.write_text(identity.read_text().replace('"format": 3', '"format": 1'))
    with pytest.raises(DamagedStore, match="does not fit"), opened(path, "sqlite"):
        pass
    identity.unlink()
    with pytest.raises(WrongState, match="dyn-cli salvage"), opened(path, "sqlite"):
        pass
    assert not any(tmp_path.rglob("store.sqlite3*"))


def test_an_unusable_engine_is_rejected_before_a_file_is_created(tmp_path: Path, monkeypatch):
    with pytest.raises(InvalidRequest, match="embedded"), open_node(tmp_path, engine="rocksdb"):
        pass
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    with pytest.raises(InvalidRequest, match="pip install rocksdict"), opened(tmp_path, "rocksdb"):
        pass
    assert not any(tmp_path.iterdir())


@pytest.mark.slow
async def test_a_node_changes_its_engine_and_replaces_a_damaged_store(make_cluster, tmp_path: Path):
    cluster = make_cluster(partitions=8)
    await cluster.start_many(3)
    async with cluster.store_at("n1") as store:
        for name in ("plain", "strong/s", "sorted/s"):
            await store.bucket(name).overwrite_many({f"g/{n}": bytes(n * 500) for n in range(20)})
    # A strong write is acknowledged as a proposal, and becomes a record shortly afterwards.
    await cluster.wait_for(
        lambda: all(sum(node.trees.size(p)[0] for p in range(8)) == 60 for node in cluster.nodes)
    )
    path = tmp_path / "rocks/store.rocksdb"
    for is_damaged in (False, True):
        await cluster.stop("n3")
        await cluster.wait_down("n3")
        if is_damaged:
            with closing(LoggedEngine(path)) as engine:
                engine._move_all()
                assert engine.stats().records == 60
            next(path.glob("*.sst")).unlink()
        seeds = cluster.seeds("n1")
        await cluster.start("n3", engine="rocksdb", data_dir=str(path.parent), seeds=seeds)
        await cluster.wait_settled()
        await cluster.wait_for(lambda: not cluster["n3"].metrics()["partitions_incomplete"])
    (kept,) = path.parent.glob("store.rocksdb.damaged-*Z")
    assert (kept / "CURRENT").exists()
    await cluster.stop("n3")
    with closing(LoggedEngine(path)) as engine:
        assert engine.stats().records == 60


@pytest.mark.parametrize("engine", STORE_NAMES)
@pytest.mark.parametrize("renames", [0, 1, 2, 99])
def test_a_store_is_salvaged_at_any_step_of_being_set_aside(tmp_path: Path, engine, renames):
    with opened(old := tmp_path / "old", engine) as storage:
        storage.engine.apply([RowChange(Space.RECORDS, 1, b"in the tables", b"v")])
        storage.engine._move_all()
        storage.engine.apply([RowChange(Space.RECORDS, 1, b"in the log", b"v")])
    name = STORE_NAMES[engine]
    files = sorted(old.glob(f"{name}*"))
    for at, file in enumerate(files[:renames]):
        suffix = file.name.removeprefix(name) or ".moving"
        files[at] = file.rename(old / f"{name}.damaged-20261229T101500Z{suffix}")
    for named, new in ((old, tmp_path / "a"), (files[0], tmp_path / "b")):
        assert salvage(named, new, random.Random(1), print).rows.is_complete
        with opened(new, engine) as storage:
            assert storage.engine.stats().records == 2
        (old / "node.json").unlink(missing_ok=True)
    assert set(old.glob("store*")) == set(files)
