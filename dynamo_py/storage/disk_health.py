"""Whether the disk takes writes, and which ones are refused while it is full or broken.

    accepting --a write fails-------------> refusing --a probe succeeds--> accepting
    accepting --an fsync fails------------> refusing until the process is restarted

A full disk is noticed before a write fails, while there still is a reserve. What makes room is
accepted until that is used up.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial

from dynamo_py.errors import DiskFull, StorageError, SyncFailed, without_frames
from dynamo_py.observability.log import get_logger
from dynamo_py.runtime.environment import Offload
from dynamo_py.storage.engine import DiskSpace, Engine, RowChange, Space
from dynamo_py.storage.pending import copied

PROBE_INTERVAL_S = 1.0
"""While writes are refused, how often to try whether the disk takes them again."""

MEASURED_BYTES = 256 * 1024
"""After how many written bytes the room on the disk is measured again."""

PROBE_BYTES = 1024 * 1024
"""How much room a full disk must have again. With less, a node would go back and forth."""

_PROBE_PARTITION = -1  # No partition of the ring has this number.

log = get_logger(__name__)


class DiskHealth:
    """Of the disk below one engine.

    ``is_delete`` says which changes are accepted while it is nearly full. ``begin_checkpoint`` may
    give back what deletes have freed. ``now`` is a clock in seconds.
    """

    def __init__(
        self,
        engine: Engine,
        *,
        is_delete: Callable[[RowChange], bool],
        begin_checkpoint: Callable[[], None],
        now: Callable[[], float],
    ) -> None:
        self._engine = engine
        self._now = now
        self._is_delete = is_delete
        self._begin_checkpoint = begin_checkpoint
        self.refusal: StorageError | None = None
        """Why writes are refused, if they are."""
        self._takes_deletes = False
        """Whether those that make room are accepted all the same."""
        self._refused_at = -math.inf
        self._unmeasured_bytes = 0
        """How much was written since the room was measured."""

    @property
    def is_full(self) -> bool:
        """Whether writes are refused because the disk is full, or nearly so."""
        return isinstance(self.refusal, DiskFull)

    @property
    def why_broken(self) -> str:
        """Why all writes are refused, though there may be room; empty if they are not."""
        return "" if self.refusal is None or self.is_full else self.refusal.message

    def check(self, changes: Sequence[RowChange]) -> None:
        """Raise the error of the last failure if ``changes`` are refused.

        Those are accepted that make room, and the few small ones that a node needs to go on.
        """
        if self.refusal is not None and not (
            self._takes_deletes and all(map(self._is_delete, changes))
        ):
            raise copied(self.refusal, is_applied=False)

    def note_written(self, size_bytes: int) -> None:
        """Note that so much was written, which may have filled the disk."""
        self._unmeasured_bytes += size_bytes
        if self._unmeasured_bytes >= MEASURED_BYTES:
            self.measure_space()

    def measure_space(self) -> None:
        """Accept only what makes room, if there is little of it."""
        self._unmeasured_bytes = 0
        if self.refusal is None and self._engine.disk_space() is not DiskSpace.ALL:
            log.error("disk nearly full: writes are refused but for deletes; free some space on it")
            self.refuse(DiskFull("the disk is nearly full, so only deletes are taken"))

    def refuse(self, error: StorageError) -> None:
        """Refuse writes after ``error``, until a probe succeeds."""
        # A failed fsync is final, even if a checkpoint fails for another reason after it.
        if not isinstance(self.refusal, SyncFailed):
            self.refusal = without_frames(error)
        self._takes_deletes = self.is_full and self._engine.disk_space() is not DiskSpace.NOTHING
        self._refused_at = self._now()

    @property
    def probe_at(self) -> float:
        """When to `probe`; infinite if that is not needed or would not help."""
        if self.refusal is None or isinstance(self.refusal, SyncFailed):
            return math.inf
        return self._refused_at + PROBE_INTERVAL_S

    async def probe(self, offload: Offload) -> None:
        """Try whether the disk takes writes again. Nothing else may write meanwhile."""
        if (
            isinstance(self.refusal, DiskFull)
            and self._engine.disk_space(4 * PROBE_BYTES) is not DiskSpace.ALL
        ):
            self._begin_checkpoint()
            self.refuse(self.refusal)
            return
        try:
            await offload(partial(_write_and_remove, self._engine))
        except StorageError as error:
            self.refuse(error)
        else:
            self.refusal = None
            log.info("disk takes writes again")


def _write_and_remove(engine: Engine) -> None:
    """Write something into the log and the tables, and remove it. Raises as `Engine.apply` does."""
    key = b"probe"
    engine.apply([RowChange(Space.META, _PROBE_PARTITION, key, bytes(PROBE_BYTES))])
    while engine.checkpoint() and engine.log_bytes:  # What follows may take long.
        pass
    engine.apply([RowChange(Space.META, _PROBE_PARTITION, key, None)])
