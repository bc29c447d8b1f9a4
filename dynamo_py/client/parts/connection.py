"""The connection with which a worker process reads a part, or writes its results."""

from __future__ import annotations

import math

from dynamo_py.client.arguments import ClusterContact, access_of
from dynamo_py.client.backends.on_threads import ThreadedRequests
from dynamo_py.client.parts.pages import complete_page
from dynamo_py.client.routing.attempts import no_node_answered
from dynamo_py.client.routing.distances import FAR_S, TRIALS
from dynamo_py.client.routing.node_stats import LockedDistances, NodeStats
from dynamo_py.client.routing.requests import PROBE_S
from dynamo_py.client.routing.router import Router
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.runtime.loop.real_clock import clock_and_random
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.client.values import ScanPage


class WorkerRequests(ThreadedRequests):
    """A synchronous client that accepts only one cluster, and finds its nearest nodes."""

    def __init__(self, contact: ClusterContact) -> None:
        access = access_of(**contact.options)
        # The cluster's name is not checked, because its id, which is set below, identifies it.
        super().__init__(clock_and_random, contact.addresses, cluster=None, access=access)
        self._cluster_id = bytes.fromhex(contact.cluster_id)
        self.require_region(contact.region)
        # The stats are not shared, because probes are not comparable with other clients' gets.
        self._stats = NodeStats(self.write_id(), LockedDistances)
        self._router = Router(contact.addresses, self._stats)
        self._distances_s: dict[str, float] = {}

    async def _fetch_first_ring(self, connected_s: float) -> None:
        """Fetch the ring, and skip any addresses of other regions, as the part's store does."""
        await self._fetch_ring(self.default_timeout.call_s)

    def _why_no_node(self, reasons: dict[str, str]) -> DynamoError:
        """Report an outage even if a node of another region has answered, so that jobs retry."""
        error = super()._why_no_node(reasons)
        return no_node_answered(reasons) if isinstance(error, WrongState) else error

    async def read_page(
        self, partition: int, prefix: bytes, start: bytes, wait_s: float, further: int = 0
    ) -> ScanPage:
        """Read a `complete_page` through a nearby replica."""
        await self._find_near_primary(partition)
        return await complete_page(self, partition, prefix, start, wait_s, further)

    async def _find_near_primary(self, partition: int) -> None:
        """Probe the partition's primaries until one is near.

        Scans are routed by the latency of earlier requests, and a new worker has sent none.
        """
        assert self._router.routing is not None, "connected first"
        for address in self._router.routing.primaries_up(partition):
            if address not in self._distances_s:
                self._distances_s[address] = await self._distance_s(address)
            if self._distances_s[address] < FAR_S:
                return

    async def _distance_s(self, address: str) -> float:
        """Return the shortest of a few round trips to a node, or infinity if one fails."""
        # `GetRing` serves as a ping, because a node answers it without asking other nodes.
        # `_request` records each round trip in the stats.
        for _ in range(TRIALS):
            answer = self._answer()
            self._request(address, GetRing(), PROBE_S, self.monotonic(), self._stats.gets, answer)
            try:
                await answer.wait()
            except DynamoError:
                self._router.failed(address, self.monotonic())
                return math.inf
        return self._stats.gets.floor_s(address)


def connect_worker(contact: ClusterContact) -> WorkerRequests:
    """Connect to the cluster. The caller must close the result."""
    requests = WorkerRequests(contact)
    requests.default_timeout.set(contact.timeout_s)
    try:
        requests.connect()
    except BaseException:
        requests.close()
        raise
    return requests
