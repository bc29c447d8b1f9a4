"""Which node a client asks for a key. Pure: the caller passes in the time.

Any primary of a key can coordinate its requests, and many requests at once cost a node little more
than one, since it carries them out as a batch. So a client sends all it can to the same primary, up
to `IN_FLIGHT_MAX` requests, and passes over far, slow and failed nodes. Clients differ in which
primary comes first, so that the load is spread, but for those that share their `node_stats`. Bulk
writes are batches already: with each partition it is another primary's turn.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache, partial
from hashlib import blake2b
from itertools import chain

from dynamo_py.client.routing.distances import Distances
from dynamo_py.client.routing.node_stats import NodeStats
from dynamo_py.errors import ProtocolError
from dynamo_py.net.links.latencies import SLOW_S
from dynamo_py.ring import PreferenceLists, partition_of, position_of
from dynamo_py.ring import Ring as Placed
from dynamo_py.wire.client.buckets import (
    BucketEntry,
    BucketProperties,
    is_strong,
    properties_by_bucket,
    properties_in,
)
from dynamo_py.wire.client.cluster import Ring
from dynamo_py.wire.client.values import Get, Put
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message

AVOID_S = 2.0
"""How long an address that failed is asked last."""
HEDGED_S = 1.0
"""How long gets ask one more primary for its copy after one has paused."""
BUSY_S = 0.1
"""For how long gets compare no copies after a node was busy or has failed."""
FALLBACKS_MAX = 16
"""Fallbacks in an order of addresses, not counting those believed down."""
IN_FLIGHT_MAX = 256
"""Gets, or puts, in flight at one node before a client uses the next one as well."""


class Routing:
    """One ring as a client knows it. Immutable, apart from cached orders."""

    def __init__(self, ring: Ring, salt: bytes | None = None, given: Iterable[str] = ()) -> None:
        """``salt`` makes this client's order of nodes; without it they are ordered by address.

        The order of two nodes stays the same when others come or go. The addresses that the user
        has ``given`` are asked last: where the nodes' own do not lead to them from here, as from
        outside of a container's network, these do.
        """
        self.digest = ring.digest
        self.partitions = len(ring.owners)
        self.cluster = ring.cluster
        self._address = {n.node: n.client_address for n in ring.nodes}
        self._down = {n.client_address for n in ring.nodes if n.state in ("down", "drained")}
        unknown = bytes(16)
        owners = tuple(
            ring.nodes[i].node if 0 <= i < len(ring.nodes) else unknown for i in ring.owners
        )
        zones = {n.node: n.zone for n in ring.nodes if n.zone}
        machines = {n.node: n.machine for n in ring.nodes if n.machine}
        self._rank = {
            address: address.encode() if salt is None else _salted(address, salt)
            for address in self.addresses
        }
        self._given = [address for address in given if address not in self._rank]
        self._orders: dict[int, list[str]] = {}
        self._comparable: dict[int, list[str]] = {}
        try:
            placed = Placed(owners, ring.replicas, zones, machines, ring.spreads_over_zones)
            self._lists = PreferenceLists(placed)
        except ValueError as error:
            raise ProtocolError(f"a ring that cannot be: {error}") from None

    @property
    def addresses(self) -> list[str]:
        """The addresses at which clients reach the nodes, each once."""
        return list(dict.fromkeys(a for a in self._address.values() if a))

    def partition_of(self, key: bytes) -> int:
        """The partition in which a routing key lies."""
        return partition_of(position_of(key), self.partitions)

    @property
    def has_down(self) -> bool:
        """Whether the ring marks a node as down. Such a node is asked last."""
        return bool(self._down)

    def order(self, partition: int) -> list[str]:
        """The addresses to ask for a partition: primaries, fallbacks, nodes believed down, given.

        The primaries are in this client's own order, the fallbacks in that of the preference list.
        """
        order = self._orders.get(partition)
        if order is None:
            primaries = self._addresses_of(self._lists.of_partition(partition).primaries)
            in_my_order = sorted(primaries, key=self._rank.__getitem__)
            order = sorted(
                chain(in_my_order, self._fallbacks(partition)), key=self._down.__contains__
            )
            order += self._given
            self._orders[partition] = order
        return order

    def primaries_up(self, partition: int) -> list[str]:
        """The beginning of `order`: the primaries that are not marked as down."""
        primaries = self._addresses_of(self._lists.of_partition(partition).primaries)
        return self.order(partition)[: sum(address not in self._down for address in primaries)]

    def arbiters(self, partition: int) -> Iterator[str]:
        """The primaries that are not marked as down, in the same order for all clients."""
        primaries = self._addresses_of(self._lists.of_partition(partition).primaries)
        return (address for address in primaries if address not in self._down)

    def comparable(self, partition: int) -> list[str]:
        """As `primaries_up`, if any two primaries are a majority; else none."""
        found = self._comparable.get(partition)
        if found is None:
            count = len(self._lists.of_partition(partition).primaries)
            found = self.primaries_up(partition) if count // 2 + 1 == 2 else []
            self._comparable[partition] = found
        return found

    def _fallbacks(self, partition: int) -> Iterator[str]:
        up_count = 0
        for address in self._addresses_of(self._lists.fallbacks(partition)):
            yield address
            up_count += address not in self._down
            if up_count == FALLBACKS_MAX:
                return

    def _addresses_of(self, nodes: Iterable[bytes]) -> Iterator[str]:
        return (address for node in nodes if (address := self._address.get(node)))


class Router:
    """The current `Routing`, and the stats of the nodes."""

    def __init__(self, addresses: tuple[str, ...], stats: NodeStats | None = None) -> None:
        """``stats`` may be shared with other clients. Threads may share a router."""
        self._given = list(addresses)
        self.routing: Routing | None = None
        """The ring, or None before the first one was fetched."""
        self.digest = 0
        """The digest of the ring by which requests are routed; 0 while none is known."""
        self._in_ring: list[BucketEntry] = []
        self._set_here: dict[str, BucketEntry] = {}
        """Properties that this client has set, and that were in no ring yet."""
        self._stats = stats or NodeStats()
        self._turn = 0
        self._use_properties()

    @property
    def has_down(self) -> bool:
        """Whether the ring marks a node as down."""
        return self.routing is not None and self.routing.has_down

    @property
    def addresses(self) -> list[str]:
        """The addresses to keep links to: those of the ring, and those that the user gave."""
        known = [] if self.routing is None else self.routing.addresses
        return list(dict.fromkeys([*known, *self._given]))

    def learn(self, ring: Ring) -> None:
        """Route by ``ring`` from now on; raises `ProtocolError` for an impossible one."""
        self.routing = Routing(ring, self._stats.salt, self._given)
        self.digest = ring.digest
        self._in_ring = ring.buckets
        self._use_properties()

    def bucket_set(self, entry: BucketEntry) -> None:
        """Use the properties that a node has just set. The next ring may come from another one."""
        self._set_here = {**self._set_here, entry.bucket: entry}
        self._use_properties()

    def _use_properties(self) -> None:
        versions = {entry.bucket: entry.version for entry in self._in_ring}
        self._set_here = {
            name: entry
            for name, entry in self._set_here.items()
            if entry.version > versions.get(name, 0)
        }
        known = properties_by_bucket([*self._in_ring, *self._set_here.values()])
        self.properties_of: Callable[[str], BucketProperties] = lru_cache(
            partial(properties_in, known)
        )
        """Returns the properties that the cluster keeps for a bucket."""
        self._compares_copies = lru_cache(partial(_compares_copies, known))

    def failed(self, address: str, now: float) -> None:
        """Ask ``address``, which did not answer, last for `AVOID_S` seconds."""
        self._stats.avoid_until = {**self._stats.avoid_until, address: now + AVOID_S}

    def answered(self, address: str) -> None:
        """Stop avoiding ``address``."""
        avoid_until = self._stats.avoid_until
        if address in avoid_until:
            self._stats.avoid_until = {a: s for a, s in avoid_until.items() if a != address}

    def order(
        self, partition: int | None, now: float, measured: Distances | None = None
    ) -> list[str]:
        """The addresses to ask for a partition, in their order; None: for any other request.

        ``measured`` holds the latencies of such requests, and how many are in flight. The first
        address is a primary with fewer than `IN_FLIGHT_MAX`, or else the one with the fewest.
        """
        avoid_until = self._stats.avoid_until
        if avoid_until:
            avoid_until = {a: until for a, until in avoid_until.items() if until > now}
            self._stats.avoid_until = avoid_until
        if partition is None or self.routing is None:
            self._turn += 1
            known = self.addresses
            first = self._turn % max(1, len(known))
            order = known[first:] + known[:first]
        else:
            order = self.routing.order(partition) or self.addresses
        if avoid_until:
            order = sorted(order, key=avoid_until.__contains__)
        if partition is None or measured is None:
            return order
        if order[0] in measured.far:
            order = self._nearest_first(partition, order, measured)
        if measured.in_flight(order[0]) < IN_FLIGHT_MAX:
            return order
        usable = sorted(self._usable(partition), key=order.index) or order
        chosen = min(
            usable, key=lambda address: max(measured.in_flight(address), IN_FLIGHT_MAX - 1)
        )
        return [chosen, *(address for address in order if address != chosen)]

    def _nearest_first(self, partition: int, order: list[str], measured: Distances) -> list[str]:
        first = measured.nearest_first(self._usable(partition))
        return first + [address for address in order if address not in first]

    def for_scan(self, partition: int, order: list[str]) -> list[str]:
        """``order`` with the nearest primary first, as far as gets and puts have shown it."""
        for measured in (self._stats.gets, self._stats.puts):
            if order[0] in measured.far:
                return self._nearest_first(partition, order, measured)
        return order

    def trial(self, partition: int, first: str, measured: Distances, now: float) -> str | None:
        """Return a primary that may be nearer than ``first``, if it is time to measure one."""
        return measured.trial(first, self._usable(partition), now)

    def prefer_coordinators(self, now: float) -> None:
        """Have gets compare no copies for `BUSY_S`, since nodes are busy or have failed."""
        self._stats.busy_until_s = now + BUSY_S

    def compares_copies(self, key: bytes) -> bool:
        """Whether two equal copies answer a get in the bucket of a routing key."""
        return self._compares_copies(key[: key.find(SEPARATOR)])

    def note_pause(self, now: float) -> None:
        """Have gets ask three primaries for their copies for `HEDGED_S`, since one has paused."""
        self._stats.hedged_until_s = now + HEDGED_S

    def forget_pause(self) -> None:
        """End the effect of `note_pause`."""
        self._stats.hedged_until_s = 0.0

    def copies(self, partition: int, now: float, *, may_hedge: bool = True) -> list[str]:
        """Two primaries whose copies a get can compare; fewer if it is to ask a coordinator.

        That costs less where other gets are in flight, with which it forms a batch. With
        ``may_hedge`` these are three where one has paused lately, or only one is quick.
        """
        assert self.routing is not None, "connected first"
        gets, avoid_until = self._stats.gets, self._stats.avoid_until
        primaries = self.routing.comparable(partition)
        if not primaries or now < self._stats.busy_until_s:
            return []
        if gets.far:
            primaries = gets.nearest_first(primaries)
        is_hedged = may_hedge and now < self._stats.hedged_until_s
        if gets.in_flight(primaries[0]) and not (
            # One that has paused still owes an answer to an earlier get.
            is_hedged and sum(map(gets.in_flight, primaries)) == 1
        ):
            return []
        quick = []
        for address in primaries:
            if address in gets.far and gets.floor_s(address) >= SLOW_S:
                # Its latency expires while it is not asked. A copy would lower its floor to that
                # of a near coordinator, and the next gets would take two far round trips.
                continue
            if gets.expected_s(address, now) < SLOW_S and avoid_until.get(address, now) <= now:
                quick.append(address)
                if len(quick) == 2 and not is_hedged:
                    return quick
        if not may_hedge:
            return quick
        usable = [address for address in primaries if avoid_until.get(address, now) <= now]
        free = [address for address in usable if not gets.in_flight(address)][:3]
        is_one_spare = len(free) == 3 or all(address in quick for address in free)
        return free if is_one_spare else []

    def measured(self, message: Message) -> Distances | None:
        """The latencies of requests like ``message``, by address; None if they are not measured.

        Gets and puts are measured separately, since puts wait for disks.
        """
        if self.routing is None:
            return None
        if isinstance(message, Get):
            return self._stats.gets if message.only is None else None
        return self._stats.puts if isinstance(message, Put) else None

    def around_slow(
        self, partition: int, order: list[str], measured: Distances, now: float
    ) -> list[str]:
        """``order`` with slow primaries after the others; the same object if none is slow."""
        usable = sorted(self._usable(partition), key=order.index)
        slow = measured.slow(usable, now)
        if not slow:
            return order
        first = [address for address in usable if address not in slow] + slow
        return first + [address for address in order if address not in first]

    def in_turn(self, partition: int, order: list[str]) -> list[str]:
        """``order``, beginning with another primary for each partition: they share the work."""
        usable = self._usable(partition)
        if not usable:
            return order
        first = usable[partition % len(usable)]
        return [first, *(address for address in order if address != first)]

    def arbiter_first(self, partition: int, order: list[str]) -> list[str]:
        """``order``, beginning with the node that decides which of two conditional puts came first.

        Slow or busy, it stays the same one for all clients: only a failed one is passed over.
        """
        assert self.routing is not None, "only requests that are routed by a ring are conditional"
        avoided = self._stats.avoid_until
        arbiters = (each for each in self.routing.arbiters(partition) if each not in avoided)
        arbiter = next(arbiters, order[0])
        if arbiter == order[0]:
            return order
        return [arbiter, *(address for address in order if address != arbiter)]

    def _usable(self, partition: int) -> list[str]:
        """The primaries that are neither marked as down nor avoided."""
        assert self.routing is not None, "only requests that are routed by a ring are measured"
        avoided = self._stats.avoid_until
        return [a for a in self.routing.primaries_up(partition) if a not in avoided]


def _compares_copies(known: Mapping[str, BucketProperties], bucket: bytes) -> bool:
    properties = properties_in(known, bucket.decode(errors="replace"))
    # In a strong bucket two replicas may both lack what a majority has decided.
    return not (properties.r or properties.pr or is_strong(bucket))


def _salted(address: str, salt: bytes) -> bytes:
    return blake2b(address.encode(), key=salt, digest_size=8).digest()
