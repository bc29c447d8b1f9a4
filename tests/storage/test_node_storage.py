"""A node whose store is damaged begins with an empty one, if others can fill it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dynamo_py.config import NodeConfig
from dynamo_py.errors import StorageError
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.storage.durable_files import SystemFiles
from dynamo_py.storage.engine import DiskSpace, Engine, RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.node_storage import DirectoryStorage, open_storage

ROW = (Space.RECORDS, 1, b"k")


def opened(config: NodeConfig, until: ExitStack) -> DirectoryStorage:
    return until.enter_context(open_storage(config, real_environment()))


def checkpoint(engine: Engine) -> None:
    while engine.checkpoint():
        pass


@pytest.mark.parametrize("in_turns", [False, True])
def test_the_nodes_of_a_machine_leave_room_for_all_their_checkpoints(
    tmp_path, monkeypatch, in_turns
):
    disk = SimpleNamespace(f_frsize=10_000, f_blocks=160, f_bavail=160)
    with ExitStack() as until:
        configs = [NodeConfig(name=n, data_dir=str(tmp_path / n), processes=4) for n in "abcd"]
        engines = [opened(config, until).engine for config in configs]
        monkeypatch.setattr(os, "statvfs", lambda path: disk)
        while writable := [each for each in engines if each.disk_space() is DiskSpace.ALL]:
            engine = writable[disk.f_bavail % len(writable) if in_turns else 0]
            engine.apply([RowChange(*ROW, bytes(disk.f_frsize))])
            disk.f_bavail -= 1
        disk.f_bavail += 1000
        assert engines[0].disk_space() is DiskSpace.ALL
        assert 0 < engines[0].log_bytes_max < disk.f_bavail * disk.f_frsize / 8
        disk.f_bavail -= 1000
    logged = disk.f_blocks - disk.f_bavail
    assert disk.f_blocks // 4 < logged < disk.f_bavail


@pytest.mark.parametrize("damage", ["header", "cut", "emptied", "deleted"])
def test_a_damaged_store_is_kept_under_another_name_if_there_are_seeds(
    tmp_path: Path, damage: str, caplog: pytest.LogCaptureFixture
):
    alone = NodeConfig(name="n1", data_dir=str(tmp_path), peer_listen="127.0.0.1:7001")
    with ExitStack() as until:
        storage = opened(alone, until)
        for _ in range(2):
            storage.engine.apply([RowChange(*ROW, b"old")])
            checkpoint(storage.engine)
        storage.engine.apply([RowChange(*ROW, b"new")])
        node = storage.node_id
    store = tmp_path / "store.sqlite3"
    content = store.read_bytes()
    content = {"header": bytes(100) + content[100:], "cut": content[:9000]}.get(damage, b"")
    store.write_bytes(content)
    if damage == "deleted":
        store.unlink()
    for config in (alone, replace(alone, seeds=("127.0.0.1:7001",))):
        with ExitStack() as until, pytest.raises(StorageError, match="Nothing was changed"):
            opened(config, until)
    with ExitStack() as until:
        storage = opened(replace(alone, seeds=("127.0.0.1:7002",)), until)
        assert storage.node_id == node
        assert storage.engine.get(*ROW) is None
        assert storage.engine.sequence == 0
        storage.engine.apply([RowChange(*ROW, b"filled")])
    (kept,) = tmp_path.glob("store.sqlite3.damaged-*Z")
    assert kept.read_bytes().startswith(content)
    assert any(b"new" in path.read_bytes() for path in tmp_path.glob(f"{kept.name}.log.*"))
    assert "damaged store set aside" in caplog.text
    with ExitStack() as until:
        assert opened(alone, until).engine.get(*ROW) == b"filled"


@pytest.fixture
def everybody_reads() -> Iterator[None]:
    """The umask that most systems have."""
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.mark.usefixtures("everybody_reads")
def test_the_files_of_a_store_are_for_its_owner_alone(tmp_path: Path):
    """In a directory that was there before, and with files as release 0.2 has made them."""
    tmp_path.chmod(0o755)
    config = NodeConfig(name="n1", data_dir=str(tmp_path), peer_listen="127.0.0.1:7001")
    for _ in range(2):
        with ExitStack() as until:
            engine = opened(config, until).engine
            engine.apply([RowChange(*ROW, b"v")])
            checkpoint(engine)
            modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()}
            assert {"node.json", "store.sqlite3", "store.sqlite3-wal"} <= modes.keys()
            assert set(modes.values()) == {0o600}, modes
        for path in tmp_path.iterdir():
            path.chmod(0o644)
    assert tmp_path.stat().st_mode & 0o777 == 0o755, "it may have other uses"


def test_only_a_store_that_this_release_has_set_aside_needs_a_check(tmp_path: Path):
    with ExitStack() as until:
        storage = opened(NodeConfig(name="n1", data_dir=str(tmp_path)), until)
        (tmp_path / "store.sqlite3.damaged-20261220T101500Z").touch()
        assert not storage.unchecked_store()
    kept = storage.directory.set_store_aside(now_ms=0)
    assert storage.unchecked_store() == kept.name
    storage.mark_checked()
    assert not storage.unchecked_store()


class FewRenames(SystemFiles):
    """A file system that fails after a number of renames."""

    def __init__(self, renames: int) -> None:
        self._left = renames

    def rename(self, path: Path, new_path: Path) -> None:
        if not self._left:
            raise OSError("interrupted")
        self._left -= 1
        super().rename(path, new_path)


@pytest.mark.parametrize("renames", range(2, 5))
def test_the_next_start_finishes_setting_a_store_aside(tmp_path: Path, renames: int):
    config = NodeConfig(name="n1", data_dir=str(tmp_path))
    with ExitStack() as until:
        opened(config, until).engine.apply([RowChange(*ROW, b"v")])
    with open_storage(config, real_environment(), files=FewRenames(renames)) as storage:
        pass
    with pytest.raises(StorageError):
        storage.directory.set_store_aside(now_ms=0)
    with ExitStack() as until:
        storage = opened(config, until)
        assert storage.engine.sequence == 0
        kept = storage.unchecked_store()
    assert storage.directory.set_store_aside(now_ms=0).name != kept, "it was overwritten"
    with closing(LoggedEngine(tmp_path / kept)) as engine:
        assert engine.get(*ROW) == b"v"


@pytest.mark.parametrize("renames", range(2, 5))
def test_a_store_that_an_earlier_release_has_used_since_stays(tmp_path: Path, renames: int):
    config = NodeConfig(name="n1", data_dir=str(tmp_path))
    with ExitStack() as until:
        opened(config, until)
    with open_storage(config, real_environment(), files=FewRenames(renames)) as storage:
        pass
    with pytest.raises(StorageError):
        storage.directory.set_store_aside(now_ms=0)
    with closing(LoggedEngine(storage.directory.database_path)) as engine:
        engine.apply([RowChange(*ROW, b"live")])
    with ExitStack() as until:
        storage = opened(config, until)
        assert storage.engine.get(*ROW) == b"live"
        assert storage.unchecked_store()
