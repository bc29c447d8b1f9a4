"""Counts what a process holds: its objects by type, its tables' entries, and a node's rows.

A census maps names such as ``objects: dict``, ``entries: Links._active`` and ``rows: HINTS`` to
counts.
"""

from __future__ import annotations

import gc
import json
import os
import re
import sys
from collections import Counter, deque
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

import msgspec
import trio

from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.change_log.rows import CHANGES
from dynamo_py.storage.replica.index.index import ENTRIES
from dynamo_py.storage.replica.tombstones.due_entries import FIRST_PARTITION
from dynamo_py.storage.replica.trees.tree_journal import TREES

if TYPE_CHECKING:
    from dynamo_py.storage.visible_rows import VisibleRows

CONTAINERS = (dict, list, set, deque, bytearray)
OWN_PACKAGES = ("dynamo_py", "gossip", "ring", "studies")
PAGE_ROWS = 200
RESERVED = {ENTRIES: "index entries", CHANGES: "change log", TREES: "Merkle trees"}
STORED_PARTITIONS = range(-(1 << 31), 1 << 31)
"""Includes the reserved numbers, under which indexes and the change log are stored."""
GARBAGE = "garbage: objects in unreachable cycles"
_FIRST_WORD = re.compile(rb"[a-z_/]*")


async def count_rows(rows: VisibleRows) -> Counter[str]:
    """Count a node's rows by key space."""
    counts: Counter[str] = Counter()
    for space in Space:
        for partition in rows.occupied(space, STORED_PARTITIONS):
            start: bytes | None = b""
            while start is not None:
                page = rows.scan(space, partition, start, PAGE_ROWS)
                counts.update(key_space(space, partition, key) for key, _ in page.rows)
                start = page.next_start
                await trio.lowlevel.checkpoint()
    return counts


def key_space(space: Space, partition: int, key: bytes) -> str:
    """Name the group to which a row belongs. Buckets that differ only by a number are one group.

    >>> key_space(Space.RECORDS, 3, b"tenant-17\\0a")
    'rows: RECORDS tenant'
    """
    if space is Space.HINTS:
        return "rows: HINTS"
    if partition <= FIRST_PARTITION:
        return "rows: META due times"
    if partition < 0:
        return f"rows: META {RESERVED.get(partition, partition)}"
    word = _FIRST_WORD.match(key)
    return f"rows: {space.name} {word[0].decode() if word else ''}"


def append_census(path: Path, rows: Counter[str]) -> None:
    """Append a line of JSON with ``rows`` and this process's objects to the file ``path``.

    A forked child counts the objects, so the census neither pauses this process, nor adds to its
    memory, nor collects its garbage.
    """
    if child := os.fork():
        os.waitpid(child, 0)
        return
    try:
        if not os.fork():  # The orphaned grandchild needs nobody to wait for it.
            gc.unfreeze()
            garbage = gc.collect()
            line = json.dumps({**rows, GARBAGE: garbage, **count_objects()})
            with path.open("a") as file:
                file.write(line + "\n")
    finally:
        os._exit(0)


def count_objects() -> Counter[str]:
    """Count all objects and their sizes by type, and our own containers' entries by attribute."""
    counts: Counter[str] = Counter()
    sizes: Counter[type] = Counter()
    for each in _all_objects():
        kind = type(each)
        counts[f"objects: {kind.__module__}.{kind.__qualname__}"] += 1
        sizes[kind] += sys.getsizeof(each)
        is_module = kind is ModuleType
        owner = vars(each).get("__name__", "") if is_module else str(kind.__module__)
        if owner.startswith(OWN_PACKAGES):
            for name, value in _attributes(each):
                if isinstance(value, CONTAINERS) and not name.startswith("__"):
                    counts[f"entries: {owner if is_module else kind.__name__}.{name}"] += len(value)
    for kind, size in sizes.items():
        counts[f"KiB: {kind.__module__}.{kind.__qualname__}"] += size // 1024
    return +counts


def _all_objects() -> list[object]:
    """Return the objects that the collector tracks, and the untracked ones that they hold."""
    found: list[object] = gc.get_objects()
    seen = {*map(id, found)}
    for each in found:  # The list grows during the loop.
        held = gc.get_referents(each)
        if issubclass(type(each), msgspec.Struct):  # Those with gc=False report no referents.
            held += [value for _, value in _attributes(each)]
        elif type(each) is dict:  # The collector skips keys that are strings.
            held += each
        for other in held:
            if id(other) not in seen:
                seen.add(id(other))
                found.append(other)
    return found


def _attributes(owner: object) -> Iterator[tuple[str, object]]:
    """Yield an object's own attributes, whether it stores them in slots or in a dict."""
    for kind in type(owner).__mro__:
        for name in vars(kind).get("__slots__", ()):
            if not name.startswith("__") and hasattr(owner, name):
                yield name, getattr(owner, name)
    if type(owner).__dictoffset__:
        yield from list(vars(owner).items())
