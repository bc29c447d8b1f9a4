"""The record of all writes and flushes. A *position* is an offset in it, and serves as a clock."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from struct import Struct
from typing import BinaryIO, NamedTuple

HEADER = Struct("<QBQI")
"""An event's time in microseconds, its disk, and the offset and length of the data that follows."""
BLOCK_BYTES = 4096
"""The unit that a disk writes atomically."""


class Event(NamedTuple):
    """A write, or a flush of the disk's cache if ``data`` is empty."""

    position: int
    time_us: int
    disk: int
    offset: int
    data: bytes


def read_events(path: Path) -> Iterator[Event]:
    with path.open("rb") as file:
        while len(header := file.read(HEADER.size)) == HEADER.size:
            time_us, disk, offset, length = HEADER.unpack(header)
            yield Event(file.tell() - HEADER.size, time_us, disk, offset, file.read(length))


class VolatileCache:
    """A disk's cache, whose writes reach the image ``durable`` only with a flush."""

    def __init__(self, durable: BinaryIO) -> None:
        self._durable = durable
        self._writes: list[Event] = []

    def replay(self, event: Event) -> None:
        if event.data:
            self._writes.append(event)
            return
        for write in self._writes:
            self._durable.seek(write.offset)
            self._durable.write(write.data)
        self._durable.flush()
        self._writes.clear()

    def write_some(self, image: BinaryIO, chance: random.Random) -> None:
        """Write none, some or all of the cached blocks to a copy of the durable image."""
        share = chance.choice([0, 0.5, 0.9, 1])
        for write in self._writes:
            for start in range(0, len(write.data), BLOCK_BYTES):
                if chance.random() < share:
                    image.seek(write.offset + start)
                    image.write(write.data[start : start + BLOCK_BYTES])
