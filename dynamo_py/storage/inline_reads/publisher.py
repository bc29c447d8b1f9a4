"""Writes the index with which other threads and processes read a store's files.

Invariants:

1. A batch is indexed after it is committed, and before it is acknowledged or moved to the tables.
2. A slot changes even if its entry could not be written. Readers then ask the node.
3. A slot never has the same value twice, so readers use it as the version of their cached records.
"""

from __future__ import annotations

import mmap
import os
import sys
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from zlib import crc32

from mmh3 import mmh3_x64_128_utupledigest as hash_pair

from dynamo_py.storage import process_lock
from dynamo_py.storage.directory import INDEX_FILE
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.commit_log import PAGE_BYTES, LogPosition, encoded_rows
from dynamo_py.storage.inline_reads import index_file as layout


class IndexPublisher:
    """A `FileObserver` that maintains ``log.index``. Readers wait for `admit`."""

    def __init__(self, store: Path) -> None:
        """Create the index next to the store's main file. Raises `OSError`."""
        path = store.with_name(INDEX_FILE)
        _retire(path)
        with ExitStack() as opened:
            # The directory may be renamed, or replaced by another store, before `close`.
            directory = os.open(path.parent, os.O_RDONLY)
            opened.callback(os.close, directory)
            opened.callback(_remove, directory)
            opened.callback(process_lock.lock(path))
            self._file = os.open(path, os.O_RDWR)
            opened.callback(os.close, self._file)
            # One page at a time, for the reason given at `PAGE_BYTES`.
            no_entry = layout.checked(0).to_bytes(8, sys.byteorder)
            empty = bytes(8 * layout.FIRST_SLOT) + no_entry * layout.SLOTS
            for offset in range(0, len(empty), PAGE_BYTES):
                self._write(empty[offset : offset + PAGE_BYTES], offset)
            self._memory = opened.enter_context(mmap.mmap(self._file, layout.MAPPED_BYTES))
            self._words = opened.enter_context(memoryview(self._memory).cast("Q"))
            self._words[layout.TABLES_INODE] = store.stat().st_ino
            self._opened = opened.pop_all()
        self._next_entry = 1  # 0 stands for no entry.
        self._words[layout.FIRST_LOGGED] = layout.checked(1)
        self._first_recent = 1
        """The number of the first entry that the running checkpoint does not move."""
        self._newest: dict[int, tuple[int, int, int]] = {}
        """The number, tag and predecessor of each slot's newest entry. The file may be damaged."""
        self._versions = count(layout.checked(1), layout.CHECK_FACTOR)
        self._is_admitting = False
        self._is_complete = True
        # The event loop and the engine's threads each decide on a part of the generation.
        self._generation_lock = threading.Lock()

    def describe(self, name: str, partitions: int) -> None:
        """Complete the header, so that readers can open the file."""
        encoded = name.encode()
        self._memory[layout.NAME_OFFSET : layout.NAME_OFFSET + len(encoded)] = encoded
        self._words[layout.NAME_BYTES] = len(encoded)
        self._words[layout.PARTITIONS] = layout.checked(partitions)
        self._words[layout.FORMAT] = layout.INDEX_FORMAT

    def admit(self, ring_digest: int | None) -> None:
        """Let the clients that know this ring read the files. None sends all to the node."""
        self._is_admitting = ring_digest is not None
        self._update_generation()
        self._words[layout.RING] = ring_digest or 0

    def close(self) -> None:
        """Send all readers to the node, and remove the file."""
        self._words[layout.GENERATION] = self._words[layout.FORMAT] = 0
        self._opened.close()

    def _update_generation(self) -> None:
        with self._generation_lock:
            if not (self._is_admitting and self._is_complete):
                self._words[layout.GENERATION] = 0
            elif not self._words[layout.GENERATION]:
                self._words[layout.GENERATION] = next(self._versions)

    # --- the events of the engine: see `FileObserver` ---------------------------------------------

    def on_logged(self, batch: Sequence[RowChange], end: LogPosition) -> None:
        """Add an entry for each record of a committed batch."""
        words, newest = self._words, self._newest
        rows = encoded_rows(batch)
        segment, offset = end
        offset -= sum(map(len, rows))
        entries: list[bytes] = []
        slots: dict[int, int] = {}
        for change, row in zip(batch, rows, strict=True):
            if change.space is Space.RECORDS:
                hashed = hash_pair(change.key)[0]
                slot, tag = layout.FIRST_SLOT + hashed % layout.SLOTS, hashed >> layout.TAG_SHIFT
                head, its_tag, its_previous = newest.get(slot, (0, -1, 0))
                # Replace the key's own entry, so that a hot key does not lengthen the chain.
                previous = its_previous if its_tag == tag else head
                number = slots[slot] = self._next_entry + len(entries)
                newest[slot] = number, tag, previous
                fields = layout.ENTRY.pack(previous, tag, segment, offset, len(row), crc32(row))
                entries.append(layout.with_checksum(number, fields))
            offset += len(row)
        if entries:
            self._append(entries)
            for slot, number in slots.items():
                words[slot] = layout.checked(number)

    def _append(self, entries: list[bytes]) -> None:
        """Write entries to the circular buffer. If that fails, readers ask the node for them."""
        number = self._next_entry
        self._next_entry += len(entries)
        with suppress(OSError):
            while entries:
                room = layout.ENTRIES_MAX - number % layout.ENTRIES_MAX
                self._write(b"".join(entries[:room]), layout.entry_offset(number))
                entries, number = entries[room:], number + room

    def _write(self, data: bytes, offset: int) -> None:
        while (written := os.pwrite(self._file, data, offset)) < len(data):
            data, offset = data[written:], offset + written

    def on_checkpoint_start(self) -> None:
        """Remember which entries the checkpoint moves."""
        self._first_recent = self._next_entry

    def on_checkpoint_end(self) -> None:
        """Send readers to the tables for those entries."""
        self._words[layout.FIRST_LOGGED] = layout.checked(self._first_recent)

    def on_unlisted_rows(self, *, exist: bool) -> None:
        """Send all readers to the node while the index is incomplete."""
        self._is_complete = not exist
        self._update_generation()

    def on_main_file(self, is_usable: bool) -> None:
        """Allow or forbid reads of SQLite's main file."""
        self._words[layout.TABLES_VERSION] = next(self._versions) if is_usable else 0


def _retire(path: Path) -> None:
    """Invalidate and remove the index that a killed node has left.

    The kernel releases the locks of a killed process one by one, so its readers may not have
    noticed yet. An index with several names is left unchanged, because another store may use it.
    """
    with suppress(OSError), ExitStack() as opened:
        file = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        opened.callback(os.close, file)
        if os.fstat(file).st_nlink == 1:
            for word in (layout.GENERATION, layout.FORMAT):
                os.pwrite(file, bytes(8), 8 * word)
    path.unlink(missing_ok=True)


def _remove(directory: int) -> None:
    with suppress(OSError):
        os.unlink(INDEX_FILE, dir_fd=directory)
