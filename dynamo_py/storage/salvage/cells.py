"""Decodes the rows in the cells of SQLite's B-tree pages, which may contain arbitrary bytes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple, TypeAlias

from dynamo_py.storage.salvage.pages import (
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
    # The page's type may be damaged too. One bit distinguishes a leaf from an interior page.
    for kind in _LAYOUTS.get(page[0], (INDEX_LEAF, INDEX_INTERIOR, TABLE_LEAF)):
        is_interior = kind == INDEX_INTERIOR
        offsets = cell_offsets(page, is_interior=is_interior)
        cells = [Cell(number, each + 4 * is_interior, kind == TABLE_LEAF) for each in offsets]
        rows = [(cell, columns) for cell in cells if (columns := read_row(file, page, cell))]
        yield from rows
        if len(rows) == len(cells):
            return


def _with_whole_list(page: bytes) -> bytes:
    """Return the page, with a higher number of cells if damage has lowered that number.

    Outdated offsets follow the list. It is therefore extended only if the cells then take exactly
    the space that the page has in use.
    """
    if page[0] not in (INDEX_LEAF, INDEX_INTERIOR, TABLE_LEAF):
        return page
    child_bytes, start = 4 * (page[0] == INDEX_INTERIOR), int.from_bytes(page[5:7])
    left = len(page) - start - _free_bytes(page)
    offsets: set[int] = set()
    with suppress(_Unreadable):
        for at in range(8 + child_bytes, start, 2):
            offset = int.from_bytes(page[at : at + 2])
            if left <= 0 or offset < start or offset in offsets:
                break
            offsets.add(offset)
            left -= _cell_end(page, offset + child_bytes) - offset
        if left == 0 and len(offsets) > int.from_bytes(page[3:5]):
            return page[:3] + len(offsets).to_bytes(2) + page[5:]
    return page


def _free_bytes(page: bytes) -> int:
    """Return the size of the gaps between the cells: fragments, and an ascending list of blocks."""
    total, last, at = page[7], 0, int.from_bytes(page[1:3])
    while at > last:
        total += int.from_bytes(page[at + 2 : at + 4])
        last, at = at, int.from_bytes(page[at : at + 2])
    return total


def _cell_end(page: bytes, at: int) -> int:
    size_bytes, at = _varint(page, at)
    if has_row_id := page[0] == TABLE_LEAF:
        _, at = _varint(page, at)
    local = _local_bytes(len(page), size_bytes, has_row_id=has_row_id)
    return at + local + 4 * (local < size_bytes)


def has_broken_list(page: bytes, cells: set[Cell]) -> bool:
    """Return whether a page may have more rows than the ``cells`` that `rows_of` has found."""
    return page[0] not in _LAYOUTS or (
        page[0] in (INDEX_LEAF, INDEX_INTERIOR) and len(cells) != int.from_bytes(page[3:5])
    )


def search_rows(file: PageFile, number: int) -> Iterator[tuple[Cell, list[Column]]]:
    """Like `rows_of`, but ignore the page's list. This finds the remains of old rows too."""
    page = file.read(number)
    for header in _ROW_HEADER.finditer(page):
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
        return [row_id, *columns[1:]] if columns[:1] == [None] else []
    return columns


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the variable-length integer at an offset, and the offset that follows it."""
    value = 0
    for count, byte in enumerate(data[at : at + 8], 1):
        value = value << 7 | byte & 0x7F
        if byte < 0x80:
            return value, at + count
    raise _Unreadable  # The store has no sizes or row ids that need nine bytes.


def _local_bytes(usable: int, size_bytes: int, *, has_row_id: bool) -> int:
    """Return how much of a cell's content is on the cell's own page, which has ``usable`` bytes."""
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
    parts, left = [page[at:end]], size_bytes - (end - at)
    number, seen = int.from_bytes(page[end : end + 4]), set[int]()
    while left > 0:
        if number in seen or not 1 < number <= file.count:
            raise _Unreadable
        seen.add(number)
        overflow = file.read(number)
        parts.append(overflow[4 : 4 + left])
        number, left = int.from_bytes(overflow[:4]), left - (usable - 4)
    return b"".join(parts)


def _columns(payload: bytes) -> list[Column]:
    header_bytes, at = _varint(payload, 0)
    start = header_bytes
    columns: list[Column] = []
    while at < header_bytes and len(columns) < COLUMNS_MAX:
        kind, at = _varint(payload, at)
        if kind in _CONSTANTS:
            columns.append(_CONSTANTS[kind])
            continue
        if kind not in _INTEGER_BYTES and kind < _FIRST_BLOB:
            raise _Unreadable
        end = start + (_INTEGER_BYTES.get(kind) or (kind - _FIRST_BLOB) // 2)
        data, start = payload[start:end], end
        columns.append(int.from_bytes(data, signed=True) if kind in _INTEGER_BYTES else data)
    if start != len(payload):
        raise _Unreadable
    return columns
