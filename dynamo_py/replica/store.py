"""What a replica stores into: the part of `dynamo_py.storage.committer.Committer` that it uses."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import ALL_KEYS, EngineStats, KeyRange, RowChange, RowPage, Space

OnCommit: TypeAlias = Callable[[StorageError | None], None]
"""Told once: None when a change is committed, else why it is not."""
PROPOSAL = b"proposal/"
"""Prefix of the rows in `Space.META` that hold accepted records of strong keys."""


class RowStore(Protocol):
    """Rows, pending ones included; changes are shown at once and committed later."""

    @property
    def sequence(self) -> int:
        """How many batches were ever committed."""
        ...

    @property
    def hint_bytes(self) -> int:
        """How much the hints take that are committed."""
        ...

    @property
    def refusal(self) -> StorageError | None:
        """Why values are refused, if they are."""
        ...

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        """The value, pending changes included; raises `Damaged`."""
        ...

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        """Those of ``keys`` that may have a row; none of the others has one."""
        ...

    def scan(
        self,
        space: Space,
        partition: int,
        start: bytes,
        limit: int,
        within: KeyRange = ALL_KEYS,
    ) -> RowPage:
        """A page of rows in key order, after ``start``."""
        ...

    def is_empty(self, space: Space) -> bool:
        """Whether the space has no row, pending ones counted."""
        ...

    def stats(self) -> EngineStats:
        """How much is stored, of what is committed."""
        ...

    def submit(
        self, changes: Sequence[RowChange], on_commit: OnCommit | None, *, durable: bool = False
    ) -> None:
        """Store ``changes``; ``on_commit`` is called when they are committed, or with the error.

        With None they may wait until something else is committed.
        """
        ...
