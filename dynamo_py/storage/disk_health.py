"""Tracking of whether the disk accepts writes, and which writes to reject if it is full or broken.

    accepting --a write fails-------------> refusing --a probe succeeds--> accepting
    accepting --an fsync fails------------> refusing until the process is restarted

A full disk is detected before a write fails, while some reserved space is still free. Changes that
free disk space, such as deletes, are accepted until that reserve is used up.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from dynamo_py.errors import Damaged, DiskFull, StorageError, SyncFailed, without_frames
from dynamo_py.runtime.environment import Offload
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import DamagedStore, DiskSpace, Engine, RowChange, Space
from dynamo_py.storage.pending import copied

PROBE_INTERVAL_S = 1.0
"""Time between test writes that check whether a failed disk accepts writes again."""

MEASURED_BYTES = 256 * 1024
"""Number of bytes written between two checks of the free disk space."""

PROBE_BYTES = 1024 * 1024
"""Size of a test write. A full disk must have several times this much space free again, so that the
node does not alternate between accepting and rejecting writes."""

_PROBE_PARTITION = -1  # No partition of the ring has this number.
PROBE_REMOVAL = RowChange(Space.META, _PROBE_PARTITION, b"probe", None)
"""Removes the row of a test write. Committing it tests the disk without changing any data."""
_PROBED = (Space.META, _PROBE_PARTITION, b"probed")
_PROBED_NUMBERS = struct.Struct(">QQ")
"""The value of that row: the number of the latest test write's batch, and `last_data_batch`."""

HUNG_S = 5.0
"""A disk counts as hung if a write has waited this long, which is the default timeout of a put."""

log = get_logger("dynamo_py.storage.disk_health")


class _DamagedOnlyStore(DamagedStore, Damaged):
    """The store is malformed, and no other node could accept a retry. Clients receive `Damaged`."""


class _StoreFrozen(StorageError):
    """The disk works, but `DiskHealth.freeze` was called."""


class DiskHealth:
    """Decides which writes to accept while an engine's disk is full or failing.

    ``is_delete`` returns True for the changes that are still accepted while the disk is nearly
    full. ``start_checkpoint`` starts a checkpoint, which may release the space of deleted values.
    ``now`` returns the time in seconds.
    """

    def __init__(
        self,
        engine: Engine,
        *,
        is_delete: Callable[[RowChange], bool],
        start_checkpoint: Callable[[], None],
        now: Callable[[], float],
    ) -> None:
        self._engine = engine
        self._now = now
        self._is_delete = is_delete
        self._start_checkpoint = start_checkpoint
        self.is_only_replica = False
        """Whether no other node has a replica that could accept a rejected write."""
        self.refusal: StorageError | None = None
        """The error with which writes are rejected, or None if they are accepted."""
        self._takes_deletes = False
        """Whether changes that free disk space are accepted while other writes are rejected."""
        self._frozen: _StoreFrozen | None = None
        """Set between `freeze` and `unfreeze`. It outlasts any failure of the disk in that time."""
        self._refused_at = -math.inf
        self._unmeasured_bytes = 0
        """Number of bytes written since the free disk space was last checked."""

    @property
    def is_full(self) -> bool:
        """Whether writes are rejected because the disk is full or nearly full."""
        return isinstance(self.refusal, DiskFull)

    @property
    def is_frozen(self) -> bool:
        """Whether all writes are rejected until `unfreeze`."""
        return self._frozen is not None

    @property
    def why_broken(self) -> str:
        """The error message if all writes are rejected for a reason other than a full disk.

        Otherwise, an empty string.
        """
        return "" if self.refusal is None or self.is_full else self.refusal.message

    def check(self, changes: Sequence[RowChange]) -> None:
        """Raise the last storage error if ``changes`` cannot be accepted at the moment.

        A nearly full disk still accepts changes that free space, and the few small changes that a
        node needs to keep running.
        """
        if self._frozen is not None:
            raise copied(self.refusal or self._frozen, is_applied=False)
        if self.refusal is not None and not (
            self._takes_deletes and all(map(self._is_delete, changes))
        ):
            raise copied(self.refusal, is_applied=False)

    def count_written(self, size_bytes: int) -> None:
        """Count written bytes, and check the free disk space after every `MEASURED_BYTES`."""
        self._unmeasured_bytes += size_bytes
        if self._unmeasured_bytes >= MEASURED_BYTES:
            self.measure_space()

    def measure_space(self) -> None:
        """Check the free disk space. If it is low, accept only deletes until a `probe` succeeds."""
        self._unmeasured_bytes = 0
        if self.refusal is None and self._engine.disk_space() is not DiskSpace.ALL:
            log.error("disk nearly full: writes are refused but for deletes; free some space on it")
            self.refuse(DiskFull("the disk is nearly full, so only deletes are taken"))

    def explained(self, error: StorageError) -> StorageError:
        """Return the error for the writes that fail because of an engine's ``error``."""
        if self.is_only_replica and type(error) is DamagedStore:
            return _DamagedOnlyStore(f"{error.message}; run `dyn-cli salvage` or restore a backup")
        return error

    def refuse(self, error: StorageError) -> None:
        """Reject writes with ``error`` until a test write (`probe`) succeeds."""
        error = self.explained(error)
        # A failed fsync is permanent, even if a checkpoint later fails for another reason.
        if not isinstance(self.refusal, SyncFailed):
            self.refusal = without_frames(error)
        # Deletes are accepted only on a full disk, and only until its reserve is used up.
        self._takes_deletes = self.is_full and self._engine.disk_space() is not DiskSpace.NOTHING
        self._refused_at = self._now()

    def freeze(self, reason: str) -> None:
        """Reject all writes until `unfreeze`, even if a failing disk recovers in the meantime."""
        self._frozen = _StoreFrozen(reason)
        if self.refusal is None:
            self.refuse(self._frozen)

    def unfreeze(self) -> None:
        """Undo `freeze`."""
        self._frozen = None
        if isinstance(self.refusal, _StoreFrozen):
            self.refusal = None

    @property
    def probe_at(self) -> float:
        """The time of the next `probe`, or infinity if a probe is unnecessary or cannot help."""
        if isinstance(self.refusal, SyncFailed | DamagedStore | _StoreFrozen | None):
            return math.inf
        return self._refused_at + PROBE_INTERVAL_S

    async def probe(self, offload: Offload) -> None:
        """Test whether the disk accepts writes again. No other write may run concurrently."""
        # Require room for four test writes, so that writes are not soon rejected again.
        if (
            isinstance(self.refusal, DiskFull)
            and self._engine.disk_space(4 * PROBE_BYTES) is not DiskSpace.ALL
        ):
            # The disk is still too full. A checkpoint may release the space of deleted values, and
            # refusing again schedules the next probe.
            self._start_checkpoint()
            self.refuse(self.refusal)
            return
        try:
            await offload(partial(_write_and_remove, self._engine, last_data_batch(self._engine)))
        except StorageError as error:
            self.refuse(error)
        else:
            # This is None, and so accepts writes, unless `freeze` is in effect.
            self.refusal = self._frozen
            log.info("disk takes writes again")


class _NumberedRows(Protocol):
    @property
    def sequence(self) -> int: ...

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None: ...


def last_data_batch(store: _NumberedRows) -> int:
    """Return the number of the last batch that may have changed data.

    Derived state is current if it was stored with this number. Test writes do not count, because
    they take numbers but lack the rows of `Committer.number_batches`.
    """
    # Each test write stores its own batch number, and the number of the last batch with data. A
    # missing row fails to unpack, and means that there has been no test write.
    try:
        probe_batch, data_batch = _PROBED_NUMBERS.unpack(store.get(*_PROBED) or b"")
    except Damaged, StorageError, struct.error:
        return store.sequence
    return int(data_batch) if probe_batch == store.sequence else store.sequence


def _write_and_remove(engine: Engine, data_batch: int) -> None:
    """Write a test row to the log and the tables, then remove it. Raises like `Engine.apply`.

    Both batches also store ``data_batch``, for `last_data_batch`.
    """

    def apply(change: RowChange) -> None:
        # The first number is the one that this batch will get.
        numbers = _PROBED_NUMBERS.pack(engine.sequence + 1, data_batch)
        engine.apply([change, RowChange(*_PROBED, numbers)])

    apply(RowChange(Space.META, _PROBE_PARTITION, PROBE_REMOVAL.key, bytes(PROBE_BYTES)))
    # Stop once the log is empty, because the later steps can take a long time.
    while engine.checkpoint() and engine.log_bytes:
        pass
    apply(PROBE_REMOVAL)
