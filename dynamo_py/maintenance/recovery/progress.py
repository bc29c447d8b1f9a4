"""How far this node's store has come: a number that grows with each committed batch.

It is the store's own count of batches plus a *base*. After a rollback the base is raised, so that
the number goes on above everything that was ever reported: a second rollback, to a copy made
between the two, is noticed as well. The base is a row of the store, and is rolled back with it.

While the node does not know yet whether its store was rolled back, the row also says how far the
store had come when it was opened. What is written in that time must not make an old store look
current at the next start.

Knows nothing of other nodes, nor of how their records of this node are learned.
"""

from __future__ import annotations

import msgspec

from dynamo_py.errors import Damaged, DynamoError, StorageError
from dynamo_py.replica.store import OnCommit, RowStore
from dynamo_py.storage.engine import RowChange, Space

_KEY = b"progress"


class _Row(msgspec.Struct, frozen=True, array_like=True):
    """What is stored."""

    base: int = 0
    unconfirmed: int | None = None
    """How far the store had come when it was opened, until that is confirmed."""


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(_Row)


class OwnProgress:
    """The progress of this node's store.

    Make it before anything is submitted to the store: it takes what is committed then for what was
    there when the store was opened.
    """

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self._row = _stored(store)
        unconfirmed = self._row.unconfirmed
        self.opened = self.now if unconfirmed is None else unconfirmed
        """How far the store had come when it was opened.

        If that is still unconfirmed from an earlier start, it is what that start had found.
        """

    @property
    def now(self) -> int:
        """How far the store has come, pending changes left out."""
        return self._row.base + self._store.sequence

    @property
    def is_unconfirmed(self) -> bool:
        """Whether `opened` is stored, since this start or an earlier one is not confirmed."""
        return self._row.unconfirmed is not None

    def mark_unconfirmed(self) -> None:
        """Store `opened` until `confirm`. Call it before anything else is submitted.

        Does nothing if it is stored already. Raises what the store raises; then the store takes
        nothing else either.
        """
        if self._row.unconfirmed is not None:
            return
        before = self._row

        def note(error: StorageError | None) -> None:
            if error is not None:
                self._row = before

        marked = _Row(before.base, self.opened)
        self._row = marked
        try:
            self._store.submit((self._change(marked),), note, durable=True)
        except DynamoError:
            self._row = before
            raise

    def confirm(self, recorded: int, on_commit: OnCommit) -> None:
        """Go on above ``recorded``, the most that any node has recorded of this one.

        ``on_commit`` is called once that, and all that was submitted before, is on disk; until then
        nothing changes. Raises what the store raises.
        """
        base = max(self._row.base, recorded + 1 - self._store.sequence)
        confirmed = _Row(base)

        def note(error: StorageError | None) -> None:
            if error is None:
                self._row = confirmed
            on_commit(error)

        self._store.submit((self._change(confirmed),), note, durable=True)

    @staticmethod
    def _change(row: _Row) -> RowChange:
        return RowChange(Space.META, 0, _KEY, _encode(row))


def _stored(store: RowStore) -> _Row:
    """The stored row. A damaged one makes the store look as old as can be."""
    try:
        row = store.get(Space.META, 0, _KEY)
        return _Row() if row is None else _decoder.decode(row)
    except (Damaged, msgspec.MsgspecError):
        return _Row(unconfirmed=0)
