"""Chooses the node to which a client sends each request. Pure: the caller passes in the time.

Any primary of a key can coordinate its requests. A node handles concurrent requests as a batch,
which costs little more than a single request. A client therefore sends as much as it can to the
same primary, up to `IN_FLIGHT_MAX` requests, and skips far, slow and failed nodes.

To spread the load, different clients prefer different primaries, unless they share their
`node_stats`. Bulk writes go to the arbiters of their keys, which differ by partition.

A *direct get* bypasses the coordinator: the client asks two primaries for their *copies* of the
record, and compares them. It is *hedged* if it asks a third primary too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property, lru_cache, partial
from hashlib import blake2b
from itertools import chain

from msgspec.structs import replace

from dynamo_py.client.routing.copies import COPIES_S
from dynamo_py.client.routing.distances import Distances
from dynamo_py.client.routing.node_stats import NodeStats
from dynamo_py.errors import ProtocolError
from dynamo_py.net.links.latencies import SLOW_S, STALE_S
from dynamo_py.net.links.on_demand import DemandLimits, limits_of_client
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
from dynamo_py.wire.client.values import Copy, Fetched, Get, Put
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message

AVOID_S = 2.0
"""How long an address is tried last after it has failed."""
HEDGED_S = 1.0
"""How long direct gets query a third primary after a primary has stalled."""
BUSY_S = 0.1
"""How long gets use a coordinator instead of direct reads after a node was busy or failed."""
PROBED_BYTES_MAX = 16 * 1024
"""Maximum size of values for which a second get is a cheap way to measure latency."""
MEASURING_IN_FLIGHT_MAX = 4
"""A store with more requests in flight does not measure the usual coordinator of snapshots. Its own
load would make that node look slow, and the cuts of two coordinators make each other fail."""
ARBITER_S_MAX = 0.2
"""Expected latency above which changes of a CRDT are routed like other puts. It is well above
`SLOW_S`, because a large value makes its arbiter slow, and would be slower on several nodes."""
FALLBACKS_MAX = 16
"""Maximum number of fallbacks that a request tries, not counting those marked as down."""
FAVOURITES = 3
"""Number of nodes of a large cluster that share a client's requests that have no partition."""
SMALL_RING_NODES = 100
"""Number of nodes above which a client fetches the ring less often, in proportion to its size."""
IN_FLIGHT_MAX = 256
"""Number of gets, or of puts, in flight to one node at which a client also uses the next node."""


class Routing:
    """A client's view of one version of the ring. Immutable, apart from its caches."""

    def __init__(self, ring: Ring, salt: bytes | None = None, given: Iterable[str] = ()) -> None:
        """``salt`` determines this client's order of nodes. Without it, they are sorted by address.

        The relative order of two nodes does not change when other nodes join or leave. The
        addresses that the user has ``given`` are tried last. They are needed if the nodes'
        advertised addresses are unreachable, for example from outside a container network.
        """
        self.digest = ring.digest
        self.partitions = len(ring.owners)
        self.cluster = ring.cluster
        self.has_other_regions = ring.has_other_regions
        self.is_single_node = len(ring.nodes) == 1
        self._address = {n.node: n.client_address for n in ring.nodes}
        self._down = {n.client_address for n in ring.nodes if n.state in ("down", "drained")}
        # `ring.owners` holds an index into `ring.nodes` for each partition. An invalid index gets a
        # node id that has no address.
        unknown = bytes(16)
        owners = tuple(
            ring.nodes[i].node if 0 <= i < len(ring.nodes) else unknown for i in ring.owners
        )
        zones = {n.node: n.zone for n in ring.nodes if n.zone}
        machines = {n.node: n.machine for n in ring.nodes if n.machine}
        self._machines = {n.client_address: n.machine for n in ring.nodes if n.machine}
        # The sort key of each address, which gives this client its own order of nodes.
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
        """The distinct client addresses of all nodes."""
        return list(dict.fromkeys(a for a in self._address.values() if a))

    def node_at(self, address: str) -> bytes:
        """Return the id of the node that advertises ``address``, or empty if none does."""
        return self._nodes.get(address, b"")

    @cached_property
    def _nodes(self) -> dict[str, bytes]:
        return {address: node for node, address in self._address.items()}

    def partition_of(self, key: bytes) -> int:
        """Return the partition that contains a routing key."""
        return partition_of(position_of(key), self.partitions)

    def sharing_with(self, node: bytes) -> set[bytes]:
        """Return the primaries of all partitions of which ``node`` is a primary."""
        return {n for each in self._lists.all() if node in each.primaries for n in each.primaries}

    @property
    def has_down(self) -> bool:
        """Whether the ring marks any node as down. Such a node is tried last."""
        return bool(self._down)

    def is_down(self, address: str) -> bool:
        """Return whether the ring marks the node at ``address`` as down."""
        return address in self._down

    @cached_property
    def _ranked(self) -> list[str]:
        return sorted(self._rank, key=lambda address: (address in self._down, self._rank[address]))

    def favourites_first(self, turn: int) -> list[str]:
        """Return the addresses to try in a large cluster for a request that has no partition.

        Rotating through all nodes would open a link to each. Only the fallbacks do that, so that
        repeated attempts find any node that is left.
        """
        favourites, others = self._ranked[:FAVOURITES], self._ranked[FAVOURITES:]
        fallbacks = _rotated(others, turn * FALLBACKS_MAX)[:FALLBACKS_MAX]
        return [*_rotated(favourites, turn), *fallbacks, *self._given]

    def order(self, partition: int) -> list[str]:
        """Return the addresses to try for a partition, in order.

        The primaries come first, in this client's own order. They are followed by the fallbacks in
        the order of the preference list, the nodes marked as down, and the addresses that the user
        gave.
        """
        order = self._orders.get(partition)
        if order is None:
            primaries = self._addresses_of(self._lists.of_partition(partition).primaries)
            in_my_order = sorted(primaries, key=self._rank.__getitem__)
            candidates = chain(in_my_order, self._fallbacks(partition))
            order = sorted(candidates, key=self._down.__contains__)  # The nodes that are down last.
            if self._machines and self._down:
                order = self._sisters_last(order, in_my_order)
            order += self._given
            self._orders[partition] = order
        return order

    def _sisters_last(self, order: list[str], primaries: list[str]) -> list[str]:
        """Move each fallback to the end if another node of its machine comes before it.

        A ring from a machine that is cut off marks the healthy primaries as down. Trying all nodes
        of that machine first could use up the timeout.
        """
        first, last, tried = [], [], set()
        for address in order:
            machine = self._machines.get(address, address)
            if address in primaries or machine not in tried:
                first.append(address)
            else:
                last.append(address)
            tried.add(machine)
        return first + last

    def primaries_up(self, partition: int) -> list[str]:
        """Return the primaries that are not marked as down. They are the start of `order`."""
        primaries = self._addresses_of(self._lists.of_partition(partition).primaries)
        up_count = sum(address not in self._down for address in primaries)
        return self.order(partition)[:up_count]

    def first_primary(self, partition: int) -> str | None:
        """Return the address of the partition's usual arbiter, even if it is marked as down."""
        return next(self._addresses_of(self._lists.of_partition(partition).primaries), None)

    def arbiters(self, partition: int) -> Iterator[str]:
        """Return the primaries that are not marked as down, in an order that all clients
        agree on."""
        primaries = self._addresses_of(self._lists.of_partition(partition).primaries)
        return (address for address in primaries if address not in self._down)

    def comparable(self, partition: int) -> list[str]:
        """Return the primaries whose records a direct get may compare, or an empty list.

        A direct get accepts two matching records, but a read needs a majority of the primaries. It
        is therefore possible only if that majority is exactly two, as with N = 2 or 3.
        """
        found = self._comparable.get(partition)
        if found is None:
            majority = len(self._lists.of_partition(partition).primaries) // 2 + 1
            found = self.primaries_up(partition) if majority == 2 else []
            self._comparable[partition] = found
        return found

    def _fallbacks(self, partition: int) -> Iterator[str]:
        """Yield the addresses of a partition's fallbacks, until `FALLBACKS_MAX` of them are up."""
        up_count = 0
        for address in self._addresses_of(self._lists.fallbacks(partition)):
            yield address
            if address not in self._down:
                up_count += 1
            if up_count == FALLBACKS_MAX:
                return

    def _addresses_of(self, nodes: Iterable[bytes]) -> Iterator[str]:
        return (address for node in nodes if (address := self._address.get(node)))


class Router:
    """Orders the nodes for each request, using the current ring and the nodes' measured stats."""

    unprobed_until_s = 0.0
    """See `note_slow_reply`."""

    def __init__(self, addresses: tuple[str, ...], stats: NodeStats | None = None) -> None:
        """``stats`` may be shared with other clients. Threads may share a router."""
        self._given = list(addresses)
        self.routing: Routing | None = None
        """The current ring, or None until the first ring has been fetched."""
        self.sole_order: list[str] | None = None
        """The only address, if the cluster has a single node and there is nothing to choose."""
        self.digest = 0
        """The digest of the ring that is used to route requests, or 0 while no ring is known."""
        self.link_limits: DemandLimits | None = None
        """None unless the cluster is so large that links are opened on demand."""
        self.refresh_factor = 1.0
        """Multiplies the pauses between fetches of the ring."""
        self._routed_by: tuple[Ring, bytes | None] | None = None
        self._in_ring: list[BucketEntry] = []
        self._set_here: dict[str, BucketEntry] = {}
        """Bucket properties that this client has set, and that no fetched ring has included yet."""
        self._stats = stats or NodeStats()
        self._departed: set[str] = set()
        """The addresses that have left the ring, but still had requests in flight."""
        self._turn = 0
        self._use_properties()

    @property
    def has_down(self) -> bool:
        """Whether the ring marks any node as down."""
        return self.routing is not None and self.routing.has_down

    @property
    def addresses(self) -> list[str]:
        """The addresses that may have links: all nodes in the ring, and any that the user gave."""
        known = [] if self.routing is None else self.routing.addresses
        return list(dict.fromkeys([*known, *self._given]))

    def learn(self, ring: Ring) -> None:
        """Use ``ring`` for routing from now on. Raises `ProtocolError` if the ring is invalid."""
        # Ignore the node's time, which differs in every reply.
        routed_by = (replace(ring, now_ms=0), self._stats.salt)
        if routed_by != self._routed_by:  # Otherwise keep the routes that have been computed.
            before = self.addresses
            self.routing = Routing(ring, self._stats.salt, self._given)
            self._routed_by = routed_by
            # Other clients may share the stats and use another cluster, so name the addresses that
            # have left, and not those that remain.
            if departed := self._departed.union(before).difference(self.addresses):
                self._departed = self._stats.forget(departed)
        # A large ring is costly to send, so it is fetched less often.
        self.refresh_factor = max(1.0, len(ring.nodes) / SMALL_RING_NODES)
        self.digest = ring.digest
        addresses = self.addresses if len(ring.nodes) == 1 else []
        self.sole_order = addresses if len(addresses) == 1 else None
        self.link_limits = limits_of_client(len(ring.nodes))
        self._in_ring = ring.buckets
        self._use_properties()

    def use_stats(self, stats: NodeStats) -> None:
        """Replace the stats after a fork, but keep avoiding the nodes that have just failed.

        The next `learn` applies the new order of nodes.
        """
        stats.avoid_until = {**self._stats.avoid_until, **stats.avoid_until}
        self._stats = stats

    def bucket_set(self, entry: BucketEntry) -> None:
        """Start using bucket properties that a node has just set.

        They are kept separately, because the next ring may come from a node that lacks them.
        """
        self._set_here = {**self._set_here, entry.bucket: entry}
        self._use_properties()

    def _use_properties(self) -> None:
        """Rebuild the cached lookups of bucket properties.

        Properties that this client has set override those of the ring, until the ring has caught up
        with their version.
        """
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
        """Record that ``address`` did not reply, and try it last for the next `AVOID_S` seconds."""
        self._stats.avoid_until = {**self._stats.avoid_until, address: now + AVOID_S}

    def is_healthy(self, address: str) -> bool:
        """Return whether ``address`` is not marked as down, and has not failed recently."""
        assert self.routing is not None, "connected first"
        return not (self.routing.is_down(address) or address in self._stats.avoid_until)

    def answered(self, address: str) -> None:
        """Stop avoiding ``address``."""
        avoid_until = self._stats.avoid_until
        if address in avoid_until:
            self._stats.avoid_until = {a: s for a, s in avoid_until.items() if a != address}

    def order(
        self, partition: int | None, now: float, measured: Distances | None = None
    ) -> list[str]:
        """Return the addresses to try for ``partition``, which is None for a request without one.

        ``measured`` holds the latencies of this kind of request, and the number in flight. The
        first address is a primary with fewer than `IN_FLIGHT_MAX` requests in flight or, if there
        is none, the primary with the fewest.
        """
        avoid_until = self._stats.avoid_until
        if avoid_until:
            avoid_until = {a: until for a, until in avoid_until.items() if until > now}
            self._stats.avoid_until = avoid_until
        if partition is None or self.routing is None:
            # Any node will do, so start each such request at another node.
            self._turn += 1
            if self.routing is None or self.link_limits is None:
                order = _rotated(self.addresses, self._turn)
            else:
                order = self.routing.favourites_first(self._turn)
        else:
            order = self.routing.order(partition) or self.addresses
        if avoid_until:
            order = sorted(order, key=avoid_until.__contains__)  # The avoided addresses last.
        if partition is None or measured is None:
            return order
        if order[0] in measured.far:
            order = self._nearest_first(partition, order, measured)
        if measured.in_flight(order[0]) < IN_FLIGHT_MAX:
            return order
        return self._least_busy_first(partition, order, measured)

    def _least_busy_first(self, partition: int, order: list[str], measured: Distances) -> list[str]:
        """Move a primary with room for another request to the front, or else the least busy one."""
        # The healthy primaries, in the sequence of ``order``. Without any, consider all nodes.
        usable = sorted(self._usable(partition), key=order.index) or order
        # All primaries below the limit rank equally, so `min` chooses the first of them.
        chosen = min(
            usable, key=lambda address: max(measured.in_flight(address), IN_FLIGHT_MAX - 1)
        )
        return [chosen, *(address for address in order if address != chosen)]

    def _nearest_first(self, partition: int, order: list[str], measured: Distances) -> list[str]:
        first = measured.nearest_first(self._usable(partition))
        return first + [address for address in order if address not in first]

    def for_snapshot(
        self, partition: int, order: list[str], now: float, in_flight: int
    ) -> tuple[list[str], list[str]]:
        """Like `arbiter_first`, but skip slow arbiters. Also return the addresses to measure."""
        assert self.routing is not None, "only requests that are routed by a ring are measured"
        gets, avoided = self._stats.gets, self._stats.avoid_until
        arbiters = [each for each in self.routing.arbiters(partition) if each not in avoided]
        if len(arbiters) < 2:
            return self.arbiter_first(partition, order), []
        # An unknown latency counts as 0, which would make a distant client find all others slow.
        known = [each for each in arbiters if gets.is_known(each, now)]
        slow = gets.slow(known, now)
        first = next(each for each in arbiters if each not in slow)
        relevant = arbiters if gets.is_suspect(arbiters[0], now) else arbiters[:1]
        if first == arbiters[0] and in_flight > MEASURING_IN_FLIGHT_MAX:
            relevant = []
        # Renew a latency before it goes stale, or the slow node would be chosen again.
        aging = [each for each in relevant if not gets.is_known(each, now + STALE_S / 2)]
        # A skipped node may only have been busy for a moment.
        skipped = arbiters[: arbiters.index(first)]
        unsure = [each for each in dict.fromkeys(aging + skipped) if not gets.in_flight(each)]
        return [first, *(each for each in order if each != first)], unsure

    def for_scan(self, partition: int, order: list[str]) -> list[str]:
        """Return ``order`` with the nearest primary first, based on the latency of gets and
        puts."""
        for measured in (self._stats.gets, self._stats.puts):
            if order[0] in measured.far:
                return self._nearest_first(partition, order, measured)
        return order

    def trial(self, partition: int, first: str, measured: Distances, now: float) -> str | None:
        """Return a primary that may be nearer than ``first``, if it is time to measure one."""
        return measured.trial(first, self._usable(partition), now)

    def prefer_coordinators(self, now: float) -> None:
        """Send gets through coordinators for `BUSY_S`, because nodes are busy or have failed."""
        self._stats.busy_until_s = max(self._stats.busy_until_s, now + BUSY_S)

    def compares_copies(self, key: bytes) -> bool:
        """Return whether the bucket of a routing key lets two matching replicas answer a get."""
        return self._compares_copies(key[: key.find(SEPARATOR)])

    def start_hedging(self, now: float) -> None:
        """Make direct gets query three primaries for `HEDGED_S`, because a primary has stalled."""
        self._stats.hedged_until_s = now + HEDGED_S

    def note_slow_reply(self, reply: object, sent_s: float, now: float) -> None:
        """Pause latency probes and direct gets, if they could repeat a slow download."""
        if isinstance(reply, Fetched | Copy) and len(reply.record or b"") > PROBED_BYTES_MAX:
            self.unprobed_until_s = now + STALE_S
            if now - sent_s >= COPIES_S:
                self._stats.busy_until_s = now + STALE_S

    def stop_hedging(self) -> None:
        """Undo `start_hedging`, so that direct gets query two primaries again."""
        self._stats.hedged_until_s = 0.0

    def copies(self, partition: int, now: float, *, may_hedge: bool = True) -> list[str]:
        """Return two primaries that a get can read directly, or fewer if it must use a coordinator.

        A coordinator is cheaper if other gets are in flight, because it handles them as one batch.
        With ``may_hedge``, three primaries are returned if one has stalled recently, or if only one
        is fast.
        """
        assert self.routing is not None, "connected first"
        gets, avoid_until = self._stats.gets, self._stats.avoid_until
        primaries = self.routing.comparable(partition)
        if not primaries or now < self._stats.busy_until_s:
            return []
        if gets.far:
            primaries = gets.nearest_first(primaries)
        is_hedged = may_hedge and now < self._stats.hedged_until_s
        if gets.in_flight(primaries[0]):
            # Other gets are in flight, so prefer a coordinator. The exception is a single leftover
            # request that a stalled primary has not answered yet.
            is_only_stalled_get = is_hedged and sum(map(gets.in_flight, primaries)) == 1
            if not is_only_stalled_get:
                return []
        # Collect the primaries that are expected to reply fast, and have not failed recently.
        quick = []
        for address in primaries:
            if address in gets.far and gets.floor_s(address) >= SLOW_S:
                # Skip a far node, even if it no longer looks slow because its measured latency has
                # expired. A direct read takes only one long round trip, which would make the node
                # look as near as a local coordinator. Later gets would then choose it as their
                # coordinator, and take two long round trips.
                continue
            if gets.expected_s(address, now) < SLOW_S and avoid_until.get(address, now) <= now:
                quick.append(address)
                if len(quick) == 2 and not is_hedged:
                    return quick
        if not may_hedge:
            return quick
        usable = [address for address in primaries if avoid_until.get(address, now) <= now]
        free = [address for address in usable if not gets.in_flight(address)][:3]
        # With three primaries, the get need not wait for the slowest. With two, both must be fast.
        if len(free) == 3 or all(address in quick for address in free):
            return free
        return []

    @property
    def gets(self) -> Distances:
        """The latency tracker for gets."""
        return self._stats.gets

    def measured(self, message: Message) -> Distances | None:
        """Return the latency tracker for requests like ``message``, or None if there is none.

        Gets and puts are measured separately, because puts wait for the disk.
        """
        if self.routing is None:
            return None
        if type(message) is Get:
            return self._stats.gets if message.only is None else None
        return self._stats.puts if type(message) is Put else None

    def around_slow(
        self, partition: int, order: list[str], measured: Distances, now: float
    ) -> list[str]:
        """Return ``order`` with the slow primaries moved behind the other primaries.

        If no primary is slow, return the same list object, which the caller tests with ``is``.
        """
        usable = sorted(self._usable(partition), key=order.index)
        slow = measured.slow(usable, now)
        if not slow:
            return order
        first = [address for address in usable if address not in slow] + slow
        return first + [address for address in order if address not in first]

    def in_turn(self, partition: int, order: list[str]) -> list[str]:
        """Return ``order`` starting with a primary that varies by partition, to spread the work."""
        usable = self._usable(partition)
        if not usable:
            return order
        first = usable[partition % len(usable)]
        return [first, *(address for address in order if address != first)]

    def arbiter(self, partition: int) -> str | None:
        """Return the primary that orders a key's conditional puts, or None if all have failed.

        All clients must use the same arbiter, so it is skipped only if it has failed, and not if it
        is slow or busy.
        """
        assert self.routing is not None, "only requests that are routed by a ring are conditional"
        avoided = self._stats.avoid_until
        arbiters = (each for each in self.routing.arbiters(partition) if each not in avoided)
        return next(arbiters, None)

    def arbiter_first(self, partition: int, order: list[str]) -> list[str]:
        """Return ``order`` starting with the partition's `arbiter`."""
        arbiter = self.arbiter(partition)
        if arbiter is None or arbiter == order[0]:
            return order
        return [arbiter, *(address for address in order if address != arbiter)]

    def for_change(self, partition: int, order: list[str], now: float) -> list[str] | None:
        """Return ``order`` starting with the arbiter, or None if that node has stalled.

        Any primary can change a CRDT. But changes that meet at one node share their read and write,
        and create no siblings that would have to be merged. Only the arbiter can order them against
        a delete. So the arbiter keeps the changes if it is far, or if all primaries are slow.
        """
        order, puts = self.arbiter_first(partition, order), self._stats.puts
        if puts.expected_s(order[0], now) <= ARBITER_S_MAX:
            return order
        others = (each for each in self._usable(partition) if each != order[0])
        has_faster = any(puts.expected_s(each, now) <= ARBITER_S_MAX for each in others)
        return None if has_faster else order

    def _usable(self, partition: int) -> list[str]:
        """Return the primaries that are not marked as down and have not failed recently."""
        assert self.routing is not None, "only requests that are routed by a ring are measured"
        avoided = self._stats.avoid_until
        return [a for a in self.routing.primaries_up(partition) if a not in avoided]


def _compares_copies(known: Mapping[str, BucketProperties], bucket: bytes) -> bool:
    properties = properties_in(known, bucket.decode(errors="replace"))
    # In a strong bucket, two replicas may both lack a value that a majority has decided.
    return not (properties.r or properties.pr or is_strong(bucket))


def _rotated(addresses: list[str], turn: int) -> list[str]:
    first = turn % max(1, len(addresses))
    return addresses[first:] + addresses[:first]


def _salted(address: str, salt: bytes) -> bytes:
    return blake2b(address.encode(), key=salt, digest_size=8).digest()
