"""Opens the tables of a store, together with their scrub."""

from __future__ import annotations

import threading
from importlib import import_module
from pathlib import Path

from dynamo_py.errors import InvalidRequest
from dynamo_py.storage.engine import STORE_NAMES
from dynamo_py.storage.engines.scrub import FollowingScrub, TableScrub
from dynamo_py.storage.engines.sqlite import SqliteTables
from dynamo_py.storage.engines.tables import SortedTables


def check_installed(engine: str) -> None:
    """Raise `InvalidRequest` if an engine needs a package that cannot be imported."""
    if engine == "rocksdb":
        try:
            import_module("rocksdict")
        except ImportError as error:
            raise InvalidRequest(
                f"engine: rocksdb needs another package: pip install rocksdict ({error})"
            ) from error


def open_tables(
    path: Path, checkpoint_lock: threading.Lock, *, opens_malformed: bool = False
) -> tuple[SortedTables, FollowingScrub]:
    """Open or create the tables, whose name selects the engine. See `LoggedEngine` for errors."""
    if path.name == STORE_NAMES["rocksdb"]:
        from dynamo_py.storage.engines.rocksdb.scrub import RocksScrub
        from dynamo_py.storage.engines.rocksdb.tables import RocksTables

        rocks = RocksTables(path, opens_malformed=opens_malformed)
        return rocks, RocksScrub(rocks, checkpoint_lock)
    tables = SqliteTables(path, opens_malformed=opens_malformed)
    return tables, TableScrub(path, tables, checkpoint_lock)
