"""The requests of a trio program to a node in the same event loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from functools import partial
from threading import get_ident
from typing import NoReturn

import msgspec
import trio

from dynamo_py.client.backends.on_trio import is_cancelled, repeat_in
from dynamo_py.client.backends.trio_waits import TrioWakeup, run_to_end
from dynamo_py.client.routing.many_gets import GetWindow, ManyGets, WantedKey
from dynamo_py.client.routing.requests import Step, Task, opened_before_fork, store_closed
from dynamo_py.client.timeouts import DefaultTimeout
from dynamo_py.embedded.inline.requests import (
    GETS_BETWEEN_YIELDS,
    InlineRequests,
    fetch_inline,
    fetch_many_inline,
)
from dynamo_py.embedded.inline.sources import RecordSource
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    Overloaded,
    WrongState,
    with_cause,
)
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.node.node import Node
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.runtime.process_id import process_id
from dynamo_py.storage.directory import IN_MEMORY
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties
from dynamo_py.wire.client.cluster import Ring
from dynamo_py.wire.client.values import Get
from dynamo_py.wire.messages import DECLARED, Message
from dynamo_py.wire.reasons.kinds import Cause
from dynamo_py.wire.reasons.released import has_cause

_NO_CONTACT = (
    "worker processes cannot connect to an embedded store: use scan(values=True), or open the node"
    ' with listen="127.0.0.1:0" and take the bucket from connect(node.addresses["client"])'
)


def _location_of(data_dir: str) -> str:
    return "in memory" if data_dir == IN_MEMORY else f"in {data_dir!r}"


class EmbeddedRequests:
    """Passes a store's requests directly to a node in this process, without sockets or encoding."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.writes = node.writes
        self.default_timeout = DefaultTimeout()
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
    def description(self) -> str:
        """See `Requests.description`."""
        location = _location_of(self._node.config.data_dir)
        return f"{location}, closed" if self.is_closed else location

    @property
    def partitions(self) -> int:
        """The number of partitions in the ring."""
        return self._node.view.ring.partitions

    @property
    def ring_digest(self) -> int:
        """The digest of the node's own ring."""
        return self._node.view.client_digest

    @property
    def has_other_regions(self) -> bool:
        """See `Requests.has_other_regions`."""
        return bool(self._node.view.remote)

    @property
    def is_single_node(self) -> bool:
        """See `Requests.is_single_node`."""
        return len(self._node.view.nodes) == 1

    def contact(self) -> NoReturn:
        """See `Requests.contact`."""
        raise WrongState(_NO_CONTACT)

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

    def report_failure(self, operation: str, scope: bytes, error: DynamoError) -> None:
        """Do nothing, because only the clients of a cluster send reports."""

    def report_queued(self, key: bytes, queued_s: float) -> None:
        """Do nothing, like `report_failure`."""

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

    async def ask_at(self, address: str, message: Message, *, timeout_s: float) -> Message:
        """Raise `NodeUnavailable`, because an embedded store sends everything to its own node."""
        error = NodeUnavailable(f"this store has no connection to {address}", outcome="not_applied")
        raise with_cause(error, Cause.UNKNOWN_ADDRESS)

    async def get_each(self, gets: ManyGets) -> None:
        """See `Requests.get_each`."""
        await GetWindow(gets, self._start_gets, AwaitedReply).run(in_parallel)

    def _start_gets(self, window: GetWindow, keys: Sequence[WantedKey]) -> None:
        """Start the gets of ``keys`` as one batch, and report each reply to ``window``."""
        quorum = window.gets.quorum
        timeout_s = window.gets.left()
        ring = self.ring_digest
        is_usable = not self.is_closed and self._process == process_id()
        ready = []
        for key, routing_key in keys:
            get = Get(routing_key, quorum, ring)
            if is_usable and not (self.writes.unsettled and self.writes.must_settle_before(get)):
                ready.append((get, partial(window.on_reply, key)))
            else:
                # Leave this get to `ask`. It raises the error for a closed or forked store, or
                # first resolves the key's earlier puts whose outcome is unknown.
                window.split_off(key, partial(self.ask, get, timeout_s=timeout_s))
        self._node.requests.start_gets(ready, timeout_s=timeout_s)

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """Execute ``message`` on the node and return the reply. Raises the node's error on
        failure."""
        if self.is_closed:
            raise store_closed()
        if self._process != process_id():
            raise opened_before_fork()
        pacing = self.writes.pacing
        is_crowded = pacing.in_flight >= pacing.unpaced_max
        if (
            is_crowded
            and DECLARED[type(message)].delivery.is_paced
            and pacing.needs_slot(timeout_s)
        ):
            return await pacing.send(message, partial(self.ask, message), timeout_s)
        # An earlier put to this key has an unknown outcome. Resolve that put first, so that it
        # cannot take effect after this request.
        if self.writes.unsettled and self.writes.must_settle_before(message):
            timeout_s = await self.writes.settle(self.ask, in_parallel, message, timeout_s)
        pacing.in_flight += 1
        try:
            return await self._node.requests.ask(message, timeout_s=timeout_s)
        except Overloaded as error:
            if has_cause(error, Cause.BUSY):
                pacing.record_rejection()
            raise
        finally:
            pacing.in_flight -= 1


class InlineEmbeddedRequests(EmbeddedRequests):
    """Like `InlineRequests`, for a node in the same event loop."""

    def __init__(self, node: Node, source: RecordSource | None) -> None:
        super().__init__(node)
        self._source = source
        self._thread = get_ident()
        self._inline_gets = 0

    @property
    def _is_usable_here(self) -> bool:
        return not self.is_closed and self._process == process_id() and self._thread == get_ident()

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """See `EmbeddedRequests.ask`."""
        if type(message) is Get and self._source and self._is_usable_here:
            self._inline_gets += 1
            if is_cancelled() or not self._inline_gets % GETS_BETWEEN_YIELDS:
                await trio.lowlevel.checkpoint()
            if (reply := fetch_inline(self._source, message, timeout_s)) is not None:
                return reply
        return await super().ask(message, timeout_s=timeout_s)

    async def get_each(self, gets: ManyGets) -> None:
        """See `Requests.get_each`."""
        if self._source and self._is_usable_here:
            ring = self.ring_digest
            gets = await fetch_many_inline(self._source, gets, ring, trio.lowlevel.checkpoint)
        await super().get_each(gets)


class RequestsToOneNode(InlineRequests):
    """A mixin for a client that uses only its embedded node, even if the ring has addresses."""

    _data_dir: str

    def _location(self) -> str:
        return _location_of(self._data_dir)

    def contact(self) -> NoReturn:
        """See `Requests.contact`."""
        raise WrongState(_NO_CONTACT)

    def _why_no_answer(self) -> str:
        if not self.is_single_node:  # The cause may be another node.
            return ""
        return "the node runs in this process, which may be busy, or its disk may be stalled"

    def _concluded(self, error: DynamoError, message: Message, attempts: int) -> DynamoError:
        """Return the final error of a request, with the likely causes if it got no answer."""
        error = super()._concluded(error, message, attempts)
        if not isinstance(error, NodeUnavailable | DeadlineExceeded):
            return error
        if (causes := self._why_no_answer()) in error.message:
            return error
        explained = copy(error)  # The requests of one connection share their errors.
        explained.args = (f"{error.message} ({causes})",)
        explained.__cause__ = error.__cause__
        return explained

    def _learn(self, ring: Ring) -> None:
        nodes = [node._replace(client_address="") for node in ring.nodes]
        super()._learn(msgspec.structs.replace(ring, nodes=nodes))
