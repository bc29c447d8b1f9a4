"""Uses a Parquet row group's metadata to check its row count and to plan reading it in bounded
memory.

Parquet stores a repeated string only once, so a tiny file can expand to gigabytes. If pyarrow reads
a column as a dictionary, repeated cells stay shared, and their expanded size can be measured before
they are converted. However, pyarrow then keeps every distinct cell of the group, and copies all of
them into each batch. Only small columns are therefore read as dictionaries, in large batches and
separately from the other columns.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from dyn_cli.files.parquet.cells import Column

_BATCH_ROWS_MAX = 32
"""Maximum number of rows in a batch of columns whose size is unknown until they are read."""
_DICTIONARY_BATCH_ROWS_MAX = 4096
"""Maximum number of rows in a batch of columns that are all read as dictionaries."""
_INDEXES_MAX = 2 * 1024 * 1024
"""Maximum total number of dictionary indexes in a batch of dictionary columns."""
_DICTIONARIES_BYTES_MAX = 64 * 1024 * 1024
"""Maximum estimated memory for all the columns that this module chooses to read as dictionaries."""


class Leaf(NamedTuple):
    """The metadata of one physical (leaf) column in one row group."""

    size_bytes: int
    """The column's size after decompression. A cell that is repeated through a dictionary counts
    once."""
    value_count: int
    """The number of values in the column, including nulls and empty lists."""
    is_repeated: bool
    """Whether the column is nested in a list or a map."""
    can_be_dictionary: bool


class ColumnSet(NamedTuple):
    """A set of columns that are read together, with the same batch size."""

    columns: list[int]
    """The positions of these columns in the file."""
    batch_rows_max: int


def leaves_of(file: Any, index: int) -> list[Leaf]:
    """Return the metadata of each physical column in a row group.

    Raises the same exceptions as pyarrow if the metadata is damaged.
    """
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
    """Return the value count of the first physical column that is inconsistent with ``row_count``,
    or None if all are consistent."""
    for leaf in leaves:
        if leaf.value_count < row_count or (leaf.value_count > row_count and not leaf.is_repeated):
            return leaf.value_count
    return None


def dictionary_leaves(leaves: list[Leaf], wanted: list[int]) -> list[int]:
    """Return the indexes in ``wanted`` of the physical columns that are small enough to read as
    dictionaries."""
    chosen, left_bytes = [], _DICTIONARIES_BYTES_MAX
    for at in sorted(wanted, key=lambda at: leaves[at].size_bytes):
        leaf = leaves[at]
        # Count three copies (the page, the dictionary and its copy) and a hash table of distinct
        # cells.
        cost_bytes = 3 * leaf.size_bytes + 64 * min(leaf.value_count, leaf.size_bytes // 8)
        if leaf.can_be_dictionary and cost_bytes <= left_bytes:
            chosen.append(at)
            left_bytes -= cost_bytes
    return sorted(chosen)


def parts_of(
    columns: dict[int, Column], leaves: list[Leaf], dictionaries: Collection[int]
) -> list[ColumnSet]:
    """Split the columns into at most two sets: the dictionary columns that are safe to read in
    large batches, and all others. ``columns`` is keyed by position in the file."""
    safe, others = ColumnSet([], _DICTIONARY_BATCH_ROWS_MAX), ColumnSet([], _BATCH_ROWS_MAX)
    indexes_left = _INDEXES_MAX
    for position, column in columns.items():
        # A plain column has one dictionary index per row. In a list column, a single batch may hold
        # all values of the group.
        indexes_per_batch = sum(
            leaves[at].value_count if leaves[at].is_repeated else safe.batch_rows_max
            for at in column.leaves
        )
        if indexes_per_batch <= indexes_left and all(at in dictionaries for at in column.leaves):
            safe.columns.append(position)
            indexes_left -= indexes_per_batch
        else:
            others.columns.append(position)
    # Even without columns, return one set, so that the rows are still counted.
    return [part for part in (safe, others) if part.columns] or [others]
