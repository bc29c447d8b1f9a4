"""Tracks the store's *progress*, a number that increases with each committed batch.

Rollback detection uses this number to recognize an old data directory. It is the store's own count
of batches plus a *base*. After a rollback, the base is raised so that the number continues above
every value that was ever reported. A second rollback, to a snapshot taken after the first rollback,
is therefore detected as well. The base is stored in a row of the store, so it is rolled back
together with the store.

Until the node knows whether its store was rolled back, that row also holds the progress at the time
the store was opened. Otherwise, writes during this period could make an old store look current at
the next start.

This module knows nothing about other nodes, or about how to ask them for the progress that they
have recorded.
"""

from __future__ import annotations

import msgspec

from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import OnCommit, RowStore

_KEY = b"progress"


class _Row(msgspec.Struct, frozen=True, array_like=True):
    """The stored row."""

    base: int = 0
    unconfirmed: int | None = None
    """The progress when the store was opened, or None once the rollback check has finished."""


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(_Row)


class OwnProgress:
    """The progress of this node's store: a number that increases with each committed batch.

    Create this object before submitting anything to the store. It assumes that everything committed
    at that point was already there when the store was opened.
    """

    def __init__(self, store: RowStore) -> None:
        self.store = store
        self._row = _stored(store)
        unconfirmed = self._row.unconfirmed
        self.opened = self.now if unconfirmed is None else unconfirmed
        """The progress when the store was opened.

        If an earlier start ended before its rollback check finished, this is the progress that the
        earlier start found.
        """

    @property
    def now(self) -> int:
        """The store's current progress, not counting changes that are not committed yet."""
        return self._row.base + self.store.sequence

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the rollback check of this start, or of an earlier start, is unfinished."""
        return self._row.unconfirmed is not None

    def mark_unconfirmed(self) -> None:
        """Keep `opened` on disk until `confirm` is called. Call this before any other write.

        Does nothing if the value is already stored. Errors from the store are propagated. A store
        that rejects this write rejects all other writes too.
        """
        if self._row.unconfirmed is not None:
            return
        before = self._row

        def on_stored(error: StorageError | None) -> None:
            if error is not None:
                self._row = before

        marked = _Row(before.base, self.opened)
        self._row = marked
        try:
            self.store.submit((self._change(marked),), on_stored, durable=True)
        except DynamoError:
            self._row = before
            raise

    def confirm(self, recorded: int, on_commit: OnCommit) -> None:
        """Finish the rollback check, and make the progress continue above ``recorded``.

        ``recorded`` is the highest progress that any node has recorded for this node. The change
        takes effect, and ``on_commit`` is called, when it is on disk together with everything that
        was submitted before it. Errors from the store are propagated.
        """
        # The progress is the base plus the store's count, so this puts it above `recorded`.
        base = max(self._row.base, recorded + 1 - self.store.sequence)
        confirmed = _Row(base)

        def on_stored(error: StorageError | None) -> None:
            if error is None:
                self._row = confirmed
            on_commit(error)

        self.store.submit((self._change(confirmed),), on_stored, durable=True)

    @staticmethod
    def _change(row: _Row) -> RowChange:
        return RowChange(Space.META, 0, _KEY, _encode(row))

    def _check(self) -> None:
        # Otherwise, the next start would take an old store for a current one, or the reverse.
        assert self._row.unconfirmed in (None, self.opened)
        assert self.is_unconfirmed or self.opened <= self.now


def _stored(store: RowStore) -> _Row:
    """Return the stored row. If it is damaged, return a row that makes the store look oldest."""
    return load_state(store, _KEY, _decoder.decode, missing=_Row(), damaged=_Row(unconfirmed=0))
