"""Decodes the rows in the cells of SQLite's B-tree pages, which may contain arbitrary bytes.

A *cell* holds one row. A page starts with a header and a *list* of the offsets of its cells. See
https://www.sqlite.org/fileformat2.html.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple, TypeAlias

from dynamo_py.storage.salvage.pages import (
    CELL_COUNT,
    INDEX_INTERIOR,
    INDEX_LEAF,
    TABLE_INTERIOR,
    TABLE_LEAF,
    PageFile,
    cell_offsets,
)

COLUMNS_MAX = 8
"""Maximum number of columns in a row. No table of the store has more."""

_INTEGER_BYTES = {1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 6: 8}
_CONSTANTS = {0: None, 8: 0, 9: 1}
_FIRST_BLOB = 12
"""These three describe the types in a row's header: integers by their size, types that need no
content, and the first type of blobs and texts, whose number encodes their size."""
_PAGE_NUMBER_BYTES = 4
_FIRST_FREE_BLOCK, _CELLS_START, _FRAGMENTED_BYTES = slice(1, 3), slice(5, 7), 7
"""Fields of a B-tree page's header."""
_LAYOUTS = {
    INDEX_LEAF: (INDEX_LEAF, INDEX_INTERIOR),
    INDEX_INTERIOR: (INDEX_INTERIOR, INDEX_LEAF),
    TABLE_LEAF: (TABLE_LEAF,),
    TABLE_INTERIOR: (TABLE_LEAF,),
}
_ROW_HEADER = re.compile(rb"[\x05-\x0a](?=[\x01\x02\x08\x09])")
"""Matches the start of a record's columns: the size of their header, and the partition's type."""
_SIZE_BYTES_MAX = 4

Column: TypeAlias = int | bytes | None


class _Unreadable(Exception):
    """A cell is not a valid row."""


class Cell(NamedTuple):
    """The place of a row."""

    page: int
    offset: int
    has_row_id: bool


def rows_of(file: PageFile, number: int) -> Iterator[tuple[Cell, list[Column]]]:
    """Yield each cell of a page that can be decoded, with its columns. They may be garbage."""
    page = _with_whole_list(file.read(number))
    # The first byte is the page's type, which may be damaged too: one bit distinguishes a leaf from
    # an interior page. So try each layout that the page may really have.
    for kind in _LAYOUTS.get(page[0], (INDEX_LEAF, INDEX_INTERIOR, TABLE_LEAF)):
        is_interior = kind == INDEX_INTERIOR
        offsets = cell_offsets(page, is_interior=is_interior)
        # A cell of an interior page starts with the number of its child page.
        child_bytes = _PAGE_NUMBER_BYTES if is_interior else 0
        cells = [Cell(number, at + child_bytes, has_row_id=kind == TABLE_LEAF) for at in offsets]
        rows = [(cell, columns) for cell in cells if (columns := read_row(file, page, cell))]
        yield from rows
        # If all cells could be decoded, the assumed type was right, so try no other.
        if len(rows) == len(cells):
            return


def _with_whole_list(page: bytes) -> bytes:
    """Return the page, with a higher number of cells if damage has lowered that number.

    Outdated offsets follow the list. It is therefore extended only if the cells then take exactly
    the space that the page has in use.
    """
    if page[0] not in (INDEX_LEAF, INDEX_INTERIOR, TABLE_LEAF):
        return page
    child_bytes = _PAGE_NUMBER_BYTES if page[0] == INDEX_INTERIOR else 0
    cells_start = int.from_bytes(page[_CELLS_START])
    # Subtract the size of each listed cell from the space in use, until none is left.
    unlisted_bytes = len(page) - cells_start - _free_bytes(page)
    offsets: set[int] = set()
    with suppress(_Unreadable):
        # The list follows the header, which has 8 bytes, or 12 on an interior page.
        for at in range(8 + child_bytes, cells_start, 2):
            offset = int.from_bytes(page[at : at + 2])
            if unlisted_bytes <= 0 or offset < cells_start or offset in offsets:
                break
            offsets.add(offset)
            unlisted_bytes -= _cell_end(page, offset + child_bytes) - offset
        if unlisted_bytes == 0 and len(offsets) > int.from_bytes(page[CELL_COUNT]):
            return page[: CELL_COUNT.start] + len(offsets).to_bytes(2) + page[CELL_COUNT.stop :]
    return page


def _free_bytes(page: bytes) -> int:
    """Return the size of the gaps between the cells: fragments, and an ascending list of blocks."""
    total = page[_FRAGMENTED_BYTES]
    last, at = 0, int.from_bytes(page[_FIRST_FREE_BLOCK])
    while at > last:  # A block starts with the offset of the next block, and its own size.
        total += int.from_bytes(page[at + 2 : at + 4])
        last, at = at, int.from_bytes(page[at : at + 2])
    return total


def _cell_end(page: bytes, at: int) -> int:
    """Return the offset after the cell whose size field is at offset ``at``."""
    size_bytes, at = _varint(page, at)
    has_row_id = page[0] == TABLE_LEAF
    if has_row_id:
        _, at = _varint(page, at)
    local = _local_bytes(len(page), size_bytes, has_row_id=has_row_id)
    has_overflow_page = local < size_bytes
    return at + local + (_PAGE_NUMBER_BYTES if has_overflow_page else 0)


def has_broken_list(page: bytes, cells: set[Cell]) -> bool:
    """Return whether a page may have more rows than the ``cells`` that `rows_of` has found."""
    if page[0] not in _LAYOUTS:
        return True
    # Records are only on index pages, because their table has no row ids.
    is_index_page = page[0] in (INDEX_LEAF, INDEX_INTERIOR)
    return is_index_page and len(cells) != int.from_bytes(page[CELL_COUNT])


def search_rows(file: PageFile, number: int) -> Iterator[tuple[Cell, list[Column]]]:
    """Like `rows_of`, but ignore the page's list. This finds the remains of old rows too."""
    page = file.read(number)
    for header in _ROW_HEADER.finditer(page):
        # The cell starts with its size, whose length is unknown, so try each possible start.
        for offset in range(max(0, header.start() - _SIZE_BYTES_MAX), header.start()):
            cell = Cell(number, offset, has_row_id=False)
            if columns := read_row(file, page, cell):
                yield cell, columns


def read_row(file: PageFile, page: bytes, cell: Cell) -> list[Column]:
    """Return a cell's columns, or an empty list if they cannot be decoded.

    In a table with row ids, the id takes the place of the first column, which must be its alias.
    """
    try:
        size_bytes, at = _varint(page, cell.offset)
        row_id, at = _varint(page, at) if cell.has_row_id else (None, at)
        columns = _columns(_payload(file, page, at, size_bytes, has_row_id=cell.has_row_id))
    except _Unreadable:
        return []
    if cell.has_row_id:
        # SQLite stores NULL in the column that is an alias of the row id.
        return [row_id, *columns[1:]] if columns[:1] == [None] else []
    return columns


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the variable-length integer at an offset, and the offset that follows it."""
    value = 0
    # Each byte adds seven bits, and its highest bit is set if another byte follows.
    for count, byte in enumerate(data[at : at + 8], 1):
        value = value << 7 | byte & 0x7F
        if byte < 0x80:
            return value, at + count
    raise _Unreadable  # The store has no sizes or row ids that need nine bytes.


def _local_bytes(usable: int, size_bytes: int, *, has_row_id: bool) -> int:
    """Return how much of a cell's content is on the cell's own page, which has ``usable`` bytes."""
    # The formulas are those of SQLite's file format, in the section on B-tree pages.
    local_max = usable - 35 if has_row_id else (usable - 12) * 64 // 255 - 23
    if size_bytes <= local_max:
        return size_bytes
    local_min = (usable - 12) * 32 // 255 - 23
    local = local_min + (size_bytes - local_min) % (usable - 4)
    return local if local <= local_max else local_min


def _payload(file: PageFile, page: bytes, at: int, size_bytes: int, *, has_row_id: bool) -> bytes:
    """Return a cell's content, which may continue in a chain of overflow pages."""
    usable = file.page_bytes
    end = at + _local_bytes(usable, size_bytes, has_row_id=has_row_id)
    parts = [page[at:end]]
    missing_bytes = size_bytes - (end - at)
    # The number of the next page follows the cell, and is at the start of each overflow page.
    next_page = int.from_bytes(page[end : end + _PAGE_NUMBER_BYTES])
    visited: set[int] = set()
    while missing_bytes > 0:
        if next_page in visited or not 1 < next_page <= file.count:
            raise _Unreadable
        visited.add(next_page)
        overflow = file.read(next_page)
        parts.append(overflow[_PAGE_NUMBER_BYTES : _PAGE_NUMBER_BYTES + missing_bytes])
        next_page = int.from_bytes(overflow[:_PAGE_NUMBER_BYTES])
        missing_bytes -= usable - _PAGE_NUMBER_BYTES
    return b"".join(parts)


def _columns(payload: bytes) -> list[Column]:
    """Decode a row, which is a header with the type of each column, followed by their contents."""
    header_bytes, at = _varint(payload, 0)
    # ``at`` moves through the types in the header, and ``start`` through the contents.
    start = header_bytes
    columns: list[Column] = []
    while at < header_bytes and len(columns) < COLUMNS_MAX:
        kind, at = _varint(payload, at)
        if kind in _CONSTANTS:
            columns.append(_CONSTANTS[kind])
            continue
        if kind in _INTEGER_BYTES:
            end = start + _INTEGER_BYTES[kind]
            columns.append(int.from_bytes(payload[start:end], signed=True))
        elif kind >= _FIRST_BLOB:
            # The type is 12 + 2 * size for a blob, and one more for a text.
            end = start + (kind - _FIRST_BLOB) // 2
            columns.append(payload[start:end])
        else:
            raise _Unreadable
        start = end
    if start != len(payload):
        raise _Unreadable
    return columns
