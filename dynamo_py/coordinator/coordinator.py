"""Carries out a client's request on whichever node received it.

Any node can coordinate gets and scans. A put is coordinated by a primary of its key, so any other
node forwards it, at most once. If no primary answers, that node coordinates the put itself, because
the store must remain writable.

There are two entry points. `Coordinator.begin` starts gets and most puts immediately, in batches.
`Coordinator.carry_out` runs in a task, and handles the puts that have to wait for something first:

- a put that is forwarded to another node;
- a put that depends on the stored value;
- a retried put. Its coordinator first asks a quorum whether it knows an earlier attempt, because
  the write must not get a second dot in that case.

Every request whose outcome is a `Retry` is also restarted by `Coordinator.carry_out`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, TypeAlias, cast

from msgspec.structs import replace

from dynamo_py.causality import EMPTY, decode_context, decode_record, encode_context
from dynamo_py.causality.attempts import LANE_KEPT_MS
from dynamo_py.causality.data_types import DATA_TYPES, END, EXPIRE
from dynamo_py.causality.write_ids import MARKER
from dynamo_py.cluster.maps.buckets import (
    apply_put_defaults,
    apply_read_defaults,
    is_last_write_wins,
)
from dynamo_py.cluster.view import ClusterView, Route
from dynamo_py.config import (
    VALUE_BYTES_MAX,
    CoordinatorConfig,
    NodeConfig,
)
from dynamo_py.coordinator.batch import CoordinatorDependencies, OnOutcome, Outcomes
from dynamo_py.coordinator.bucket_kinds import (
    check_bounds,
    check_expire,
    check_scan,
    check_sorted,
    check_strong,
)
from dynamo_py.coordinator.consensus import Consensus, StrongRequest
from dynamo_py.coordinator.copies import own_copy
from dynamo_py.coordinator.earlier_writes import EarlierWrites
from dynamo_py.coordinator.forwarding import Forwarding
from dynamo_py.coordinator.get import GetCoordinator, GetRequest, OwnCopies
from dynamo_py.coordinator.put import PutCoordinator, PutRequest
from dynamo_py.coordinator.retries import STARTS_MAX, OtherCoordinator, PlacementChanged, Retry
from dynamo_py.coordinator.scan import ScanCoordinator
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    WrongState,
    with_final_outcome,
    without_frames,
)
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.net.links.links import Links
from dynamo_py.replica.replica import Replica
from dynamo_py.replica.writes import Write
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.wire.client.values import (
    Copy,
    Fetched,
    Get,
    GetCopy,
    Put,
    Quorum,
    Scan,
    Stored,
    repeated,
)
from dynamo_py.wire.keys import split_routing_key
from dynamo_py.wire.levels import LEVEL_WITH_FIELDS, LEVEL_WITH_LANES
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import ReplicaPut

UNBATCHED_MAX = 16
"""Maximum number of concurrent requests for the keys of a bulk operation that cannot be batched."""
SETTLE_TIMEOUT_S = 5.0
"""Timeout for resolving a strong key's proposal that was left undecided."""

GetOrPut: TypeAlias = Get | Put
"""Defined here because `isinstance(x, Get | Put)` would build the union again for each request."""


class KeyRequest(NamedTuple):
    """A client's get or put, its key's partition, and the callback that receives its outcome."""

    partition: int
    message: Message
    answer: OnOutcome


class Coordinator:
    """The entry point for gets, puts and scans on one node."""

    def __init__(
        self,
        config: NodeConfig,
        replica: Replica,
        own_copies: OwnCopies,
        dependencies: CoordinatorDependencies,
        links: Links,
        view: Callable[[], ClusterView],
        *,
        strong: Consensus,
        is_voting: Callable[[int], bool],
        latest_ms: Callable[[], int],
    ) -> None:
        """``links`` are used to forward puts, and ``strong`` handles the keys of strong buckets.

        ``is_voting`` returns whether this node's replica of a partition is in sync. The expiry time
        of a value with a ``ttl`` is counted from ``latest_ms()``.
        """
        self._replica = replica
        self._own_copies = own_copies
        self._forwarding = Forwarding(
            links, dependencies.peers.in_flight, view, dependencies.clock.monotonic
        )
        self._view = view
        self._monotonic = dependencies.clock.monotonic
        self.wall_ms = dependencies.clock.wall_ms
        self._latest_ms = latest_ms
        self.is_voting = is_voting
        is_durable = config.durability == "commit"
        self.gets = GetCoordinator(own_copies, dependencies, config.coordinator)
        self._earlier = EarlierWrites(replica, self.gets, dependencies.clock)
        self.puts = PutCoordinator(
            replica, dependencies, config.coordinator, is_durable=is_durable, is_voting=is_voting
        )
        self._strong = strong
        self._scans = ScanCoordinator(
            dependencies.peers,
            dependencies.clock,
            hedge_s=config.coordinator.hedge_s,
            get_all=self.get_all,
            pace=dependencies.pace,
            phases=dependencies.phases,
        )

    @property
    def view(self) -> ClusterView:
        """This node's current view of the cluster."""
        return self._view()

    @property
    def boot(self) -> int:
        """A random 64-bit number that identifies this process."""
        return self._replica.boot

    # --- requests that start immediately ----------------------------------------------------------

    def batch_partition(self, request: Message) -> int | None:
        """Return the request's partition if `begin` can start it, or None if it needs a task."""
        if not isinstance(request, GetOrPut):
            return None
        view = self._view()
        partition = view.partition_of(request.key)
        if request.is_decided:
            is_ready = _is_first_primary_up(view, partition) and self._strong.can_begin(
                view, partition
            )
            return partition if is_ready else None
        if isinstance(request, Put) and (
            request.attempt
            or request.if_absent
            or request.data_type
            or not _may_coordinate(view, partition, request)
        ):
            return None
        return partition

    def begin(self, requests: Sequence[KeyRequest], *, wait_s: float) -> None:
        """Start a batch of gets and puts, each with the partition from `batch_partition`.

        Each request is answered within ``wait_s`` seconds, possibly before this method returns. If
        its outcome is a `Retry`, the caller has to restart it with `carry_out`.
        """
        view = self._view()
        gets: list[GetRequest] = []
        puts: list[PutRequest] = []
        strong: list[StrongRequest] = []
        for partition, message, answer in requests:
            assert isinstance(message, GetOrPut), "`batch_partition` knows no other"
            try:
                if message.is_decided:
                    strong.append(self._strong_request(view, partition, message, answer))
                elif isinstance(message, Put):
                    _check(message, view)
                    puts.append(self.put_request(view, partition, message, answer))
                else:
                    get = _get_request(view, partition, message, answer)
                    if message.only is None:
                        gets.append(get)
                    else:
                        only = view.member_named(message.only).node
                        self.gets.begin_at(view, get, only, wait_s=wait_s)
            except DynamoError as error:
                answer(error)
        if gets:
            self.gets.begin(view, gets, wait_s=wait_s)
        if puts:
            self.puts.begin(view, puts, wait_s=wait_s)
        if strong:
            self._strong.begin(view, strong, wait_s=wait_s)

    def _strong_request(
        self, view: ClusterView, partition: int, message: GetOrPut, answer: OnOutcome
    ) -> StrongRequest:
        """Validate a get or put of a strong bucket, and apply the bucket's properties."""
        check_strong(message, view)
        if isinstance(message, Get):
            split_routing_key(message.key)
            return StrongRequest(partition, message.key, None, answer)
        _check(message, view)
        write = self.put_request(view, partition, message, answer).write
        return StrongRequest(partition, message.key, write, answer)

    def put_request(
        self, view: ClusterView, partition: int, put: Put, answer: OnOutcome
    ) -> PutRequest:
        """Build the `PutRequest` for ``put``, with its bucket's defaults applied."""
        bucket = view.buckets.properties_of_key(put.key)
        put = apply_put_defaults(bucket, put)
        expires_ms = put.expires_ms
        if expires_ms is None:
            expires_ms = self._latest_ms() + put.ttl_ms if put.ttl_ms else 0
        write = Write(
            put.context,
            put.value,
            put.write_id,
            put.attempt > 0,
            expires_ms,
            self.wall_ms() - put.age_ms if put.attempt else 0,
            # A strong bucket may have a resolver from a release in which the prefix `strong/` had
            # no special meaning.
            put.replaces_all or (is_last_write_wins(bucket) and not put.is_decided),
            put.fields,
            put.data_type,
            put.if_unchanged,
            (),
            put.attempt > 0 and _is_in_lane(put, view),
            put.bounds,
            put.expiry_seen,
        )
        return PutRequest(partition, put.key, write, put.quorum, answer)

    def own_copy(self, asked: GetCopy, *, is_busy: bool = False) -> Copy:
        """Return this node's record for a direct read. See `dynamo_py.coordinator.copies`."""
        return own_copy(self._view(), self._own_copies, asked, self.wall_ms(), is_busy=is_busy)

    # --- requests that run in a task --------------------------------------------------------------

    async def carry_out(
        self,
        message: Message,
        *,
        deadline: float,
        is_forwarded: bool = False,
        was_started: bool = False,
        is_local: bool = False,
    ) -> Message:
        """Run a get, put or scan and return its reply. Restart it if its outcome is a `Retry`.

        ``is_forwarded`` means that another node forwarded the request. ``was_started`` means that
        `begin` may already have stored the write. ``is_local`` means that the caller cannot retry
        on another node.
        """
        began_s, tries_left = self._monotonic(), STARTS_MAX - was_started
        successor: bytes | None = None
        while True:
            if isinstance(message, Put) and (was_started or message.attempt):
                now_s = self._monotonic()
                message, began_s = repeated(message, was_started, now_s - began_s), now_s
            try:
                if successor is not None:
                    return await self._forwarding.ask_coordinator(successor, message, deadline)
                return await self._carry_out_once(message, deadline, is_forwarded, is_local)
            except DynamoError as error:
                tries_left -= 1
                is_gone = successor is not None and isinstance(error, NodeUnavailable)
                if not (tries_left and (is_gone or isinstance(error, Retry))):
                    raise _final(error, message) from None
                was_started, successor = error.outcome == "unknown", None
                if isinstance(error, OtherCoordinator):
                    is_forwarded = False  # The sender may be unable to reach that primary.
                    # Normal forwarding would skip later primaries, and time out on slow primaries.
                    if is_local:
                        successor = error.node

    async def _carry_out_once(
        self, message: Message, deadline: float, is_forwarded: bool, is_local: bool
    ) -> Message:
        view = self._view()
        match message:
            case Scan():
                check_scan(message, view)
                return await self._scans.scan(view, message, deadline=deadline)
            case Get() | Put() if message.is_decided:
                return await self._decide(view, message, deadline, is_forwarded, is_local)
            case Put():
                return await self._put(view, message, deadline, is_forwarded)
            case _:
                assert isinstance(message, Get)
                reply = AwaitedReply()
                asked = KeyRequest(view.partition_of(message.key), message, reply)
                self.begin([asked], wait_s=self.left_s(deadline))
                return await reply.wait()

    async def get_all(self, gets: Sequence[Get], *, deadline: float) -> list[Fetched | DynamoError]:
        """Run ``gets`` and return the result or the error of each.

        They run as one batch, except for the gets that need `carry_out`.
        """
        partitions = [self.batch_partition(get) for get in gets]
        together = {n: partition for n, partition in enumerate(partitions) if partition is not None}
        found = Outcomes(len(together))
        batch = zip(together.items(), found.answers(together), strict=True)
        requests = [KeyRequest(partition, gets[n], answer) for (n, partition), answer in batch]
        self.begin(requests, wait_s=self.left_s(deadline))
        await found.wait()

        async def get_alone(number: int) -> None:
            try:
                found[number] = await self.carry_out(gets[number], deadline=deadline)
            except DynamoError as error:
                found[number] = without_frames(error)

        numbers = range(len(gets))
        alone = [n for n in numbers if n not in found or isinstance(found[n], Retry)]
        if alone:
            await for_each(alone, get_alone, at_once=UNBATCHED_MAX)
        return cast("list[Fetched | DynamoError]", [found[number] for number in numbers])

    def left_s(self, deadline: float) -> float:
        """Return the seconds left until ``deadline``, or 0 if it has passed."""
        return max(0.0, deadline - self._monotonic())

    async def _decide(
        self,
        view: ClusterView,
        message: GetOrPut,
        deadline: float,
        is_forwarded: bool,
        is_local: bool,
    ) -> Message:
        """Run a get or put on a strong bucket, and return its reply.

        The coordinator is the key's first primary that is up, or the primary to which the request
        was forwarded.
        """
        partition = view.partition_of(message.key)
        is_primary = view.me in view.route(partition).primaries
        request = self._strong_request(view, partition, message, _ignore)
        if (is_primary and is_forwarded) or _is_first_primary_up(view, partition):
            return await self._strong.carry_out(request, deadline=deadline, unable=())
        asked = await self._forwarding.ask_primaries(view, partition, message, deadline)
        if asked.reply is not None:
            return asked.reply
        try:
            if not is_primary and is_local and asked.silent:
                raise OtherCoordinator(asked.silent[0], view.name_of(asked.silent[0]))
            if not is_primary:
                text = "no primary of this key has answered: ask again"
                raise NodeUnavailable(text, outcome="not_applied")
            request = self._strong_request(view, partition, asked.message, _ignore)
            return await self._strong.carry_out(request, deadline=deadline, unable=asked.unreached)
        except DynamoError as error:
            raise _final(error, asked.message) from None

    # --- choosing the coordinator of a put --------------------------------------------------------

    async def _put(
        self, view: ClusterView, put: Put, deadline: float, is_forwarded: bool
    ) -> Stored:
        _check(put, view)
        put = apply_put_defaults(view.buckets.properties_of_key(put.key), put)
        partition = view.partition_of(put.key)
        is_primary = view.me in view.route(partition).primaries
        if _may_coordinate(view, partition, put) or (is_primary and is_forwarded):
            return await self._coordinate(view, partition, put, deadline)
        if is_forwarded:
            raise NodeUnavailable(
                f"node {view.name_of(view.me)} is no primary of this key any more, or not yet",
                outcome="not_applied",
            )
        return await self._forward(view, partition, put, deadline)

    async def _forward(
        self, view: ClusterView, partition: int, put: Put, deadline: float
    ) -> Stored:
        """Forward the put to a primary. If no primary answers, coordinate it on this node."""
        asked = await self._forwarding.ask_primaries(view, partition, put, deadline)
        if asked.reply is not None:
            assert isinstance(asked.reply, Stored)
            return asked.reply
        assert isinstance(asked.message, Put)
        unanswered = (*asked.unreached, *asked.silent)
        try:
            return await self._coordinate(view, partition, asked.message, deadline, unanswered)
        except DynamoError as error:
            raise _final(error, asked.message) from None

    async def _coordinate(
        self,
        view: ClusterView,
        partition: int,
        put: Put,
        deadline: float,
        unanswered: Collection[bytes] = (),
    ) -> Stored:
        """Coordinate the put on this node, after reading any stored state that it depends on.

        If this node is not a primary, ``unanswered`` lists the primaries that it asked without
        success, starting with the primaries that certainly did not apply the put.
        """
        found = None
        if put.if_absent:
            put = await self._check_absent(put, deadline)
        if put.data_type:
            is_expire = put.data_type == EXPIRE
            find = self._earlier.find_values if is_expire else self._earlier.find_state
            found = await find(view, partition, put, deadline)
            if self._view().placement.digest(partition) != view.placement.digest(partition):
                raise PlacementChanged(outcome="not_applied")
        elif put.attempt and not self._earlier.knows(partition, put):
            began_s = self._monotonic()
            found = await self._earlier.find(view, partition, put, deadline)
            put = repeated(put, 0, self._monotonic() - began_s)
            if self._view().placement.digest(partition) != view.placement.digest(partition):
                raise PlacementChanged  # This node may have handed its replica over meanwhile.
        wait_s = deadline - self._monotonic()
        if wait_s <= 0:
            text = "the time was up before the write began here"
            raise DeadlineExceeded(text, outcome="not_applied")
        route = view.route(partition)
        target = None if view.me in route.primaries else _to_stand_in_for(view, route, unanswered)
        reply = AwaitedReply()
        request = self.put_request(view, partition, put, reply)
        # On a single node, `found` came from the local replica, which may have been trimmed since.
        if found is not None and len(view.nodes) > 1:
            record = ReplicaPut(partition, put.key, route.placement_digest, found, target)
            self._replica.merge([record], _ignore)
        self.puts.begin(view, [request], wait_s=wait_s, stands_in_for=target)
        stored = await reply.wait()
        assert isinstance(stored, Stored)
        return stored

    async def _check_absent(self, put: Put, deadline: float) -> Put:
        """Raise `WrongState` if the key has a value. Otherwise return a conditional put.

        The returned put replaces any expired values and tombstones that were found, and is rejected
        if the key has been written since.
        """
        fetched = await self.carry_out(Get(put.key, Quorum(), put.ring), deadline=deadline)
        assert isinstance(fetched, Fetched)
        record = EMPTY if fetched.record is None else decode_record(fetched.record)
        if record.has_write(put.write_id):
            return put  # The value is, or was, written by an earlier attempt of this put.
        if is_last_write_wins(self._view().buckets.properties_of_key(put.key)):
            is_there = record.winner(fetched.now_ms) is not None
        else:
            is_there = bool(record.values(fetched.now_ms))
        if is_there:
            raise WrongState("the key exists already")
        context = decode_context(put.context).merge(record.context())
        return replace(put, context=encode_context(context), if_unchanged=True)

    async def settle(self, key: bytes) -> None:
        """Force a decision on a strong key's leftover proposal, if this node is a primary of it."""
        # Do this even if another primary coordinates, because that node may not learn of the
        # proposal until the key is read.
        view = self._view()
        if view.is_primary(view.partition_of(key), view.me):
            deadline = self._monotonic() + SETTLE_TIMEOUT_S
            await self.carry_out(Get(key, Quorum(), 0), deadline=deadline)

    # --- settings and metrics ---------------------------------------------------------------------

    def configure(self, config: CoordinatorConfig) -> None:
        """Apply new settings, starting with the next request."""
        self.gets.config = self.puts.config = config
        self.gets.hedging.hedge_s = self._scans.hedging.hedge_s = config.hedge_s

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return self.gets.hedging.metrics()

    def _check(self) -> None:
        self.gets.hedging._check()


def _is_in_lane(put: Put, view: ClusterView) -> bool:
    """Return whether records still remember the lane of a retried put."""
    is_recent = put.age_ms < LANE_KEPT_MS
    return is_recent and put.write_id.startswith(MARKER) and view.level >= LEVEL_WITH_LANES


def _final(error: DynamoError, message: Message) -> DynamoError:
    """Return ``error`` with an outcome that accounts for all attempts of ``message``."""
    is_retried = isinstance(message, Put) and message.attempt > 0
    is_write = isinstance(message, Put)
    return with_final_outcome(error, is_write=is_write, has_earlier_attempt=is_retried)


def _get_request(view: ClusterView, partition: int, get: Get, answer: OnOutcome) -> GetRequest:
    """Build the `GetRequest` for ``get``, with its bucket's defaults applied."""
    split_routing_key(get.key)
    check_sorted(get.key, view)
    quorum = apply_read_defaults(view.buckets.properties_of_key(get.key), get.quorum)
    return GetRequest(partition, get.key, quorum, answer)


def _is_first_primary_up(view: ClusterView, partition: int) -> bool:
    """Return whether this node is the partition's first primary that is up."""
    return view.me == next(filter(view.is_up, view.route(partition).primaries), None)


def _may_coordinate(view: ClusterView, partition: int, put: Put) -> bool:
    """Return whether this node may coordinate ``put`` itself, which any primary usually may.

    Puts with ``needs_arbiter`` must all go to the first primary that is up, so that one replica
    determines their order.
    """
    primaries = view.route(partition).primaries
    if put.needs_arbiter:
        return _is_first_primary_up(view, partition)
    return view.me in primaries


def _to_stand_in_for(view: ClusterView, route: Route, unanswered: Collection[bytes]) -> bytes:
    """Choose the primary for which this node stores a hint.

    Prefer a primary that is believed to be down, and otherwise take the first in ``unanswered``.
    """
    down = [node for node in route.replicas if not view.is_up(node)]
    for node in (*down, *unanswered):
        return node
    raise NodeUnavailable(
        "a primary of this key is up and must coordinate this write: ask again",
        outcome="not_applied",
    )


def _check(put: Put, view: ClusterView) -> None:
    """Reject a malformed key, an oversized value, or fields that an older member cannot read."""
    split_routing_key(put.key)
    check_sorted(put.key, view, is_new=put.value is not None)
    if put.value is not None and len(put.value) > VALUE_BYTES_MAX:
        raise InvalidRequest(
            f"a value has at most {VALUE_BYTES_MAX} bytes; this one has {len(put.value)}"
        )
    if put.data_type and (put.data_type not in (*DATA_TYPES, END, EXPIRE) or put.value is None):
        raise InvalidRequest(f"{put.data_type!r} is no data type: {', '.join(DATA_TYPES)}")
    if put.data_type == EXPIRE:
        check_expire(put, view)
    if put.fields or put.data_type:
        view.check_level(LEVEL_WITH_FIELDS, "named fields")
    if put.bounds is not None:
        check_bounds(put, view)


def _ignore(error: object) -> None:
    """Ignore the commit result. The write that follows is awaited, and commits no earlier."""
