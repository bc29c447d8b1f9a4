"""Commits a transaction on a node without peers as one atomic batch.

Such a node is the whole majority of every key, so a proposal is chosen as soon as it is on disk.
Proposals that share a batch are therefore chosen together, and need neither intents nor a mark.

1. Obtain the ballot of each partition, unless this node holds it.
2. Check all keys, and submit their proposals, without an `await`.
3. After the sync, store the proposals as regular records, and reply.

The batch leaves the same receipts as the steps in `commits`, so a retry can take those steps.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from dynamo_py.causality.codec import number_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DeadlineExceeded, DynamoError, StorageError
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.batch import CoordinatorDependencies
from dynamo_py.requests.coordinator.consensus import StrongRequest
from dynamo_py.requests.coordinator.planning import BatchPlanner
from dynamo_py.requests.coordinator.retries import BallotNeeded
from dynamo_py.requests.strong.coordinator import StrongCoordinator
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.requests.strong.transactions.plan import CommitPlan
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.wire.client.transactions import KEYS_MAX
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.replicas import ReplicaPut
from dynamo_py.wire.peer.transactions import CommitStep


class SingleNodeCommits:
    """Runs the first attempt of a commit that writes, if this node is the only member."""

    def __init__(
        self,
        strong: StrongCoordinator,
        proposals: Proposals,
        planner: BatchPlanner,
        dependencies: CoordinatorDependencies,
        view: Callable[[], ClusterView],
        *,
        is_voting: Callable[[int], bool],
    ) -> None:
        """``is_voting`` returns whether this node's replica of a partition is in sync."""
        self._strong = strong
        self._proposals = proposals
        self._planner = planner
        self._dependencies = dependencies
        self._monotonic = dependencies.clock.monotonic
        self._view = view
        self._is_voting = is_voting

    async def commit(self, plan: CommitPlan, deadline: float) -> bool:
        """Commit and return True, or write no key and return False if there is any obstacle.

        Raises if the batch fails or times out. It may still be applied then, but only as a whole.
        """
        view = self._view()
        if not view.is_single_node:
            return False
        steps = [(view.partition_of(step.key), step) for step in (plan.decision, *plan.holds)]
        try:
            puts = self._proposed(steps, deadline)
            if puts is None and (
                lacking := {at for at, _ in steps if not self._strong.can_begin(view, at)}
            ):
                await self._obtain_ballots(sorted(lacking), deadline)
                puts = self._proposed(steps, deadline)
            if puts is None:
                return False
            reply = self._submit(puts, deadline - self._monotonic())
        except DynamoError, MemoryError:
            return False
        await reply.wait()
        return True

    async def _obtain_ballots(self, partitions: Sequence[int], deadline: float) -> None:
        async def obtain(partition: int) -> None:
            with suppress(DynamoError):  # A missing ballot is an obstacle.
                await self._strong.terms.hold(partition, deadline=deadline, unable=())

        await for_each(partitions, obtain, at_once=KEYS_MAX)

    def _proposed(
        self, steps: Sequence[tuple[int, CommitStep]], deadline: float
    ) -> list[ReplicaPut] | None:
        """Return the records that the transaction has to store, or None if there is an obstacle."""
        view, wait_s = self._view(), deadline - self._monotonic()
        if not view.is_single_node or wait_s <= 0:
            return None
        puts = []
        for partition, step in steps:
            write = self._planner.strong_write(view, partition, step)
            request = StrongRequest(partition, step.key, write, ignore)
            proposal = self._strong.proposal_for_batch(view, request, wait_s)
            if proposal is None:
                return None
            puts += proposal
        return puts

    def _submit(self, puts: list[ReplicaPut], wait_s: float) -> AwaitedReply:
        """Accept the proposals in one batch. If this raises, the store has taken none of them."""
        reply, is_late = AwaitedReply(), False

        def on_timeout() -> None:
            nonlocal is_late
            is_late = True
            text = "the disk has not stored the transaction in time; it may still be applied"
            reply(DeadlineExceeded(f"{text}, so read its keys before retrying", outcome="unknown"))

        def on_commit(error: StorageError | None) -> None:
            timer.cancel()
            outcome = error or self._choose(puts)
            if not is_late:
                reply(outcome)

        is_accepted = self._proposals.accept(puts, on_commit)
        assert is_accepted, "each proposal was made from the newest record"
        timer = self._dependencies.timers.set(wait_s, on_timeout)
        return reply

    def _choose(self, puts: list[ReplicaPut]) -> Done | DynamoError:
        """Store synced proposals as regular records, unless a replica has lost its vote since."""
        if not all(self._is_voting(put.partition) for put in puts):
            return BallotNeeded(outcome="unknown")
        self._proposals.choose([(put.partition, put.key, number_of(put.record)) for put in puts])
        self._dependencies.regions.send(puts)  # A region may have joined during the sync.
        return Done()
