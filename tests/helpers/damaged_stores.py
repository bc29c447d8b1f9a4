"""Damages the files of a stopped node."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from dynamo_py.storage.engines.logged import LoggedEngine


def move_log_into_tables(directory):
    with closing(LoggedEngine(directory / "store.sqlite3")) as engine:
        while engine.checkpoint():
            pass


def lose_rows(directory, rows):
    """Remove rows, given as a table and a condition, in the way that a lost page write does."""
    move_log_into_tables(directory)
    with closing(sqlite3.connect(directory / "store.sqlite3")) as connection, connection:
        assert connection.execute(f"DELETE FROM {rows}").rowcount


def replace_bytes(directory, old, new):
    move_log_into_tables(directory)
    content = (path := directory / "store.sqlite3").read_bytes()
    assert old in content
    path.write_bytes(content.replace(old, new))
