"""`open_node`: runs a node inside the caller's process, with the same API as a cluster.

`NodeThread` runs such an embedded node for programs that do not use trio.
"""

from __future__ import annotations

import atexit
import math
import os
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import msgspec
import trio

from dynamo_py.client.backends.on_trio import repeat_in
from dynamo_py.client.backends.trio_waits import TrioWakeup, run_to_end
from dynamo_py.client.bucket import Store
from dynamo_py.client.foreign_names import NODE_SUGGESTIONS, answers
from dynamo_py.client.routing.requests import Step, Task, opened_before_fork, store_closed
from dynamo_py.config import config_from_mapping
from dynamo_py.errors import InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.net.tcp.real_environment import TcpConnection, real_environment
from dynamo_py.node.node import Node
from dynamo_py.observability.log import set_logging
from dynamo_py.runtime.environment import Connection
from dynamo_py.runtime.lifetimes import background, in_parallel
from dynamo_py.runtime.loop.event_loop import TRIO_DELAY_S, event_loop
from dynamo_py.runtime.outside_trio import for_trio
from dynamo_py.runtime.process_id import process_id
from dynamo_py.storage.directory import data_directory
from dynamo_py.storage.node_storage import open_storage
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties
from dynamo_py.wire.client.cluster import Ring
from dynamo_py.wire.messages import Message


@answers(NODE_SUGGESTIONS)
@dataclass(frozen=True, slots=True)
class EmbeddedNode:
    """A node that runs inside your process. Use its ``store`` to read and write data."""

    node: Node
    store: Store

    @property
    def addresses(self) -> dict[str, str]:
        """The addresses on which the node listens, by role (``client``, ``peer`` or ``http``).
        Empty for a standalone node that opens no port."""
        return self.node.addresses


class EmbeddedRequests:
    """Passes a store's requests directly to a node in this process, without sockets or encoding."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.writes = node.writes
        self._random = node.environment.random
        self._process = process_id()
        self.is_closed = False
        """Whether the node has stopped. If so, every request fails immediately."""

    @property
    def cluster(self) -> str:
        """See `Requests.cluster`."""
        return self._node.membership.state.cluster

    @property
    def cluster_id(self) -> str:
        """See `Requests.cluster_id`."""
        return self._node.membership.state.cluster_id.hex()

    @property
    def partitions(self) -> int:
        """The number of partitions in the ring."""
        return self._node.view.ring.partitions

    @property
    def ring_digest(self) -> int:
        """The digest of the node's own ring."""
        return self._node.view.client_digest

    def properties_of(self, bucket: str) -> BucketProperties:
        """Return a bucket's properties as the node currently knows them."""
        return self._node.view.buckets.properties_of(bucket)

    def bucket_set(self, entry: BucketEntry) -> None:
        """Do nothing, because the node already knows the properties that it has set."""

    def partition_of(self, key: bytes) -> int:
        """Return the partition that contains a routing key."""
        return self._node.view.partition_of(key)

    def coordinator_of(self, partition: int) -> str:
        """Return an empty address, because the embedded node coordinates all requests."""
        return ""

    def write_id(self) -> bytes:
        """See `Requests.write_id`."""
        return self._random.getrandbits(128).to_bytes(16, "big")

    def monotonic(self) -> float:
        """Return the time of the node's monotonic clock, in seconds."""
        return self._node.environment.clock.monotonic()

    async def pause(self, seconds_max: float) -> None:
        """See `Requests.pause`."""
        await trio.sleep(self._random.uniform(0, seconds_max))

    def shield(self) -> trio.CancelScope:
        """See `Requests.shield`."""
        return trio.CancelScope(shield=True)

    def wakeup(self) -> TrioWakeup:
        """See `Requests.wakeup`."""
        return TrioWakeup()

    async def run_to_end(self, task: Task) -> None:
        """See `Requests.run_to_end`."""
        await run_to_end(task)

    async def in_parallel(self, task: Task, count: int) -> None:
        """See `Requests.in_parallel`."""
        await in_parallel(task, count)

    def repeat(self, step: Step, delay_s: float) -> Callable[[], None]:
        """See `Requests.repeat`."""
        return repeat_in(self._node.nursery, step, delay_s)

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """Execute ``message`` on the node and return the reply. Raises the node's error on
        failure."""
        if self.is_closed:
            raise store_closed()
        if self._process != process_id():
            raise opened_before_fork()
        if self.writes.unsettled and self.writes.must_settle_before(message):
            timeout_s = await self.writes.settle(self.ask, in_parallel, message, timeout_s)
        return await self._node.requests.ask(message, timeout_s=timeout_s)


@for_trio
async def open_node(
    data_dir: str | Path,
    *,
    seeds: Iterable[str] = (),
    codec: str | None = None,
    **fields: Any,
) -> AsyncIterator[EmbeddedNode]:
    """Run a node inside this process for the duration of an ``async with`` block.

    The node keeps its data in ``data_dir``. Use ``node.store`` to read and write it.

    - ``seeds``: the peer addresses of nodes in a cluster to join. The node then listens for its
      peers at ``peer_listen``, by default on any free port. Without seeds, the node runs standalone
      and opens no port by default.
    - ``codec``: the default codec for buckets that do not have their own.
    - ``fields``: any other settings of `dynamo_py.NodeConfig`, as keyword arguments.

    Raises `WrongState` if another process is using the directory or the cluster rejects the node,
    and `InvalidRequest` for an invalid setting. An exception from the block propagates unchanged.
    """
    if not isinstance(data_dir, str | os.PathLike):
        raise InvalidRequest(f"data_dir: the path of a directory, not {data_dir!r}")
    defaults: dict[str, Any] = {
        "name": Path(data_dir).name[:64] or "node",
        "listen": None,
        "peer_listen": "127.0.0.1:0" if seeds else None,
    }
    if isinstance(seeds, str) or not isinstance(seeds, Iterable):
        raise InvalidRequest('seeds: a list of addresses: seeds=["127.0.0.1:7701"]')
    given = {"data_dir": data_directory(str(data_dir)), "seeds": tuple(seeds)}
    config = config_from_mapping({**defaults, **fields, **given})
    if config.processes != 1:
        raise InvalidRequest("processes: a program runs one node; `dyn-cli node run` runs several")
    if "log_level" in config.given:
        set_logging(config.log_level, config.log_format)
    environment = real_environment()
    with open_storage(config, environment) as storage:
        async with Node(config, environment, storage).running() as node:
            await node.wait_ready()
            requests = EmbeddedRequests(node)
            try:
                yield EmbeddedNode(node, Store(requests, codec=codec))  # noqa: ASYNC119 - `for_trio`
            finally:
                requests.is_closed = True


class NodeThread:
    """An embedded node that runs in its own trio thread.

    Clients in the same process talk to it over socket pairs, which `connect` creates.
    """

    def __init__(self, **options: Any) -> None:
        """Start the node's thread without waiting for the node. ``options`` go to `open_node`."""
        self.addresses: dict[str, str] = {}
        """See `EmbeddedNode.addresses`."""
        self._options = options
        self._process = process_id()
        self._is_serving = False
        self._failure: BaseException | None = None
        """The exception that stopped the node, if any."""
        self._started: SimpleQueue[BaseException | None] = SimpleQueue()
        self._starting = trio.CancelScope()
        self._ending = trio.Event()
        self._arrived, self._arriving = trio.open_memory_channel[socket.socket](math.inf)
        tokens: SimpleQueue[trio.lowlevel.TrioToken] = SimpleQueue()
        self._thread = threading.Thread(
            target=self._run, args=(tokens,), name="dynamo_py node", daemon=True
        )
        self._thread.start()
        self._token = tokens.get()
        atexit.register(self.close)  # Otherwise the thread would keep running during exit.

    def wait_started(self) -> None:
        """Block until the node is serving. If `open_node` failed, raise its exception."""
        failure = self._started.get()
        if failure is not None:
            raise failure

    def connect(self, address: str, timeout_s: float) -> socket.socket:
        """Return a new connection to the node. Raises `NodeUnavailable` if the node has stopped."""
        if self._process != process_id():
            raise NodeUnavailable("the node runs in the process that this one was forked from")
        ours, theirs = socket.socketpair()
        try:
            self._token.run_sync_soon(self._hand_over, theirs)
        except trio.RunFinishedError:
            ours.close()
            theirs.close()
            raise NodeUnavailable(f"the node has ended: {self._failure or 'closed'}") from None
        return ours

    def _hand_over(self, connected: socket.socket) -> None:
        try:
            self._arrived.send_nowait(connected)
        except trio.BrokenResourceError:  # The node is stopping, and accepts no more connections.
            connected.close()

    def close(self) -> None:
        """Shut the node down cleanly. If it has failed since it started, raise that exception."""
        if self._process != process_id():
            return
        atexit.unregister(self.close)
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._end)
        self._thread.join()
        if self._is_serving and self._failure is not None:
            raise self._failure

    def _run(self, tokens: SimpleQueue[trio.lowlevel.TrioToken]) -> None:
        try:
            trio.run(self._main, tokens)
        except BaseException as error:  # noqa: ASYNC103 - after the end of trio
            self._failure = error
        self._started.put(self._failure or WrongState("the node was closed while it started"))

    async def _main(self, tokens: SimpleQueue[trio.lowlevel.TrioToken]) -> None:
        event_loop().delay_idle_trio(TRIO_DELAY_S)
        tokens.put(trio.lowlevel.current_trio_token())
        with self._starting:
            async with open_node(**self._options) as node, background() as nursery:
                self._is_serving = True
                self.addresses = node.addresses
                nursery.start_soon(node.node.serve, _InProcessListener(self._arriving))
                self._started.put(None)
                await self._ending.wait()

    def _end(self) -> None:
        self._ending.set()
        if not self._is_serving:
            self._starting.cancel()


class _InProcessListener:
    """A listener that accepts sockets from other threads of this process instead of from a port."""

    address = "this process"

    def __init__(self, arriving: trio.MemoryReceiveChannel[socket.socket]) -> None:
        self._arriving = arriving

    async def accept(self) -> Connection:
        """Wait for the next socket, and return it as a connection."""
        return TcpConnection(await self._arriving.receive(), self.address)

    async def aclose(self) -> None:
        """Close the sockets that have not been accepted yet, and reject any further sockets."""
        with suppress(trio.WouldBlock):
            while True:
                self._arriving.receive_nowait().close()
        self._arriving.close()


def of_one_node(ring: Ring) -> Ring:
    """Return ``ring`` without client addresses, so that a client uses only its embedded node."""
    nodes = [node._replace(client_address="") for node in ring.nodes]
    return msgspec.structs.replace(ring, nodes=nodes)
