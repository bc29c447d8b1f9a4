"""The operations that `bench.fleet` measures, one after the other in the same cluster.

Each public method of `Fleet` measures one row of the results. Its docstring is that row's line in
``--help``, and so only names the operation. *Rest* is the work of an idle cluster, which
`cost_above` subtracts from every other row. `Fleet._calm` completes all pending gossip at once, so
that a measurement does not include the gossip about earlier work.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import count, cycle
from statistics import mean
from typing import NamedTuple

import trio
from msgspec.structs import replace

from bench.fleet.meters import (
    Interval,
    OperationCost,
    StallMeter,
    TrafficMeter,
    WorkClock,
    cost_above,
)
from bench.fleet.strong import StrongWork
from dyn_cli.framework.failures import Failed
from dynamo_py import Context
from dynamo_py.errors import DynamoError
from dynamo_py.ring import partition_of, position_of
from dynamo_py.testing.formation import STAGGER_S, finish_gossip
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.keys import routing_key

VALUE = bytes(100)
BUCKET = "plain"
KEYS_PER_NODE = 10
REQUESTS = 200
DELETES = 20
COUNTED = 10
FOUND = 20
JOIN_REQUESTS_PER_S = 100
SAMPLED_PARTITIONS_MAX = 1024
TIMEOUT_S = 120.0
POLL_S = 0.5
BUSY_S = 3
AFTERMATH_S = 2.0
"""Time for which the gossip about a finished change is still counted."""
CLEAN_UP_S = 4.0
"""Time for which the purging after strong operations is counted."""
STALLED_S = 7.0
"""Time without any purge after which the remaining partitions count as blocked."""


class FleetRow(NamedTuple):
    """The cost of an operation, and any further figures by name."""

    cost: OperationCost
    figures: Mapping[str, float] = {}


class Fleet:
    """A running cluster. Measure `rest` first, because the other rows subtract it."""

    def __init__(self, sim: Simulation, clock: WorkClock) -> None:
        self._sim = sim
        self._clock = clock
        self._meter = TrafficMeter(clock)
        sim.network.on_send = self._meter.on_send
        self._random = sim.streams.named("fleet")
        self._bucket = sim.store.bucket(BUCKET)
        self._keys = [f"k{number}" for number in range(KEYS_PER_NODE * len(sim.hosts))]
        self._rest = Interval(virtual_s=1.0)

    async def rest(self) -> FleetRow:
        """One second without requests."""
        await self._fill(self._keys)
        with self._meter.measuring() as work:
            await trio.sleep(STAGGER_S)  # Most background work repeats at this interval.
        # Each second counts as one operation. `_rest` is still empty, so nothing is subtracted.
        cost = cost_above(self._rest, work, STAGGER_S)
        self._rest = work
        return FleetRow(cost, await self._sockets())

    async def put(self) -> FleetRow:
        """A put that replaces a value of 100 bytes."""
        keys = cycle(f"put-{number}" for number in range(REQUESTS))
        contexts: dict[str, Context] = {}

        async def put() -> None:
            key = next(keys)
            contexts[key] = (await self._bucket.put(key, VALUE, context=contexts.get(key))).context

        return await self._repeated(put, REQUESTS)

    async def get(self) -> FleetRow:
        """A get of 100 bytes."""
        # Both passes of `_repeated` read the same keys.
        keys = cycle(self._random.choices(self._keys, k=REQUESTS))
        return await self._repeated(lambda: self._bucket.get(next(keys)), REQUESTS)

    async def busy(self) -> FleetRow:
        """One second with one write for each node, and the gossip that follows from it."""
        await self._calm()
        for seconds in (1, BUSY_S):  # The first pass lets the gossip build up.
            with self._meter.measuring() as work:
                for _ in range(seconds):
                    # One new key per node. The time in its name makes it new.
                    values = {
                        f"{key} at {self._sim.now}": VALUE for key in self._keys[::KEYS_PER_NODE]
                    }
                    await self._bucket.overwrite_many(values)
                    await trio.sleep(1)
        return FleetRow(cost_above(self._rest, work, BUSY_S))

    async def delete(self) -> FleetRow:
        """One of 20 scattered deletes, until it is purged."""
        keys = [f"deleted-{number}" for number in range(DELETES)]
        costs = []
        for _ in range(2):  # The first pass opens the connections.
            await self._fill(keys)
            with self._meter.measuring() as work:
                await self._bucket.delete_many(keys)
                await self._until(lambda: not self._stored(keys), "the purge")
                await trio.sleep(AFTERMATH_S)
            costs.append(cost_above(self._rest, work, DELETES))
        first, cost = costs
        # "Direct" bytes are in kinds of messages that an idle cluster never sends.
        totals = {
            "bytes of all nodes": cost.bytes,
            "direct bytes of all nodes": cost.direct_bytes,
            "bytes of all nodes, first use": first.bytes,
            "direct bytes of all nodes, first use": first.direct_bytes,
        }
        return FleetRow(cost, totals)

    async def count(self) -> FleetRow:
        """Counting a bucket of ten keys."""
        bucket = self._sim.store.bucket("small")
        await bucket.overwrite_many(dict.fromkeys(self._keys[:COUNTED], VALUE))

        async def count_keys() -> None:
            _expect(COUNTED, await bucket.count(timeout=TIMEOUT_S))

        return await self._repeated(count_keys)

    async def bucket(self) -> FleetRow:
        """Changing a bucket's properties."""
        await self._calm()
        with self._meter.measuring() as work:
            await self._sim.store.admin.set_bucket("changed", codec="json")
            await self._settle()
        return FleetRow(cost_above(self._rest, work, 1))

    async def find(self) -> FleetRow:
        """An index query with 20 matches."""
        people = self._sim.store.bucket("people", codec="json")
        await people.ensure_index("city")
        await self._calm()
        await people.overwrite_many({key: {"city": "Oslo"} for key in self._keys[:FOUND]})

        async def find() -> None:
            found = people.find("city", "Oslo", timeout=TIMEOUT_S)
            _expect(FOUND, len([each async for each in found]))

        return await self._repeated(find)

    async def feed(self) -> FleetRow:
        """Writing one change, and reading it from the feed."""
        bucket = self._sim.store.bucket("watched")
        keys = iter(self._keys)
        feed = bucket.changes("now", follow=False, timeout=TIMEOUT_S)
        await feed.start()

        async def write_and_read() -> None:
            nonlocal feed
            key = next(keys)
            # Write to all replicas, so that the feed has the change whichever replica it reads.
            await bucket.put(key, VALUE, w="all")
            feed = bucket.changes(feed.cursor, follow=False, timeout=TIMEOUT_S)
            changed = {change.key async for change in feed}
            if key not in changed:
                raise Failed(f"the feed has not reported {key}")

        return await self._repeated(write_and_read)

    async def status(self) -> FleetRow:
        """The cluster's status."""
        return await self._repeated(partial(self._sim.store.admin.status, timeout=TIMEOUT_S))

    async def restart(self) -> FleetRow:
        """Restarting one node."""
        await self._calm()
        host = self._sim.hosts[-1]
        # A stall is one step of a task, during which the node's event loop is blocked.
        stalls = StallMeter(host.name, self._clock)
        boots = host.boots
        trio.lowlevel.add_instrument(stalls)
        with self._meter.measuring() as work:
            host.restart_gracefully()
            await self._until(lambda: host.boots > boots, "the shutdown")
            await self._settle()
        trio.lowlevel.remove_instrument(stalls)
        figures = {
            "longest stall, ms": stalls.longest_s * 1000,
            "CPU time of that node, ms": stalls.total_s * 1000,
        }
        return FleetRow(cost_above(self._rest, work, 1), figures)

    async def join(self) -> FleetRow:
        """A join, including a load of 100 requests per second."""
        await self._calm()
        sim = self._sim
        # One of the existing nodes shows how the placement changes.
        observer = sim.nodes[1]
        outcomes: list[bool] = []  # For each request of the load, whether it succeeded.
        done = trio.Event()
        # Record every placement, because a replica that is moved only temporarily counts too.
        placements = [observer.view.placement]
        observer.membership.on_placement.subscribe(
            lambda _: placements.append(observer.view.placement)
        )
        with self._meter.measuring() as work:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._load, nursery, outcomes, done)
                sim.add()
                await self._settle()
                done.set()
        changes = (change for later in placements for change in placements[0].changes_to(later))
        moved = {(change.partition, node) for change in changes for node in change.gainers}
        ring = observer.view.ring
        # The fair share is the number of partition replicas that an average node holds.
        share = ring.partitions * ring.replicas / len(sim.hosts)
        figures = {
            "requests": len(outcomes),
            "failed requests": outcomes.count(False),
            "replicas moved ÷ fair share": len(moved) / share,
        }
        return FleetRow(cost_above(self._rest, work, 1), figures)

    async def strong(self) -> FleetRow:
        """The mean of strong gets, puts, locks and transactions, with their clean-up."""
        return await self._strong("healthy")

    async def outage(self) -> FleetRow:
        """Like `strong`, with 1 % of the nodes down, and at least one."""
        await self._lose_nodes()
        return await self._strong("outage")

    async def down(self) -> FleetRow:
        """One of many deletes with 1 % of the nodes down, and at least one."""
        keys = self._key_per_partition()
        await self._fill(keys)
        lost = await self._lose_nodes()
        with self._meter.measuring() as work:
            await self._bucket.delete_many(keys, timeout=TIMEOUT_S)
            # Wait until all tombstones are purged, or until none has been for `STALLED_S`. There is
            # one key per sampled partition, so the remaining keys show the blocked partitions.
            remaining = len(keys)
            last_purge_s = self._sim.now
            while remaining and self._sim.now < last_purge_s + STALLED_S:
                await trio.sleep(1)
                with self._meter.unmeasured():
                    stored = self._stored(keys)
                if stored < remaining:
                    remaining = stored
                    last_purge_s = self._sim.now
        figures = {"nodes": lost, "partitions purging, %": 100 * (1 - remaining / len(keys))}
        return FleetRow(cost_above(self._rest, work, len(keys)), figures)

    # --- shared steps ---------------------------------------------------------------------------

    async def _repeated(self, call: Callable[[], Awaitable[object]], times: int = 1) -> FleetRow:
        """Measure the second of two passes, because the first opens the connections."""
        for _ in range(2):
            await self._calm()
            with self._meter.measuring() as work:
                for _ in range(times):
                    await call()
        return FleetRow(cost_above(self._rest, work, times))

    async def _lose_nodes(self) -> int:
        """Cut the power of some nodes unless an earlier row has, and return their number."""
        hosts = self._sim.hosts
        if len(self._sim.nodes) == len(hosts):
            for host in self._random.sample(hosts, max(1, len(hosts) // 100)):
                host.crash(silently=True)
            await self._until(self._sim.is_converged, "failure detection")
        return len(hosts) - len(self._sim.nodes)

    async def _strong(self, name: str) -> FleetRow:
        """Measure the calls of `StrongWork` in a new strong bucket called ``name``."""
        # A cluster's first transaction sets `has_transactions` in the cluster state. Set it on all
        # nodes in advance, because the row `bucket` already measures such a change.
        for state in (node.membership.state for node in self._sim.nodes.values()):
            state.merge_table(replace(state.message(), entries=[], has_transactions=True))
        await trio.sleep(POLL_S)
        await self._calm()
        operations = StrongWork(self._sim, name, VALUE)
        with self._meter.measuring() as work:
            figures = await operations.run(work, self._rest.bytes)
            await trio.sleep(CLEAN_UP_S)
        return FleetRow(cost_above(self._rest, work, operations.calls), figures)

    async def _fill(self, keys: Sequence[str]) -> None:
        await self._bucket.overwrite_many(dict.fromkeys(keys, VALUE), timeout=TIMEOUT_S)
        await self._calm()

    async def _calm(self) -> None:
        """Keep the gossip about earlier work out of the next measurement."""
        for _ in range(2):
            await trio.sleep(0.05)
            finish_gossip(self._sim.nodes.values())

    async def _settle(self) -> None:
        await self._until(self._sim.is_converged, "the change")
        await trio.sleep(AFTERMATH_S)

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        for _ in range(round(TIMEOUT_S / POLL_S)):
            await trio.sleep(POLL_S)
            with self._meter.unmeasured():
                if condition():
                    return
        raise Failed(f"{what} has not finished after {TIMEOUT_S:g} virtual seconds")

    async def _load(self, nursery: trio.Nursery, outcomes: list[bool], done: trio.Event) -> None:
        """Get and put keys at a fixed rate until ``done`` is set.

        Each request adds to ``outcomes`` whether it has succeeded. As soon as the joining node
        knows which partitions it will own, the load uses only the keys in those partitions.
        """

        async def request(key: str) -> None:
            try:
                found = await self._bucket.get(key)
                outcomes.append(found.exists)
                await self._bucket.put(key, VALUE, context=found.context)
                outcomes.append(True)
            except DynamoError:
                outcomes.append(False)

        moving: list[str] = []
        while not done.is_set():
            if not moving and (joiner := self._sim.hosts[-1].node):
                # The owner of each token after the join. Token n starts partition n.
                target = await joiner.background.target_ring.owners() or ()
                tokens = {token for token, owner in enumerate(target) if owner == joiner.view.me}
                moving = [key for key in self._keys if self._partition(key) in tokens]
            nursery.start_soon(request, self._random.choice(moving or self._keys))
            await trio.sleep(2 / JOIN_REQUESTS_PER_S)  # Each call makes two requests.

    def _partition(self, key: str) -> int:
        return partition_of(position_of(routing_key(BUCKET, key)), self._partitions)

    @property
    def _partitions(self) -> int:
        return self._sim.hosts[0].config.partitions

    def _key_per_partition(self) -> list[str]:
        """Return one key in every ``step``-th partition, by trying keys until each has one.

        The step keeps the number of keys near `SAMPLED_PARTITIONS_MAX` in large clusters.
        """
        step = max(1, self._partitions // SAMPLED_PARTITIONS_MAX)
        found: dict[int, str] = {}
        keys = (f"sample-{number}" for number in count())
        while len(found) < self._partitions // step:
            key = next(keys)
            partition = self._partition(key)
            if partition % step == 0:
                found[partition] = key
        return list(found.values())

    def _stored(self, keys: Sequence[str]) -> int:
        """Return the number of keys of which a running primary has a value or a tombstone."""
        nodes = {node.view.me: node for node in self._sim.nodes.values()}
        view = next(iter(nodes.values())).view

        def is_stored(key: str) -> bool:
            partition = self._partition(key)
            for primary in view.preference_list(partition).primaries:
                if primary in nodes:
                    encoded, _ = nodes[primary].replica.read(partition, routing_key(BUCKET, key))
                    if encoded:
                        return True
            return False

        return sum(map(is_stored, keys))

    def _sockets_of(self, machine: str) -> int:
        boot = self._sim.network.machine(machine).boot
        return len(boot.connections) if boot else 0

    async def _sockets(self) -> dict[str, float]:
        """Count the open connections of the nodes, and those of a new client after one get."""
        counts = [self._sockets_of(host.machine) for host in self._sim.hosts]
        async with self._sim.client("visitor") as store:
            await store.bucket(BUCKET).get(self._keys[0])
            await trio.sleep(POLL_S)
            return {
                "sockets per node": mean(counts),
                "most sockets of a node": max(counts),
                "sockets of a client after one get": self._sockets_of("visitor"),
            }


def _expect(expected: int, found: int) -> None:
    if found != expected:
        raise Failed(f"expected {expected} keys, but found {found}")


ROWS: dict[str, Callable[[Fleet], Awaitable[FleetRow]]] = {
    "rest": Fleet.rest,
    "get": Fleet.get,
    "delete": Fleet.delete,
    "put": Fleet.put,
    "busy": Fleet.busy,
    "count": Fleet.count,
    "find": Fleet.find,
    "feed": Fleet.feed,
    "status": Fleet.status,
    "bucket": Fleet.bucket,
    "restart": Fleet.restart,
    "join": Fleet.join,
    "strong": Fleet.strong,
    "down": Fleet.down,
    "outage": Fleet.outage,
}
"""The rows in the order of measuring. The last ones leave the cluster changed."""
