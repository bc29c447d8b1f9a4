"""Which of this node's copies may vote in reads. Stored on disk, beside the records.

A copy may vote once it has everything that was ever acknowledged for its partition. A new copy
gets there by an exchange with each of its *sources*, the nodes that held the partition before
(`dynamo_py.maintenance.recovery.bootstrap`). Until then it stores writes and answers reads as a
non-voting copy, and says so in its answers.

What is stored here may be out of date itself, in a data directory that was rolled back. Voting is
suspended for all copies until that is ruled out (`VotingCopies.suspend`).

Each partition has a row in the same store as its records, so that whatever wipes or rolls back the
one does the same to the other. Knows nothing of the ring: the caller names the sources.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from dynamo_py.errors import Damaged, DynamoError, StorageError
from dynamo_py.replica.store import OnCommit, RowStore
from dynamo_py.storage.engine import RowChange, Space

_KEY = b"complete"
_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(tuple[bytes, ...])


class VotingCopies:
    """For each partition held here, the sources that its copy has still to be exchanged with."""

    def __init__(self, store: RowStore, partitions: int) -> None:
        self._store = store
        self._missing: dict[int, tuple[bytes, ...]] = {}
        self.is_suspended = False
        """Whether no copy may vote, whatever its row says."""
        for partition in range(partitions):
            sources = _stored_sources(store, partition)
            if sources is not None:
                self._missing[partition] = sources

    def is_voting(self, partition: int) -> bool:
        """Whether this node's copy of ``partition`` may vote."""
        return not self.is_suspended and self._missing.get(partition, _UNKNOWN) == ()

    def is_held(self, partition: int) -> bool:
        """Whether this node has a copy of ``partition``, voting or not."""
        return partition in self._missing

    def sources(self, partition: int) -> tuple[bytes, ...]:
        """The nodes that the copy has still to be exchanged with."""
        return self._missing.get(partition, ())

    def held(self) -> list[int]:
        """The partitions of which this node has a copy."""
        return sorted(self._missing)

    def incomplete(self) -> list[int]:
        """The partitions whose copy still has sources to be exchanged with."""
        return sorted(p for p, sources in self._missing.items() if sources)

    def non_voting(self) -> int:
        """How many copies may not vote."""
        return len(self._missing) if self.is_suspended else len(self.incomplete())

    def suspend(self) -> None:
        """Let no copy vote until `resume`."""
        self.is_suspended = True

    def resume(self) -> None:
        """Let the copies vote again that have no sources left."""
        self.is_suspended = False

    def hold(self, partition: int, sources: Iterable[bytes]) -> None:
        """Hold a copy of ``partition`` that may vote once `done` was called for all ``sources``."""
        self._missing[partition] = tuple(sorted(set(sources)))
        self._store_or_skip(_row(partition, self._missing[partition]))

    def done(self, partition: int, source: bytes, on_commit: OnCommit) -> None:
        """Note that the copy was exchanged with ``source``; it counts once that is committed.

        A commit that fails takes the records from ``source`` with it. Raises what the store raises.
        """
        before = self.sources(partition)
        remaining = tuple(s for s in before if s != source)

        def note(error: StorageError | None) -> None:
            # `hold` may have been called again meanwhile: then the exchange does not count.
            if error is None and self._missing.get(partition) is before:
                self._missing[partition] = remaining
            on_commit(error)

        self._store.submit((_row(partition, remaining),), note)

    def drop(self, partition: int) -> None:
        """Note that this node has no copy of ``partition`` any more."""
        if self._missing.pop(partition, None) is not None:
            self._store_or_skip(RowChange(Space.META, partition, _KEY, None))

    def _store_or_skip(self, change: RowChange) -> None:
        """Store a row, unless the store refuses: the change holds in memory all the same.

        The old row does no harm after a restart. The ownership table, which the store refused as
        well, or the damaged record leads to the same change again.
        """
        with suppress(DynamoError):
            self._store.submit((change,), _ignore)


_UNKNOWN = (b"",)


def _row(partition: int, sources: tuple[bytes, ...]) -> RowChange:
    return RowChange(Space.META, partition, _KEY, _encode(sources))


def _stored_sources(store: RowStore, partition: int) -> tuple[bytes, ...] | None:
    """What the partition's row says; None if there is none, or a damaged one."""
    try:
        row = store.get(Space.META, partition, _KEY)
        return None if row is None else _decoder.decode(row)
    except (Damaged, msgspec.MsgspecError):
        return None


def _ignore(error: object) -> None:
    """A commit that fails is reported to the node by the committer."""
