"""How far each node's store had come when it last took part in a tombstone collection. On disk.

Once a tombstone is collected, a data directory that is older than the collection may still hold
the deleted value, and nobody could tell it from a new one. So every member stores, before
anything is collected, how far the stores of all members have come. A node that starts with less
than its watermark was rolled back past a collection, and has to discard its records.

Knows nothing of how a store's progress is counted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from dynamo_py.errors import Damaged, StorageError
from dynamo_py.replica.store import OnCommit, RowStore
from dynamo_py.storage.engine import RowChange, Space

_KEY = b"promises"  # A name on disk: it does not change.
_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(dict[bytes, int])


class Watermarks:
    """The watermarks that this node has stored. A damaged row counts as none."""

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self._sequences = _stored(store)
        self._is_stored = True
        """Whether the row has all of `_sequences`, or will have once pending commits succeed."""

    def of(self, node: bytes) -> int:
        """``node``'s watermark; 0 if it took part in no collection that is known here."""
        return self._sequences.get(node, 0)

    def advance(
        self,
        sequences: Iterable[tuple[bytes, int]],
        on_commit: OnCommit,
        *,
        is_removed: Callable[[bytes], bool] = lambda node: False,
    ) -> None:
        """Raise the watermarks of these nodes; lower numbers change nothing.

        Those of removed nodes go: none comes back, and none is asked for.

        ``on_commit`` is called once all of them are on disk. Raises what the store raises.
        """
        known = self._sequences
        news = {node: seen for node, seen in sequences if seen > known.get(node, 0)}
        if not news and self._is_stored:
            self._store.submit((), on_commit, durable=True)  # The row may still be pending.
            return
        known.update(news)
        for node in [node for node in known if is_removed(node)]:
            del known[node]
        self._is_stored = False

        def note(error: StorageError | None) -> None:
            self._is_stored = self._is_stored and error is None
            on_commit(error)

        row = _encode(dict(sorted(known.items())))
        self._store.submit((RowChange(Space.META, 0, _KEY, row),), note, durable=True)
        self._is_stored = True


def _stored(store: RowStore) -> dict[bytes, int]:
    try:
        row = store.get(Space.META, 0, _KEY)
        return {} if row is None else _decoder.decode(row)
    except (Damaged, msgspec.MsgspecError):
        return {}
