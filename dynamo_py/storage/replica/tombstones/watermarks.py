"""Watermarks: how far each node's store had advanced at its last tombstone collection.

After a tombstone has been purged, a data directory from before the collection may still hold the
deleted value, and no node could distinguish that value from a new write. So before anything is
purged, each participant writes the sequence number of every participant's store to disk. If a node
starts with a sequence number below its watermark, it was rolled back to before a collection, and
must discard its records.

This module does not depend on how a store counts its progress.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec

from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import OnCommit, RowStore

_KEY = b"promises"  # This name is stored on disk, so it must not change.
_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(dict[bytes, int])


class Watermarks:
    """The store sequence number of each member at its last tombstone collection, kept on disk.

    A damaged row is treated as if no watermarks were stored.
    """

    def __init__(self, store: RowStore) -> None:
        self._store = store
        stored: dict[bytes, int] | None = load_state(
            store, _KEY, _decoder.decode, missing={}, damaged=None
        )
        self.was_damaged = stored is None
        self._sequences = stored or {}
        self._committed = dict(self._sequences)
        self._is_stored = True
        """Whether the stored row matches `_sequences`, or will once pending commits succeed."""

    def of(self, node: bytes) -> int:
        """Return a node's watermark, or 0 if it has not taken part in any known collection."""
        return self._sequences.get(node, 0)

    def committed(self, node: bytes) -> int:
        """Like `of`, but without the changes whose commit is pending or has failed."""
        return self._committed.get(node, 0)

    def items(self) -> Iterable[tuple[bytes, int]]:
        """Return each known node with its watermark."""
        return self._sequences.items()

    def advance(
        self,
        sequences: Iterable[tuple[bytes, int]],
        on_commit: OnCommit,
        *,
        is_removed: Callable[[bytes], bool],
        durable: bool = True,
    ) -> None:
        """Raise the watermarks of the given nodes. A number below the current watermark is ignored.

        The watermarks of removed nodes are dropped, because a removed node never returns and its
        watermark is never requested.

        ``on_commit`` is called once all watermarks are committed, and on disk if ``durable`` is
        true. Store errors propagate.
        """
        known = self._sequences
        advanced = {node: seen for node, seen in sequences if seen > known.get(node, 0)}
        if not advanced and self._is_stored:
            self._store.submit((), on_commit, durable=durable)  # The row may still be pending.
            return
        known.update(advanced)
        for node in [node for node in known if is_removed(node)]:
            del known[node]
        # The flag stays False if `submit` raises, and `on_stored` clears it if the commit fails.
        # The next call then writes the row again.
        self._is_stored = False
        submitted = dict(sorted(known.items()))

        def on_stored(error: StorageError | None) -> None:
            if error is None:
                self._committed = submitted
            self._is_stored = self._is_stored and error is None
            on_commit(error)

        row = _encode(submitted)
        self._store.submit((RowChange(Space.META, 0, _KEY, row),), on_stored, durable=durable)
        self._is_stored = True

    def raise_own(self, me: bytes, progress: int) -> None:
        """Submit the watermark of the only member, ahead of the change that needs it."""
        with suppress(DynamoError):  # A full disk must not stop a purge.
            self.advance([(me, progress)], ignore, is_removed=lambda _: False, durable=False)
