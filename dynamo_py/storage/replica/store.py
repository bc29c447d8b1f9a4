"""The storage interface that replicas use: a subset of `dynamo_py.storage.committer.Committer`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import (
    ALL_KEYS,
    EngineStats,
    FoundRecords,
    KeyAddress,
    KeyRange,
    RowChange,
    RowPage,
    RowsAcross,
    Space,
)
from dynamo_py.storage.prefetch import Prefetcher

OnCommit: TypeAlias = Callable[[StorageError | None], None]
"""A callback that is called once: with None if the commit succeeded, or with the error."""
PROPOSAL = b"proposal/"
"""Key prefix of the `Space.META` rows that hold accepted Paxos proposals for strong keys."""


class RowStore(Protocol):
    """A store of rows in which changes are visible immediately and committed later."""

    @property
    def prefetch(self) -> Prefetcher:
        """Loads rows in threads, so that a later read does not wait for the disk."""
        ...

    @property
    def sequence(self) -> int:
        """The number of batches committed over the store's lifetime."""
        ...

    @property
    def hint_bytes(self) -> int:
        """The total size of the committed hints, in bytes."""
        ...

    @property
    def refusal(self) -> StorageError | None:
        """The error with which the store currently rejects values, or None if it accepts them."""
        ...

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        """Return a row's value, including pending changes. Raises `Damaged` if it is corrupt."""
        ...

    def get_records(
        self, addresses: Sequence[KeyAddress], *, is_for_write: bool = False
    ) -> FoundRecords:
        """Return several records. Damaged and large records may be omitted, and need `get`."""
        ...

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        """Return the subset of ``keys`` that may have a row. The others certainly have none."""
        ...

    def scan(
        self,
        space: Space,
        partition: int,
        start: bytes,
        limit: int,
        within: KeyRange = ALL_KEYS,
    ) -> RowPage:
        """Return a page of the rows after the key ``start``, in key order."""
        ...

    def scan_across(self, partitions: Sequence[int], keys: KeyRange, limit: int) -> RowsAcross:
        """Return the records in a range of keys from the first ``partitions``, about ``limit``."""
        ...

    def occupied(self, space: Space, among: range) -> list[int]:
        """Return the sorted partitions in a range that may have a row. The others have none."""
        ...

    def is_empty(self, space: Space) -> bool:
        """Return whether the space has no rows, either committed or pending."""
        ...

    def stats(self) -> EngineStats:
        """Return the counts and total size of the committed rows."""
        ...

    def submit_run(self, changes: Sequence[RowChange], on_commit: OnCommit) -> None:
        """Like `submit`, but not atomic, for sorted changes to many records of one partition."""
        ...

    def submit(
        self, changes: Sequence[RowChange], on_commit: OnCommit | None, *, durable: bool = False
    ) -> None:
        """Store ``changes``, and call ``on_commit`` when their commit succeeds or fails.

        If ``on_commit`` is None, the commit may be deferred until something else is committed.
        """
        ...
