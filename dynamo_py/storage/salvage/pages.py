"""Reads the pages of a damaged SQLite file, and decides which of them are in use.

SQLite stops at the first damaged page of a table, and changes the files that it opens. This module
therefore reads the file format itself (https://www.sqlite.org/fileformat2.html).

A free page keeps its old rows, whose checksums are still valid. Copying them would bring back old
and deleted values. Three structures say whether a page is in use, and any of them may be damaged:
the pointer map, the list of free pages, and the page's parent in its B-tree.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from struct import Struct, iter_unpack

from dynamo_py.storage.engines.sqlite_file import PAGE_BYTES

INDEX_INTERIOR, TABLE_INTERIOR, INDEX_LEAF, TABLE_LEAF = 2, 5, 10, 13
"""The types of B-tree pages. A table without row ids is stored as an index."""
SECTOR_BYTES = 4096
"""The unit in which a file is read again after a read error."""

_ROOT, _FREE, _FIRST_OVERFLOW, _LATER_OVERFLOW = 1, 2, 3, 4
"""The types of pages in the pointer map."""
_MAP_ENTRY_BYTES = 5
_PAGE_SIZE, _PAGE_COUNT = slice(16, 18), slice(28, 32)
_FIRST_TRUNK, _LARGEST_ROOT = slice(32, 36), slice(52, 56)
"""Fields of the file's header. The largest root page is 0 unless the file has a pointer map."""
CELL_COUNT = slice(3, 5)
"""The field of a B-tree page's header that holds the number of cells."""
_LOCK_OFFSET = 2**30
"""SQLite does not use the page at this offset."""
_WAL_MAGIC = 0x377F0682
_WAL_HEADER = Struct(">4I8s2I")
_FRAME_HEADER = Struct(">2I8s2I")


def read_sectors(file: int, at: int, size_bytes: int) -> bytes:
    """Read a part of a file, with zeros in place of unreadable or missing sectors."""
    with suppress(OSError):
        # A read that meets a bad sector may also return the bytes before it, without an error.
        if len(content := os.pread(file, size_bytes, at)) == size_bytes:
            return content
    # Read each sector separately, so that a bad sector costs only its own bytes.
    end = at + size_bytes
    bounds = [at, *range(at - at % SECTOR_BYTES + SECTOR_BYTES, end, SECTOR_BYTES), end]
    return b"".join(_read_sector(file, start, stop - start) for start, stop in pairwise(bounds))


def _read_sector(file: int, at: int, size_bytes: int) -> bytes:
    try:
        return os.pread(file, size_bytes, at).ljust(size_bytes, b"\0")
    except OSError:
        return bytes(size_bytes)


class PageFile:
    """The committed pages of a SQLite file and its write-ahead log. Pages are numbered from 1.

    A missing file has no pages. The constructor raises `OSError` if a file cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self._files: list[int] = []
        self._places: dict[int, tuple[int, int]] = {}
        """The file and offset of each page whose latest version is in the write-ahead log."""
        self.page_bytes, self.count = PAGE_BYTES, 0
        try:
            with suppress(FileNotFoundError):
                self._read_header(self._opened(path))
                self._read_log(self._opened(path.with_name(f"{path.name}-wal")))
        except BaseException:
            self.close()
            raise

    def _opened(self, path: Path) -> int:
        self._files.append(os.open(path, os.O_RDONLY))
        return self._files[-1]

    def _read_header(self, file: int) -> None:
        """Determine the page size and the number of pages, although the header may be damaged."""
        header = read_sectors(file, 0, 32)
        size_bytes = os.fstat(file).st_size
        stated_page_bytes = int.from_bytes(header[_PAGE_SIZE])
        stated_count = int.from_bytes(header[_PAGE_COUNT])
        is_valid_size = stated_page_bytes >= 512 and stated_page_bytes.bit_count() == 1
        # No release writes pages of another size, so the file's length must confirm that size.
        if is_valid_size and stated_page_bytes * stated_count == size_bytes:
            self.page_bytes = stated_page_bytes
        self.count = (size_bytes + self.page_bytes - 1) // self.page_bytes  # Rounded up.

    def _read_log(self, file: int) -> None:
        """Find the committed frames of the log. Like SQLite, stop at the first invalid frame."""
        header = read_sectors(file, 0, _WAL_HEADER.size)
        magic, _, page_bytes, _, salt, *stored_sums = _WAL_HEADER.unpack(header)
        order = ">" if magic & 1 else "<"  # The lowest bit selects the checksums' byte order.
        # The header's last 8 bytes are the checksum of the rest. Ignore a log with a bad header.
        sums = _log_checksum(order, header[:-8], [0, 0])
        if (magic & ~1, page_bytes, stored_sums) != (_WAL_MAGIC, self.page_bytes, sums):
            return
        # A frame is a header followed by the new content of one page.
        frame_bytes = _FRAME_HEADER.size + page_bytes
        uncommitted: dict[int, tuple[int, int]] = {}
        for at in range(_WAL_HEADER.size, os.fstat(file).st_size, frame_bytes):
            frame = read_sectors(file, at, frame_bytes)
            number, count, frame_salt, *stored_sums = _FRAME_HEADER.unpack_from(frame)
            # Each checksum continues the previous one. A frame of an earlier log has another salt.
            sums = _log_checksum(order, frame[:8] + frame[_FRAME_HEADER.size :], sums)
            if (frame_salt, stored_sums) != (salt, sums):
                return
            uncommitted[number] = file, at + _FRAME_HEADER.size
            if count:  # Only the last frame of a transaction has the file's number of pages.
                self._places |= uncommitted
                self.count = count
                uncommitted = {}

    def read(self, number: int) -> bytes:
        """Return a page, which consists of zeros if it does not exist or cannot be read."""
        if not 1 <= number <= self.count:
            return bytes(self.page_bytes)
        file, at = self._places.get(number) or (self._files[0], (number - 1) * self.page_bytes)
        return read_sectors(file, at, self.page_bytes)

    def close(self) -> None:
        """Close the files."""
        while self._files:
            os.close(self._files.pop())


def _log_checksum(order: str, data: bytes, sums: list[int]) -> list[int]:
    """Continue the two running ``sums`` of SQLite's write-ahead log over ``data``."""
    first, second = sums
    for left, right in iter_unpack(f"{order}2I", data):
        first = (first + left + second) & 0xFFFFFFFF
        second = (second + right + first) & 0xFFFFFFFF
    return [first, second]


def cell_offsets(page: bytes, *, is_interior: bool) -> Iterator[int]:
    """Yield the offset of each cell of a B-tree page. A damaged page has arbitrary offsets."""
    start = 12 if is_interior else 8
    end = start + 2 * int.from_bytes(page[CELL_COUNT])
    # Like SQLite, ignore the bits that are too high for the page.
    offsets = (offset % len(page) for (offset,) in iter_unpack(">H", page[start:end]))
    return (offset for offset in offsets if offset >= start)


def pages_in_use(file: PageFile) -> list[int]:
    """Return the numbers of the pages that may belong to a B-tree, apart from the schema's root.

    A page is omitted if two of the three structures agree that it does not.
    """
    maps = _map_pages(file)
    page_types = _mapped_types(file, maps)
    numbers = [number for number in range(2, file.count + 1) if number not in maps]

    # For each page, count the structures which say that it belongs to no B-tree.
    doubts = bytearray(kind in (_FREE, _FIRST_OVERFLOW, _LATER_OVERFLOW) for kind in page_types)
    for number in _listed_free(file):
        doubts[number] += 1

    # Follow the child pointers of the trusted pages. A root needs no parent.
    has_parent = bytearray(kind == _ROOT for kind in page_types)
    parents = [number for number in numbers if not doubts[number]]
    while parents:
        for child in _children(file, parents.pop()):
            if 1 < child <= file.count and not has_parent[child]:
                has_parent[child] = True
                if doubts[child] == 1:  # It is now known to be in use, so its children count too.
                    parents.append(child)
    for number in numbers:
        if not has_parent[number]:
            doubts[number] += 1
    return [number for number in numbers if doubts[number] < 2]


def _mapped_types(file: PageFile, maps: Iterable[int]) -> bytearray:
    """Return the type that the pointer map gives each page, by page number, or 0 for none."""
    page_types = bytearray(file.count + 1)
    entries_max = file.page_bytes // _MAP_ENTRY_BYTES
    for number in maps:
        # A map describes the pages that follow it. Each entry starts with the type.
        types = file.read(number)[::_MAP_ENTRY_BYTES][:entries_max]
        types = types[: file.count - number]
        page_types[number + 1 : number + 1 + len(types)] = types
    return page_types


def _map_pages(file: PageFile) -> dict[int, None]:
    """Return the pages of the pointer map, in order. Only a file that can shrink has such a map."""
    # The map would start on page 2. The header or that page may be damaged, so either sign of a map
    # is enough.
    first = file.read(2)
    # The header announces a map by naming a largest root page. The first entry of a map describes a
    # root, whose parent is page 0.
    is_announced = any(file.read(1)[_LARGEST_ROOT]) and first[0] not in (INDEX_INTERIOR, INDEX_LEAF)
    looks_like_map = first.startswith(bytes([_ROOT, 0, 0, 0, 0]))
    if not (is_announced or looks_like_map):
        return {}
    # Map pages recur at a fixed distance, but SQLite skips the page that it uses for locks.
    lock_page = _LOCK_OFFSET // file.page_bytes + 1
    numbers = range(2, file.count, file.page_bytes // _MAP_ENTRY_BYTES + 1)
    return dict.fromkeys(number + 1 if number == lock_page else number for number in numbers)


def _listed_free(file: PageFile) -> set[int]:
    """Return the pages in the list of free pages, as far as that list is plausible."""
    free: set[int] = set()
    # The list is a chain of trunk pages. Each has the next trunk, a count, and other free pages.
    trunk = int.from_bytes(file.read(1)[_FIRST_TRUNK])
    while 1 < trunk <= file.count and trunk not in free:
        following, count, *leaves = (number for (number,) in iter_unpack(">I", file.read(trunk)))
        # A count that does not fit into the page means that this trunk is damaged.
        if count > len(leaves):
            break
        free.update(number for number in (trunk, *leaves[:count]) if number <= file.count)
        trunk = following
    return free


def _children(file: PageFile, number: int) -> list[int]:
    """Return the page numbers to which an interior B-tree page points, and none for other pages."""
    page = file.read(number)
    if page[0] not in (INDEX_INTERIOR, TABLE_INTERIOR):
        return []
    # Each cell starts with a child's number, and the header has the last child's at offset 8.
    offsets = (8, *cell_offsets(page, is_interior=True))
    return [int.from_bytes(page[at : at + 4]) for at in offsets]
