"""Opens the tables of a store, together with their scrub."""

from __future__ import annotations

import threading
from pathlib import Path

from dynamo_py.storage.engines.scrub import FollowingScrub, TableScrub
from dynamo_py.storage.engines.sqlite import SqliteTables
from dynamo_py.storage.engines.tables import SortedTables


def open_tables(
    path: Path, checkpoint_lock: threading.Lock, *, opens_malformed: bool = False
) -> tuple[SortedTables, FollowingScrub]:
    """Open or create the tables at ``path``. See `LoggedEngine` for the errors."""
    tables = SqliteTables(path, opens_malformed=opens_malformed)
    return tables, TableScrub(path, tables, checkpoint_lock)
