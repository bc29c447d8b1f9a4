"""The requests and threads that a single node's writes need, and when readers see the writes."""

from __future__ import annotations

import errno
import threading
import tracemalloc
from collections import Counter
from functools import partial

import pytest
import trio

from dynamo_py import Store, open_node, open_store, sync
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    QuorumNotMet,
)
from dynamo_py.requests.coordinator.get import GetCoordinator
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.runtime.loop import uring
from dynamo_py.server.clients.committed_reads import CommittedReads
from dynamo_py.storage.engines import logged
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.wire.keys import routing_key


class HeldSync:
    """Replaces the sync of the commit log, and blocks until the ``with`` block ends."""

    def __init__(self, monkeypatch, *, fails=False):
        self.reached, self._released = threading.Event(), threading.Event()
        self.threads = set()
        self._fails = fails
        monkeypatch.setattr(logged, "sync_data", self)

    def __call__(self, file):
        self.threads.add(threading.current_thread().name)
        self.reached.set()
        self._released.wait()
        if self._fails:
            raise OSError(errno.EIO, "the disk has failed")

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._released.set()


async def test_writes_in_memory_need_no_get_and_no_thread(monkeypatch):
    threads, apply = set(), MemoryEngine.apply

    def recording_apply(engine, batch):
        threads.add(threading.get_ident())
        apply(engine, batch)

    monkeypatch.setattr(MemoryEngine, "apply", recording_apply)
    monkeypatch.delattr(GetCoordinator, "begin")
    async with open_node(None) as node:
        bucket = Store(EmbeddedRequests(node.node)).bucket("b")
        await in_parallel(partial(bucket.put, "k", b"sibling"), 2)
        await in_parallel(partial(bucket.overwrite, "k", b"new"), 5)
        await in_parallel(partial(bucket.counter("n").add, 1), 5)
        assert len((await node.store.bucket("b").get("k")).siblings) == 1
        assert await bucket.counter("n").add(1) == 6
    assert threads == {threading.get_ident()}


@pytest.mark.slow
async def test_a_burst_on_a_large_set_does_not_keep_its_intermediate_records():
    burst, set_bytes = 100, 200_000
    async with open_store("memory:") as store:
        members = store.bucket("b").set_of("k")
        await members.add(*(str(number).ljust(1000) for number in range(set_bytes // 1000)))
        tracemalloc.start()
        try:
            await in_parallel(partial(members.add, "new", timeout=60), burst)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < burst * set_bytes / 2


@pytest.mark.slow
def test_a_caller_times_out_while_the_nodes_own_thread_waits_for_the_disk(tmp_path, monkeypatch):
    with sync.open_node(tmp_path) as node:
        bucket = node.store.bucket("b")
        bucket.overwrite("k", b"old")
        with HeldSync(monkeypatch) as disk:
            with pytest.raises(DeadlineExceeded):
                bucket.overwrite("k", b"new", timeout=0.2)
            disk.reached.wait()
            assert disk.threads == {"dynamo_py node"}
            assert bucket.get("k").one() == b"old"


@pytest.mark.slow
@pytest.mark.parametrize("fails", [False, True])
async def test_reads_through_the_node_wait_for_the_commit(tmp_path, monkeypatch, fails):
    outcomes, held, hold = [], trio.Semaphore(0), CommittedReads.hold

    def counting_hold(*arguments, **options):
        held.release()
        hold(*arguments, **options)

    async def get():
        return (await bucket.get("g/k", timeout=60)).one()

    async def scan():
        return b"".join([each.one() async for each in bucket.scan("g/", values=True)])

    async def create():
        await bucket.put("g/k", b"other", if_absent=True, timeout=60)

    async def record(read):
        try:
            outcomes.append(await read())
        except DynamoError as error:
            outcomes.append(type(error))

    monkeypatch.setattr(uring, "_ring", lambda: None)
    async with open_node(tmp_path) as node, trio.open_nursery() as nursery:
        bucket = Store(EmbeddedRequests(node.node)).bucket("sorted/b")
        await bucket.overwrite("g/k", b"old")
        with HeldSync(monkeypatch, fails=fails):
            with pytest.raises(QuorumNotMet):
                await bucket.overwrite("g/k", b"new", timeout=0.3)
            with pytest.raises(DeadlineExceeded):
                await bucket.get("g/k", timeout=0.02)
            assert not (await bucket.get("other")).exists
            monkeypatch.setattr(CommittedReads, "hold", counting_hold)
            for read in (get, scan, create):
                nursery.start_soon(record, read)
                await held.acquire()
            assert outcomes == []
    assert Counter(outcomes) == ({NodeUnavailable: 3} if fails else {b"new": 2, ConditionFailed: 1})


@pytest.mark.slow
async def test_a_drop_waits_for_the_commit_of_another_callers_delete(tmp_path, monkeypatch):
    held, hold = trio.Event(), CommittedReads.hold

    def noting_hold(*arguments, **options):
        held.set()
        hold(*arguments, **options)

    async def drop():
        await node.store.low_level.delete_keys(routing_key("b", "k"))
        assert not (await bucket.get("k")).exists

    monkeypatch.setattr(uring, "_ring", lambda: None)
    async with open_node(tmp_path) as node, trio.open_nursery() as nursery:
        bucket = node.store.bucket("b")
        stored = await bucket.put("k", b"old")
        with HeldSync(monkeypatch):
            with pytest.raises(QuorumNotMet):
                await bucket.delete("k", context=stored, timeout=0.3)
            monkeypatch.setattr(CommittedReads, "hold", noting_hold)
            nursery.start_soon(drop)
            await held.wait()
