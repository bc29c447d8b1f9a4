"""The connection with which a worker process reads a part, or writes its results."""

from __future__ import annotations

import math
from random import Random

from dynamo_py.client.arguments import ClusterContact, access_of
from dynamo_py.client.backends.on_threads import ThreadRuntime
from dynamo_py.client.parts.pages import complete_page
from dynamo_py.client.routing.distances import FAR_S, TRIALS
from dynamo_py.client.routing.node_stats import LockedDistances, NodeStats
from dynamo_py.client.transport.client import StoreClient
from dynamo_py.client.transport.connector import Connector
from dynamo_py.client.transport.session import PROBE_S
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.loop.real_clock import clock_and_random
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.client.values import ScanPage


class WorkerConnection:
    """A synchronous client that accepts only one cluster, and finds its nearest nodes."""

    def __init__(self, contact: ClusterContact) -> None:
        """Connect to the cluster. The caller must call `close`."""
        access = access_of(**contact.options)
        known_id = bytes.fromhex(contact.cluster_id)
        connector = Connector(contact.addresses, access, region=contact.region, cluster_id=known_id)
        runtime = ThreadRuntime(clock_and_random, new_stats=_own_stats)
        self.requests = StoreClient(runtime, connector)
        self.requests.default_timeout.set(contact.timeout_s)
        self.run = runtime.run
        self.close = runtime.close
        self._router = self.requests.session.router
        self._distances_s: dict[str, float] = {}
        try:
            runtime.connect()
        except BaseException:
            runtime.close()
            raise

    async def read_page(
        self, partition: int, prefix: bytes, start: bytes, wait_s: float, further: int = 0
    ) -> ScanPage:
        """Read a `complete_page` through a nearby replica."""
        await self._find_near_primary(partition)
        return await complete_page(self.requests, partition, prefix, start, wait_s, further)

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
        session = self.requests.session
        for _ in range(TRIALS):
            now = session.monotonic()
            answer = session.runtime.answer()
            session.request(address, GetRing(), PROBE_S, now, self._router.gets, answer)
            try:
                await answer.wait()
            except DynamoError:
                self._router.failed(address, session.monotonic())
                return math.inf
        return self._router.gets.floor_s(address)


def _own_stats(random: Random) -> NodeStats:
    """Return unshared stats, because probes are not comparable with other clients' gets."""
    return NodeStats(random.randbytes(16), LockedDistances)
