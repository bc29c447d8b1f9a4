"""The sources from which a client reads committed records without asking the node."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from dynamo_py.ring import partition_of, position_of
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.runtime.process_id import process_id
from dynamo_py.storage.directory import DATABASE_FILE
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.inline_reads.index_file import UNKNOWN
from dynamo_py.storage.inline_reads.reader import StoreReader
from dynamo_py.wire.client.values import Fetched


class RecordSource(Protocol):
    """Reads the records of a node without peers. Any thread may use it."""

    def fetch(self, key: bytes, ring_digest: int) -> Fetched | None:
        """Return the node's reply to a default get, or None if the node itself must answer.

        That includes a client with an outdated ring, which only the node's replies make it refresh.
        """
        ...


class MemorySource:
    """A `RecordSource` for an in-memory node. The node controls it like an `IndexPublisher`."""

    def __init__(self, engine: MemoryEngine, wall_ms: Callable[[], int]) -> None:
        self._engine = engine
        self._wall_ms = wall_ms
        self._process = process_id()
        self._ring_digest: int | None = None
        self._name = ""
        self._partitions = 0

    def describe(self, name: str, partitions: int) -> None:
        """Set the node's name and its number of partitions."""
        self._name, self._partitions = name, partitions

    def admit(self, ring_digest: int | None) -> None:
        """Let the clients that know this ring read. None sends all of them to the node."""
        self._ring_digest = ring_digest

    def fetch(self, key: bytes, ring_digest: int) -> Fetched | None:
        """See `RecordSource.fetch`."""
        record = self._engine.peek(partition_of(position_of(key), self._partitions), key)
        # Check afterwards, because closing empties the engine. A forked child has only a copy.
        if ring_digest != self._ring_digest or self._process != process_id():
            return None
        return Fetched(record, self._wall_ms(), [self._name], False, 1)


class DirectorySource:
    """A `RecordSource` for whichever node currently runs in a directory. Usable after a fork."""

    def __init__(self, directory: Path) -> None:
        self._store = directory.absolute() / DATABASE_FILE
        self._wall_ms = RealClock().wall_ms
        self._reader: StoreReader | None = None
        self._process = process_id()
        self._is_closed = False
        _sources.add(self)

    def fetch(self, key: bytes, ring_digest: int) -> Fetched | None:
        """See `RecordSource.fetch`."""
        if self._process != process_id():
            self.release()
        reader = self._reader or self._open()
        if reader is None:
            return None
        record = reader.read(key, ring_digest)
        if record is not UNKNOWN:
            return Fetched(record, self._wall_ms(), [reader.node_name], False, 1)
        if not reader.is_current():
            self._reader = None
        return None

    def _open(self) -> StoreReader | None:
        if not self._is_closed:
            with suppress(OSError):
                self._reader = StoreReader(self._store, RealClock.monotonic)
        return self._reader

    def release(self) -> None:
        """Close the files until the next read."""
        if self._process != process_id():
            # C code has forked. The child may have closed the descriptors and reused their numbers.
            _inherited.append(self._reader)
        self.forget_reader()

    def forget_reader(self) -> None:
        """Like `release`, for a caller who knows that the descriptors are still the reader's."""
        self._reader = None
        self._process = process_id()

    def close(self) -> None:
        """Close the files. Later gets go to the node."""
        self._is_closed = True
        self.release()


_sources: weakref.WeakSet[DirectorySource] = weakref.WeakSet()
_inherited: list[StoreReader | None] = []
"""Keeps the readers of an ancestor process from closing their descriptors."""


def _after_fork() -> None:
    for source in _sources:
        source.forget_reader()


os.register_at_fork(after_in_child=_after_fork)
