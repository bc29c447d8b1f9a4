"""A store on one real node whose replies a test can falsify."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest
import trio

import dynamo_py
from dynamo_py.client.backends.trio_waits import TrioTasks
from dynamo_py.client.bucket import Store
from dynamo_py.client.routing.many_gets import ManyGets, get_separately
from dynamo_py.client.timeouts import DefaultTimeout
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.testing.workloads import Client, Workload
from dynamo_py.wire import messages as wire
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties


class Spoiled:
    """Requests to a node. ``spoil`` may answer one instead of the node, unless it returns None."""

    def __init__(self, honest: EmbeddedRequests) -> None:
        self._honest = honest
        self.writes = honest.writes
        self.default_timeout = DefaultTimeout()
        self.spoil: Callable[[wire.Message], wire.Message | None] = lambda message: None
        self.sent: Callable[[wire.Message], wire.Message] = lambda message: message
        """Returns what the node gets in place of a request."""
        self.after: Callable[[wire.Message, wire.Message], list[wire.Message]] = (
            lambda message, reply: []
        )
        """Returns further requests, which are sent after a request was answered."""
        self.before_reply: Callable[[wire.Message], None] = lambda message: None
        """Called when the node has finished, before the client gets the reply."""

    @property
    def partitions(self) -> int:
        return self._honest.partitions

    @property
    def ring_digest(self) -> int:
        return self._honest.ring_digest

    has_other_regions = is_single_node = is_closed = False

    def properties_of(self, bucket: str) -> BucketProperties:
        return self._honest.properties_of(bucket)

    def bucket_set(self, entry: BucketEntry) -> None:
        self._honest.bucket_set(entry)

    def partition_of(self, key: bytes) -> int:
        return self._honest.partition_of(key)

    @property
    def addresses(self):
        return self._honest.addresses

    def coordinator_of(self, partition: int) -> str:
        return self._honest.coordinator_of(partition)

    def report_failure(self, operation: str, scope: bytes, error: Exception) -> None:
        """There is no node to tell."""

    def write_id(self) -> bytes:
        return self._honest.write_id()

    def monotonic(self) -> float:
        return self._honest.monotonic()

    uptime_s = monotonic

    async def pause(self, seconds_max: float) -> None:
        await self._honest.pause(seconds_max)

    runtime = TrioTasks(lambda: pytest.fail("this store has no background work"))

    async def in_parallel(self, task, count: int) -> None:
        await self._honest.in_parallel(task, count)

    async def get_each(self, gets: ManyGets) -> None:
        await get_separately(self, gets)

    async def ask(self, message: wire.Message, *, timeout_s: float) -> wire.Message:
        spoiled = self.spoil(message)
        if spoiled is not None:
            await trio.lowlevel.checkpoint()
            return spoiled
        reply = await self._honest.ask(self.sent(message), timeout_s=timeout_s)
        for further in self.after(message, reply):
            await self._honest.ask(further, timeout_s=timeout_s)
        self.before_reply(message)
        await trio.lowlevel.checkpoint()
        return reply


class World:
    """Clients of one store. `read` reads from the node without `spoiled`."""

    def __init__(self, node: dynamo_py.EmbeddedNode) -> None:
        self.spoiled = Spoiled(EmbeddedRequests(node.node))
        self.store = Store(self.spoiled)
        self._honest = node.store

    def client(self, name: str) -> Client:
        return Client(name, self.store, random.Random(name), trio.current_time)

    def clients(self, count: int = 4) -> list[Client]:
        return [self.client(f"c{number}") for number in range(count)]

    async def read(self, bucket: str, key: str) -> dynamo_py.Fetched:
        """With values as bytes, whatever the bucket's codec."""
        codec = "raw" if "indexed" in bucket else None  # Data types have values of their own.
        return await self._honest.bucket(bucket, codec=codec).get(key)

    async def run_in_turns(self, workload: Workload, *, rounds: int) -> None:
        """Takes one step at a time, so that each run is the same; then reads the final state."""
        clients = self.clients()
        for _ in range(rounds):
            for client in clients:
                await workload.step(client)
        await workload.read_final(self.read)

    async def run_at_once(self, workload: Workload, *, rounds: int) -> None:
        """Takes the steps of all clients at once; then reads the final state."""

        async def take_steps(client: Client) -> None:
            for _ in range(rounds):
                await workload.step(client)

        async with trio.open_nursery() as nursery:
            for client in self.clients():
                nursery.start_soon(take_steps, client)
        await workload.read_final(self.read)


@pytest.fixture
async def world(tmp_path):
    async with dynamo_py.open_node(
        data_dir=tmp_path / "data", partitions=4, durability="none"
    ) as node:
        yield World(node)
