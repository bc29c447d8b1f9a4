"""Group commit on a memory engine: order, batches, reads, syncs, failures and the end."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from builders import build_committer
from dynamo_py.errors import DiskFull, Overloaded, StorageError, SyncFailed
from dynamo_py.storage import committer as committer_module
from dynamo_py.storage.checkpoints import CHECKPOINT_AFTER_S, LOG_BYTES_MAX
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.disk_health import MEASURED_BYTES, PROBE_INTERVAL_S
from dynamo_py.storage.engine import STEP_ROWS, DiskSpace, Durability, RowChange, Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.testing.machines.disk import Disk
from dynamo_py.testing.machines.engine import SimulatedEngine
from dynamo_py.testing.machines.trace_hash import TraceHash


class RecordingEngine(MemoryEngine):
    """A memory engine that records its calls, and fails as the test says."""

    def __init__(self, durability: Durability = "commit") -> None:
        super().__init__()
        self.its_durability = durability
        self.failures: list[Exception] = []
        """What the next calls raise."""
        self.calls: list[str] = []
        self.log_bytes = 0
        self.its_room = DiskSpace.ALL

    @property
    def durability(self) -> Durability:
        return self.its_durability

    def disk_space(self, more_bytes: int = 0) -> DiskSpace:
        return self.its_room

    def apply(self, batch: Sequence[RowChange]) -> None:
        self.record(f"apply {len(batch)}")
        super().apply(batch)

    def sync(self) -> None:
        self.record("sync")

    def checkpoint(self, rows: int = STEP_ROWS) -> bool:
        self.record("checkpoint")
        self.log_bytes = 0
        return False

    def record(self, call: str) -> None:
        self.calls.append(call)
        if self.failures:
            raise self.failures.pop(0)


class Gate:
    """An offload whose work waits while the gate is shut."""

    def __init__(self, *, is_open: bool = True) -> None:
        self.opened = trio.Event()
        self.arrived = trio.Event()
        if is_open:
            self.opened.set()

    async def __call__[T](self, work: Callable[[], T], /) -> T:
        self.arrived.set()
        with trio.CancelScope(shield=True):
            await self.opened.wait()
        return work()

    def open(self) -> None:
        self.opened.set()

    def shut(self) -> None:
        self.opened = trio.Event()
        self.arrived = trio.Event()


class Outcomes:
    """What the callbacks were called with, in order."""

    def __init__(self) -> None:
        self.all: list[tuple[str, StorageError | None]] = []

    def of(self, name: str) -> Callable[[StorageError | None], None]:
        return lambda error: self.all.append((name, error))

    @property
    def kinds(self) -> list[tuple[str, type | None]]:
        return [(name, None if error is None else type(error)) for name, error in self.all]


def put(key: bytes, value: bytes = b"v", partition: int = 1) -> RowChange:
    return RowChange(Space.RECORDS, partition, key, value)


def remove(key: bytes, partition: int = 1) -> RowChange:
    return RowChange(Space.RECORDS, partition, key, None)


@asynccontextmanager
async def running(committer: Committer) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(committer.run)
        await trio.testing.wait_all_tasks_blocked()
        yield
        await committer.aclose()


# --- order and batches -------------------------------------------------------------------------


async def test_a_submission_is_read_at_once_and_called_back_when_committed():
    engine, outcomes = RecordingEngine(), Outcomes()
    committer = build_committer(engine, Gate())
    async with running(committer):
        committer.submit([put(b"a", b"1")], outcomes.of("first"))
        assert committer.get(Space.RECORDS, 1, b"a") == b"1"
        assert engine.get(Space.RECORDS, 1, b"a") is None
        assert outcomes.all == []
        await committer.drain()
        assert outcomes.all == [("first", None)]
        assert engine.get(Space.RECORDS, 1, b"a") == b"1"
        committer._check()


async def test_what_nobody_waits_for_is_committed_with_what_comes_next():
    engine, outcomes = RecordingEngine(), Outcomes()
    committer = build_committer(engine, Gate())
    async with running(committer):
        committer.submit([put(b"a")], None)
        await trio.testing.wait_all_tasks_blocked()
        assert committer.get(Space.RECORDS, 1, b"a") == b"v"
        assert engine.calls == []
        committer.submit([put(b"b")], outcomes.of("b"))
        await committer.drain()
        assert outcomes.all == [("b", None)]
        assert engine.calls == ["apply 2"]
        committer.submit([put(b"c")], None)
    assert engine.calls == ["apply 2", "apply 1"]


async def test_a_change_without_a_callback_is_also_deferred_if_a_callback_submits_it():
    engine = RecordingEngine()
    committer = build_committer(engine, Gate())
    async with running(committer):
        committer.submit([put(b"a")], lambda error: committer.submit([put(b"b")], None))
        await trio.testing.wait_all_tasks_blocked()
        assert engine.calls == ["apply 1"]
    assert engine.calls == ["apply 1", "apply 1"]


async def test_deferred_changes_do_not_keep_a_node_with_little_memory_from_writing():
    committer = build_committer(RecordingEngine(), Gate())
    async with running(committer):
        committer.submit([put(b"a", bytes(committer_module.LOW_MEMORY_BYTES_MAX))], None)
        committer.save_memory(is_short=True)
        await trio.testing.wait_all_tasks_blocked()
        await committer.drain()
        assert committer.statistics().changes == 1


async def test_submissions_during_a_commit_make_the_next_batch():
    engine, outcomes, gate = RecordingEngine(), Outcomes(), Gate(is_open=False)
    committer = build_committer(engine, gate)
    async with running(committer):
        committer.submit([put(b"a")], outcomes.of("a"))
        await gate.arrived.wait()
        for name in ("b", "c", "d"):
            committer.submit([put(name.encode())], outcomes.of(name))
        gate.open()
        await committer.drain()
    assert [name for name, _ in outcomes.all] == ["a", "b", "c", "d"]
    assert engine.calls == ["apply 1", "apply 3"]
    statistics = committer.statistics()
    assert (statistics.commits, statistics.changes) == (2, 4)
    assert (statistics.pending_changes, statistics.pending_bytes) == (0, 0)


async def test_reads_see_pending_over_in_flight_over_committed():
    engine, outcomes, gate = RecordingEngine(), Outcomes(), Gate()
    engine.apply([put(b"a", b"old"), put(b"b", b"old"), put(b"c", b"old"), put(b"d", b"old")])
    committer = build_committer(engine, gate)
    async with running(committer):
        gate.shut()
        committer.submit([put(b"b", b"in flight"), put(b"c", b"in flight")], outcomes.of("1"))
        await gate.arrived.wait()
        committer.submit([remove(b"c"), remove(b"d"), put(b"e", b"pending")], outcomes.of("2"))
        expected = {b"a": b"old", b"b": b"in flight", b"c": None, b"d": None, b"e": b"pending"}
        for _ in range(2):
            for key, value in expected.items():
                assert committer.get(Space.RECORDS, 1, key) == value
            assert committer.scan(Space.RECORDS, 1, b"", 10).rows == tuple(
                (key, value) for key, value in expected.items() if value is not None
            )
            committer._check()
            gate.open()
            await committer.drain()


async def test_records_that_are_read_together_show_the_newest_change():
    gate = Gate()
    committer = build_committer(MemoryEngine(), gate)
    addresses = [(1, key) for key in (b"cached", b"in flight", b"pending", b"removed", b"missing")]
    async with running(committer):
        committer.submit([put(key, b"0") for _, key in addresses[:-1]], None)
        await committer.drain()
        assert list(committer.get_records(addresses * 2).values()) == [b"0"] * 4 + [None]
        gate.shut()
        committer.submit([put(b"in flight", b"1"), put(b"pending", b"1")], lambda error: None)
        await gate.arrived.wait()
        committer.submit([put(b"pending", b"2"), remove(b"removed")], None)
        expected = dict(zip(addresses, (b"0", b"1", b"2", None, None), strict=True))
        assert committer.get_records(addresses) == expected
        gate.open()
        await committer.drain()
        assert committer.get_records(addresses) == expected
        committer._check()


async def test_is_empty_counts_pending_rows():
    committer = build_committer(RecordingEngine(), gate := Gate(is_open=False))
    async with running(committer):
        assert committer.is_empty(Space.RECORDS)
        committer.submit([RowChange(Space.META, 0, b"m", b"")], Outcomes().of("m"))
        assert committer.is_empty(Space.RECORDS)
        committer.submit([put(b"a")], Outcomes().of("a"))
        assert not committer.is_empty(Space.RECORDS)
        gate.open()


async def test_a_submission_without_changes_waits_for_all_before_it_and_writes_nothing():
    engine, outcomes, gate = RecordingEngine(), Outcomes(), Gate(is_open=False)
    committer = build_committer(engine, gate)
    async with running(committer):
        committer.submit([put(b"a")], outcomes.of("a"))
        await gate.arrived.wait()
        committer.submit([], outcomes.of("nothing"), durable=True)
        await trio.testing.wait_all_tasks_blocked()
        assert outcomes.all == []
        gate.open()
        await committer.drain()
    assert outcomes.all == [("a", None), ("nothing", None)]
    assert engine.calls == ["apply 1"]


async def test_a_callback_may_submit_again():
    committer, outcomes = build_committer(RecordingEngine(), Gate()), Outcomes()

    def submit_again(error: StorageError | None) -> None:
        committer.submit([put(b"b")], outcomes.of("second"))

    async with running(committer):
        committer.submit([put(b"a")], submit_again)
        await committer.drain()
        await committer.drain()
    assert outcomes.all == [("second", None)]


async def test_submissions_are_refused_while_too_much_is_pending(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(committer_module, "PENDING_BYTES_MAX", 1000)
    outcomes, gate = Outcomes(), Gate(is_open=False)
    committer = build_committer(RecordingEngine(), gate)
    async with running(committer):
        committer.submit([put(b"a", bytes(1000))], outcomes.of("a"))
        with pytest.raises(Overloaded) as refused:
            committer.submit([put(b"b")], outcomes.of("b"))
        assert refused.value.retryable
        assert committer.get(Space.RECORDS, 1, b"b") is None
        gate.open()
        await trio.testing.wait_all_tasks_blocked()
        committer.submit([put(b"b")], outcomes.of("b"))
    assert outcomes.all == [("a", None), ("b", None)]


async def test_a_row_that_is_damaged_on_disk_and_still_cached_is_written_again(autojump_clock):
    disk = Disk(random.Random(1), TraceHash(trio.current_time), name="a")
    engine = SimulatedEngine(disk.boot(), Path("/store"))
    committer = build_committer(engine, Gate())
    async with running(committer):
        for key in (b"cached", b"lost"):
            committer.submit([put(key)], lambda error: None)
        await committer.drain()
        assert committer.get(Space.RECORDS, 1, b"cached") == b"v"
        for key in (b"cached", b"lost"):
            disk.corrupt_row(Path("/store"), (Space.RECORDS, 1, key))
        page = committer.scan(Space.RECORDS, 1, b"", 10)
        assert (page.rows, page.damaged_keys) == (((b"cached", b"v"),), (b"lost",))
        await committer.drain()
        assert engine.get(Space.RECORDS, 1, b"cached") == b"v"


@pytest.mark.parametrize("newer", [b"new", None])
async def test_a_damaged_row_is_not_written_again_over_a_newer_write(autojump_clock, newer):
    disk = Disk(random.Random(1), TraceHash(trio.current_time), name="a")
    engine = SimulatedEngine(disk.boot(), Path("/store"))
    committer = build_committer(engine, Gate())
    async with running(committer):
        committer.submit([put(b"k")], lambda error: None)
        await committer.drain()
        disk.corrupt_row(Path("/store"), (Space.RECORDS, 1, b"k"))
        committer.submit([RowChange(Space.RECORDS, 1, b"k", newer)], lambda error: None)
        committer.scan(Space.RECORDS, 1, b"", 10)
        await committer.drain()
        assert engine.get(Space.RECORDS, 1, b"k") == newer


# --- syncs -------------------------------------------------------------------------------------


@pytest.mark.parametrize("durability", ["interval", "none"])
async def test_without_durability_only_durable_submissions_wait_for_a_sync(
    durability: Durability,
):
    engine, outcomes = RecordingEngine(durability), Outcomes()
    committer = build_committer(engine, Gate())
    async with running(committer):
        committer.submit([put(b"a")], outcomes.of("a"))
        await committer.drain()
        assert engine.calls == ["apply 1"]
        committer.submit([put(b"b")], outcomes.of("b"), durable=True)
        await committer.drain()
        assert engine.calls == ["apply 1", "apply 1", "sync"]
        await committer.drain(durable=True)
        assert engine.calls == ["apply 1", "apply 1", "sync"], "nothing was written since"
        committer.submit([put(b"c")], outcomes.of("c"))
        await committer.drain(durable=True)
        assert engine.calls[3:] == ["apply 1", "sync"]


async def test_with_durability_interval_a_sync_follows_within_the_interval(
    autojump_clock: trio.testing.MockClock,
):
    engine = RecordingEngine("interval")
    committer = build_committer(engine, Gate(), sync_interval_s=5)
    async with running(committer):
        await trio.sleep(1)
        committer.submit([put(b"a")], Outcomes().of("a"))
        await trio.sleep(3.9)
        assert engine.calls == ["apply 1"]
        await trio.sleep(0.2)
        assert engine.calls == ["apply 1", "sync"]
        await trio.sleep(100)
        assert engine.calls == ["apply 1", "sync"], "there is nothing new to sync"


async def test_with_durability_interval_syncs_keep_their_interval_under_steady_load(
    autojump_clock: trio.testing.MockClock,
):
    engine = RecordingEngine("interval")
    committer = build_committer(engine, Gate(), sync_interval_s=5)
    async with running(committer):
        for _ in range(12):
            committer.submit([put(b"a")], Outcomes().of("a"))
            await trio.sleep(1)
        assert engine.calls.count("sync") == 2


@pytest.mark.parametrize("durability", ["interval", "none"])
async def test_closing_syncs_what_was_applied(durability: Durability):
    engine = RecordingEngine(durability)
    committer = build_committer(engine, Gate())
    async with running(committer):
        committer.submit([put(b"a")], Outcomes().of("a"))
    assert engine.calls == ["apply 1", "sync"]


# --- a full log --------------------------------------------------------------------------------


@pytest.mark.parametrize("durability", ["commit", "interval"])
async def test_with_a_full_log_a_commit_waits_for_a_checkpoint(durability: Durability):
    engine, outcomes = RecordingEngine(durability), Outcomes()
    engine.log_bytes = LOG_BYTES_MAX
    committer = build_committer(engine, Gate())
    committer.submit([put(b"a")], outcomes.of("a"))
    async with running(committer):
        await committer.drain()
        assert engine.calls[:2] == ["checkpoint", "apply 1"]
        assert outcomes.all == [("a", None)]


async def test_a_commit_waits_for_a_checkpoint_of_a_small_log_if_the_disk_is_tight(autojump_clock):
    engine = RecordingEngine("commit")
    committer = build_committer(engine, Gate())
    async with running(committer):
        engine.log_bytes = engine.log_bytes_max = 1000
        committer.submit([put(b"a")], Outcomes().of("a"))
        with trio.fail_after(1):
            await committer.drain()
        assert engine.calls[:2] == ["checkpoint", "apply 1"]


async def test_a_commit_fails_if_the_checkpoint_it_waits_for_fails(
    autojump_clock: trio.testing.MockClock,
):
    engine, outcomes = RecordingEngine(), Outcomes()
    engine.log_bytes = LOG_BYTES_MAX
    engine.failures = [DiskFull("no room")]
    committer = build_committer(engine, Gate())
    committer.submit([put(b"a")], outcomes.of("a"))
    async with running(committer):
        assert outcomes.kinds == [("a", DiskFull)]
        with pytest.raises(DiskFull):
            committer.submit([put(b"b")], outcomes.of("b"))
        await trio.sleep(10)
        committer.submit([put(b"c")], outcomes.of("c"))
        await committer.drain()
        assert outcomes.kinds == [("a", DiskFull), ("c", None)]


# --- failures ----------------------------------------------------------------------------------


async def test_a_failed_commit_fails_all_that_is_pending_and_none_of_it_is_seen():
    engine, outcomes, gate = RecordingEngine(), Outcomes(), Gate(is_open=False)
    engine.failures = [StorageError("it broke")]
    seen_at_failure: list[bytes | None] = []

    def on_failure(error: StorageError) -> None:
        outcomes.of("owner")(error)
        seen_at_failure.append(committer.get(Space.RECORDS, 1, b"b"))

    committer = build_committer(engine, gate, on_failure=on_failure)
    async with running(committer):
        committer.submit([put(b"a")], outcomes.of("a"))
        await gate.arrived.wait()
        committer.submit([put(b"b")], outcomes.of("b"))
        gate.open()
        with pytest.raises(StorageError, match="it broke"):
            await committer.drain()
        assert outcomes.kinds == [("owner", StorageError), ("a", StorageError), ("b", StorageError)]
        assert len({id(error) for _, error in outcomes.all}) == 3, "each gets an error of its own"
        assert outcomes.all[1][1] is not None
        assert outcomes.all[1][1].outcome == "unknown"
        assert seen_at_failure == [None]
        assert committer.get(Space.RECORDS, 1, b"a") is None
        with pytest.raises(StorageError, match="it broke") as refused:
            committer.submit([put(b"c")], outcomes.of("c"))
        assert refused.value.outcome == "not_applied"
        assert committer.statistics().failures == 1
        committer._check()
    assert engine.calls == ["apply 1"]


async def test_a_full_disk_refuses_until_a_probe_finds_room(
    autojump_clock: trio.testing.MockClock,
):
    engine, outcomes = RecordingEngine(), Outcomes()
    engine.failures = [DiskFull("no room"), DiskFull("still no room")]
    committer = build_committer(engine, Gate())
    async with running(committer):
        committer.submit([put(b"a")], outcomes.of("a"))
        await trio.sleep(PROBE_INTERVAL_S / 2)
        assert outcomes.kinds == [("a", DiskFull)]
        for _ in range(2):  # The first probe fails.
            with pytest.raises(DiskFull) as refused:
                committer.submit([put(b"b")], outcomes.of("b"))
            assert refused.value.retryable
            await trio.sleep(PROBE_INTERVAL_S)
        committer.submit([put(b"b")], outcomes.of("b"))
        await committer.drain()
        assert outcomes.kinds == [("a", DiskFull), ("b", None)]
        assert engine.get(Space.META, -1, b"probe") is None, "the test row is removed"


@pytest.mark.parametrize("error", [DiskFull("no room"), StorageError("I/O error")])
@pytest.mark.parametrize("fails_first", [True, False])
async def test_a_frozen_store_takes_no_writes_although_its_disk_recovers(
    autojump_clock: trio.testing.MockClock, error: StorageError, fails_first: bool
):
    engine, outcomes = RecordingEngine(), Outcomes()
    engine.failures = [error]
    committer = build_committer(engine, Gate())
    async with running(committer):
        committer.submit([put(b"a")], outcomes.of("a"))
        if fails_first:
            await trio.sleep(PROBE_INTERVAL_S / 2)
        committer.disk.freeze("frozen")
        for _ in range(3):
            await trio.sleep(PROBE_INTERVAL_S / 4)
            for change in (put(b"b"), remove(b"b")):
                with pytest.raises(StorageError):
                    committer.submit([change], outcomes.of("b"))
            await trio.sleep(PROBE_INTERVAL_S)
        committer.disk.unfreeze()
        committer.submit([put(b"c")], outcomes.of("c"))
        await committer.drain()
    assert outcomes.kinds == [("a", type(error)), ("c", None)]


async def test_a_nearly_full_disk_takes_deletes_and_nothing_is_dropped(
    autojump_clock: trio.testing.MockClock,
):
    engine, outcomes = RecordingEngine(), Outcomes()
    committer = build_committer(engine, Gate())
    async with running(committer):
        engine.its_room = DiskSpace.DELETES
        committer.submit([put(b"a", bytes(MEASURED_BYTES))], outcomes.of("a"))
        committer.submit([put(b"b")], outcomes.of("b"))
        await committer.drain()
        assert outcomes.kinds == [("a", None), ("b", None)]
        assert committer.disk.is_full
        for changes in ([put(b"c")], [remove(b"a"), put(b"c")]):
            with pytest.raises(DiskFull, match="only deletes"):
                committer.submit(changes, outcomes.of("c"))
        committer.submit([remove(b"a")], outcomes.of("delete"))
        await committer.drain()
        committer._check()
        assert outcomes.kinds[2:] == [("delete", None)]
        # A node that joins is the way out, so the members must be able to store that it did.
        committer.submit([RowChange(Space.META, 0, b"members", b"5")], outcomes.of("cluster"))
        await committer.drain()
        assert outcomes.kinds[3:] == [("cluster", None)]
        engine.its_room = DiskSpace.NOTHING
        await trio.sleep(PROBE_INTERVAL_S * 2)
        with pytest.raises(DiskFull):
            committer.submit([remove(b"b")], outcomes.of("delete"))
        engine.its_room = DiskSpace.ALL
        await trio.sleep(PROBE_INTERVAL_S * 2)
        assert not committer.disk.is_full
        committer.submit([put(b"c")], outcomes.of("c"))
        await committer.drain()
        assert outcomes.kinds[4:] == [("c", None)]


async def test_a_disk_with_room_for_the_log_only_is_still_full(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
):
    engine, outcomes = RecordingEngine(), Outcomes()
    engine.failures = [DiskFull("no room")]
    committer = build_committer(engine, Gate())
    async with running(committer):
        committer.submit([put(b"a")], outcomes.of("a"))
        await trio.sleep(PROBE_INTERVAL_S / 2)
        assert outcomes.kinds == [("a", DiskFull)]

        def only_the_log(call: str) -> None:
            engine.calls.append(call)
            if call == "checkpoint":
                raise DiskFull("no room for the main file")

        monkeypatch.setattr(engine, "record", only_the_log)
        await trio.sleep(PROBE_INTERVAL_S)
        assert engine.calls[1:] == ["apply 2", "checkpoint"]
        with pytest.raises(DiskFull):
            committer.submit([put(b"b")], outcomes.of("b"))
        monkeypatch.setattr(engine, "record", engine.calls.append)
        await trio.sleep(PROBE_INTERVAL_S)
        committer.submit([put(b"b")], outcomes.of("b"))
        await committer.drain()
        assert outcomes.kinds[1:] == [("b", None)]


async def test_after_a_failed_sync_submissions_are_refused_until_a_restart(
    autojump_clock: trio.testing.MockClock,
):
    engine, outcomes = RecordingEngine(), Outcomes()
    committer = build_committer(engine, Gate())
    async with running(committer):
        engine.log_bytes = 1
        committer.submit([put(b"a")], outcomes.of("a"))
        await committer.drain()
        engine.failures = [SyncFailed("lost pages")]
        committer.submit([put(b"b")], outcomes.of("b"))
        await trio.testing.wait_all_tasks_blocked()
        engine.failures = [DiskFull("no room for the main file")]
        await trio.sleep(CHECKPOINT_AFTER_S * 2)
        assert not engine.failures, "the checkpoint has failed too, which does not matter"
        with pytest.raises(SyncFailed):
            committer.submit([put(b"c")], outcomes.of("c"))
    assert engine.calls == ["apply 1", "apply 1", "checkpoint"]


async def test_a_failed_sync_of_the_interval_is_a_failure_like_any_other(
    autojump_clock: trio.testing.MockClock,
):
    engine, outcomes = RecordingEngine("interval"), Outcomes()
    committer = build_committer(engine, Gate(), on_failure=outcomes.of("owner"))
    async with running(committer):
        committer.submit([put(b"a")], outcomes.of("a"))
        await committer.drain()
        engine.failures = [SyncFailed("lost pages")]
        await trio.sleep(10)
        assert outcomes.kinds == [("a", None), ("owner", SyncFailed)]
        with pytest.raises(SyncFailed):
            await committer.drain(durable=True)
    assert engine.calls == ["apply 1", "sync"], "a second sync would prove nothing"


async def test_a_failed_checkpoint_is_a_failure_like_any_other(
    autojump_clock: trio.testing.MockClock,
):
    engine, outcomes = RecordingEngine(), Outcomes()
    committer = build_committer(engine, Gate(), on_failure=outcomes.of("owner"))
    async with running(committer):
        engine.log_bytes = 1
        committer.submit([put(b"a")], outcomes.of("a"))
        await committer.drain()
        engine.failures = [SyncFailed("lost pages")]
        await trio.sleep(CHECKPOINT_AFTER_S * 2)
        assert outcomes.kinds == [("a", None), ("owner", SyncFailed)]
        with pytest.raises(SyncFailed):
            committer.submit([put(b"b")], outcomes.of("b"))


async def test_an_exception_of_a_callback_is_raised_and_all_other_callbacks_are_called():
    engine, outcomes, gate = RecordingEngine(), Outcomes(), Gate(is_open=False)
    committer = build_committer(engine, gate)

    def faulty(error: StorageError | None) -> None:
        raise ZeroDivisionError

    async def run() -> None:
        with pytest.raises(ZeroDivisionError):
            await committer.run()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        committer.submit([put(b"a")], faulty)
        committer.submit([put(b"b")], outcomes.of("b"))
        await gate.arrived.wait()
        committer.submit([put(b"c")], outcomes.of("c"))
        gate.open()
    assert outcomes.kinds == [("b", None), ("c", StorageError)]


async def test_an_unexpected_exception_of_the_engine_is_raised_and_all_callbacks_are_called():
    engine, outcomes = RecordingEngine(), Outcomes()
    engine.failures = [ZeroDivisionError()]
    committer = build_committer(engine, Gate())
    committer.submit([put(b"a")], outcomes.of("a"))
    with pytest.raises(ZeroDivisionError):
        await committer.run()
    assert outcomes.kinds == [("a", StorageError)]
    committer._check()


# --- the end -----------------------------------------------------------------------------------


async def test_when_cancelled_the_commit_in_flight_ends_and_the_rest_fails():
    engine, outcomes, gate = RecordingEngine(), Outcomes(), Gate(is_open=False)
    committer = build_committer(engine, gate)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(committer.run)
        committer.submit([put(b"a")], outcomes.of("a"))
        await gate.arrived.wait()
        committer.submit([put(b"b")], outcomes.of("b"))
        nursery.cancel_scope.cancel()
        gate.open()
    assert outcomes.kinds == [("a", None), ("b", StorageError)]
    assert engine.get(Space.RECORDS, 1, b"a") == b"v"
    assert committer.get(Space.RECORDS, 1, b"b") is None
    with pytest.raises(StorageError, match="stopped"):
        committer.submit([put(b"c")], outcomes.of("c"))


async def test_closing_commits_what_is_pending_and_refuses_more():
    engine, outcomes, gate = RecordingEngine(), Outcomes(), Gate(is_open=False)
    committer = build_committer(engine, gate)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(committer.run)
        committer.submit([put(b"a")], outcomes.of("a"))
        await gate.arrived.wait()
        committer.submit([put(b"b")], outcomes.of("b"))
        nursery.start_soon(committer.aclose)
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(StorageError, match="closed"):
            committer.submit([put(b"c")], outcomes.of("c"))
        gate.open()
        await committer.aclose()
        assert engine.calls == ["apply 1", "apply 1"]
    assert outcomes.all == [("a", None), ("b", None)]


async def test_closing_a_committer_that_never_ran_fails_what_was_submitted():
    committer, outcomes = build_committer(RecordingEngine(), Gate()), Outcomes()
    committer.submit([put(b"a")], outcomes.of("a"))
    await committer.aclose()
    assert outcomes.kinds == [("a", StorageError)]
    await committer.run()  # returns at once


# --- at random ---------------------------------------------------------------------------------


steps = st.lists(
    st.tuples(
        st.lists(st.tuples(st.sampled_from([b"a", b"b", b"c"]), st.booleans()), max_size=3),
        st.sampled_from(["go on", "go on", "wait", "commit fails"]),
    ),
    max_size=12,
)


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(steps=steps)
def test_each_callback_is_called_once_and_what_it_was_told_is_committed_is_there(
    steps: list[tuple[list[tuple[bytes, bool]], str]],
):
    async def scenario() -> None:
        engine, outcomes = RecordingEngine(), Outcomes()
        committer = build_committer(engine, Gate())
        submitted: list[tuple[str, list[RowChange]]] = []
        async with running(committer):
            for number, (writes, then) in enumerate(steps):
                value = b"%d" % number
                changes = [put(key, value) if is_put else remove(key) for key, is_put in writes]
                committer.submit(changes, outcomes.of(str(number)))
                submitted.append((str(number), changes))
                if then == "commit fails" and changes:
                    engine.failures = [DiskFull("no room")]
                if then != "go on":
                    await trio.testing.wait_all_tasks_blocked()
                    assert engine.failures == []
                    await trio.sleep(2 * PROBE_INTERVAL_S)
                committer._check()
        assert [name for name, _ in outcomes.all] == [name for name, _ in submitted]
        expected = MemoryEngine()
        for (_, changes), (_, error) in zip(submitted, outcomes.all, strict=True):
            if error is None:
                expected.apply(changes)
        rows = expected.scan(Space.RECORDS, 1, b"", 10).rows
        assert engine.scan(Space.RECORDS, 1, b"", 10).rows == rows

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
