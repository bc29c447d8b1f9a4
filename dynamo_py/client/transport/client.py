"""The implementation of `Requests` for every store that reaches its nodes through sockets."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import NoReturn

from dynamo_py.client.arguments import ClusterContact
from dynamo_py.client.transport.connector import Connector
from dynamo_py.client.transport.dispatch import Dispatcher
from dynamo_py.client.transport.interfaces import ClientRuntime, RequestPath
from dynamo_py.client.transport.session import ClientSession
from dynamo_py.errors import WrongState
from dynamo_py.wire.client.buckets import BucketProperties

CONTACT_NODES_MAX = 5
"""Maximum number of discovered addresses that a `ClusterContact` has in addition to the user's."""


class StoreClient[R: ClientRuntime]:
    """Composes a client. Its owner connects and closes it through `runtime`."""

    # Every get or put reads this, and `attrgetter` needs no Python call.
    ring_digest = property(attrgetter("_router.digest"))

    def __init__(
        self,
        runtime: R,
        connector: Connector,
        inline: Callable[[ClientSession, RequestPath], RequestPath] | None = None,
    ) -> None:
        """``inline`` creates a reader that sees each request before the path to the nodes does."""
        self.runtime = runtime
        self.session = session = ClientSession(runtime, connector)
        self._router = session.router
        dispatcher = Dispatcher(session)
        session.path = path = dispatcher if inline is None else inline(session, dispatcher)
        # These members of `Requests` are bound once, because forwarding would slow down each call.
        self.ask = path.ask
        self.get_each = path.get_each
        self.ask_at = dispatcher.ask_at
        self.monotonic = runtime.monotonic
        self.uptime_s = runtime.uptime_s
        self.in_parallel = runtime.in_parallel
        self.writes = session.writes
        self.write_id = session.write_id
        self.default_timeout = session.default_timeout
        self.report_failure = session.report_failure
        self.report_queued = session.report_queued
        self.bucket_set = session.router.bucket_set

    def __reduce__(self) -> NoReturn:
        raise TypeError("a store cannot be copied or sent to another process: connect there")

    @property
    def description(self) -> str:
        """See `Requests.description`."""
        location = self.session.connector.location(self.cluster)
        return f"{location}, closed" if self.is_closed else location

    @property
    def is_closed(self) -> bool:
        """See `Requests.is_closed`."""
        return self.session.is_closed

    @property
    def is_single_node(self) -> bool:
        """See `Requests.is_single_node`."""
        return self.session.is_single_node

    @property
    def cluster(self) -> str:
        """See `Requests.cluster`."""
        return self.session.cluster

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, in hexadecimal."""
        return (self.session.cluster_id or b"").hex()

    @property
    def partitions(self) -> int:
        """The number of partitions in the ring."""
        routing = self._router.routing
        assert routing is not None, "connected first"
        return routing.partitions

    @property
    def has_other_regions(self) -> bool:
        """See `Requests.has_other_regions`."""
        routing = self._router.routing
        return routing is not None and routing.has_other_regions

    def contact(self) -> ClusterContact:
        """See `Requests.contact`."""
        connector = self.session.connector
        if connector.why_private:
            raise WrongState(connector.why_private)
        # An address without a port belongs to a node that only this process can reach.
        known = [*connector.addresses, *self._router.addresses[:CONTACT_NODES_MAX]]
        addresses = dict.fromkeys(str(address) for address in known if ":" in address)
        if not addresses:  # A pytest fixture that may not use the network.
            raise WrongState("other processes cannot connect, because the store's node has no port")
        return ClusterContact(
            tuple(addresses),
            self.cluster_id,
            connector.access.as_options(),
            self.session.region.name,
        )

    def properties_of(self, bucket: str) -> BucketProperties:
        """Return a bucket's properties, which are fetched together with the ring."""
        return self._router.properties_of(bucket)

    def partition_of(self, key: bytes) -> int:
        """Return the partition that contains a routing key."""
        routing = self._router.routing
        assert routing is not None, "connected first"
        return routing.partition_of(key)

    @property
    def addresses(self) -> list[str]:
        """See `Requests.addresses`."""
        return list(self._router.addresses)

    def coordinator_of(self, partition: int) -> str:
        """Return the address that is tried first for bulk writes to ``partition``."""
        order = self._router.order(partition, self.monotonic())
        return self._router.arbiter_first(partition, order)[0]

    def skips_first_primary(self, key: bytes) -> bool:
        """See `Requests.skips_first_primary`."""
        routing = self._router.routing
        if routing is None or routing.is_single_node:
            return False
        partition = routing.partition_of(key)
        return self.coordinator_of(partition) != routing.first_primary(partition)

    async def pause(self, seconds_max: float) -> None:
        """See `Requests.pause`."""
        await self.runtime.sleep(self.runtime.random.uniform(0, seconds_max))
