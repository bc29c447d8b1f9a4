"""The interface of storage engines: a durable, ordered map of bytes in spaces and partitions.

Knows nothing of records, hints, threads or event loops: keys and values are bytes, and every call
is synchronous. `dynamo_py.storage.committer` puts an event loop in front of an engine.

Threads: `Engine.apply` and `Engine.sync` are called from one thread at a time, and
`Engine.checkpoint` from another one at the same time. Everything else is called from the event
loop's thread, also while those run. `Engine.close` is called when none of them runs.

Invariants of each engine, which ``tests/conformance`` checks:

* a batch is atomic: a reader, or a restart, sees all of it or nothing;
* reads see a batch from the moment at which `Engine.apply` returns;
* keys are not empty, so that ``b""`` can stand for "before the first key" in a scan.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Final, Literal, Protocol, TypeAlias

import msgspec

from dynamo_py.errors import StorageError

SCAN_BYTES_MAX = 4 * 1024 * 1024
"""A page of a scan ends once its values add up to this, whatever the limit of rows."""

STEP_ROWS = 256
"""Rows of a checkpoint's step while it is not known how many take a few milliseconds."""

Durability: TypeAlias = Literal["commit", "interval", "none"]
"""When applied batches are on disk: on return, at each `Engine.sync`, or at some time."""


class DamagedStore(StorageError):
    """The engine cannot be opened: what a file of it holds is damaged, or gone.

    Only raised on opening, so no client gets it. The files were left as they are.
    """


class Space(IntEnum):
    """The kinds of rows, each in a table of its own. The numbers are on disk."""

    RECORDS = 1
    HINTS = 2
    META = 3


class DiskSpace(IntEnum):
    """What the disk has room for."""

    NOTHING = 0
    DELETES = 1
    """Only what is kept back for changes that make room."""
    ALL = 2


class RowChange(msgspec.Struct, frozen=True, gc=False):
    """One row to store, or to remove if ``value`` is None.

    A msgspec Struct and not a dataclass: a node makes one for every write, and this kind is cheaper
    to make, and never visited by the garbage collector.
    """

    space: Space
    partition: int
    key: bytes
    value: bytes | None


Address: TypeAlias = tuple[Space, int, bytes]
"""Identifies a row: space, partition, key."""


ABOVE_ALL: Final = b"\xff" * 17
"""Greater than every key: keys begin with a text, or with the 16 random bytes of a node's id."""


class KeyRange(msgspec.Struct, frozen=True, gc=False):
    """The keys from ``low`` on that are less than ``high``, read upwards or downwards."""

    low: bytes = b""
    high: bytes = ABOVE_ALL
    is_reversed: bool = False

    def __contains__(self, key: bytes) -> bool:
        """Whether the range has this key."""
        return self.low <= key < self.high

    def after(self, last: bytes) -> KeyRange:
        """What follows the key that was read last; all if that is empty."""
        if not last:
            return self
        if self.is_reversed:
            return KeyRange(self.low, min(self.high, last), True)
        return KeyRange(max(self.low, last + b"\0"), self.high)

    def until(self, last: bytes | None) -> KeyRange:
        """What is read up to this key, which is included; all if it is None."""
        if last is None:
            return self
        if self.is_reversed:
            return KeyRange(max(self.low, last), self.high, True)
        return KeyRange(self.low, min(self.high, last + b"\0"))


ALL_KEYS: Final = KeyRange()


def with_prefix(prefix: bytes) -> KeyRange:
    """The keys that begin so."""
    stem = prefix.rstrip(b"\xff")
    return KeyRange(prefix, stem[:-1] + bytes([stem[-1] + 1]) if stem else ABOVE_ALL)


class RowPage(msgspec.Struct, frozen=True):
    """One page of a scan, in the order in which the range is read.

    ``next_start`` is the ``start`` of the next page, and None at the end of the range. Only it
    tells whether more rows follow: ``rows`` may be shorter than the limit, or empty, before the
    end.
    """

    rows: tuple[tuple[bytes, bytes], ...]
    damaged_keys: tuple[bytes, ...] = ()
    next_start: bytes | None = None


class EngineStats(msgspec.Struct, frozen=True):
    """How much is stored; ``bytes`` counts keys and values only.

    Of rows that wait in a log for a checkpoint all but the hints are estimated, within some
    percent.
    """

    records: int
    hints: int
    bytes: int


class Engine(Protocol):
    """Stores rows. See the module's docstring for threads and invariants."""

    @property
    def durability(self) -> Durability:
        """When an applied batch is on disk."""
        ...

    @property
    def log_bytes(self) -> int:
        """How much waits in a write-ahead log for a checkpoint."""
        ...

    def disk_space(self, more_bytes: int = 0) -> DiskSpace:
        """What the disk has room for, if ``more_bytes`` are left free. Takes some microseconds."""
        ...

    @property
    def sequence(self) -> int:
        """How many batches were ever applied. The number is stored with each of them.

        If it is lower than it once was, the store has lost some. Opening and syncing do not count.
        """
        ...

    @property
    def hint_bytes(self) -> int:
        """How much the hints take, keys and values only."""
        ...

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        """The value, or None. Raises `Damaged` if the row fails its checksum."""
        ...

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        """Those of ``keys`` that may have a row, perhaps a damaged one; none of the others has one.

        For many keys this takes a third of what `get` does.
        """
        ...

    def scan(
        self,
        space: Space,
        partition: int,
        start: bytes,
        limit: int,
        within: KeyRange = ALL_KEYS,
    ) -> RowPage:
        """Rows of one partition that follow ``start``; ``b""`` begins with the first.

        Damaged rows are named in `RowPage.damaged_keys`, and count towards ``limit``.
        """
        ...

    def is_empty(self, space: Space) -> bool:
        """Whether the space has no row in any partition. O(rows removed since a checkpoint)."""
        ...

    def stats(self) -> EngineStats:
        """How much is stored; takes a millisecond or two at most."""
        ...

    def apply(self, batch: Sequence[RowChange]) -> None:
        """Store and remove, all or nothing; of two changes of one row the later one counts.

        On return the batch is readable, and as durable as `durability` says. Raises `DiskFull`,
        `SyncFailed` or another `StorageError`; then the batch is not readable, but after a failed
        sync it may be there when the engine is opened again.
        """
        ...

    def sync(self) -> None:
        """Wait until all that was applied so far is on disk, whatever the durability.

        Raises as `apply` does.
        """
        ...

    def checkpoint(self, rows: int = STEP_ROWS) -> bool:
        """Move part of the log into the tables: about as much as ``rows`` small rows.

        Returns whether further steps belong to the same checkpoint. Raises as `apply` does; nothing
        that was applied is lost then, and the next call repeats the step.
        """
        ...

    def close(self) -> None:
        """Release files and memory. Nothing else may be called afterwards."""
        ...


def last_changes(batch: Iterable[RowChange]) -> dict[Address, RowChange]:
    """The last change of each row, which is the one that counts. O(n)."""
    return {(change.space, change.partition, change.key): change for change in batch}
