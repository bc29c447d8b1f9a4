"""The coordinator's state machine for changes of counters, sets and maps.

    wait      queue the change while a round blocks its key
    read      start a *round* with the key's waiting changes, and read the key from a quorum
    merge     merge the result into this node's replica, so that the changes see the whole state
    check     reject each retry whose first attempt the record does not contain
    write     apply the changes as one put, which decodes and encodes the value once
    answer    give each change its own outcome, and start the key's next round

A round reads after all of its changes have arrived, so it misses no earlier write. Rounds that
start together share their messages. The only node of a cluster skips the read and the merge.

If the nodes are short of CPU time, a round blocks its key until it ends. The busier they are, the
more changes then share a round, and the less each change costs. A round that only waits for the
network blocks its key for `BLOCK_S`, because distant replicas would otherwise double the latency.

A change must never be applied twice, and the node that got its first attempt may be cut off. A
retry therefore only confirms a change. For the same reason, a change that is running out of time
gives up before its write: it is then certainly not applied, and its client can ask another node.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from dynamo_py.causality import NOTHING_SEEN, encode_context
from dynamo_py.causality.bare_records import bare_record
from dynamo_py.causality.data_types import END
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    QuorumNotMet,
    with_cause,
    without_frames,
)
from dynamo_py.net import admission
from dynamo_py.requests.coordinator.batch import CoordinatorDependencies, OnOutcomes
from dynamo_py.requests.coordinator.earlier_writes import (
    READ_SHARE,
    held_record,
    retry_not_repeated,
)
from dynamo_py.requests.coordinator.get import GetCoordinator, GetRequest
from dynamo_py.requests.coordinator.put import PutCoordinator, PutRequest
from dynamo_py.requests.coordinator.replicas.quorum import because_of, retry_read_quorum
from dynamo_py.requests.coordinator.retries import PlacementChanged, RetryAlone
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.loop.phases import LAG_S
from dynamo_py.runtime.loop.timers import TICK_S, Timer
from dynamo_py.runtime.observability.unexpected_errors import refusal
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.writes import ChangeGroup, Write
from dynamo_py.wire.client.values import Fetched, Quorum, Stored
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import ReplicaPut
from dynamo_py.wire.reasons.kinds import Cause

CHANGES_MAX = 256
"""Maximum number of changes in one round, which the event loop applies without a pause."""
CHANGES_BYTES_MAX = 64 * 1024
"""Total size of a round's changes at which it takes no further change."""
LARGE_RECORD_BYTES = 32 * 1024
"""Size from which a record counts towards `LARGE_BYTES_MAX`. Smaller ones never wait for others."""
LARGE_BYTES_MAX = 1024 * 1024
"""Total size of the large records in flight at which other large records wait. This bounds the
data that the event loop decodes without a pause, and the backlog of the replicas."""
LARGE_S_MAX = 0.5
"""Maximum time for which a round makes other keys wait, because its replicas may be down."""
BLOCK_S = 0.02
"""Time after which the next round of a key may overlap a round in flight. A large record takes
longer to send and decode, so it adds this time for each `LARGE_RECORD_BYTES`."""
OVERLAP_LAG_S_MAX = LAG_S / 2
"""Maximum lag at which rounds overlap. It is below the lag at which admission slows requests."""
WAIT_SHARE = 0.5
"""Fraction of its time after which a change gives up if its round has not started."""
UNWRITTEN_SHARE = WAIT_SHARE + (1 - WAIT_SHARE) * READ_SHARE
"""Fraction of its time after which a change gives up if its round is still reading."""
WRITE_SHARE = 0.9
"""The time that a write needs at least, as a fraction of its read's duration. It is below 1,
because a read that waits for silent primaries takes half of the change's time."""

_Stage = Literal["waiting", "reading", "writing", "answered"]
_Outcome = Message | DynamoError
_NO_CONTEXT = encode_context(NOTHING_SEEN)


class _Target(NamedTuple):
    """The properties that the changes of a round share."""

    partition: int
    key: bytes
    quorum: Quorum
    stands_in_for: bytes | None
    placement_digest: int
    """The placement under which this node was chosen as the coordinator."""
    sole_id: bytes
    """The write id of an `END`, which rewrites a value of any type, and so shares no round."""


class _Caller(msgspec.Struct, eq=False):
    """One call of `ChangeCoordinator.begin`."""

    answer: OnOutcomes
    deadline: float
    unanswered_count: int
    timer: Timer


class _Change(msgspec.Struct):
    put: PutRequest
    caller: _Caller
    stage: _Stage = "waiting"


class _Round(msgspec.Struct):
    """One read and write of a key."""

    target: _Target
    changes: list[_Change]
    own: bytes | None
    """This node's record when the round started."""
    ticket: int
    """Makes tombstone collection wait for the round, which may outlast its requests."""
    large_bytes: int
    """The round's share of `LARGE_BYTES_MAX`."""
    began_s: float
    overlap_s: float
    """The time from which the next round may overlap this round."""
    compares_only: bool = False
    """Whether the read leaves out the large value, which this node probably has already."""
    found: bytes | None = None
    """The record that the quorum has returned."""
    group: ChangeGroup | None = None
    is_finished: bool = False


class ChangeCoordinator:
    """Coordinates the changes of counters, sets and maps that reach one node."""

    def __init__(
        self,
        replica: Replica,
        current_write: Callable[[PutRequest], Write],
        gets: GetCoordinator,
        puts: PutCoordinator,
        dependencies: CoordinatorDependencies,
        view: Callable[[], ClusterView],
    ) -> None:
        """``current_write`` returns the write of a put, with its TTL counted from now."""
        self._replica = replica
        self._current_write = current_write
        self._gets = gets
        self._puts = puts
        self._view = view
        self._clock = dependencies.clock
        self._timers = dependencies.timers
        self._lag_s = dependencies.lag_s
        self._in_flight = dependencies.peers.in_flight
        self._on_unexpected = dependencies.on_unexpected
        self._queues: dict[_Target, deque[_Change]] = {}
        """The waiting changes of each target that is in `_blocking` or in `_large`."""
        self._blocking: dict[_Target, _Round] = {}
        """The latest round of each target, until it ends or is overlapped."""
        self._overlap_timer: Timer | None = None
        self._large: deque[_Target] = deque()
        """The targets that wait until `_large_bytes` is below `LARGE_BYTES_MAX`."""
        self._large_bytes = 0
        self._steps_running = 0

    # --- the steps, in their order ----------------------------------------------------------------

    def begin(
        self,
        view: ClusterView,
        puts: Sequence[PutRequest],
        answer: OnOutcomes,
        *,
        wait_s: float,
        stands_in_for: bytes | None = None,
    ) -> None:
        """Start or queue changes. See `PutCoordinator.begin` for the arguments and the outcomes."""
        changes: list[_Change] = []
        steps = [
            (wait_s * WAIT_SHARE, partial(self._give_up, changes, "waiting")),
            (wait_s * UNWRITTEN_SHARE, partial(self._give_up, changes, "reading")),
            # If the put has the same deadline, its more informative error comes first.
            (wait_s + 2 * TICK_S, partial(self._give_up, changes, "writing")),
        ]
        deadline = self._clock.monotonic() + wait_s
        caller = _Caller(answer, deadline, len(puts), self._timers.schedule(steps))
        changes += [_Change(put, caller) for put in puts]
        idle = []
        for put, change in zip(puts, changes, strict=True):
            sole_id = put.write.write_id if put.write.data_type == END else b""
            digest = view.route(put.partition).placement_digest
            target = _Target(put.partition, put.key, put.quorum, stands_in_for, digest, sole_id)
            queue = self._queues.get(target)
            if queue is None:
                queue = self._queues[target] = deque()
                idle.append(target)
            while queue and queue[0].stage == "answered":  # They have given up behind a slow round.
                queue.popleft()
            queue.append(change)
        self._start(idle)
        if self._overlap_timer is None and any(each.stage == "waiting" for each in changes):
            self._overlap()

    def _overlap(self) -> None:
        """Start the changes behind rounds that only wait for the network. Repeat while any wait."""
        self._overlap_timer = None
        waiting = [target for target, queue in self._queues.items() if queue]
        if not waiting:
            return
        lag_s, now_s = self._lag_s(), self._clock.monotonic()
        self._overlap_timer = self._timers.set(max(TICK_S, lag_s), self._overlap)
        if lag_s <= OVERLAP_LAG_S_MAX:
            rounds = [self._blocking[target] for target in waiting if target in self._blocking]
            due = [each.target for each in rounds if now_s >= each.overlap_s]
            for target in due:
                del self._blocking[target]
            self._start(due)

    def _start(self, targets: Sequence[_Target]) -> None:
        """Start a round for each of ``targets``, unless it has to wait for other large records."""
        if not targets:
            return
        records = {}
        with suppress(DynamoError, MemoryError):  # The write reports a failure of the store.
            records = self._replica.read_ordinary([target[:2] for target in targets])
        rounds = []
        now_s = self._clock.monotonic()
        for target in targets:
            own, is_omitted = records.get(target[:2]), target[:2] not in records
            may_be_large = is_omitted or len(own or b"") >= LARGE_RECORD_BYTES
            if may_be_large and self._large_bytes >= LARGE_BYTES_MAX:
                self._large.append(target)
                continue
            if not (changes := _take(self._queues[target])):
                del self._queues[target]
                continue
            if is_omitted:
                with suppress(DynamoError, MemoryError):
                    own = self._replica.get(target.partition, target.key)
            large_bytes = len(own) if own and len(own) >= LARGE_RECORD_BYTES else 0
            self._large_bytes += large_bytes
            ticket = self._in_flight.register(target.partition)
            overlap_s = now_s + BLOCK_S * (1 + large_bytes / LARGE_RECORD_BYTES)
            times_s, is_large = (now_s, overlap_s), large_bytes > 0
            rounds.append(_Round(target, changes, own, ticket, large_bytes, *times_s, is_large))
            self._blocking[target] = rounds[-1]
            if large_bytes:
                self._timers.set(LARGE_S_MAX, partial(self._release_share, rounds[-1]))
        self._run(self._write if self._view().is_single_node else self._read, rounds)

    def _read(self, view: ClusterView, rounds: Sequence[_Round]) -> None:
        gets = []
        for number, each in enumerate(rounds):
            partition, key, quorum = each.target[:3]
            try:
                quorum = retry_read_quorum(
                    quorum, len(view.route(partition).primaries), view.quorum_max
                )
            except DynamoError as error:
                self._finish([(each, without_frames(error))])
            else:
                gets.append(GetRequest(number, partition, key, quorum, each.compares_only))
        on_read, wait_s = partial(self._on_read, rounds), self._left_s(rounds) * READ_SHARE
        # The write sends the merged record to all replicas, so read repair would send it twice.
        self._gets.begin(view, gets, on_read, wait_s=wait_s, repairs=False)

    def _on_read(
        self, rounds: Sequence[_Round], numbers: Sequence[int], outcomes: Sequence[_Outcome]
    ) -> None:
        ready, unread, failed = [], [], list[tuple[_Round, _Outcome]]()
        for number, outcome in zip(numbers, outcomes, strict=True):
            each = rounds[number]
            if isinstance(outcome, RetryAlone):  # The reply had no room for this record.
                unread.append(each)
            elif not isinstance(outcome, Fetched):
                failed.append((each, outcome))
            elif each.compares_only and outcome.record != bare_record(each.own):
                each.compares_only = False
                unread.append(each)
            else:
                each.found = each.own if each.compares_only else outcome.record
                ready.append(each)
        self._run(self._read, unread)
        self._run(self._write, ready)
        self._finish(failed)

    def _write(self, view: ClusterView, rounds: Sequence[_Round]) -> None:
        puts: dict[bytes | None, list[PutRequest]] = {}
        failed = []
        now_s = self._clock.monotonic()
        for number, each in enumerate(rounds):
            partition, key, quorum, stands_in_for, digest, _ = each.target
            try:
                if each.found is not None and each.found != each.own:
                    record = ReplicaPut(partition, key, digest, each.found, stands_in_for)
                    self._replica.merge([record], ignore)  # The put waits for a later commit.
                each.changes = self._checked(each, now_s)
            except (DynamoError, MemoryError) as error:
                failed.append((each, without_frames(refusal_of(error))))
                continue
            each.own = each.found = None
            if not each.changes:
                failed.append((each, self._too_late()))
                continue
            writes = [self._current_write(change.put) for change in each.changes]
            each.group = ChangeGroup(writes)
            write = replace(writes[0], group=each.group)
            put = PutRequest(number, partition, key, write, quorum)
            puts.setdefault(stands_in_for, []).append(put)

        def on_written(numbers: Sequence[int], outcomes: Sequence[_Outcome]) -> None:
            self._finish(zip([rounds[number] for number in numbers], outcomes, strict=True))

        wait_s = self._left_s(rounds)
        for primary, some in puts.items():
            self._puts.begin(view, some, on_written, wait_s=wait_s, stands_in_for=primary)
        self._finish(failed)

    def _checked(self, round_: _Round, now_s: float) -> list[_Change]:
        """Return the changes that may be written, and answer the others."""
        known = None
        rejected: list[tuple[_Change, _Outcome]] = []
        accepted = []
        written_s = now_s + WRITE_SHARE * (now_s - round_.began_s)
        for change in round_.changes:
            write = change.put.write
            if change.stage == "answered" or written_s >= change.caller.deadline:
                rejected.append((change, self._too_late()))
                continue
            if write.retried and not self._replica.records.knows_all_attempts(
                self._clock.wall_ms() - write.first_attempt_ms
            ):
                known = known or held_record(self._replica, *round_.target[:2]).write_ids()
                if write.write_id not in known:
                    rejected.append((change, _attempt_not_found()))
                    continue
            change.stage = "writing"
            accepted.append(change)
        if rejected:
            self._answer(rejected)
        return accepted

    def _finish(self, ended: Iterable[tuple[_Round, _Outcome]]) -> None:
        """Answer the changes of rounds that have ended, and start the next rounds."""
        answers: list[tuple[_Change, _Outcome]] = []
        busy = []
        for each, outcome in ended:
            if each.is_finished:
                continue
            each.is_finished = True
            answers += zip(each.changes, _outcomes_of(each, outcome), strict=True)
            self._release_share(each)
            self._in_flight.end(each.ticket)
            if self._blocking.get(each.target) is not each:
                continue
            del self._blocking[each.target]
            if self._queues[each.target]:
                busy.append(each.target)
            else:
                del self._queues[each.target]
        try:
            self._answer(answers)
        finally:
            if busy and self._steps_running:
                # Rounds that fail immediately would otherwise recurse through the whole queue.
                self._timers.set(0, partial(self._start, busy))
            else:
                self._start(busy)

    def _answer(self, answers: Iterable[tuple[_Change, _Outcome]]) -> None:
        """Answer the changes that have no outcome yet, with one call for each caller."""
        by_caller: dict[_Caller, dict[int, _Outcome]] = {}
        for change, outcome in answers:
            if change.stage != "answered":
                change.stage = "answered"
                by_caller.setdefault(change.caller, {})[change.put.number] = outcome
        for caller, outcomes in by_caller.items():
            caller.unanswered_count -= len(outcomes)
            if not caller.unanswered_count:
                caller.timer.cancel()
            caller.answer(list(outcomes), list(outcomes.values()))

    # --- limits and failures ----------------------------------------------------------------------

    def _left_s(self, rounds: Iterable[_Round]) -> float:
        """Return the time until the last deadline. `_give_up` enforces the earlier ones."""
        deadlines = [change.caller.deadline for each in rounds for change in each.changes]
        return max(0.0, max(deadlines) - self._clock.monotonic()) if deadlines else 0.0

    def _give_up(self, changes: Iterable[_Change], stage: _Stage) -> None:
        error = _not_confirmed if stage == "writing" else self._too_late
        self._answer([(change, error()) for change in changes if change.stage == stage])

    def _too_late(self) -> DynamoError:
        text = "too little time was left to make this change: try again"
        # A client stays with a busy node, because a second coordinator would add merges.
        is_busy = self._lag_s() > LAG_S
        return admission.busy(text) if is_busy else DeadlineExceeded(text, outcome="not_applied")

    def _release_share(self, round_: _Round) -> None:
        """Let other large records be read, after the event loop has served other work."""
        if round_.large_bytes:
            self._timers.set(0, partial(self._start_large, round_.large_bytes))
            round_.large_bytes = 0

    def _start_large(self, released_bytes: int) -> None:
        self._large_bytes -= released_bytes
        while self._large and self._large_bytes < LARGE_BYTES_MAX:
            self._start([self._large.popleft()])

    def _run(
        self, step: Callable[[ClusterView, Sequence[_Round]], None], rounds: Sequence[_Round]
    ) -> None:
        """Run a step for the rounds whose replicas have not moved. A bug in it blocks no key."""
        self._steps_running += 1
        try:
            view = self._view()
            placed, moved = [], []
            for each in rounds:
                route = view.route(each.target.partition)
                if route.placement_digest == each.target.placement_digest:
                    placed.append(each)
                else:
                    moved.append((each, PlacementChanged(outcome="not_applied")))
            if placed:
                step(view, placed)
            self._finish(moved)
        except Exception as error:
            self._finish([(each, refusal()) for each in rounds])
            self._on_unexpected(error)
        finally:
            self._steps_running -= 1


def _take(queue: deque[_Change]) -> list[_Change]:
    """Remove and return the changes for one round."""
    changes: list[_Change] = []
    size_bytes = 0
    while queue and len(changes) < CHANGES_MAX and size_bytes < CHANGES_BYTES_MAX:
        change = queue.popleft()
        if change.stage == "waiting":
            change.stage = "reading"
            changes.append(change)
            size_bytes += len(change.put.write.value or b"")
    return changes


def _outcomes_of(round_: _Round, outcome: _Outcome) -> list[_Outcome]:
    """Return the outcome of each change of a round whose read or put has ended with ``outcome``."""
    group = round_.group
    if group is None and isinstance(outcome, QuorumNotMet):
        return [_not_read(outcome, change.put.write.retried) for change in round_.changes]
    if group is not None and group.is_suspect and isinstance(outcome, Stored):
        outcome = replace(outcome, degraded=True)  # The counter's new value may be wrong.
    if len(round_.changes) == 1:
        return [outcome]
    if group is None or not group.results:
        return [copy(outcome) for _ in round_.changes]
    outcomes: list[_Outcome] = []
    for write, result in zip(group.writes, group.results, strict=True):
        if isinstance(result, DynamoError):
            outcomes.append(result)
        elif isinstance(outcome, Stored):
            # The new version includes later changes, which an earlier change's client has not seen.
            context = outcome.context if write.write_id == group.last_id else _NO_CONTEXT
            outcomes.append(
                replace(outcome, context=context, amount=result, is_retried=write.retried)
            )
        else:
            outcomes.append(copy(outcome))
    return outcomes


def _not_read(error: QuorumNotMet, is_retry: bool) -> QuorumNotMet:
    if is_retry:
        return retry_not_repeated(error)
    # This node may be cut off, even if it sees no node as down yet. If it applied the change, the
    # write would miss its quorum too, and no other node could repeat it.
    return QuorumNotMet(
        f"the change needs {error.required} replicas, and was not made{because_of(error.down)}",
        required=error.required,
        down=error.down,
        outcome="not_applied",
    )


def _attempt_not_found() -> DynamoError:
    error = NodeUnavailable(
        "the node that was asked to make this change has not answered, and the others do not know"
        " of it: read the key to see whether it was made",
        outcome="unknown",
    )
    return with_cause(error, Cause.ATTEMPT_NOT_FOUND)


def _not_confirmed() -> DynamoError:
    text = "the replicas have not confirmed the change in time: read the key to see if it was made"
    return DeadlineExceeded(text, outcome="unknown")
