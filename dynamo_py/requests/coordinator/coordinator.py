"""Carries out a client's request on whichever node received it.

Any node can coordinate gets and scans. A put is coordinated by a primary of its key, so any other
node forwards it, at most once. If no primary answers, that node coordinates the put itself, because
the store must remain writable. A node outside the key's neighbourhood has a fallback do that.

There are two entry points. `Coordinator.begin` starts gets and most puts immediately, in batches
that `planning` sorts. `Coordinator.carry_out` runs in a task, and handles the puts that have to
wait for something first:

- a put that is forwarded to another node;
- a put that requires an absent key, or changes an expiry time;
- a retried put. Its coordinator first asks a quorum whether it knows an earlier attempt, because
  the write must not get a second dot in that case.

Every request whose outcome is a `Retry` is also restarted by `Coordinator.carry_out`. It passes
requests for strong keys on to `dynamo_py.requests.strong.routing`, which has its own rules for
restarts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import cast

import trio
from msgspec.structs import replace

from dynamo_py.causality import EMPTY, Record, decode_context, decode_record, encode_context
from dynamo_py.causality.bare_records import bare_record
from dynamo_py.causality.data_types import EXPIRE
from dynamo_py.causality.visibility import visible_values
from dynamo_py.cluster.maps.buckets import apply_put_defaults, is_last_write_wins
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.cluster.view import ClusterView, Route
from dynamo_py.config import CoordinatorConfig, NodeConfig
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    WrongState,
    with_cause,
    with_final_outcome,
    without_frames,
)
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.batch import (
    CoordinatorDependencies,
    OnOutcomes,
    Outcomes,
    only_outcome,
)
from dynamo_py.requests.coordinator.bucket_kinds import check_put, check_scan
from dynamo_py.requests.coordinator.changes import ChangeCoordinator
from dynamo_py.requests.coordinator.consensus import Consensus, StrongRequest, StrongRouting
from dynamo_py.requests.coordinator.copies import own_copy
from dynamo_py.requests.coordinator.earlier_writes import EarlierWrites, held_record
from dynamo_py.requests.coordinator.forwarding import Forwarding, arbiter_of, has_missed_arbiter
from dynamo_py.requests.coordinator.get import GetCoordinator, GetRequest, OwnCopies
from dynamo_py.requests.coordinator.home import HomeForwarding
from dynamo_py.requests.coordinator.planning import BatchPlanner, GetOrPut, may_coordinate
from dynamo_py.requests.coordinator.put import PutCoordinator
from dynamo_py.requests.coordinator.raw_records import answer_publicly
from dynamo_py.requests.coordinator.retries import STARTS_MAX, PlacementChanged, Retry
from dynamo_py.requests.coordinator.scan import ScanCoordinator
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.engine import KeyAddress
from dynamo_py.storage.prefetch import slow_read
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.values import (
    VALUES_MAX,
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
from dynamo_py.wire.keys import SEPARATOR, split_routing_key
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import ReplicaPut
from dynamo_py.wire.reasons.kinds import Cause

UNBATCHED_MAX = 16
"""Maximum number of concurrent requests for the keys of a bulk operation that cannot be batched."""
ARBITER_PROBE_S = 0.2
"""Time in which an arbiter must answer a read, before another primary passes a change on to it."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RequestRouting:
    """The parts that decide where a request is executed, and that send it there."""

    planner: BatchPlanner
    """Picks the requests that this node can start immediately."""
    forwarding: Forwarding
    """Sends a put to a primary of its key."""
    home: HomeForwarding
    """Sends a request to the home region."""
    strong: StrongRouting
    """Routes the requests for strong buckets."""


class Coordinator:
    """The entry point for gets, puts and scans on one node."""

    def __init__(
        self,
        config: NodeConfig,
        replica: Replica,
        own_copies: OwnCopies,
        dependencies: CoordinatorDependencies,
        view: Callable[[], ClusterView],
        *,
        routing: RequestRouting,
        strong: Consensus,
        is_voting: Callable[[int], bool],
    ) -> None:
        """``strong`` handles the keys of strong buckets.

        ``is_voting`` returns whether this node's replica of a partition is in sync.
        """
        self._replica = replica
        self._own_copies = own_copies
        self._forwarding = routing.forwarding
        self.home = routing.home
        self.prefetch = replica.prefetch
        self.bucket_sizes = replica.bucket_sizes
        self._view = view
        self.monotonic = dependencies.clock.monotonic
        self.wall_ms = dependencies.clock.wall_ms
        self.planner = routing.planner
        self.pace = dependencies.pace
        self.is_voting = is_voting
        is_durable = config.durability == "commit"
        self.gets = GetCoordinator(own_copies, dependencies, config.coordinator)
        self._earlier = EarlierWrites(replica, self.gets, dependencies.clock)
        self.puts = PutCoordinator(
            replica, dependencies, config.coordinator, is_durable=is_durable, is_voting=is_voting
        )
        self._changes = ChangeCoordinator(
            replica, self.planner.current_write, self.gets, self.puts, dependencies, view
        )
        self._strong = strong
        self._strong_routing = routing.strong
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

    def is_admitted(self, partition: int) -> bool:
        """Return whether this node may store and send the partition's records."""
        return self._replica.gate.admits(partition)

    def own_addresses(self, keys: Sequence[bytes]) -> dict[bytes, KeyAddress]:
        """Return the address of each key of which this node is a primary."""
        view = self._view()
        own = view.placement.partitions_of(view.me)
        addresses = zip(view.partitions_of_keys(keys), keys, strict=True)
        return {key: (partition, key) for partition, key in addresses if partition in own}

    def own_outline(self, key: bytes) -> Record:
        """Return this node's record of ``key`` without its values, or `EMPTY` if it has none."""
        return held_record(self._replica, self._view().partition_of(key), key)

    def own_records(self, addresses: Sequence[KeyAddress]) -> Mapping[KeyAddress, bytes | None]:
        """Return this node's records, without those that `Replica.read_ordinary` omits."""
        return self._replica.read_ordinary(addresses)

    async def load(self, keys: Sequence[bytes]) -> None:
        """Bring this node's records of ``keys`` into memory. See `Prefetcher.records`."""
        await self.prefetch.records(list(self.own_addresses(keys).values()))

    # --- requests that start immediately ----------------------------------------------------------

    def can_batch(self, request: Message) -> bool:
        """Return whether requests of this type can be passed to `begin`."""
        return isinstance(request, GetOrPut)

    def begin(
        self, requests: Sequence[GetOrPut], answer: OnOutcomes, *, wait_s: float
    ) -> Sequence[int]:
        """Start a batch of gets and puts. Return the indices of the requests that were not started.

        ``answer`` receives each other request's index and outcome within ``wait_s`` seconds,
        possibly before this method returns. The caller has to pass a request to `carry_out` if it
        was not started, or if its outcome is a `Retry`.
        """
        view = self._view()
        plan = self.planner.plan(view, requests)
        # These gets bypass consensus, so their records may still have the internal entries of
        # transactions, which clients must not see.
        if plan.has_raw_strong_gets:
            answer = partial(answer_publicly, answer)
        if plan.bare_strong_gets:
            answer = partial(_answer_bare, answer, plan.bare_strong_gets)
        if plan.errors:
            answer(list(plan.errors), list(plan.errors.values()))
        if plan.gets:
            self.gets.begin(view, plan.gets, answer, wait_s=wait_s)
        if plan.puts:
            self.puts.begin(view, plan.puts, answer, wait_s=wait_s)
        if plan.changes:
            self._changes.begin(view, plan.changes, answer, wait_s=wait_s)
        if plan.strong:
            strong = [
                StrongRequest(partition, key, write, partial(_answer_one, answer, number))
                for number, partition, key, write in plan.strong
            ]
            self._strong.begin(view, strong, wait_s=wait_s)
        for get, node in plan.gets_at:
            on_outcome = partial(_answer_one, answer, get.number)
            self.gets.begin_at(view, get, node, on_outcome, wait_s=wait_s)
        return plan.unbatched

    def own_copy(self, asked: GetCopy, *, is_busy: bool = False) -> Copy:
        """Return this node's record for a direct read. See the module `copies`."""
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
        unanswered: Sequence[bytes] = (),
    ) -> Message:
        """Run a get, put or scan and return its reply. Restart it if its outcome is a `Retry`.

        ``is_forwarded`` means that another node forwarded the request. ``was_started`` means that
        `begin` may already have stored the write. ``is_local`` means that the caller cannot retry
        on another node. ``unanswered`` is set for a `StandIn` request.
        """
        # `is_decided` means that the request needs consensus, because its key is strong.
        if isinstance(message, GetOrPut) and message.is_decided:
            return await self._strong_routing.carry_out(
                message,
                deadline=deadline,
                is_forwarded=is_forwarded,
                was_started=was_started,
                is_local=is_local,
            )
        began_s = self.monotonic()
        tries_left = STARTS_MAX - 1 if was_started else STARTS_MAX
        while True:
            if isinstance(message, Put) and (was_started or message.attempt):
                now_s = self.monotonic()
                # Add 1 to the put's attempt counter if the last try may have stored the write.
                message = repeated(message, was_started, now_s - began_s)
                began_s = now_s  # The message's age now includes the time up to here.
            try:
                return await self._carry_out_once(message, deadline, is_forwarded, unanswered)
            except DynamoError as error:
                tries_left -= 1
                if tries_left == 0 or not isinstance(error, Retry):
                    raise _final(error, message) from None
                was_started = error.outcome == "unknown"

    async def _carry_out_once(
        self, message: Message, deadline: float, is_forwarded: bool, unanswered: Sequence[bytes]
    ) -> Message:
        """Make one try of a scan, a put or a get, under the current view of the cluster."""
        view = self._view()
        match message:
            case Scan():
                check_scan(message, view)
                return await self._scans.scan(view, message, deadline=deadline)
            case Put():
                return await self._put(view, message, deadline, is_forwarded, unanswered)
            case _:
                assert isinstance(message, Get)
                reply = AwaitedReply()
                self.begin([message], only_outcome(reply), wait_s=self.left_s(deadline))
                return await reply.wait()

    async def get_all(self, gets: Sequence[Get], *, deadline: float) -> list[Fetched | DynamoError]:
        """Run ``gets`` and return the result or the error of each.

        They run as one batch, except for the gets that need `carry_out`.
        """
        if self.prefetch.is_active:
            with trio.move_on_after(self.left_s(deadline)) as loading:
                await self.load([get.key for get in gets])
            if loading.cancelled_caught:
                return [slow_read() for _ in gets]
        found = Outcomes()
        unbatched = self.begin(gets, found.take, wait_s=self.left_s(deadline))
        await found.wait(len(gets) - len(unbatched))

        async def get_alone(number: int) -> None:
            try:
                found[number] = await self.carry_out(gets[number], deadline=deadline)
            except DynamoError as error:
                found[number] = without_frames(error)

        numbers = range(len(gets))
        # The gets that `begin` did not start, or that have to be restarted, each run in a task.
        alone = [n for n in numbers if n not in found or isinstance(found[n], Retry)]
        if alone:
            await for_each(alone, get_alone, at_once=self.unbatched_max(gets[alone[0]].key))
        return cast("list[Fetched | DynamoError]", [found[number] for number in numbers])

    def unbatched_max(self, key: bytes) -> int:
        """Return the number of concurrent requests for a bulk operation on keys like ``key``."""
        # Outside the home region, each strong request takes a long round trip, so all run at once.
        return VALUES_MAX if is_strong(key) and not self.home.is_here else UNBATCHED_MAX

    def left_s(self, deadline: float) -> float:
        """Return the seconds left until ``deadline``, or 0 if it has passed."""
        return max(0.0, deadline - self.monotonic())

    # --- choosing the coordinator of a put --------------------------------------------------------

    async def _put(
        self,
        view: ClusterView,
        put: Put,
        deadline: float,
        is_forwarded: bool,
        unanswered: Sequence[bytes],
    ) -> Stored:
        """Coordinate the put on this node, or forward it to a node that may coordinate it.

        A put that another node has forwarded is never forwarded again. ``unanswered`` lists the
        primaries that have not answered that node, if it asks this node to stand in for them.

        A node is *admitted* to a partition if it may store the partition's records.
        """
        split_routing_key(put.key)  # Raises if the key is malformed.
        check_put(put, view)
        put = apply_put_defaults(view.buckets.properties_of_key(put.key), put)
        partition = view.partition_of(put.key)
        primaries = view.route(partition).primaries
        is_primary = view.me in primaries
        if not self.is_admitted(partition):
            if is_forwarded:
                raise self._replica.gate.refuse(1 << partition)  # It takes a bitmap.
            return await self._forward(view, partition, put, deadline)
        unanswered_primaries = [node for node in unanswered if node in primaries]
        if unanswered_primaries:  # Another node has asked this fallback to stand in for them.
            return await self._coordinate(view, partition, put, deadline, unanswered_primaries)
        if is_primary and not is_forwarded and has_missed_arbiter(view, partition, put):
            if await self._is_arbiter_prompt(view, partition, put.key, deadline):
                return await self._forward(view, partition, put, deadline)
            if self._view().placement.digest(partition) != view.placement.digest(partition):
                raise PlacementChanged(outcome="not_applied")
        if may_coordinate(view, partition, put) or (is_primary and is_forwarded):
            return await self._coordinate(view, partition, put, deadline)
        if is_forwarded:
            raise NodeUnavailable(
                f"node {view.name_of(view.me)} is no primary of this key any more, or not yet",
                outcome="not_applied",
            )
        return await self._forward(view, partition, put, deadline)

    async def _is_arbiter_prompt(
        self, view: ClusterView, partition: int, key: bytes, deadline: float
    ) -> bool:
        """Return whether the key's arbiter answers a read within `ARBITER_PROBE_S`.

        A change that was sent to a silent node cannot be repeated, so it would fail until the
        failure detector has noticed that node.
        """
        arbiter = arbiter_of(view, partition) or view.me
        # The value may be large, so read the bucket's empty key, which never exists.
        empty_key = key[: key.index(SEPARATOR) + 1]
        get, reply = GetRequest(0, partition, empty_key, Quorum()), AwaitedReply()
        wait_s = min(ARBITER_PROBE_S, self.left_s(deadline) / 4)
        self.gets.begin_at(view, get, arbiter, reply, wait_s=wait_s)
        try:
            await reply.wait()
        except DynamoError:
            return False
        return True

    async def _forward(
        self, view: ClusterView, partition: int, put: Put, deadline: float
    ) -> Stored:
        """Forward the put to a primary. If none answers, this node or a fallback stands in."""
        forwarding, is_outside = self._forwarding, not self.is_admitted(partition)
        asked = await forwarding.ask_primaries(
            view, partition, put, deadline, skips_self=is_outside
        )
        # A node that is not admitted to the partition may not store the record, even as a hint.
        if asked.reply is None and not self.is_admitted(partition):
            try:
                asked = await forwarding.ask_fallbacks(view, partition, asked, deadline)
                if asked.reply is None:
                    raise _no_neighbour(view, partition)
            except DynamoError as error:
                raise _final(error, asked.message) from None
        stored, sent = asked.reply, asked.message
        assert isinstance(sent, Put)
        if stored is None:  # No primary has answered, so this node coordinates the put itself.
            unanswered = (*asked.unreached, *asked.silent)
            try:
                stored = await self._coordinate(view, partition, sent, deadline, unanswered)
            except DynamoError as error:
                raise _final(error, sent) from None
        assert isinstance(stored, Stored)
        # `is_retried` cannot tell a client that has retried too about this node's retries.
        return replace(stored, has_failed_over=True) if sent.attempt > put.attempt else stored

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
        if put.if_absent:
            put = await self._check_absent(put, deadline)
        is_change = put.data_type not in ("", EXPIRE)  # It shares its read with other changes.
        # The key's record as read from a quorum, if the put needs such a read.
        quorum_record = None
        if put.data_type == EXPIRE:
            quorum_record = await self._earlier.find_values(view, partition, put, deadline)
            if self._view().placement.digest(partition) != view.placement.digest(partition):
                raise PlacementChanged(outcome="not_applied")
        # A retry must not get a second dot, so ask the other replicas about its earlier attempts.
        elif put.attempt and not is_change and not self._earlier.knows(partition, put):
            began_s = self.monotonic()
            quorum_record = await self._earlier.find(view, partition, put, deadline)
            # Add the time of the search to the put's age, without counting another attempt.
            put = repeated(put, 0, self.monotonic() - began_s)
            if self._view().placement.digest(partition) != view.placement.digest(partition):
                raise PlacementChanged  # This node may have handed its replica over meanwhile.
        wait_s = deadline - self.monotonic()
        if wait_s <= 0:
            text = "the time was up before the write began here"
            raise DeadlineExceeded(text, outcome="not_applied")
        route = view.route(partition)
        target = None if view.me in route.primaries else _to_stand_in_for(view, route, unanswered)
        bucket = view.buckets.properties_of_key(put.key)
        requests = [self.planner.put_request(view, bucket, 0, partition, put)]
        # Merge the record that was read into the local replica, so that the write builds on it.
        # Skip this on a single node: the record came from that replica, which may have trimmed it
        # since.
        if quorum_record is not None and not view.is_single_node:
            record = ReplicaPut(partition, put.key, route.placement_digest, quorum_record, target)
            # There is no need to wait for this commit, because the put waits for a later commit.
            self._replica.merge([record], ignore)
        reply = AwaitedReply()
        begin = self._changes.begin if is_change else self.puts.begin
        begin(view, requests, only_outcome(reply), wait_s=wait_s, stands_in_for=target)
        stored = await reply.wait()
        assert isinstance(stored, Stored)
        return stored

    async def _check_absent(self, put: Put, deadline: float) -> Put:
        """Raise `WrongState` if the key has a value. Otherwise return a conditional put.

        The returned put replaces any expired values and tombstones that were found, and is rejected
        if the key has been written since.
        """
        get = Get(put.key, Quorum(), put.ring, bare=True)
        fetched = await self.carry_out(get, deadline=deadline)
        assert isinstance(fetched, Fetched)
        record = EMPTY if fetched.record is None else decode_record(fetched.record)
        if record.has_write(put.write_id):
            return put  # The value is, or was, written by an earlier attempt of this put.
        bucket = self._view().buckets.properties_of_key(put.key)
        if visible_values(record, fetched.now_ms, is_last_write_wins(bucket)):
            raise with_cause(WrongState("the key exists already"), Cause.KEY_EXISTS)
        context = decode_context(put.context).merge(record.context())
        return replace(put, context=encode_context(context), if_unchanged=True)

    # --- settings and metrics ---------------------------------------------------------------------

    def configure(self, config: CoordinatorConfig) -> None:
        """Apply new settings, starting with the next request."""
        self.gets.config = self.puts.config = config
        self.gets.hedging.hedge_s = self._scans.hedging.hedge_s = config.hedge_s

    def forget_removed(self, members: MemberMap) -> None:
        """Discard all measurements of removed nodes."""
        self.gets.hedging.latencies.forget(members.removed)
        self._scans.hedging.latencies.forget(members.removed)
        for backlogs in (self.gets.hedging.backlogs, self.puts.backlogs):
            for node in [node for node in backlogs if node in members.removed]:
                del backlogs[node]
        self._forwarding.forget_removed(members)
        self.home.forget_removed(members)

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return self.gets.hedging.metrics()

    def _check(self) -> None:
        self.gets.hedging._check()


def _final(error: DynamoError, message: Message) -> DynamoError:
    """Return ``error`` with an outcome that accounts for all attempts of ``message``."""
    is_retried = isinstance(message, Put) and message.attempt > 0
    is_write = isinstance(message, Put)
    return with_final_outcome(error, is_write=is_write, has_earlier_attempt=is_retried)


def _no_neighbour(view: ClusterView, partition: int) -> NodeUnavailable:
    names = ", ".join(map(view.name_of, view.placement.neighbourhood(partition)))
    return NodeUnavailable(
        f"none of the nodes that may store this key has taken the write ({names}): try again",
        outcome="not_applied",
    )


def _answer_bare(
    answer: OnOutcomes,
    bare: Container[int],
    numbers: Sequence[int],
    outcomes: Sequence[Message | DynamoError],
) -> None:
    answer(
        numbers,
        [
            replace(each, record=bare_record(each.record))
            if number in bare and isinstance(each, Fetched)
            else each
            for number, each in zip(numbers, outcomes, strict=True)
        ],
    )


def _answer_one(answer: OnOutcomes, number: int, outcome: Message | DynamoError) -> None:
    answer([number], [outcome])


def _to_stand_in_for(view: ClusterView, route: Route, unanswered: Collection[bytes]) -> bytes:
    """Choose the primary for which this node stores a hint.

    Prefer a primary that is believed to be down, and otherwise take the first in ``unanswered``.
    If this node shares a machine with a primary, its hint counts only for that primary.
    """
    down = [node for node in route.replicas if not view.is_up(node)]
    if down or unanswered:
        for primary in (*down, *unanswered, *route.replicas):
            if route.machines.may_stand_in(view.me, primary, {}):
                return primary
    raise NodeUnavailable(
        "a primary of this key is up and must coordinate this write: ask again",
        outcome="not_applied",
    )
