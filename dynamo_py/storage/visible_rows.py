"""The rows of an engine as they are read: with the changes that are not committed yet.

Records that were read or written lately are in a cache. It also heals: a row that is damaged on
disk and still in the cache is written again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress

from dynamo_py.errors import Overloaded, StorageError
from dynamo_py.storage.engine import (
    ALL_KEYS,
    Engine,
    EngineStats,
    KeyRange,
    RowChange,
    RowPage,
    Space,
)
from dynamo_py.storage.overlay import cut, overlaid
from dynamo_py.storage.pending import OnCommit, PendingChanges
from dynamo_py.storage.row_cache import RowCache


class VisibleRows(ABC):
    """Pending changes over a cache over an engine."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        """For reads of committed state only."""
        self._pending = PendingChanges()
        self._cache = RowCache()

    @abstractmethod
    def submit(
        self, changes: Sequence[RowChange], on_commit: OnCommit, *, durable: bool = False
    ) -> None:
        """Make ``changes`` visible now, and commit them."""

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        """As `Engine.get`, with pending changes seen."""
        change = self._pending.find((space, partition, key))
        if change is not None:
            return change.value
        if space is not Space.RECORDS:
            return self.engine.get(space, partition, key)
        value = self._cache.get(partition, key)
        if value is None:
            value = self.engine.get(space, partition, key)
            if value is not None:
                self._cache.put(partition, key, value)
        return value

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        """As `Engine.stored_among`, with pending changes seen."""
        pending = self._pending.keys_among(space, partition, keys)
        if pending:
            keys = [key for key in keys if key not in pending]
        return pending | self.engine.stored_among(space, partition, keys)

    def scan(
        self,
        space: Space,
        partition: int,
        start: bytes,
        limit: int,
        within: KeyRange = ALL_KEYS,
    ) -> RowPage:
        """As `Engine.scan`, with pending changes seen.

        A row that is damaged on disk and still in the cache is written again, and is not damaged.
        """
        page = self.engine.scan(space, partition, start, limit, within)
        if page.damaged_keys and space is Space.RECORDS:
            self._rewrite_cached(partition, page.damaged_keys)
        if self._pending:
            left = within.after(start)
            page = cut(
                overlaid(page, self._pending.among(space, partition, left), left), limit, within
            )
        return page

    def _rewrite_cached(self, partition: int, damaged_keys: Sequence[bytes]) -> None:
        """Write damaged rows again, except those that a pending change replaces anyway."""
        changes = [
            RowChange(Space.RECORDS, partition, key, value)
            for key in damaged_keys
            if self._pending.find((Space.RECORDS, partition, key)) is None
            and (value := self._cache.get(partition, key)) is not None
        ]
        if changes:
            with suppress(StorageError, Overloaded):  # Then the rows stay damaged.
                self.submit(changes, lambda error: None)

    def is_empty(self, space: Space) -> bool:
        """As `Engine.is_empty`; a row whose removal is still pending counts as a row."""
        return self.engine.is_empty(space) and not self._pending.stores_into(space)

    @property
    def sequence(self) -> int:
        """As `Engine.sequence`."""
        return self.engine.sequence

    @property
    def hint_bytes(self) -> int:
        """As `Engine.hint_bytes`: of what is committed."""
        return self.engine.hint_bytes

    def stats(self) -> EngineStats:
        """As `Engine.stats`: of what is committed."""
        return self.engine.stats()
