"""Gives records from before a field was indexed their entries, and removes entries that are left.

Both read a page of rows with each permit of background work. Once somebody looks for entries that
are not there yet, building asks for none: each page of such a find reads all records of its bucket.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import trio

from dynamo_py.cluster.maps.buckets import BucketMap
from dynamo_py.cluster.view import ClusterView
from dynamo_py.maintenance.pages import Pages
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.commits import commit
from dynamo_py.replica.index.index import ENTRIES, marker_of, split_row
from dynamo_py.replica.index.index_parts import COMPLETE, IndexParts
from dynamo_py.replica.stored_copies import StoredCopies
from dynamo_py.replica.trees.hash_tree import digest_of
from dynamo_py.storage.engine import ALL_KEYS, KeyRange, RowChange, Space, with_prefix
from dynamo_py.wire.keys import SEPARATOR

ROWS_AT_ONCE = 100
"""Records read, or entries compared with theirs, with one permit."""

log = get_logger(__name__)


class _Derived(NamedTuple):
    """The entries that a record should have, and the digest of that record."""

    digest: int
    entries: set[bytes]


class IndexBuilder:
    """Keeps the index of one node complete."""

    def __init__(
        self,
        copies: StoredCopies,
        permit: Callable[[], Awaitable[None]],
        view: Callable[[], ClusterView],
    ) -> None:
        self._copies = copies
        self._parts: IndexParts = copies.index.parts
        self._permit = permit
        self._view = view
        self._buckets: BucketMap | None = None
        self._changed = trio.Event()

    def on_view(self, view: ClusterView) -> None:
        """Index what the properties of buckets ask for."""
        if view.buckets is not self._buckets:
            self._buckets = view.buckets
            if self._parts.want(view.buckets.indexed()):
                self._changed.set()

    async def run(self) -> None:
        """Build and sweep until cancelled."""
        while True:
            self._changed = trio.Event()
            unbuilt = self._parts.unbuilt()
            if unbuilt is not None:
                await self._build(*unbuilt)
            elif not self._parts.is_swept:
                await self._sweep()
            else:
                await self._changed.wait()

    async def _build(self, name: str, partition: int) -> None:
        """Index one partition of a bucket, or of all."""
        copies, index = self._copies, self._copies.index
        if partition >= self._view().ring.partitions:
            self._parts.note_built(name, partition, COMPLETE)
            log.info("index built", bucket=name or "all")
            return
        read = partial(copies.replica.scan, partition, limit=ROWS_AT_ONCE, within=_keys_of(name))
        async for page in Pages(self._permit_to_build, read):
            lacking = [each for row in page.rows for each in index.lacking(*row)]
            if lacking:
                await commit(copies.store, lacking)
        if not self._changed.is_set():  # A new field lacks the entries of the pages before.
            self._parts.note_built(name, partition, partition + 1)

    async def _permit_to_build(self) -> None:
        if self._parts.is_waited_for:
            await trio.lowlevel.checkpoint()
        else:
            await self._permit()

    async def _sweep(self) -> None:
        """Remove the entries that their records do not have."""
        copies = self._copies
        read = partial(copies.store.scan, Space.META, ENTRIES, limit=ROWS_AT_ONCE)
        known: dict[bytes, _Derived] = {}
        async for page in Pages(self._permit, read):
            if self._changed.is_set():
                return  # Builds come first, and `known` may be out of date. `run` starts again.
            # Release 0.3 may have left a million entries of one record. Parse that record once.
            before, known = known, {}
            changes: list[RowChange] = []
            for row in (*(key for key, _ in page.rows), *page.damaged_keys):
                bucket, _, own_key = split_row(row)
                key = bucket + SEPARATOR + own_key
                if key not in known:
                    known[key] = self._derive(key, before.get(key))
                entries = known[key].entries
                if row not in entries:
                    changes.append(RowChange(Space.META, ENTRIES, row, None))
                    if row == marker_of(key):  # Fewer fields are indexed, so the record fits now.
                        changes += (RowChange(Space.META, ENTRIES, each, b"") for each in entries)
            if changes:
                await commit(copies.store, changes)
        if not self._changed.is_set():
            self._parts.note_swept()

    def _derive(self, key: bytes, earlier: _Derived | None) -> _Derived:
        """Return the entries that a key should have. Reuses ``earlier`` for an unchanged record."""
        record = self._copies.replica.copy_or_nothing(self._view().partition_of(key), key)
        digest = 0 if record is None else digest_of(key, record)
        if earlier is not None and earlier.digest == digest:
            return earlier
        return _Derived(digest, self._copies.index.entries(key, record))


def _keys_of(name: str) -> KeyRange:
    return with_prefix(name.encode() + SEPARATOR) if name else ALL_KEYS
