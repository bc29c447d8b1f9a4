"""Coordinates gets and puts on strong buckets, by taking them through the rounds of Paxos.

    admit     reject a first attempt whose write id is too old or lies in the future
    plan      ask the partition's proposer for the next step (`Proposer.plan`)
    read      read the records of a majority, which is enough to answer most gets, and the puts that
              leave a missing key missing
    propose   apply each key's requests in order, and propose the single resulting record
    choose    when a majority has accepted the proposal, store it as the regular record, reply to
              the clients, and tell the other primaries

All requests for a key go to its first primary that is up, so concurrent requests share a round.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from operator import methodcaller
from typing import NamedTuple

import trio
from msgspec.structs import replace

from dynamo_py.causality import HybridClock, decode_outline, encode_context
from dynamo_py.causality.codec import number_of
from dynamo_py.causality.intents import TAG, blocks_gets
from dynamo_py.causality.write_ids import TICKS_PER_MS, strong_sequence_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import CoordinatorConfig
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    Overloaded,
    StorageError,
    with_final_outcome,
    without_frames,
)
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.batch import Batch, CoordinatorDependencies
from dynamo_py.requests.coordinator.consensus import StrongRequest
from dynamo_py.requests.coordinator.put import REPLICA_BYTES_PER_S
from dynamo_py.requests.coordinator.retries import BallotNeeded, KeyHeld
from dynamo_py.requests.coordinator.slow_requests import Timeline
from dynamo_py.requests.coordinator.strong_expiry import has_expired
from dynamo_py.requests.strong.lock_embargo import LockEmbargo
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.requests.strong.proposer import PlannedStep, Proposer
from dynamo_py.requests.strong.receipts import Receipts
from dynamo_py.requests.strong.register import (
    Applied,
    Limits,
    StrongRegister,
    needs_no_record,
    unchanged_since,
    visible,
)
from dynamo_py.requests.strong.rounds import AcceptRound, ReadRound, RoundContext, TwoMachineRound
from dynamo_py.requests.strong.terms import BallotTerms
from dynamo_py.requests.strong.transactions.register import TransactionRegister
from dynamo_py.requests.strong.transactions.waiting import RECHECK_S, RECHECK_S_MAX, WaitingRequests
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.storage.replica.replica import KeyAddress, Replica
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.client.values import Fetched, Stored
from dynamo_py.wire.levels import LEVEL_WITH_LANES
from dynamo_py.wire.locks import LOCK_PREFIX
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.ballots import Chosen, ChosenRecord
from dynamo_py.wire.peer.replicas import BATCH_BYTES_MAX, ReplicaPut

log = get_logger("dynamo_py.strong.coordinator")

CHOSEN_S = 0.05
"""How long notifications of chosen proposals are batched before they are sent to other
primaries."""
SETTLE_S = 2.0
"""Interval at which this node checks for proposals that have remained undecided."""
LATE_S_MIN = 0.5
"""A write that was delayed by less than this is never rejected for arriving late."""
HELD_PAUSE_S = 0.005
"""Pause before a request tries again, if only a proposal shows that its key is held."""
HELD_SHARE = 0.9
"""The share of its time for which a request waits, so that its error still reaches the client."""
STEP_SHARE = 0.6
"""Replaces `HELD_SHARE` for a transaction's step, which still needs a round if it gives up."""
SECOND_MACHINE_SHARE = 0.5
"""Maximum share of its time for which a write waits for a second machine, so that it can still
succeed without that machine."""
DEGRADED_WARNING_S = 60.0
"""Minimum interval between two warnings about degraded writes."""


class _Operation(NamedTuple):
    """A client's request, and the proposer under whose ballot the request has started."""

    request: StrongRequest
    proposer: Proposer
    is_admitted: bool
    may_wait: bool
    missing_on: list[str] | None = None
    """The majority that has no record of the key, if a get could have been answered from it."""


_Result = Applied | bytes | DynamoError
"""The result of a put, the record for a get, or an error. It is valid once the proposal is
chosen."""


class _ProposedBatch(NamedTuple):
    """An accept round, and its proposals that have not been stored as regular records yet."""

    round: AcceptRound
    unstored: list[ChosenRecord]


class StrongCoordinator:
    """Coordinates requests for strong keys. Implements `coordinator.consensus`."""

    def __init__(
        self,
        terms: BallotTerms,
        proposals: Proposals,
        replica: Replica,
        dependencies: CoordinatorDependencies,
        view: Callable[[], ClusterView],
        *,
        timestamps: HybridClock,
        is_voting: Callable[[int], bool],
        allow_shared_holds: Callable[[], Awaitable[None]],
        config: CoordinatorConfig,
    ) -> None:
        """``is_voting`` returns whether this node's replica of a partition is in sync."""
        self.terms = terms
        self.config = config
        self.lock_embargo = LockEmbargo(dependencies.clock.monotonic)
        self._proposals = proposals
        self._waiting = WaitingRequests(proposals, view, dependencies.clock, allow_shared_holds)
        self._replica = replica
        self._dependencies = dependencies
        self._monotonic = dependencies.clock.monotonic
        self._view = view
        self._timestamps = timestamps
        self._is_voting = is_voting
        self._context = RoundContext(terms.on_refusal, set(), {}, dependencies.clock.wall_ms)
        self._warned_s = -math.inf
        self._chosen: dict[bytes, dict[KeyAddress, ChosenRecord]] = {}
        """For each other primary, the chosen records that it has not been told about yet."""
        replica.on_strong.subscribe(terms.on_record)

    def forget_removed(self, view: ClusterView) -> None:
        """Stop listing removed nodes as lagging or skipped."""
        self._context.lagging.difference_update(self._context.lagging & view.members.removed)
        for node in self._context.skipped_until_s.keys() & view.members.removed:
            del self._context.skipped_until_s[node]

    def can_begin(self, view: ClusterView, partition: int) -> bool:
        """See `Consensus.can_begin`."""
        return self.terms.held(view, partition) is not None

    def begin(
        self,
        view: ClusterView,
        requests: Iterable[StrongRequest],
        *,
        wait_s: float,
        may_wait: bool = True,
    ) -> None:
        """See `Consensus.begin`. Without ``may_wait``, a step fails if readers obstruct it."""
        limits = self._limits(view)
        operations = []
        # The version is 0 unless a region has taken over from a home region that was lost. In that
        # case, new locks have to wait until the leases that the lost home granted have expired.
        was_home_lost = view.regions.home_state.loss.term.version
        for request in requests:
            proposer, write = self.terms.held(view, request.partition), request.write
            # A write is *admitted* if the time in its write id is neither too old nor too new.
            is_admitted = write is None or self._is_admitted(request, write, limits, wait_s)
            # A write that is not admitted, but may have another attempt, still goes through Paxos:
            # it may have to get that attempt's result, or its rejection has to be stored.
            if write is not None and not (is_admitted or write.may_be_repeated):
                request.answer(limits.expired())
            elif proposer is None:
                request.answer(BallotNeeded(outcome="not_applied"))
            elif was_home_lost and (refusal := self._lock_refusal(request)):
                request.answer(refusal)
            else:
                operations.append(_Operation(request, proposer, is_admitted, may_wait))
        self._advance(view, operations, self._monotonic() + wait_s, is_compared=False)

    async def carry_out(
        self, request: StrongRequest, *, deadline: float, unable: Collection[bytes]
    ) -> Message:
        """Obtain a ballot if necessary, run one request once, and return its reply.

        A get or a put waits while a transaction writes its key. `transactions.sharing` says which
        requests wait for readers.
        The error may be a `dynamo_py.requests.coordinator.retries.Retry`. ``request.answer`` is not
        called. ``unable`` lists the earlier primaries that have declined to coordinate the request.
        """
        is_step = request.write is not None and request.write.step is not None
        now_s = self._monotonic()
        give_up_s = now_s + (STEP_SHARE if is_step else HELD_SHARE) * (deadline - now_s)
        unfinished = self._proposals.unfinished
        recheck = Backoff(RECHECK_S, RECHECK_S_MAX)
        while True:
            if not is_step and unfinished.is_held(request.key):
                wait_s = max(0.0, give_up_s - self._monotonic())
                await unfinished.wait_released(request.key, min(wait_s, recheck.take_pause_s()))
            try:
                return await self.run_once(request, deadline, unable)
            except KeyHeld:
                pass
            await self._wait_for_readers(request, give_up_s, deadline, unable)
            if self._monotonic() < give_up_s:
                continue
            if is_step:
                return await self.run_once(request, deadline, unable, may_wait=False)
            # Fail before the deadline. After a timeout, the request would go to the next primary,
            # which would take over the ballot and then wait for the same key.
            raise Overloaded("an unfinished transaction holds this key: try again")

    async def _wait_for_readers(
        self, request: StrongRequest, give_up_s: float, deadline: float, unable: Collection[bytes]
    ) -> None:
        """After `KeyHeld`, wait for the key's readers, or prepare to wait for its writer."""
        partition, key, _, _ = request
        unfinished = self._proposals.unfinished

        async def refresh() -> None:
            with suppress(KeyHeld):
                await self.run_once(request._replace(write=None), deadline, unable)

        # After a restart, `unfinished` may not know yet that the key is held.
        unfinished.on_record(partition, key, None, self._replica.record_or_none(partition, key))
        if await self._waiting.wait(request, refresh, give_up_s=give_up_s, deadline=deadline):
            return
        # If the intent is only in a proposal, for example because the store has rejected the
        # regular record, there is no release to wait for. Poll instead.
        if not unfinished.is_held(key):
            await trio.sleep(HELD_PAUSE_S)

    async def run_once(
        self,
        request: StrongRequest,
        deadline: float,
        unable: Collection[bytes],
        *,
        may_wait: bool = True,
    ) -> Message:
        """Like `carry_out`, but raise `KeyHeld` instead of waiting for a transaction."""
        await self.terms.hold(request.partition, deadline=deadline, unable=unable)
        reply, wait_s = AwaitedReply(), deadline - self._monotonic()
        self.begin(self._view(), [request._replace(answer=reply)], wait_s=wait_s, may_wait=may_wait)
        return await reply.wait()

    # --- admit ----------------------------------------------------------------------------------

    def _limits(self, view: ClusterView) -> Limits:
        has_older_members = bool(view.members_known_to_lack(LEVEL_WITH_LANES))
        now_ms, floor = self._dependencies.clock.wall_ms(), self._proposals.floor.value
        return Limits(now_ms, floor, has_older_members, view.members.has_shared_holds)

    def _lock_refusal(self, request: StrongRequest) -> DynamoError | None:
        """Return an error if the request claims a lock that a lost home may still have leased."""
        partition, key, write, _ = request
        if write is None or not key.startswith(LOCK_PREFIX):
            return None
        error = self.lock_embargo.refusal(write.value, self._proposals.newest(partition, key))
        if error is None:
            return None
        return with_final_outcome(error, has_earlier_attempt=write.retried)

    def _is_admitted(
        self, request: StrongRequest, write: Write, limits: Limits, wait_s: float
    ) -> bool:
        """Return whether the sequence number in the write's id is neither too old nor too new.

        The sequence number is the time at which the client started the write. It therefore also
        shows whether an attempt was delayed until after its client gave up, even on an otherwise
        idle connection. Such an attempt is rejected, so that other clients do not see a late write
        appear unexpectedly.
        """
        sequence = strong_sequence_of(write.write_id)
        # An id without a sequence number cannot be judged. A member with an older release cannot
        # forward the rejection, and the retry floor is incomplete as long as there is such a
        # member.
        if not sequence or limits.has_older_members:
            return True
        delay_ms = (write.first_attempt_ms or limits.now_ms) - sequence // TICKS_PER_MS
        # The attempt has arrived later than its own timeout allows.
        if delay_ms > 1000 * max(wait_s, LATE_S_MIN):
            return False
        floor = self._proposals.floor
        if floor.admits(sequence, limits.now_ms):
            return True
        # The sequence number may only seem too new. If a wrong clock has put the key's own retry
        # floor in the future, writes must exceed that floor, so use it as the current time.
        newest = self._proposals.newest(request.partition, request.key)
        own_floor = 0 if newest is None else Receipts(decode_outline(newest).retired).floor
        return floor.admits(sequence, own_floor // TICKS_PER_MS)

    # --- plan -----------------------------------------------------------------------------------

    def _advance(
        self,
        view: ClusterView,
        operations: Iterable[_Operation],
        deadline: float,
        *,
        is_compared: bool,
    ) -> None:
        """Start the next round of each operation.

        ``is_compared`` means that the operations have just read their keys from a majority
        (`PlannedStep.COMPARE`).
        """
        wait_s = deadline - self._monotonic()
        proposals = self._proposals
        # Whether all nodes outside the home region are known to have dropped their old proposals.
        is_cleared = proposals.home.cleared == proposals.home.opened
        reads: list[tuple[_Operation, PlannedStep, bytes | None]] = []
        changes: dict[KeyAddress, tuple[bytes | None, list[_Operation]]] = {}
        for operation in operations:
            request, proposer, _, may_wait, _ = operation
            partition, key, write, answer = request
            if wait_s <= 0:
                answer(_too_late())
                continue
            # The read counts only for the ballot under which it was made.
            if is_compared and self.terms.held(view, partition) is not proposer:
                answer(BallotNeeded(outcome="not_applied"))
                continue
            newest = proposals.newest(partition, key)
            # A void proposal counts too, so that the request replaces it with ``newest``.
            is_undecided = proposals.is_undecided(partition, key)
            number = number_of(newest)
            # A node of an earlier home may hold a proposal that could surface after a get. The get
            # is then planned like a put, because a record of this ballot makes it obsolete.
            may_only_read = is_cleared or proposer.is_cleared or proposer.has_issued(number)
            step = proposer.plan(
                number,
                # A put of a missing key starts like a get, because it may change nothing.
                is_get=(write is None or newest is None) and not is_compared and may_only_read,
                is_undecided=is_undecided,
                is_compared=is_compared,
            )
            if step is PlannedStep.OUTBID:
                self._outbid(operation)
            elif step is not PlannedStep.PROPOSE:
                # The third item is this node's own answer to the read. A proposal does not count as
                # an answer, because it may not have been chosen.
                reads.append((operation, step, None if is_undecided else newest))
            elif may_wait and (held := self._waiting.obstacle(key, write, newest, wait_s)):
                answer(held)
            else:
                _, key_operations = changes.setdefault((partition, key), (newest, []))
                key_operations.append(operation)
        if changes:
            self._propose(view, changes, wait_s)
        if reads and view.is_single_node and all(op.proposer.needed == 1 for op, _, _ in reads):
            self._read_alone(view, reads, deadline)
        elif reads:
            self._read(view, reads, deadline)

    def _outbid(self, operation: _Operation) -> None:
        """Give up a ballot that is too low for the key's record, and restart the request."""
        partition, key, _, answer = operation.request
        operation.proposer.give_up()
        with suppress(DynamoError):
            self._proposals.adopt_ballot_of_record(partition, key)
        answer(BallotNeeded(outcome="not_applied"))

    # --- read -----------------------------------------------------------------------------------

    def _read(
        self,
        view: ClusterView,
        reads: Iterable[tuple[_Operation, PlannedStep, bytes | None]],
        deadline: float,
    ) -> None:
        """Read the keys from a majority, with one round for the keys that share their voters.

        Each item of ``reads`` has the operation, its planned step, and this node's record of the
        key.
        """
        batch = Batch(self._dependencies, view, deadline - self._monotonic())
        # `compared` collects the operations that have to be planned again after their read.
        rounds: dict[Hashable, ReadRound] = {}
        compared: list[_Operation] = []

        def advance_compared() -> None:
            operations = compared.copy()
            compared.clear()
            if operations:
                self._advance(self._view(), operations, deadline, is_compared=True)

        for operation, step, own in reads:
            request, proposer, _, _, _ = operation
            route = view.route(request.partition)
            round_key = route.replicas, proposer.promised_by
            if round_key not in rounds:
                timeline, votes = Timeline("get", self._monotonic), proposer.read_votes()
                rounds[round_key] = ReadRound(
                    batch, timeline, route, votes, self._context, then=advance_compared
                )
            # After the step `READ`, a get is answered. After `COMPARE`, it keeps waiting.
            on_found = request.answer if step is PlannedStep.READ else None
            answer = partial(self._on_read, operation, own, on_found, compared)
            rounds[round_key].add(request.partition, request.key, proposer, own, answer)
        for each in rounds.values():
            each.start()
        budget_s = self.config.replica_budget_s
        batch.send(
            (min(self.config.hedge_s, budget_s), ReadRound.ask_remaining),
            (budget_s, ReadRound.stop_if_refused),
        )

    def _read_alone(
        self,
        view: ClusterView,
        reads: Iterable[tuple[_Operation, PlannedStep, bytes | None]],
        deadline: float,
    ) -> None:
        """Like `_read`, but without a round, because this node's records are the majority."""
        now_ms, names = self._context.wall_ms(), [view.name_of(view.me)]
        compared: list[_Operation] = []
        for operation, step, own in reads:
            answer = operation.request.answer if step is PlannedStep.READ else None
            self._on_read(operation, own, answer, compared, Fetched(own, now_ms, names, False, 1))
        if compared:
            self._advance(self._view(), compared, deadline, is_compared=True)

    def _on_read(
        self,
        operation: _Operation,
        own: bytes | None,
        on_found: Callable[[Fetched], None] | None,
        compared: list[_Operation],
        found: Message | DynamoError,
    ) -> None:
        """Handle the result of a read round, and store the record if it is newer than ``own``.

        If ``on_found`` is given, it receives the result. Otherwise the operation is added to
        ``compared``, to be planned again. So is a get that finds an expired value, because an
        expiry has to be chosen before it is reported, and so is every put.
        """
        partition, key, write, answer = operation.request
        if not isinstance(found, Fetched):
            answer(found)
            return
        if on_found is not None and write is not None:
            on_found = None
            if found.record is None:
                operation = _Operation(*operation[:4], found.replied)
        if on_found is not None and found.record and has_expired(found.record, found.now_ms):
            on_found = None
        try:
            if found.record is not None and found.record != own:
                # There is no need to wait for this commit, because the proposal that follows waits
                # for a later commit.
                self._replica.merge([ReplicaPut(partition, key, 0, found.record)], ignore)
        except DynamoError as error:
            # The record could not be stored. The operation can still continue if this node has a
            # proposal that is at least as new, which lets deletes work on a full disk.
            if on_found is None and not self._proposals.covers(partition, key, found.record):
                answer(without_frames(error))
                return
        if operation.proposer.is_over:  # For example, because this node's record was damaged.
            answer(BallotNeeded(outcome="not_applied"))
        elif on_found is None:
            compared.append(operation)
        # A transaction has reserved the key, so the get is repeated after its release.
        elif blocks_gets(found.record, found.now_ms):
            answer(KeyHeld(outcome="not_applied"))
        else:
            record = visible(found.record, found.now_ms)
            on_found(found if record is found.record else replace(found, record=record))

    # --- propose --------------------------------------------------------------------------------

    def _propose(
        self,
        view: ClusterView,
        changes: dict[KeyAddress, tuple[bytes | None, list[_Operation]]],
        wait_s: float,
    ) -> None:
        """Apply each key's operations to its newest record, and propose the resulting records."""
        batch, limits = Batch(self._dependencies, view, wait_s), self._limits(view)
        has_moved = self._proposals.home.opened.version > 0
        rounds: list[AcceptRound] = []
        open_rounds: dict[Hashable, _ProposedBatch] = {}
        for (partition, key), (newest, operations) in changes.items():
            proposer, route = operations[0].proposer, view.route(partition)
            # Planning has found a damaged record, or a record whose number is too high for this
            # ballot.
            if proposer.is_over:
                _fail(operations, BallotNeeded(outcome="not_applied"))
                continue
            try:
                register_type = _register_for(newest, operations)
                register = register_type(newest, proposer, self._timestamps, limits)
                if register_type is StrongRegister and len(operations) > 1:
                    register.expect(each.request.write for each in operations)
                results = [_result_of(each, register) for each in operations]
                proposal = register.proposal()
            except (DynamoError, MemoryError) as error:
                _fail(operations, error)
                continue
            if newest is None and _stays_missing(operations, results):
                _answer_unstored(operations, results, limits.now_ms)
                continue
            # If the home region has ever moved, only the replicas that have promised may vote,
            # because only a promise shows that a replica knows of the last move.
            round_key = (route.replicas, proposer.promised_by if has_moved else None)
            proposed = open_rounds.get(round_key)
            if proposed is None or proposed.round.size_bytes >= BATCH_BYTES_MAX:
                timeline = Timeline("put", self._monotonic)
                votes = proposer.accept_votes(route.machines)
                if has_moved:
                    votes.open &= proposer.promised_by
                round_type = TwoMachineRound if route.machines.two_machines else AcceptRound
                rounds.append(round_type(batch, timeline, route, votes, self._context))
                proposed = open_rounds[round_key] = _ProposedBatch(rounds[-1], [])
            proposed.unstored.append(ChosenRecord(partition, key, proposal.number))
            answer = partial(self._on_decided, proposed, operations, results, limits.now_ms)
            proposed.round.add(partition, key, proposer, proposal, answer)
            if isinstance(register, TransactionRegister):
                for each, result in zip(operations, results, strict=True):
                    self._waiting.on_result(key, each.request.write, result)
                self._waiting.wake(key, has_readers=register.has_readers)
        if rounds:
            self._accept_and_send(batch, rounds)

    def proposal_for_batch(
        self, view: ClusterView, request: StrongRequest, wait_s: float
    ) -> list[ReplicaPut] | None:
        """Return a key's proposal for `transactions.single_node`, or None if it has an obstacle.

        The list is empty if the transaction only reads the key, and a get would store nothing.
        """
        partition, key, write, _ = request
        assert write is not None
        assert write.step is not None
        newest = self._proposals.newest(partition, key)  # Damage ends the term, so read first.
        proposer, limits = self.terms.held(view, partition), self._limits(view)
        if proposer is None or proposer.needed > 1:
            return None
        home = self._proposals.home
        step = proposer.plan(
            number_of(newest),
            is_get=not write.step.writes and home.cleared == home.opened,
            is_undecided=self._proposals.is_undecided(partition, key),
            is_compared=True,  # This replica is the majority.
        )
        if step is PlannedStep.OUTBID or not self._is_admitted(request, write, limits, wait_s):
            return None
        register = TransactionRegister(newest, proposer, self._timestamps, limits)
        if self._waiting.obstacle(key, write, newest, wait_s) or not register.commit_in_batch(
            write
        ):
            return None
        if step is PlannedStep.READ and not (newest and has_expired(newest, limits.now_ms)):
            return []
        digest, record = proposer.placement_digest, register.proposal().record
        return [ReplicaPut(partition, key, digest, record, ballot=proposer.name)]

    def _accept_and_send(self, batch: Batch, rounds: Sequence[AcceptRound]) -> None:
        """Accept the rounds' proposals on this node, and send them to the other primaries."""

        def on_commit(error: StorageError | None) -> None:
            for each in rounds:
                each.on_own_commit(self._is_voting, error)

        puts = [put for each in rounds for put in each.puts]
        try:
            is_accepted = self._proposals.accept(puts, on_commit)
            assert is_accepted, "each proposal was made from the newest record"
        except (DynamoError, MemoryError) as error:
            # The batch is never sent, so break its reference cycle with the rounds here.
            batch.open.clear()
            for each in rounds:
                each.deliver([refusal_of(without_frames(error))] * len(each.keys))
            return
        for each in rounds:
            each.start()
        size_bytes = max(each.size_bytes for each in rounds)
        budget_s = self.config.replica_budget_s + size_bytes / REPLICA_BYTES_PER_S
        if TwoMachineRound in map(type, rounds):
            budget_s = min(budget_s, SECOND_MACHINE_SHARE * batch.wait_s)
        batch.send((budget_s, methodcaller("on_budget_spent")))

    # --- choose ---------------------------------------------------------------------------------

    def _on_decided(
        self,
        proposed: _ProposedBatch,
        operations: Sequence[_Operation],
        results: Sequence[_Result],
        now_ms: int,
        decision: Message | DynamoError,
    ) -> None:
        """Answer the operations on one key, after their proposal was chosen or has failed."""
        if isinstance(decision, DynamoError):
            _fail(operations, decision)
            return
        # A round chooses all of its proposals or none, so the first key's callback stores them all.
        if proposed.unstored:
            # `nearest_first` starts with this node.
            other_primaries = proposed.round.route.nearest_first[1:]
            self._choose(other_primaries, proposed.unstored)
            proposed.unstored.clear()
            self._dependencies.regions.send(proposed.round.puts)
        is_degraded = proposed.round.is_degraded
        if is_degraded and any(isinstance(result, Applied) for result in results):
            self._warn_of_degraded_write()
        _answer(operations, results, proposed.round.agreed, now_ms, is_degraded=is_degraded)

    def _warn_of_degraded_write(self) -> None:
        """Log a warning, because the results of locks and transactions have no flag."""
        if self._monotonic() - self._warned_s >= DEGRADED_WARNING_S:
            self._warned_s = self._monotonic()
            log.warning(
                "a strong write has reached only one of two machines, so one disk can lose it:"
                " check the other machine"
            )

    def _choose(self, others: Iterable[bytes], chosen: Sequence[ChosenRecord]) -> None:
        """Store chosen proposals as regular records, and queue a message to the other primaries.

        They can be told later, because all requests for these keys come to this node.
        """
        self._proposals.choose(chosen)
        by_key = {(each.partition, each.key): each for each in chosen}
        for node in others:
            # The first queued notification starts the timer that sends them all.
            if not self._chosen:
                self._dependencies.timers.set(CHOSEN_S, self._tell_chosen)
            self._chosen.setdefault(node, {}).update(by_key)

    def _tell_chosen(self) -> None:
        all_chosen, self._chosen = self._chosen, {}
        for node, chosen in all_chosen.items():
            self._dependencies.peers.tell(self._view(), node, Chosen(list(chosen.values())))

    async def settle(self, get: Callable[[bytes], Awaitable[object]]) -> None:
        """Resolve proposals whose coordinator has failed or given up. Runs until cancelled.

        ``get`` reads a key through its current coordinator, which forces a decision on the
        proposal. Until then, the proposed record is neither listed nor repaired.
        """
        earlier: set[KeyAddress] = set()
        while True:
            await trio.sleep(SETTLE_S)
            undecided = set(self._proposals.undecided())
            # Resolve only the keys that were also undecided at the last check.
            for _, key in sorted(undecided & earlier):
                with suppress(DynamoError):
                    await get(key)
            earlier = undecided
            with suppress(DynamoError):
                self._proposals.tidy()

    def _check(self) -> None:
        self.terms._check()
        self.lock_embargo._check()
        self._waiting._check()
        assert self._view().me not in self._chosen, "this node stores a chosen record immediately"
        for chosen in self._chosen.values():
            assert all(address == (each.partition, each.key) for address, each in chosen.items())


def _register_for(record: bytes | None, operations: Iterable[_Operation]) -> type[StrongRegister]:
    """Return the cheaper register unless a transaction may be involved."""
    for operation in operations:
        write = operation.request.write
        if write is not None and write.step is not None:
            return TransactionRegister
    # A record with a transaction's entry contains the bytes `TAG`. A false match is harmless.
    return TransactionRegister if record and TAG in record else StrongRegister


def _result_of(operation: _Operation, register: StrongRegister) -> _Result:
    write = operation.request.write
    if write is None:
        return register.get()
    return register.put(write, is_admitted=operation.is_admitted)


def _stays_missing(operations: Sequence[_Operation], results: Sequence[_Result]) -> bool:
    """Return whether the operations on a key without a record need no proposal."""
    for operation, result in zip(operations, results, strict=True):
        write, is_rejected = operation.request.write, isinstance(result, DynamoError)
        if not (operation.missing_on and write and needs_no_record(write, is_rejected=is_rejected)):
            return False
    return True


def _answer_unstored(
    operations: Sequence[_Operation], results: Sequence[_Result], now_ms: int
) -> None:
    for operation, result in zip(operations, results, strict=True):
        # Two checks must return the same number, unless the key may have existed in between.
        write = operation.request.write
        is_check = write is not None and write.step is not None and isinstance(result, Applied)
        shown = unchanged_since(operation.proposer.purged_at) if is_check else result
        _answer([operation], [shown], operation.missing_on or [], now_ms)


def _answer(
    operations: Sequence[_Operation],
    results: Sequence[_Result],
    names: list[str],
    now_ms: int,
    *,
    is_degraded: bool = False,
) -> None:
    for (request, _, _, _, _), result in zip(operations, results, strict=True):
        if isinstance(result, Applied):
            context, amount = encode_context(result.context), result.amount
            is_retried = request.write is not None and request.write.retried
            # A strong write has no hints, and leaves one sibling.
            stored = Stored(context, names, [], is_degraded, 1, len(names), amount, is_retried)
            request.answer(stored)
        elif isinstance(result, bytes):
            request.answer(Fetched(result, now_ms, names, False, len(names)))
        else:
            request.answer(result)


def _fail(operations: Iterable[_Operation], error: DynamoError | MemoryError) -> None:
    refusal = refusal_of(without_frames(error))
    for operation in operations:
        is_write = operation.request.write is not None
        operation.request.answer(with_final_outcome(refusal, is_write=is_write))


def _too_late() -> DeadlineExceeded:
    return DeadlineExceeded("timed out before the replicas were asked", outcome="not_applied")
