"""Takes a request for a strong key to the node that coordinates the key, and restarts it.

One try takes the first of these routes that applies:

    home        this region does not decide, so forward the request to the home region
    here        this node is the first primary that is up, or a primary that got the request from
                another node, so decide it (`StrongCoordinator.carry_out`)
    primaries   forward it to the earlier primaries in turn, and decide it here if none answers

`StrongRouter.carry_out` has the only loop that restarts a strong request on a node. The error of a
try determines the next try (`_Journey.redirect`):

    BallotNeeded, RetryAlone    try here again, without asking the earlier primaries again
    OtherCoordinator            forward the request, even if it was forwarded to this node
    any other `Retry`           choose the route again
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from msgspec.structs import replace

from dynamo_py.causality import decode_context
from dynamo_py.causality.codec import number_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import (
    DiskFull,
    DynamoError,
    NodeUnavailable,
    only_replica_damaged,
    with_final_outcome,
)
from dynamo_py.requests.coordinator.consensus import StrongRequest
from dynamo_py.requests.coordinator.forwarding import Forwarding
from dynamo_py.requests.coordinator.home import HomeForwarding
from dynamo_py.requests.coordinator.planning import BatchPlanner, GetOrPut, is_first_primary_up
from dynamo_py.requests.coordinator.retries import BallotNeeded, OtherCoordinator, Retry, RetryAlone
from dynamo_py.requests.strong.coordinator import StrongCoordinator
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.wire.client.values import EVERYWHERE, Get, Put, Quorum, Stored, repeated
from dynamo_py.wire.keys import split_routing_key
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import ReplicaPut
from dynamo_py.wire.peer.transactions import CommitStep

TRIES_MAX = 12
"""Maximum number of tries for one request. It exceeds the limit for other requests, because one
change of the coordinator or the placement can take several tries."""
SETTLE_TIMEOUT_S = 5.0
"""Timeout for resolving a key's proposal that was left undecided."""


@dataclass(slots=True)
class _Journey:
    """A request, and the results of its tries so far."""

    first: GetOrPut
    began_s: float
    deadline: float
    is_forwarded: bool
    is_local: bool
    unknown_tries: int
    """Number of tries that may have applied the write."""
    unable: Collection[bytes] | None = None
    """Once this node coordinates the request, the earlier primaries that have declined to."""
    silent: Collection[bytes] = ()
    """The earlier primaries that have not answered the last forwarding in time."""
    successor: bytes | None = None
    """The coordinator that gets the next try, regardless of the preference list."""

    def message_at(self, now_s: float) -> GetOrPut:
        """Return the request for a try that starts now."""
        first = self.first
        if isinstance(first, Put) and (first.attempt or self.unknown_tries):
            return repeated(first, self.unknown_tries, now_s - self.began_s)
        return first

    def redirect(self, error: DynamoError) -> bool:
        """Prepare the next try after ``error``. Return False if the error is final."""
        # If the coordinator that was named for this try is unavailable, choose the route again.
        is_successor_gone = self.successor is not None and isinstance(error, NodeUnavailable)
        if not (is_successor_gone or isinstance(error, Retry)):
            return False
        if error.outcome == "unknown":
            self.unknown_tries += 1
        self.successor = None
        # After these two errors, this node remains the coordinator. None resets that choice.
        if not isinstance(error, BallotNeeded | RetryAlone):
            self.unable = None
        if isinstance(error, OtherCoordinator):
            # Allow another hop, because the sender may be unable to reach that primary.
            self.is_forwarded = False
            # A local caller cannot ask another node itself, so send the next try straight to that
            # primary. Normal forwarding would skip later primaries, and time out on slow primaries.
            if self.is_local:
                self.successor = error.node
        return True

    def final(self, error: DynamoError) -> DynamoError:
        """Return ``error`` with an outcome that accounts for all tries."""
        first = self.first
        if not isinstance(first, Put):
            return with_final_outcome(error, is_write=False)
        return with_final_outcome(error, has_earlier_attempt=first.attempt + self.unknown_tries > 0)


class StrongRouter:
    """Routes strong requests. Implements `coordinator.consensus.StrongRouting`."""

    def __init__(
        self,
        coordinator: StrongCoordinator,
        planner: BatchPlanner,
        forwarding: Forwarding,
        home: HomeForwarding,
        replica: Replica,
        view: Callable[[], ClusterView],
        monotonic: Callable[[], float],
    ) -> None:
        self._coordinator = coordinator
        self._planner = planner
        self._forwarding = forwarding
        self._home = home
        self._replica = replica
        self._view = view
        self._monotonic = monotonic

    async def carry_out(
        self,
        message: GetOrPut,
        *,
        deadline: float,
        is_forwarded: bool = False,
        was_started: bool = False,
        is_local: bool = False,
    ) -> Message:
        """See `StrongRouting.carry_out`."""
        began_s, tries_left = self._monotonic(), TRIES_MAX
        journey = _Journey(message, began_s, deadline, is_forwarded, is_local, int(was_started))
        while True:
            try:
                return await self._try(journey)
            except DynamoError as error:
                tries_left -= 1
                if error.retryable and self._is_lost(message.key):
                    lost = only_replica_damaged("this key", outcome=error.outcome)
                    raise journey.final(lost) from None
                if tries_left == 0 or not journey.redirect(error):
                    raise journey.final(error) from None

    def _is_lost(self, key: bytes) -> bool:
        """Return whether this node has the only replica of a key, and that replica is damaged."""
        view = self._view()
        partition = view.partition_of(key)
        is_alone = view.has_one_replica(partition) and view.me in view.route(partition).primaries
        return is_alone and self._replica.is_damaged(partition, key)

    async def _try(self, journey: _Journey) -> Message:
        """Make one try, on the first route that applies. See the module's docstring."""
        view, deadline = self._view(), journey.deadline
        message = journey.message_at(self._monotonic())
        if journey.successor is not None:
            return await self._forwarding.ask_coordinator(journey.successor, message, deadline)
        partition = view.partition_of(message.key)
        request = self._request(view, partition, message)  # An invalid request is not forwarded.
        if view.regions.deciding != view.region:
            return await self._home.forward(message, partition, deadline, journey.is_forwarded)
        # `unable` is None until this node has become the request's coordinator.
        if journey.unable is None:
            is_primary = view.me in view.route(partition).primaries
            if (is_primary and journey.is_forwarded) or is_first_primary_up(view, partition):
                journey.unable = ()  # This node coordinates without asking another primary.
            else:
                reply = await self._ask_primaries(view, partition, message, journey)
                if reply is not None:
                    return reply
                # Build the request again, because a silent primary may have applied the write,
                # which makes this try a retry.
                request = self._request(view, partition, journey.message_at(self._monotonic()))
        return await self._decide(request, journey)

    def _request(self, view: ClusterView, partition: int, message: GetOrPut) -> StrongRequest:
        split_routing_key(message.key)
        write = self._planner.strong_write(view, partition, message)
        if write is not None and message.quorum.answers == EVERYWHERE:
            write = replace(write, needs_record=True)
        # `StrongCoordinator.carry_out` replaces the callback.
        return StrongRequest(partition, message.key, write, ignore)

    async def _ask_primaries(
        self, view: ClusterView, partition: int, message: GetOrPut, journey: _Journey
    ) -> Message | None:
        """Return the reply of an earlier primary, or None if it is this node's turn."""
        asked = await self._forwarding.ask_primaries(view, partition, message, journey.deadline)
        if asked.reply is not None:
            return asked.reply
        journey.unknown_tries += len(asked.silent)
        if view.me in view.route(partition).primaries:
            # This node is the next primary in line, so it coordinates the request.
            journey.unable, journey.silent = asked.unreached, asked.silent
            return None
        # This node is not a primary, and its caller cannot ask another node. So wait for the first
        # primary that has timed out, which may only be slow.
        if journey.is_local and asked.silent:
            raise OtherCoordinator(asked.silent[0], view.name_of(asked.silent[0]))
        text = "no primary of this key has answered: ask again"
        raise NodeUnavailable(text, outcome="not_applied")

    async def _decide(self, request: StrongRequest, journey: _Journey) -> Message:
        """Decide a request on this node, and wait for the other regions if it asks for that."""
        deadline, unable = journey.deadline, journey.unable or ()
        try:
            reply = await self._coordinator.carry_out(request, deadline=deadline, unable=unable)
        except OtherCoordinator as error:
            if error.node in journey.silent:
                self._forwarding.expect_slow(error.node)
            raise
        except DiskFull as error:
            # The last primary keeps coordinating even with a full disk. A client would go on to
            # that node by itself, but a step of this node's transaction has to be redirected.
            is_own_step = journey.is_local and type(journey.first) is CommitStep
            view = self._view()
            last = view.route(request.partition).primaries[-1]
            if (
                is_own_step
                and error.outcome == "not_applied"
                and last != view.me
                and view.is_up(last)
            ):
                raise OtherCoordinator(last, view.name_of(last)) from None
            raise
        if journey.first.quorum.answers == EVERYWHERE and isinstance(reply, Stored):
            record = self._replica.record_or_none(request.partition, request.key)
            # The other regions get the stored record, so it has to include this write.
            if record is None or number_of(record) < decode_context(reply.context).vector.number:
                raise NodeUnavailable("the write is applied, but this node could not pass it on")
            # The placement digest is 0, because each region has its own ring.
            put = ReplicaPut(request.partition, request.key, 0, record)
            await self._home.confirm_everywhere(put, reply, deadline)
        return reply

    async def settle(self, key: bytes) -> None:
        """Force a decision on a key's leftover proposal, if this node is a primary of the key."""
        # Do this even if another primary coordinates, because that node may not learn of the
        # proposal until the key is read.
        view = self._view()
        if view.is_primary(view.partition_of(key), view.me) and self._home.is_here:
            deadline = self._monotonic() + SETTLE_TIMEOUT_S
            # A strong get is enough, because it proposes an undecided record again before it
            # replies.
            await self.carry_out(Get(key, Quorum(), 0), deadline=deadline)
