"""Gets and puts of strong buckets: a majority of a key's primaries decides.

    hold       the ballot of the key's partition, which a majority has promised (`ballots`)
    compare    what this node has with a majority, unless the key was written under this ballot
    propose    the record after the put, or what there is where its condition fails
    choose     once a majority has accepted it: it becomes a copy, there and here, and is answered

These are the steps of any put, `put.PutGroup`, with a majority of the primaries in place of W, and
without hints. A get reads a majority, as elsewhere, or proposes what there is, where an older
proposal might still be chosen.

All requests of a key go to its first primary that is up. So one node combines what comes at the
same time: each change is made to the one before, and all are proposed in one message.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from dynamo_py.cluster.view import ClusterView, Route
from dynamo_py.coordinator.ballots import Ballot, HeldBallots
from dynamo_py.coordinator.get import GetCoordinator, GetRequest
from dynamo_py.coordinator.peers import PlacementChanged
from dynamo_py.coordinator.put import PutCoordinator, PutGroup, PutRequest
from dynamo_py.coordinator.quorum import Needs, majority
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    StorageError,
)
from dynamo_py.net.signal import AwaitedReply
from dynamo_py.replica.proposals import Proposals, is_behind
from dynamo_py.replica.replica import Place, Replica
from dynamo_py.replica.writes import Write, Written
from dynamo_py.wire.client.values import MAJORITY, Fetched, Quorum, Stored
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.ballots import Chosen, ChosenRecord, OtherBallot
from dynamo_py.wire.peer.replicas import OtherPlacement, ReplicaAcks, ReplicaPut

CHOSEN_S = 0.05
"""How long the other primaries of a key keep a record as a proposal that was chosen."""
SETTLE_S = 2.0
"""How often undecided proposals are looked for."""
_BY_MAJORITY = Quorum(MAJORITY, 0, MAJORITY)
READ = Write(None, None, bytes(16), False, 0, is_read=True)
"""What a get writes: nothing, but it decides what there is."""


class StrongCoordinator:
    """Coordinates the strong keys that one node is to decide on."""

    def __init__(
        self,
        ballots: HeldBallots,
        proposals: Proposals,
        replica: Replica,
        gets: GetCoordinator,
        puts: PutCoordinator,
        monotonic: Callable[[], float],
    ) -> None:
        self.ballots = ballots
        self._proposals = proposals
        self._replica = replica
        self._gets = gets
        self._puts = puts
        self._monotonic = monotonic

    def can_begin(self, view: ClusterView, partition: int) -> bool:
        """Whether requests for ``partition`` need not wait for a ballot."""
        return self.ballots.held(view, partition) is not None

    def begin(self, view: ClusterView, requests: Iterable[PutRequest], *, wait_s: float) -> None:
        """Begin gets and puts; each is answered within ``wait_s`` seconds.

        A get is a request whose write `is_read`. `PlacementChanged` is the outcome of those that
        `carry_out` has to begin again.
        """
        gets: list[GetRequest] = []
        puts: list[PutRequest] = []
        for request in requests:
            ballot = self.ballots.held(view, request.partition)
            if ballot is None:
                request.answer(PlacementChanged(outcome="not_applied"))
            elif self._is_readable(request, ballot):
                gets.append(self._get(request, ballot))
            else:
                puts.append(_under(ballot, request))
        if gets:
            self._gets.begin(view, gets, wait_s=wait_s)
        if puts:
            self._puts.begin(view, puts, wait_s=wait_s)

    def _is_readable(self, request: PutRequest, ballot: Ballot) -> bool:
        """Whether a get of copies finds everything that was chosen, and nothing else can be."""
        return (
            request.write.is_read
            and ballot.is_complete
            and not self._proposals.is_undecided(request.partition, request.key)
        )

    def _get(self, request: PutRequest, ballot: Ballot) -> GetRequest:
        answer = request.answer

        def checked(outcome: Message | DynamoError) -> None:
            # Without a majority of votes a get elsewhere is degraded. Here it has to be repeated.
            if isinstance(outcome, Fetched) and (
                outcome.degraded or not ballot.is_read_by(outcome.replied)
            ):
                outcome = PlacementChanged()
            answer(outcome)

        return GetRequest(request.partition, request.key, _BY_MAJORITY, checked, ballot.name)

    async def carry_out(
        self, view: ClusterView, request: PutRequest, ballot: Ballot, *, deadline: float
    ) -> Message:
        """The answer to a get or put under ``ballot``, after a look at what a majority has.

        Raises `PlacementChanged` where the ballot does not hold any more.
        """
        # Before the read: a proposal may become a copy, and be gone, after the copies were read.
        is_readable = self._is_readable(request, ballot)
        wait_s = max(0.0, deadline - self._monotonic())
        reply = AwaitedReply()
        get = self._get(request._replace(answer=reply), ballot)
        self._gets.begin(view, [get], wait_s=wait_s)
        found = await reply.wait()
        assert isinstance(found, Fetched)
        if found.record is not None:
            newest = ReplicaPut(request.partition, request.key, 0, found.record)
            self._replica.merge([newest], _ignore)
        if self.ballots.held(view, request.partition) is not ballot:
            raise PlacementChanged
        if is_readable:
            return found
        wait_s = deadline - self._monotonic()
        if wait_s <= 0:  # Its client may have been told since that it has not happened.
            raise DeadlineExceeded("the time was up before it was proposed", outcome="not_applied")
        reply = AwaitedReply()
        write = replace(request.write, is_newest=True)
        put = _under(ballot, request._replace(write=write, answer=reply))
        self._puts.begin(view, [put], wait_s=wait_s)
        return await reply.wait()

    async def settle(self, get: Callable[[bytes], Awaitable[object]]) -> None:
        """Decide on proposals whose coordinator has failed or given up, until cancelled.

        Nobody lists or spreads them before. ``get`` reads a key, which decides on it.
        """
        earlier: set[Place] = set()
        while True:
            await trio.sleep(SETTLE_S)
            undecided = set(self._proposals.undecided())
            for _, key in sorted(undecided & earlier):
                with suppress(DynamoError):
                    await get(key)
            earlier = undecided
            with suppress(DynamoError):
                self._proposals.tidy()


class StrongPuts(PutCoordinator):
    """Has a majority of the primaries accept each record, and then makes it a copy."""

    def __init__(self, proposals: Proposals, *args: Any, **settings: Any) -> None:
        """The other arguments are those of `PutCoordinator`."""
        super().__init__(proposals, *args, **settings)
        self._proposals = proposals
        self._chosen: dict[bytes, dict[Place, ChosenRecord]] = {}
        """What other primaries are still to be told, by node."""

    def _accepted(
        self, view: ClusterView, puts: Iterable[PutRequest], *, is_primary: bool
    ) -> list[tuple[PutRequest, Route, Needs]]:
        """All, unless this node is no primary. Nobody stands in for one."""
        accepted = []
        for put in puts:
            route = view.route(put.partition)
            if view.me in route.primaries:
                needed = majority(len(route.primaries))
                accepted.append((put, replace(route, fallbacks_up=()), Needs(needed, needed)))
            else:
                put.answer(PlacementChanged())
        return accepted

    def _group(self, *args: Any) -> PutGroup:
        return _ProposalGroup(self, self._around.clock.wall_ms, *args, self._is_voting)

    def choose(
        self, view: ClusterView, primaries: Iterable[bytes], chosen: dict[Place, ChosenRecord]
    ) -> None:
        """Make copies of what a majority has accepted: here at once, elsewhere soon.

        For the others a message in `CHOSEN_S` is enough, since all requests come here.
        """
        self._proposals.choose(chosen.values())
        if not self._chosen:
            self._around.timers.set(CHOSEN_S, partial(self._tell_chosen, view))
        for node in primaries:
            if node != view.me:
                self._chosen.setdefault(node, {}).update(chosen)

    def _tell_chosen(self, view: ClusterView) -> None:
        all_chosen, self._chosen = self._chosen, {}
        for node, chosen in all_chosen.items():
            self._around.peers.tell(view, node, Chosen(list(chosen.values())))


class _ProposalGroup(PutGroup):
    """Proposals of one batch whose keys have the same primaries, until they are chosen."""

    def __init__(self, coordinator: StrongPuts, wall_ms: Callable[[], int], *args: Any) -> None:
        super().__init__(*args)
        self._coordinator = coordinator
        self._wall_ms = wall_ms
        self._lacks_promise = False
        """Whether a primary has not promised the ballot yet."""

    def _on_reply(self, place: int, node: bytes, reply: Message | DynamoError) -> None:
        if isinstance(reply, OtherBallot):
            if is_behind(reply.ballot, (put.ballot for put in self._puts)):
                self._lacks_promise = True
                reply = NodeUnavailable("it has not promised this ballot")
            else:
                reply = OtherPlacement([])  # It is to be begun again, too.
        elif isinstance(reply, ReplicaAcks) and reply.non_voting:
            reply = NodeUnavailable("its copy is not complete")
        super()._on_reply(place, node, reply)

    def replace_silent(self) -> None:
        """Nobody stands in for a primary, but one that has answered may still promise."""
        self._placement_changed |= self._lacks_promise
        self._decide_if_settled()

    def outcomes(self) -> list[Message | DynamoError]:
        self._placement_changed |= self._lacks_promise
        outcomes = super().outcomes()
        if not self._tally.is_met:
            return outcomes
        chosen = {
            (put.partition, put.key): ChosenRecord(
                put.partition, put.key, each.record.vector.number
            )
            for put, each in zip(self._puts, self._written, strict=True)
        }
        self._coordinator.choose(self._view, self._primaries, chosen)
        now_ms = self._wall_ms()
        return [
            _found(written, outcome, now_ms) if written.is_read else outcome
            for written, outcome in zip(self._written, outcomes, strict=True)
        ]


def _found(written: Written, outcome: Message | DynamoError, now_ms: int) -> Message | DynamoError:
    """The answer to a get, or to a put whose condition failed: what there is."""
    assert isinstance(outcome, Stored)
    if not written.refusal:
        return Fetched(written.encoded, now_ms, outcome.acked, False, outcome.primaries)
    record = b64encode(written.encoded).decode()
    return ConditionFailed(written.refusal, record=record, now_ms=now_ms)


def _under(ballot: Ballot, request: PutRequest) -> PutRequest:
    return request._replace(write=replace(request.write, ballot=ballot.name))


def _ignore(error: StorageError | None) -> None:
    """What follows is committed no earlier, and is waited for."""
