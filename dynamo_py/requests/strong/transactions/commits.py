"""Takes a client's commit through its steps.

    hold      Each key except the anchor checks its condition, and stores an intent.
    decide    One conditional put on the anchor commits the transaction, or makes it void.
    release   Each intent is applied or dropped. The client then gets its reply.
    forget    The sweeper removes the anchor's mark.

A retried commit runs all steps again, possibly while an earlier attempt runs on another node.
A node without peers first tries to commit in one batch (`single_node`).

The *anchor* is the key whose write decides the transaction. An *intent* reserves one of the other
keys, and holds its new value. A *mark* on the anchor records that the transaction has committed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from copy import copy

from dynamo_py.causality.intents import CommitMark
from dynamo_py.causality.write_ids import TICKS_PER_MS, strong_sequence_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import (
    ConditionFailed,
    DynamoError,
    QuorumNotMet,
    WriteExpired,
    settled,
    with_final_outcome,
)
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.coordinator.retries import HomeMoved
from dynamo_py.requests.strong.floor import RetryFloor
from dynamo_py.requests.strong.transactions.plan import (
    CommitPlan,
    abort_step,
    check_commit,
    checks_of,
    conflict,
    foreseen_conflict,
    plan_commit,
    releases_of,
)
from dynamo_py.requests.strong.transactions.single_node import SingleNodeCommits
from dynamo_py.requests.strong.transactions.steps import StepRunner
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.wire.client.transactions import Commit, DoneDegraded
from dynamo_py.wire.client.values import repeated
from dynamo_py.wire.levels import LEVEL_WITH_CHECKS
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.transactions import CommitStatus, GetCommitStatus

HOLD_SHARE = 0.6
"""The share of a commit's time that its holds may take. The rest is for the later steps."""
HOLD_S_MAX = 4.0
"""Maximum time for the holds, because one unreachable key keeps the other keys held."""
READER_AHEAD_MS_MAX = 60_000
"""Maximum lead of a read-only commit's write id over this node's clock."""


class CommitCoordinator:
    """Coordinates the commits that reach one node."""

    def __init__(
        self,
        coordinator: Coordinator,
        steps: StepRunner,
        replica: Replica,
        floor: RetryFloor,
        *,
        single_node: SingleNodeCommits,
        on_released: Callable[[bytes, CommitMark], None],
        allow_transactions: Callable[[], Awaitable[None]],
    ) -> None:
        """``on_released`` gets the anchor and the mark of each commit that is fully applied."""
        self._coordinator = coordinator
        self._monotonic = coordinator.monotonic
        self._steps = steps
        self._replica = replica
        self._floor = floor
        self._single_node = single_node
        self._on_released = on_released
        self._allow_transactions = allow_transactions
        self._running: Counter[bytes] = Counter()
        """The number of running attempts, by write id."""

    def status(self, asked: GetCommitStatus) -> CommitStatus:
        """Tell a sweeper whether a commit is merely slow."""
        return CommitStatus(asked.write_id in self._running)

    async def commit(self, commit: Commit, *, deadline: float, is_forwarded: bool) -> Message:
        """Run one attempt of a commit. An error's outcome accounts for the earlier attempts."""
        try:
            return await self._attempt(commit, deadline, is_forwarded)
        except DynamoError as error:
            is_write, is_retry = bool(commit.written_keys), commit.attempt > 0
            raise with_final_outcome(
                error, is_write=is_write, has_earlier_attempt=is_retry
            ) from None

    async def _attempt(self, commit: Commit, deadline: float, is_forwarded: bool) -> Message:
        """Validate a commit, and run it on this node or forward it to the home region."""
        view, home = self._coordinator.view, self._coordinator.home
        # The cluster's first transaction locks older releases out permanently.
        if not view.members.has_transactions:
            check_commit(commit)  # A malformed commit must not rule out a downgrade.
            await self._allow_transactions()
            view = self._coordinator.view
        plan = plan_commit(commit, view)
        partition = view.partition_of(plan.decision.key)
        if not home.is_here:
            try:
                return await home.forward(commit, partition, deadline, is_forwarded)
            except HomeMoved as moved:
                if moved.outcome == "unknown":  # The former home may have committed it.
                    raise
        _check_majority(view, partition)
        # The anchor is a written key if there is any, so this transaction only reads.
        if not plan.decision.writes:
            self._check_id_of_reader(commit)
            if await self._passes_without_holds(commit, deadline):
                return Done()
        elif not commit.attempt and await self._single_node.commit(plan, deadline):
            return Done()
        if not commit.attempt and view.is_primary(partition, view.me):
            # The holds of a commit that is bound to fail would only delay other clients.
            record = self._replica.record_or_none(partition, plan.decision.key)
            if foreseen := foreseen_conflict(commit, record):
                raise copy(foreseen)
        self._running[commit.write_id] += 1
        # A concurrent commit's step counts too. It shows that the same machine is unresponsive.
        degraded_count = self._steps.degraded_count
        try:
            await self._run(commit, plan, deadline)
        finally:
            self._running[commit.write_id] -= 1
            if not self._running[commit.write_id]:
                del self._running[commit.write_id]
        is_degraded = plan.decision.writes and self._steps.degraded_count > degraded_count
        return DoneDegraded() if is_degraded else Done()

    async def _passes_without_holds(self, commit: Commit, deadline: float) -> bool:
        """Return whether a read-only commit's conditions all held between two rounds of checks.

        A hold would leave a row for each missing key. Raises if a key has changed since its read.
        """
        checks = checks_of(commit)
        if not checks or self._coordinator.view.members_that_may_lack(LEVEL_WITH_CHECKS):
            return False
        rounds = []
        for _ in range(2):
            found = await self._steps.check_all(checks, deadline)
            failures = {key: each for key, each in found.items() if isinstance(each, DynamoError)}
            if failures:
                cause = _cause(commit, failures)
                # A hold can queue for a held key, and a retry releases its earlier attempt's holds.
                if commit.attempt or (isinstance(cause, ConditionFailed) and cause.is_held):
                    return False
                raise copy(cause)
            rounds.append(found)
        return rounds[0] == rounds[1]

    def _check_id_of_reader(self, commit: Commit) -> None:
        """Reject an id that would let a mere reader push the anchor's floor into the future.

        A write id contains the time at which its write began. Even a read-only commit leaves a
        receipt for its id on the anchor. Removing that receipt raises the key's *retry floor* to
        the id's time, and all writes with earlier ids are then rejected.
        """
        now_ms = max(self._coordinator.wall_ms(), self._floor.value // TICKS_PER_MS + 1)
        if strong_sequence_of(commit.write_id) // TICKS_PER_MS > now_ms + READER_AHEAD_MS_MAX:
            raise WriteExpired("the write id lies in the future: send it again", now_ms=now_ms)

    async def _run(self, commit: Commit, plan: CommitPlan, deadline: float) -> None:
        """Hold the other keys, decide on the anchor, and release. Raises unless it commits."""
        began_s, anchor = self._monotonic(), plan.decision.key
        holding_s = min(HOLD_SHARE * (deadline - began_s), HOLD_S_MAX)
        failures = await self._steps.run_all(plan.holds, began_s + holding_s)
        # If the outcome of a hold is unknown, the sweeper of that key drops the intent.
        held = [each for each in plan.holds if each.key not in failures]
        if failures and not held and not commit.attempt:
            raise _cause(commit, failures)  # No key has to be released, and none has committed.
        # Even after a failed hold, only the anchor can tell the outcome, because an earlier attempt
        # may have committed.
        final_step = abort_step(anchor, commit.write_id) if failures else plan.decision
        age_s = commit.age_ms / 1000 + self._monotonic() - began_s
        # The anchor needs the commit's attempt number and age to recognize a retry.
        final_step = repeated(final_step, commit.attempt, age_s)
        try:
            refusal = await self._steps.decide(final_step, deadline)
        except DynamoError as error:
            # The decision is still open. If the step was an abort, this attempt has written
            # nothing.
            raise with_final_outcome(error, is_write=not failures) from None
        if refusal is None:  # The transaction has committed.
            await self._apply(plan, deadline)
            return
        # The client should learn of the abort even if a key has become unreachable.
        halfway_s = (self._monotonic() + deadline) / 2
        await self._steps.run_all(releases_of(held, is_committed=False), halfway_s)
        if refusal.outcome == "unknown":  # An earlier attempt may have committed long ago.
            raise copy(refusal)
        # `settled` marks the error as final: no attempt has committed, or ever will.
        raise settled(_cause(commit, failures or {anchor: refusal}))

    async def _apply(self, plan: CommitPlan, deadline: float) -> None:
        """Write the other keys of a committed transaction, and have its mark removed afterwards."""
        decision = plan.decision
        failures = await self._steps.run_all(releases_of(plan.holds, is_committed=True), deadline)
        for key in decision.related:
            if key in failures:  # The client retries, because a scan could still miss this value.
                raise copy(with_final_outcome(failures[key], has_earlier_attempt=True))
        # The anchor has a mark only if the transaction writes other keys too.
        if decision.related:
            self._on_released(decision.key, CommitMark(decision.write_id, decision.related))

    def _check(self) -> None:
        assert all(count > 0 for count in self._running.values())


def _check_majority(view: ClusterView, partition: int) -> None:
    """Raise unless enough of the anchor's primaries are up. Its holds could not be released."""
    primaries = view.route(partition).primaries
    down = [node for node in primaries if not view.is_up(node)]
    required = majority(len(primaries))
    if len(primaries) - len(down) < required:
        names = tuple(sorted(map(view.name_of, down)))
        raise QuorumNotMet(
            f"a transaction needs {required} replicas of each key; down: {', '.join(names)}",
            required=required,
            down=names,
            outcome="not_applied",
        )


def _cause(commit: Commit, failures: dict[bytes, DynamoError]) -> DynamoError:
    """Return the error of an attempt that has not committed. A changed key takes precedence."""
    conflicts = [
        (error.is_held, commit.keys.index(key))
        for key, error in failures.items()
        if isinstance(error, ConditionFailed)
    ]
    if conflicts:
        # False sorts first, so a changed key wins over a key that is only held.
        is_held, part = min(conflicts)
        return conflict(commit, part, is_held=is_held)
    return copy(with_final_outcome(next(iter(failures.values())), is_write=False))
