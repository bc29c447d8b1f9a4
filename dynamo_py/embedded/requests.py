"""The requests of a trio program to a node in the same event loop."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from threading import get_ident
from typing import NoReturn

import trio

from dynamo_py.client.backends.trio_waits import TrioTasks, is_cancelled
from dynamo_py.client.routing.many_gets import GetWindow, ManyGets, WantedKey
from dynamo_py.client.routing.requests import opened_before_fork, store_closed
from dynamo_py.client.routing.writes import Writes
from dynamo_py.client.timeouts import DefaultTimeout
from dynamo_py.embedded.connectors import NO_CONTACT, location_of
from dynamo_py.embedded.inline.requests import GETS_BETWEEN_YIELDS, fetch_inline, fetch_many_inline
from dynamo_py.embedded.inline.sources import RecordSource
from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded, WrongState, with_cause
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.node.node import Node
from dynamo_py.runtime.environment import MachineClock
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties
from dynamo_py.wire.client.values import Get
from dynamo_py.wire.key_requests import PACED
from dynamo_py.wire.messages import Message
from dynamo_py.wire.reasons.compat import has_cause
from dynamo_py.wire.reasons.kinds import Cause


class EmbeddedRequests:
    """Passes a store's requests directly to a node in this process, without sockets or encoding."""

    def __init__(self, node: Node, source: RecordSource | None = None) -> None:
        """With a ``source``, ordinary gets are read inline, as by an `InlineReader`."""
        self._node = node
        self.writes = node.writes
        self.default_timeout = DefaultTimeout()
        self._random = node.environment.random
        self._process = process_id()
        self._thread = get_ident()
        self._source = source
        self._inline_gets = 0
        self.runtime = TrioTasks(lambda: node.nursery)
        self.in_parallel = self.runtime.in_parallel
        self.monotonic = node.environment.clock.monotonic
        self.uptime_s = node.environment.clock.uptime_s
        self.is_closed = False
        """Whether the node has stopped. If so, every request fails immediately."""

    def follow(self, clock: MachineClock) -> None:
        """Use the clock of an in-memory node, which jumps. Write ids contain its time."""
        self.monotonic = clock.monotonic
        self.uptime_s = clock.uptime_s
        self.writes = Writes(self.write_id, clock.monotonic, self.runtime.wakeup)
        self.writes.lanes.observe_time(clock.wall_ms())

    @property
    def _is_usable_here(self) -> bool:
        return not self.is_closed and self._process == process_id() and self._thread == get_ident()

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
        location = location_of(self._node.config.data_dir)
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
        return self._node.view.is_single_node

    def contact(self) -> NoReturn:
        """See `Requests.contact`."""
        raise WrongState(NO_CONTACT)

    def properties_of(self, bucket: str) -> BucketProperties:
        """Return a bucket's properties as the node currently knows them."""
        return self._node.view.buckets.properties_of(bucket)

    def bucket_set(self, entry: BucketEntry) -> None:
        """Do nothing, because the node already knows the properties that it has set."""

    def partition_of(self, key: bytes) -> int:
        """Return the partition that contains a routing key."""
        return self._node.view.partition_of(key)

    @property
    def addresses(self) -> list[str]:
        """No addresses, because the embedded node coordinates all requests."""
        return []

    def coordinator_of(self, partition: int) -> str:
        """Return an empty address, because the embedded node coordinates all requests."""
        return ""

    def skips_first_primary(self, key: bytes) -> bool:
        """See `Requests.skips_first_primary`."""
        view = self._node.view
        first = view.route(view.partition_of(key)).primaries[0]
        if first == view.me:
            return False
        return not (view.is_up(first) and self._node.links.is_reachable(view.address_of(first)))

    def report_failure(self, operation: str, scope: bytes, error: DynamoError) -> None:
        """Do nothing, because only the clients of a cluster send reports."""

    def report_queued(self, key: bytes, queued_s: float) -> None:
        """Do nothing, like `report_failure`."""

    def write_id(self) -> bytes:
        """See `Requests.write_id`."""
        return self._random.getrandbits(128).to_bytes(16, "big")

    async def pause(self, seconds_max: float) -> None:
        """See `Requests.pause`."""
        await trio.sleep(self._random.uniform(0, seconds_max))

    async def ask_at(self, address: str, message: Message, *, timeout_s: float) -> Message:
        """Raise `NodeUnavailable`, because an embedded store sends everything to its own node."""
        error = NodeUnavailable(f"this store has no connection to {address}", outcome="not_applied")
        raise with_cause(error, Cause.UNKNOWN_ADDRESS)

    async def get_each(self, gets: ManyGets) -> None:
        """See `Requests.get_each`."""
        if self._source and self._is_usable_here:
            ring = self.ring_digest
            gets = await fetch_many_inline(self._source, gets, ring, trio.lowlevel.checkpoint)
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
        if type(message) is Get and self._source and self._is_usable_here:
            self._inline_gets += 1
            if is_cancelled() or not self._inline_gets % GETS_BETWEEN_YIELDS:
                await trio.lowlevel.checkpoint()
            if (reply := fetch_inline(self._source, message, timeout_s)) is not None:
                return reply
        if self.is_closed:
            raise store_closed()
        if self._process != process_id():
            raise opened_before_fork()
        pacing = self.writes.pacing
        is_crowded = pacing.in_flight >= pacing.unpaced_max
        if is_crowded and type(message) in PACED and pacing.needs_slot(timeout_s):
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
