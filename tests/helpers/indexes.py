"""Indexes without entries."""

from __future__ import annotations

from dynamo_py.storage.replica.index.index import Index
from dynamo_py.storage.replica.index.index_parts import IndexParts
from dynamo_py.storage.replica.store import RowStore


def empty_index(store: RowStore) -> Index:
    """The index of a store without records."""
    return Index(
        store, IndexParts(store, has_fields=False, number_batches=lambda row_of: None, now=float)
    )
