"""Derives from a row group's metadata how many rows it has, and how to read it in bounded memory.

Parquet stores a repeated string once, so a tiny file can expand to gigabytes. If pyarrow reads a
column as a dictionary, repeated cells stay shared and can be measured first. However, it then keeps
every distinct cell of the group and copies all of them into each batch. Therefore only small
columns are read that way, and in large batches, apart from the other columns.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from dyn_cli.files.parquet.cells import Column

_BATCH_ROWS_MAX = 32
"""Maximum number of rows in a batch if their size is known only after they are read."""
_DICTIONARY_BATCH_ROWS_MAX = 4096
"""Maximum number of rows in a batch that has only indexes into dictionaries."""
_INDEXES_MAX = 2 * 1024 * 1024
"""Maximum number of indexes in such a batch."""
_DICTIONARIES_BYTES_MAX = 64 * 1024 * 1024
"""Maximum estimated memory of the columns that are read as dictionaries by choice."""


class Leaf(NamedTuple):
    """A physical column of one row group."""

    size_bytes: int
    """Its size after decompression, in which a repeated cell counts once."""
    value_count: int
    """The number of its values, including nulls and empty lists."""
    is_repeated: bool
    """Whether it is inside a list or a map."""
    can_be_dictionary: bool


class ColumnSet(NamedTuple):
    """Columns that are read together."""

    columns: list[int]
    """Their positions among the columns of the file."""
    batch_rows_max: int


def leaves_of(file: Any, index: int) -> list[Leaf]:
    """Return the leaves of a row group; raises as pyarrow does if their metadata is damaged."""
    group, leaves = file.metadata.row_group(index), []
    if group.num_columns != len(file.schema):
        raise ValueError("its columns are not those of the file")
    # `group.column` aborts the process if a column's metadata is damaged. Reading an empty batch
    # makes the same checks, but raises an exception.
    next(file.reader.iter_batches(0, [index], use_threads=False), None)
    for at in range(group.num_columns):
        chunk, kind = group.column(at), file.schema.column(at)
        can_be_dictionary = (
            kind.physical_type == "BYTE_ARRAY"
            and kind.logical_type.type in ("STRING", "ENUM", "NONE")
            and any("DICTIONARY" in each for each in chunk.encodings)
            and not any("DELTA" in each for each in chunk.encodings)
        )
        size_bytes, count = max(0, chunk.total_uncompressed_size), max(0, chunk.num_values)
        leaves.append(Leaf(size_bytes, count, kind.max_repetition_level > 0, can_be_dictionary))
    return leaves


def contradiction(row_count: int, leaves: list[Leaf]) -> int | None:
    """Return the number of values in a leaf that cannot belong to ``row_count`` rows, if any."""
    for leaf in leaves:
        if leaf.value_count < row_count or (leaf.value_count > row_count and not leaf.is_repeated):
            return leaf.value_count
    return None


def dictionary_leaves(leaves: list[Leaf], wanted: list[int]) -> list[int]:
    """Return those of the ``wanted`` leaves that are small enough to be read as dictionaries."""
    chosen, left_bytes = [], _DICTIONARIES_BYTES_MAX
    for at in sorted(wanted, key=lambda at: leaves[at].size_bytes):
        leaf = leaves[at]
        # The page, the dictionary and its copy, and a hash table of the distinct cells.
        cost_bytes = 3 * leaf.size_bytes + 64 * min(leaf.value_count, leaf.size_bytes // 8)
        if leaf.can_be_dictionary and cost_bytes <= left_bytes:
            chosen.append(at)
            left_bytes -= cost_bytes
    return sorted(chosen)


def parts_of(
    columns: dict[int, Column], leaves: list[Leaf], dictionaries: Collection[int]
) -> list[ColumnSet]:
    """Separate the columns, given by position, that are safe to read in large batches."""
    safe, others = ColumnSet([], _DICTIONARY_BATCH_ROWS_MAX), ColumnSet([], _BATCH_ROWS_MAX)
    left = _INDEXES_MAX
    for position, column in columns.items():
        count = sum(
            leaves[at].value_count if leaves[at].is_repeated else safe.batch_rows_max
            for at in column.leaves
        )
        if count <= left and all(at in dictionaries for at in column.leaves):
            safe.columns.append(position)
            left -= count
        else:
            others.columns.append(position)
    return [part for part in (safe, others) if part.columns] or [others]
