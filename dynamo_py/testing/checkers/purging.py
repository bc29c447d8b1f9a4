"""Checks that a recovered node will purge and trim every record that needs it.

A node's *due index* has an entry for each record that will need purging or trimming. The collector
visits only the records in that index, so a record without an entry would stay forever.
"""

from __future__ import annotations

from collections.abc import Iterator

from dynamo_py.causality import decode_outline
from dynamo_py.node.node import Node
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.tombstones.due_entries import FIRST_PARTITION, entries_of

ROWS_MAX = 1000


def check_purging(node: Node) -> list[str]:
    """Return violations for an unfinished or incomplete due index, and for an overdue purge."""
    name, due = node.config.name, node.copies.due
    # ``unbuilt`` is the range of records that the node has yet to index. ``is_discovered`` says
    # that it has found all partitions with stored entries.
    if due.unbuilt is not None or not due.is_discovered:
        return [f"{name} has not built its due index"]
    collector = node.background.tombstone_collector
    if collector.scheduler.backlog.overdue_s():
        return [f"{name} has not purged all keys that are due: {collector.blocked()}"]
    violations = []
    for partition in range(node.view.ring.partitions):
        violations += [
            f"{name} would never collect {key!r}, for lack of the entry {entry!r}"
            for key, entry in _unreachable_entries(node, partition)
        ]
    return violations


def _unreachable_entries(node: Node, partition: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield (key, entry) for each entry that a record needs, but that the collector would not find.

    The index has one queue for each partition and kind of entry. An entry is not found if it is not
    stored, or if it sorts before the first entry of its queue.
    """
    queues = node.copies.due.queues.get(partition)
    # The index of a ring partition is stored under a negative partition number.
    stored = {entry for entry, _ in _rows(node, Space.META, FIRST_PARTITION - partition)}
    for key, record in _rows(node, Space.RECORDS, partition):
        if record is None:
            continue
        for entry in entries_of(key, decode_outline(record)):
            kind = entry[0]
            if entry not in stored or queues is None or entry < queues[kind].first:
                yield key, entry


def _rows(node: Node, space: Space, partition: int) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the rows of a partition, with None as the value of a damaged row."""
    start: bytes | None = b""
    while start is not None:
        page = node.committer.scan(space, partition, start, ROWS_MAX)
        yield from page.rows
        yield from ((key, None) for key in page.damaged_keys)
        start = page.next_start
