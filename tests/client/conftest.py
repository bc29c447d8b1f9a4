"""Two stand-ins for a cluster: scripted nodes behind real listeners, and a store in memory."""

from __future__ import annotations

import base64
import itertools
import random
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from queue import SimpleQueue

import pytest
import trio

from builders import build_listener
from clients import CLIENTS
from dynamo_py import sync
from dynamo_py.causality import (
    EMPTY,
    Dot,
    Record,
    Sibling,
    decode_context,
    encode_context,
    encode_record,
)
from dynamo_py.causality.hlc import COUNTER_BITS
from dynamo_py.causality.version_vector import ORDERED
from dynamo_py.client.backends.trio_waits import TrioTasks
from dynamo_py.client.routing.many_gets import ManyGets, get_separately
from dynamo_py.client.routing.writes import Writes
from dynamo_py.client.timeouts import DefaultTimeout
from dynamo_py.errors import ConditionFailed, DynamoError, NodeUnavailable
from dynamo_py.net.links.link import NoTimestamps, one_by_one
from dynamo_py.net.links.listener import Listener
from dynamo_py.net.links.trio_link import Link
from dynamo_py.net.tcp.real_environment import TcpTransport
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties, is_strong
from dynamo_py.wire.client.cluster import GetRing, Ring, RingNode
from dynamo_py.wire.client.values import OverwriteMany, StoredMany
from dynamo_py.wire.client.vitals import ReportedProblem, ReportProblems
from dynamo_py.wire.codec import decode_body
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.frames import STALE_RING, Frame
from dynamo_py.wire.handshake import CLIENT, Identity
from dynamo_py.wire.messages import Done, Message
from ring import partition_of, position_of

CLUSTER_ID = b"c" * 16
PARTITIONS = 8
STORED = wire.Stored(b"", ["n1"], [], False, 1, 1)

Script = Callable[[Message], Message | DynamoError | None]


class FakeNode:
    """A node's client port. ``script`` answers; None says nothing at all."""

    def __init__(self, number: int, cluster: FakeCluster) -> None:
        self.name = f"n{number}"
        self.node = bytes([number]) * 16
        self.address = ""
        self.cluster = cluster
        self.script: Script = lambda message: STORED
        self.copy: Script | None = None
        """Answers those who compare copies; without it this node's copy never counts."""
        self.asked: list[Message] = []
        self.frames: list[Frame] = []
        self.reports: SimpleQueue[tuple[int, list[ReportedProblem]]] = SimpleQueue()
        self.links: list[Link] = []
        self.ring_fetches = self.handshakes = 0
        self.is_refusing = False
        self.is_silent = False
        """Whether it answers nothing."""
        self._scope = trio.CancelScope()

    async def start(self, nursery: trio.Nursery, address: str = "127.0.0.1:0") -> None:
        listening = await TcpTransport().listen(address)
        self.address = listening.address
        listener = build_listener(
            listening,
            role=CLIENT,
            identity=lambda: Identity(self.node, self.name, "dynamo", CLUSTER_ID),
            monotonic=trio.current_time,
            timestamps=NoTimestamps(),
            handle=one_by_one(self._handle),
            on_hello=self._on_hello,
        )
        self._scope = trio.CancelScope()
        nursery.start_soon(self._run, listener, self._scope)

    async def _run(self, listener: Listener, scope: trio.CancelScope) -> None:
        with scope:
            await listener.run()

    def _on_hello(self, hello: Message, remote: str) -> None:
        self.handshakes += 1
        if self.is_refusing:
            raise NodeUnavailable("refused")

    def stop(self) -> None:
        self._scope.cancel()

    def _handle(self, link: Link, frame: Frame) -> None:
        message = decode_body(frame.number, frame.body)
        self.links.append(link)
        if self.is_silent or self.cluster.is_silent:
            return
        if isinstance(message, GetRing):
            self.ring_fetches += 1
            self.cluster.changed()
            link.reply(frame, self.cluster.ring)
            return
        if isinstance(message, ReportProblems):
            if message.problems:
                self.reports.put((frame.request_id, message.problems))
            elif frame.request_id:  # The probe before an administrative change.
                link.reply(frame, Done())
            return
        if isinstance(message, wire.GetCopy) and self.copy is None:
            link.reply(frame, wire.Copy(None, 0, 0, self.name, 0))
            return
        self.asked.append(message)
        self.frames.append(frame)
        self.cluster.changed()
        script = self.copy if isinstance(message, wire.GetCopy) else self.script
        reply = script(message)
        if isinstance(reply, DynamoError):
            reply = to_message(reply)
        if reply is not None:
            known = getattr(message, "ring", self.cluster.ring.digest)
            flags = STALE_RING if known != self.cluster.ring.digest else 0
            link.reply_all([(frame.request_id, reply, flags)])


class FakeCluster:
    """Some `FakeNode`s, and the ring that they tell of."""

    def __init__(self, count: int) -> None:
        self.nodes = [FakeNode(number, self) for number in range(1, count + 1)]
        self.ring: Ring
        self.is_silent = False
        """Whether no node answers anything."""
        self.nursery: trio.Nursery
        self.token: trio.lowlevel.TrioToken
        """Of the thread that runs the nodes of `cluster_elsewhere`."""
        self._changed = trio.Event()

    def tell_ring(self, *, digest: int = 1, down: tuple[FakeNode, ...] = ()) -> None:
        """From now on tell this ring: tokens dealt out in turn."""
        self.ring = Ring(
            "dynamo",
            CLUSTER_ID,
            3,
            digest,
            [
                RingNode(n.node, n.name, n.address, "", "down" if n in down else "up")
                for n in self.nodes
            ],
            [token % len(self.nodes) for token in range(PARTITIONS)],
        )

    def changed(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def elsewhere(self, function: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Run an async function where the nodes of `cluster_elsewhere` run."""
        with ThreadPoolExecutor(1) as thread:  # The caller may have an event loop of its own.
            run = partial(trio.from_thread.run, function, *arguments, trio_token=self.token)
            thread.submit(run).result()

    async def wait(self, is_so: Callable[[], bool]) -> None:
        """Wait until a request makes it so."""
        while not is_so():
            await self._changed.wait()

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(node.address for node in self.nodes)

    def by_address(self, address: str) -> FakeNode:
        return next(node for node in self.nodes if node.address == address)

    def answer_all(self, script: Script) -> None:
        for node in self.nodes:
            node.script = script

    @property
    def asked(self) -> list[Message]:
        return [message for node in self.nodes for message in node.asked]


@pytest.fixture
def running_cluster():
    """``async with running_cluster(3) as cluster``: its nodes listen on loopback."""

    @asynccontextmanager
    async def running_cluster(count: int):
        cluster = FakeCluster(count)
        async with trio.open_nursery() as nursery:
            for node in cluster.nodes:
                await node.start(nursery)
            cluster.tell_ring()
            yield cluster
            nursery.cancel_scope.cancel()

    return running_cluster


@pytest.fixture
def cluster_elsewhere(request) -> Iterator[FakeCluster]:
    """A cluster of three nodes on a thread of its own, for clients that do not run trio."""
    count = getattr(request, "param", 3)
    started: SimpleQueue[tuple[FakeCluster, Callable[[], None]]] = SimpleQueue()

    async def main() -> None:
        cluster, token = FakeCluster(count), trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as nursery:
            cluster.nursery, cluster.token = nursery, token
            for node in cluster.nodes:
                await node.start(nursery)
            cluster.tell_ring()
            started.put((cluster, lambda: token.run_sync_soon(nursery.cancel_scope.cancel)))
            await trio.sleep_forever()

    thread = threading.Thread(target=trio.run, args=(main,))
    thread.start()
    cluster, stop = started.get()
    yield cluster
    stop()
    thread.join()


@pytest.fixture
def set_addresses(monkeypatch):
    """``set_addresses(host, …)``: these are the addresses of store.example."""
    resolve = socket.getaddrinfo

    def set_addresses(*hosts: str) -> None:
        def found(host, *arguments, **options):
            known = hosts if host in ("store.example", b"store.example") else (host,)
            return [each for one in known for each in resolve(one, *arguments, **options)]

        monkeypatch.setattr(socket, "getaddrinfo", found)

    return set_addresses


class MemoryRequests:
    """A whole store as one dictionary of records: what a cluster does when nothing fails."""

    def __init__(self) -> None:
        self.is_closed = False
        self.partitions = PARTITIONS
        self.ring_digest = 1
        self.records: dict[bytes, Record] = {}
        self.default_timeout = DefaultTimeout()
        self.properties: dict[str, BucketProperties] = {}
        self.asked: list[Message] = []
        self.before: Callable[[Message], None] = lambda message: None
        """Called with each message before it is carried out: another client's chance."""
        self.knows_conditions = True
        """False: as nodes before release 0.3, which put a value beside what came in between."""
        self._random, self._counters = random.Random(1), itertools.count(1000, 10)
        self.writes = Writes(self.write_id, self.monotonic)

    has_other_regions = is_single_node = False

    def properties_of(self, bucket: str) -> BucketProperties:
        return self.properties.get(bucket, BucketProperties())

    def bucket_set(self, entry: BucketEntry) -> None:
        self.properties[entry.bucket] = entry.properties

    def partition_of(self, key: bytes) -> int:
        return partition_of(position_of(key), self.partitions)

    addresses = ("n0", "n1")

    def coordinator_of(self, partition: int) -> str:
        return f"n{partition % 2}"

    async def ask_at(self, address: str, message: Message, *, timeout_s: float) -> Message:
        return await self.ask(message, timeout_s=timeout_s)

    def report_failure(self, operation: str, scope: bytes, error: DynamoError) -> None:
        """There is no node to tell."""

    def report_queued(self, key: bytes, queued_s: float) -> None:
        """There is no node to tell."""

    def write_id(self) -> bytes:
        return self._random.randbytes(16)

    def monotonic(self) -> float:
        return trio.current_time()

    uptime_s = monotonic

    async def pause(self, seconds_max: float) -> None:
        await trio.sleep(seconds_max)

    runtime = TrioTasks(lambda: pytest.fail("this store has no background work"))

    async def in_parallel(self, task, count: int) -> None:
        await in_parallel(task, count)

    async def get_each(self, gets: ManyGets) -> None:
        await get_separately(self, gets)

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        await trio.lowlevel.checkpoint()
        self.asked.append(message)
        self.before(message)
        match message:
            case wire.Get():
                record = self.records.get(message.key)
                found = None if record is None else encode_record(record)
                return wire.Fetched(found, 0, ["n1", "n2"], False, 2)
            case wire.Put() if is_strong(message.key):
                return self._put_strong(message)
            case wire.Put():
                if message.if_unchanged and self.knows_conditions:
                    held = self.records.get(message.key, EMPTY)
                    if held.siblings_surviving(decode_context(message.context)):
                        raise ConditionFailed("the key has been written since it was read")
                context = message.context
                if message.replaces_all:
                    context = encode_context(self.records.get(message.key, EMPTY).context())
                return self.put(
                    message.key, message.value, context, message.write_id, message.ttl_ms
                )
            case wire.Scan():
                return self._scan(message)
            case OverwriteMany():
                return self._overwrite_many(message)
        return Done()

    def _put_strong(self, put: wire.Put) -> wire.Stored:
        """Refuse what a majority of replicas would refuse."""
        held = self.records.get(put.key, EMPTY)
        newer = (
            held.siblings_surviving(decode_context(put.context)) if put.context else held.values(0)
        )
        if newer and not put.replaces_all:
            record = base64.b64encode(encode_record(held)).decode()
            raise ConditionFailed("written since", record=record, now_ms=1)
        return self.overwrite_strong(put.key, put.value, put.write_id, put.ttl_ms)

    def overwrite_strong(
        self, key: bytes, value: bytes | None, write_id: bytes = b"", expires_ms: int = 0
    ) -> wire.Stored:
        """The next change of a strong key, by the client under test or by another one."""
        held = self.records.get(key, EMPTY)
        dot = Dot(ORDERED, 0, held.vector.number + 1)
        write_id = write_id or b"other %d" % dot.counter
        write = Sibling(dot, value, dot.counter, write_id, expires_ms=expires_ms)
        after = self.records[key] = held.update(held.context(), write)
        return wire.Stored(encode_context(after.context()), ["n1", "n2"], [], False, 1, 2)

    def _overwrite_many(self, message: OverwriteMany) -> StoredMany:
        """As one put for each value, of which `before` may refuse some."""
        stored, failures = [], []
        for key, value, write_id in message.values:
            context = encode_context(self.records.get(key, EMPTY).context())
            put = wire.Put(key, value, context, write_id, 0, wire.Quorum(), 0)
            try:
                self.before(put)
                stored.append(self.put(key, value, context, write_id, message.ttl_ms))
            except DynamoError as error:
                stored.append(None)
                failures.append(to_message(error))
        return StoredMany(stored, failures)

    def put(
        self,
        key: bytes,
        value: bytes | None,
        context: bytes = b"",
        write_id: bytes = b"",
        expires_ms: int = 0,
    ) -> wire.Stored:
        """A write at the time 0, by the client under test or by another one."""
        seen = decode_context(context)
        before = self.records.get(key, EMPTY)
        dot = Dot(1, 1, next(self._counters))
        stamp = (1_700_000_000_000 + dot.counter) << COUNTER_BITS
        write_id = write_id or b"other %d" % dot.counter
        write = Sibling(dot, value, stamp, write_id, expires_ms=expires_ms)
        after = self.records[key] = before.update(seen, write)
        covered = encode_context(Record(seen.vector.with_dot(dot), (write,)).context())
        return wire.Stored(covered, ["n1", "n2"], [], False, after.writes(), 2)

    def _scan(self, scan: wire.Scan) -> wire.ScanPage:
        """As a node answers: the limit counts deleted keys as well, so pages may be empty."""
        keys = sorted(
            (
                key
                for key in self.records
                if partition_of(position_of(key), self.partitions) == scan.partition
                and key.startswith(scan.prefix)
                and key >= scan.low
                and (not scan.high or key < scan.high)
                and (not scan.start or (key < scan.start if scan.reverse else key > scan.start))
            ),
            reverse=scan.reverse,
        )
        page = keys[: scan.limit]
        live = [key for key in page if self.records[key].values(0)]
        records = [encode_record(self.records[key]) for key in live] if scan.with_records else []
        return wire.ScanPage(live, page[-1] if len(page) < len(keys) else None, records=records)


@pytest.fixture
def memory() -> MemoryRequests:
    return MemoryRequests()


@pytest.fixture
def new_memory() -> type[MemoryRequests]:
    return MemoryRequests


@pytest.fixture(params=CLIENTS.values(), ids=CLIENTS)
def run(request):
    """``run(main, address)`` calls ``main`` with a store of each client in turn."""
    return request.param


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """Of a node that all cases of a module use, each with a bucket of its own."""
    directory = tmp_path_factory.mktemp("node") / "data"
    with sync.open_node(data_dir=directory, partitions=4, listen="127.0.0.1:0") as node:
        yield node.addresses["client"]


@pytest.fixture
def name(request) -> str:
    """A bucket for one case."""
    return request.node.name
