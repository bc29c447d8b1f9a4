"""The contents of the stores, and the damage that their files suffer."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import NamedTuple

from dynamo_py.storage.directory import DATABASE_FILE
from dynamo_py.storage.engine import Engine, Space
from dynamo_py.storage.engines.commit_log import segment_paths
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.sqlite_file import PAGE_BYTES

BUCKETS = ("plain", "sorted/groups", "strong/seats", "indexed")
KEYS = [f"g{number % 4}/{number:03}" for number in range(100)]
PARTITIONS = 8
ROUNDS = (1.0, 0.4, 0.1)
"""The share of the keys that each round changes. The last round stays in the commit log."""
LOG_SHARE = 0.15
"""Share of the trials that damage the commit log instead of the tables."""
BLOCK_BYTES = 4096
OLD_PAGE = "old page"


class Damage(NamedTuple):
    """One change to a file."""

    kind: str
    at: int
    file: str

    def __str__(self) -> str:
        return f"{self.kind} at {self.at} in {self.file}"


def changes(share: float, random: Random) -> Iterator[tuple[str, str, object]]:
    """Yield the bucket, key and value of each write of a round. None stands for a delete."""
    for name in BUCKETS:
        for key in random.sample(KEYS, int(share * len(KEYS))):
            value = {"n": random.randrange(2), "s": random.randbytes(90).hex()}
            # The first round writes every key, and only the later rounds also delete.
            is_delete = share < 1 and random.random() < 0.2
            yield name, key, None if is_delete else value


def checkpoint(directory: Path) -> bytes:
    """Move a stopped node's log into its tables, and return their earlier content."""
    older_tables = (directory / DATABASE_FILE).read_bytes()
    with closing(LoggedEngine(directory / DATABASE_FILE)) as engine:
        while engine.checkpoint() or engine.log_bytes:
            pass
    return older_tables


def records_in(engine: Engine) -> dict[bytes, bytes]:
    """Return all readable records by key."""
    limit = 2 * len(BUCKETS) * len(KEYS)
    pages = (engine.scan(Space.RECORDS, each, b"", limit) for each in range(PARTITIONS))
    return dict(row for page in pages for row in page.rows)


def damage(directory: Path, older_tables: bytes, random: Random) -> Damage:
    """Flip a bit, zero a block, undo the last write of a page, or truncate a file.

    ``older_tables`` is an earlier content of the database file, from which an old page is taken.
    """
    path = directory / DATABASE_FILE
    kind = random.choice(["flip"] * 5 + ["zeros", "zeros", OLD_PAGE, OLD_PAGE, "truncation"])
    if kind != OLD_PAGE and random.random() < LOG_SHARE:
        # Damage the fullest segment of the commit log instead of the tables.
        path = max(segment_paths(path), key=lambda each: _used_bytes(each.read_bytes()))
    content = path.read_bytes()
    at = random.randrange(_used_bytes(content) or 1)
    alignment = {"zeros": BLOCK_BYTES, OLD_PAGE: PAGE_BYTES}.get(kind, 1)
    at -= at % alignment
    with path.open("r+b") as file:
        if kind == "flip":
            bit = 1 << random.randrange(8)
            byte = int.from_bytes(content[at : at + 1]) ^ bit
            os.pwrite(file.fileno(), bytes([byte]), at)
        elif kind == "zeros":
            os.pwrite(file.fileno(), bytes(BLOCK_BYTES), at)
        elif kind == OLD_PAGE:
            old_page = older_tables[at : at + PAGE_BYTES].ljust(PAGE_BYTES, b"\0")
            os.pwrite(file.fileno(), old_page, at)
        else:
            file.truncate(at)
    return Damage(kind, at, path.name)


def _used_bytes(content: bytes) -> int:
    """Return the size of a file's content without the zeros at its end."""
    return len(content.rstrip(b"\0"))
