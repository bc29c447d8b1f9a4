"""Group commit: whatever is submitted while one commit runs is written and synced by the next.

Nothing waits for a batch to fill: a lone submission is committed at once, and under load the pace
of the disk makes the batches. Reads see pending changes at once
(`dynamo_py.storage.visible_rows`). These are the steps of a commit, in their order:

    submit       Add changes to the newest batch.
    _schedule    Wait until everything that has arrived on the connections was read.
    _commit      Take the oldest batch.
    _write       Write it to the log and sync that, in a thread only if that is necessary.
    _end         Call the callbacks of the batch, in their order, and schedule the next one.

They call each other, so that no task is woken for a commit. `Committer.run` is a task for all that
needs one: a thread, a wait, a time at which something is due. It also begins commits while nothing
is being read.

After a failure no pending change can be trusted, since a later one may build on the one that
failed. So all of them are dropped, first ``on_failure`` is called and then the callback of each
submission, and new submissions are refused until the disk takes writes again
(`dynamo_py.storage.disk_health`).

Invariants: every callback is called exactly once, cancellation included, as long as `Committer.run`
runs or `Committer.aclose` is called; one commit is in flight at a time, with checkpoints beside it
(`dynamo_py.storage.checkpoints`); no `await` stands between reading and writing what `run` and the
steps share.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial

import msgspec
import trio

from dynamo_py.errors import DiskFull, Overloaded, StorageError
from dynamo_py.observability.histogram import Histogram
from dynamo_py.runtime.environment import Offload, Phases, SyncFile
from dynamo_py.runtime.lifetimes import background
from dynamo_py.storage.checkpoints import Checkpoints
from dynamo_py.storage.disk_health import DiskHealth
from dynamo_py.storage.engine import Engine, RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.pending import OnCommit, PendingBatch, call_back, copied
from dynamo_py.storage.row_cache import RowCache
from dynamo_py.storage.visible_rows import VisibleRows

PENDING_BYTES_MAX = 64 * 1024 * 1024
"""Submissions are refused while this much is pending, the batch in flight included."""

SHORT_BYTES_MAX = 1024 * 1024
"""The same bound while memory is short."""

HERE_BYTES_MAX = 256 * 1024
"""A longer batch is applied by a thread: it would hold up the event loop."""

SYNC_INTERVAL_S = 1.0
"""With ``durability=interval``, how long an applied batch waits for its fsync at most."""


class CommitterStatistics(msgspec.Struct, frozen=True):
    """Counts since the start, and what is pending now."""

    commits: int
    changes: int
    commit_seconds: float
    failures: int
    checkpoints: int
    pending_changes: int
    pending_bytes: int


def _ignore(error: StorageError | None) -> None:
    """For callers who have nothing to do then."""


class Committer(VisibleRows):
    """An engine behind an event loop. Call everything from the event loop's thread.

    ``offload`` runs the engine's writing side in a thread: a commit, or a step of a checkpoint. No
    thread is needed for a commit if there is ``sync_file`` and the engine can begin one without.
    ``on_failure`` is called with each failure, before any callback of a submission, and must not
    raise. ``is_delete`` says which changes are accepted while the disk is nearly full. The engine
    remains its owner's, who closes it after `aclose`.
    """

    def __init__(
        self,
        engine: Engine,
        offload: Offload,
        *,
        sync_file: SyncFile | None,
        phases: Callable[[], Phases],
        on_failure: Callable[[StorageError], None],
        is_delete: Callable[[RowChange], bool],
        sync_interval_s: float = SYNC_INTERVAL_S,
    ) -> None:
        super().__init__(engine)
        self._offload = offload
        self._sync_file = sync_file
        self._phases = phases
        self._on_failure = on_failure
        self._sync_interval_s = sync_interval_s if engine.durability == "interval" else math.inf
        self._number_row: Callable[[int], RowChange] | None = None
        self._bytes_max = PENDING_BYTES_MAX
        self._checkpoints = Checkpoints(engine, offload, on_failure=self._on_failed_checkpoint)
        self._failed_checkpoint: StorageError | None = None
        self.disk = DiskHealth(
            engine,
            is_delete=is_delete,
            begin_checkpoint=self._checkpoints.start_now,
            now=trio.current_time,
        )
        self._closed: StorageError | None = None
        self._is_running = False
        self._ended = trio.Event()
        self._wake: trio.Event | None = None
        """What `run` waits for, while it does."""
        self._is_in_flight = False
        """Whether a commit has begun or was scheduled."""
        self._for_thread: tuple[Callable[[], None], Callable[[Exception | None], None]] | None
        self._for_thread = None
        """What the commit in flight needs a thread for, and what to call with the outcome."""
        self._bug: Exception | None = None
        """An exception that was raised in a commit, for `run` to raise."""
        self._is_unsynced = False
        self._synced_at = -math.inf
        self._changes = self._failures = 0
        self.durations = Histogram()
        """Of the commits since the start."""

    @property
    def refusal(self) -> StorageError | None:
        """Why values are refused, if they are."""
        return self.disk.refusal

    # --- the steps of a commit ------------------------------------------------------------

    def submit(
        self, changes: Sequence[RowChange], on_commit: OnCommit | None, *, durable: bool = False
    ) -> None:
        """Make ``changes`` visible now, and commit them together, all or nothing.

        ``on_commit`` is called once, by the event loop, with None when they are committed, else
        with the error. It must not raise, and may submit again. With ``durable`` it waits for the
        fsync even if the engine's durability does not. Without any changes it waits for everything
        that was submitted before. Changes without a callback wait for the next ones that have one,
        so that they cost no commit of their own.

        Raises `Overloaded`, or the error of the last failure; then nothing was submitted.
        """
        if self._closed is not None:
            raise copied(self._closed, is_applied=False)
        if self.disk.refusal is not None:
            self.disk.check(changes)
        pending = self._pending
        if pending.size_bytes >= self._bytes_max:
            raise Overloaded(f"{pending.size_bytes} bytes are waiting to be written already")
        pending.add(changes, on_commit, durable=durable)
        if not self._is_in_flight:
            self._schedule()

    def _schedule(self) -> None:
        """Have what is pending committed once everything that has arrived was read."""
        if self._wake is None:
            return  # `run` is busy, and goes on with it.
        if (  # `run` has something to do before the next commit.
            self._closed is not None
            or self.disk.refusal is not None
            or self._failed_checkpoint is not None
            or self._bug is not None
            or not self._checkpoints.has_room
        ):
            self._wake_run()
        elif self._pending.is_awaited:
            self._is_in_flight = self._phases().commit_later(self._commit)
            if not self._is_in_flight:
                self._wake_run()

    def _commit(self) -> None:
        """Commit the oldest batch: `_end` gets the outcome, perhaps before this returns."""
        self._is_in_flight = True
        batch = self._pending.take()
        is_synced = self._is_sync_needed(batch)
        end = partial(self._end, batch, trio.current_time(), is_synced)
        try:
            self._write(batch, is_synced, end)
        except Exception as error:
            end(error)

    def _write(
        self, batch: PendingBatch, is_synced: bool, end: Callable[[Exception | None], None]
    ) -> None:
        if self._number_row is not None and batch.changes:
            row = self._number_row(self.engine.sequence + 1)
            batch.changes[row.space, row.partition, row.key] = row
        changes, engine, sync_file = list(batch.changes.values()), self.engine, self._sync_file
        if not changes and not is_synced:
            end(None)
        elif (
            sync_file is None
            or not isinstance(engine, LoggedEngine)
            or batch.size_bytes > HERE_BYTES_MAX
            or is_synced
        ):
            self._for_thread = partial(_apply, engine, changes, is_synced), end
            self._wake_run()
        else:  # A thread would have to wait for the interpreter, which the event loop holds.
            engine.begin_commit(changes, sync_file, end)

    def _is_sync_needed(self, batch: PendingBatch) -> bool:
        """Whether the engine is to sync the batch, which it does by itself with `commit`."""
        if self.engine.durability == "commit":
            return False
        is_due = trio.current_time() >= self._synced_at + self._sync_interval_s
        return (self._is_unsynced or bool(batch.changes)) and (batch.is_durable or is_due)

    def _end(
        self, batch: PendingBatch, began: float, is_synced: bool, error: Exception | None
    ) -> None:
        """Call the callbacks of the batch, and schedule the next one."""
        was_unsynced = self._is_unsynced
        try:
            if error is None:
                self._succeed(batch, trio.current_time(), began, is_synced=is_synced)
            elif isinstance(error, StorageError):
                self._fail(error)
            else:
                raise error
        except Exception as bug:  # `run` raises it: whoever called this is not at fault.
            self._bug = bug
        self._is_in_flight = False
        if self._is_unsynced != was_unsynced:
            self._wake_run()  # To sync within the interval.
        else:
            self._schedule()

    def _succeed(self, batch: PendingBatch, now: float, began: float, *, is_synced: bool) -> None:
        if is_synced:
            self._synced_at = now
        if batch.changes or is_synced:
            self._is_unsynced = not is_synced and self.engine.durability != "commit"
            self._changes += len(batch.changes)
            self.durations.count(now - began)
        self._pending.drop(batch)
        renew = self._cache.renew
        for change in batch.changes.values():
            if change.space is Space.RECORDS:
                renew(change.partition, change.key, change.value)
        call_back([batch], None)
        self._checkpoints.note()
        self.disk.note_written(batch.size_bytes)

    def _fail(self, error: StorageError) -> None:
        self._failures += 1
        dropped = self._pending.drop_all()
        is_known = self.disk.is_full and isinstance(error, DiskFull)
        self.disk.refuse(error)
        if dropped or not is_known:  # A full disk is tried each second, and nothing is lost then.
            self._on_failure(error)
        call_back(dropped, error)

    # --- what needs a task ----------------------------------------------------------------

    async def run(self) -> None:
        """Commit until `aclose`. When cancelled, it waits for the commit in flight.

        If it ends for another reason, all pending submissions fail, and `submit` refuses from then
        on.
        """
        assert not self._is_running, "one loop"
        assert not self._ended.is_set(), "one loop"
        self._is_running = True
        self._synced_at = trio.current_time()
        self.disk.measure_space()
        try:
            async with background() as nursery:
                nursery.start_soon(self._checkpoints.run)
                await self._commit_all()
        finally:
            self._close("the storage of this node was stopped")
            with trio.CancelScope(shield=True):
                while self._is_in_flight:
                    await self._go_on_with_commit()
            self._is_running = False
            self._ended.set()
            self._drop_pending()
            if self._bug is not None:
                raise self._bug

    async def _commit_all(self) -> None:
        while (self._pending or self._closed is None) and self._bug is None:
            await trio.lowlevel.checkpoint_if_cancelled()
            if self._is_in_flight:
                await self._go_on_with_commit()
            elif self._failed_checkpoint is not None:
                error, self._failed_checkpoint = self._failed_checkpoint, None
                self._fail(error)
            elif not self._pending:
                await self._wait_idle()
            elif not self._checkpoints.has_room:
                await self._checkpoints.wait_step()
            else:
                self._commit()
        if self._is_unsynced and not self.disk.why_broken:
            try:
                await self._offload(self.engine.sync)
            except StorageError as error:
                self._fail(error)

    async def _go_on_with_commit(self) -> None:
        """Do what the commit in flight needs a thread for, or wait until something has changed."""
        if self._for_thread is None:
            await self._wait_woken()
            return
        (write, end), self._for_thread = self._for_thread, None
        try:
            await self._offload(write)
        except Exception as error:
            end(error)
        except BaseException:  # Cancelled before it began.
            self._is_in_flight = False
            raise
        else:
            end(None)

    async def _wait_idle(self) -> None:
        """Wait for a submission, or until the disk is to be probed or synced, and do that."""
        if self.disk.refusal is not None:
            if not await self._wait_woken(self.disk.probe_at):
                await self.disk.probe(self._offload)
            return
        sync_at = self._synced_at + self._sync_interval_s if self._is_unsynced else math.inf
        if not await self._wait_woken(sync_at):
            self._pending.add((), _ignore, durable=True)

    async def _wait_woken(self, until: float = math.inf) -> bool:
        """Wait for `_wake_run`; returns False if ``until`` comes first."""
        wake = self._wake = trio.Event()
        try:
            if until == math.inf:  # A cancel scope would cost a lone write some percent.
                await wake.wait()
            else:
                with trio.move_on_at(until):
                    await wake.wait()
        finally:
            self._wake = None
        return wake.is_set()

    def _wake_run(self) -> None:
        if self._wake is not None:
            self._wake.set()
            self._wake = None

    def _on_failed_checkpoint(self, error: StorageError) -> None:
        """Have `run` handle it, once no commit is in flight."""
        self._failed_checkpoint = error
        self._wake_run()

    # --- for the owner --------------------------------------------------------------------

    def save_memory(self, *, is_short: bool) -> None:
        """While memory is short, accept little at a time, and free the row cache and the log."""
        self._bytes_max = SHORT_BYTES_MAX if is_short else PENDING_BYTES_MAX
        if is_short:
            self._cache = RowCache()
            self._checkpoints.start_now()

    def number_batches(self, row_of: Callable[[int], RowChange]) -> None:
        """Store with each further batch what ``row_of`` returns for the batch's number."""
        self._number_row = row_of

    async def drain(self, *, durable: bool = False) -> None:
        """Wait until everything submitted so far is committed; raises if that fails.

        With ``durable``, until it is on disk, whatever the engine's durability.
        """
        is_called = trio.Event()
        outcomes: list[StorageError | None] = []

        def on_commit(error: StorageError | None) -> None:
            outcomes.append(error)
            is_called.set()

        self.submit((), on_commit, durable=durable)
        await is_called.wait()
        if outcomes[0] is not None:
            raise outcomes[0]

    async def aclose(self) -> None:
        """Take no more, commit and sync what is pending, and wait until `run` has ended.

        Raises nothing: callbacks get the error of what could not be committed.
        """
        self._close("the storage of this node is closed")
        if not self._is_running:
            self._drop_pending()
            return
        self._wake_run()
        await self._ended.wait()

    def _close(self, reason: str) -> None:
        if self._closed is None:
            self._closed = StorageError(reason)

    def _drop_pending(self) -> None:
        call_back(self._pending.drop_all(), self._closed)

    def statistics(self) -> CommitterStatistics:
        """What was done since the start, and what is pending now."""
        return CommitterStatistics(
            commits=self.durations.total,
            changes=self._changes,
            commit_seconds=self.durations.sum_s,
            failures=self._failures,
            checkpoints=self._checkpoints.count,
            pending_changes=self._pending.changes_count(),
            pending_bytes=self._pending.size_bytes,
        )

    def _check(self) -> None:
        self._pending._check()
        self._cache._check()
        assert not self.disk.why_broken or not self._pending, "refused, yet pending"


def _apply(engine: Engine, changes: list[RowChange], is_synced: bool) -> None:
    """One commit, in a thread."""
    if changes:
        engine.apply(changes)
    if is_synced:
        engine.sync()
