"""Runs the steps of transactions, each as one Paxos write at its key's coordinator."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from dynamo_py.errors import ConditionFailed, DynamoError, WriteExpired, is_settled, without_frames
from dynamo_py.requests.coordinator.batch import Outcomes
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.retries import Retry
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client.transactions import KEYS_MAX
from dynamo_py.wire.client.values import Stored
from dynamo_py.wire.keys import named_key
from dynamo_py.wire.peer.transactions import CommitStep

log = get_logger("dynamo_py.strong.transactions.steps")

BATCH_STEPS_MAX = 64
"""Maximum number of steps that start together, which bounds the stall of the event loop."""


class StepRunner:
    """Runs steps for this node's commits, and for its sweeper."""

    def __init__(self, coordinator: Coordinator, after_cut: Callable[[], Awaitable[None]]) -> None:
        """``after_cut`` waits while this node delays its replies for a cut."""
        self._after_cut = after_cut
        self._coordinator = coordinator
        self.degraded_count = 0
        """The number of calls of `run` whose step has reached only one of two machines."""

    async def run(self, step: CommitStep, deadline: float) -> None:
        """Run one step, or raise its error."""
        # While a cut is being taken, steps are delayed like replies. A step reveals the result of
        # earlier steps, which this node's snapshot may lack, so it must not reach a node that has
        # yet to take its snapshot.
        await self._after_cut()
        try:
            reply = await self._coordinator.carry_out(step, deadline=deadline, is_local=True)
            self.degraded_count += isinstance(reply, Stored) and reply.degraded
        except ConditionFailed:
            if step.kind != "apply":
                raise
            # An `apply` fails in this way only if the key has lost its intent. No retry can bring
            # the intent back, so the key counts as released.
            log.error(
                "transaction half applied: a committed write is lost",
                key=named_key(step.key),
                anchor=named_key(step.related[0]),
            )

    async def run_all(
        self, steps: Sequence[CommitStep], deadline: float
    ) -> dict[bytes, DynamoError]:
        """Run ``steps`` concurrently, and return the errors by key."""
        errors = {}

        async def run(step: CommitStep) -> None:
            try:
                await self.run(step, deadline)
            except DynamoError as error:
                errors[step.key] = without_frames(error)

        if len(steps) == 1:
            await run(steps[0])
        elif steps:
            await for_each(steps, run, at_once=KEYS_MAX)
        return errors

    async def run_batch(self, steps: Sequence[CommitStep], deadline: float) -> None:
        """Run ``steps`` in shared accept rounds, and ignore their errors."""
        if len(steps) == 1:
            await self.run_all(steps, deadline)
            return
        coordinator, alone = self._coordinator, []
        for start in range(0, len(steps), BATCH_STEPS_MAX):
            batch, found = steps[start : start + BATCH_STEPS_MAX], Outcomes()
            await self._after_cut()  # See `run`.
            unbatched = coordinator.begin(batch, found.take, wait_s=coordinator.left_s(deadline))
            await found.wait(len(batch) - len(unbatched))
            for number, step in enumerate(batch):
                if number not in found or isinstance(found[number], Retry):
                    alone.append(step)
        await self.run_all(alone, deadline)

    async def check_all(
        self, checks: Sequence[CommitStep], deadline: float
    ) -> dict[bytes, bytes | DynamoError]:
        """Run ``checks`` concurrently, and return the context or the error of each key."""
        found: dict[bytes, bytes | DynamoError] = {}

        async def run(step: CommitStep) -> None:
            try:
                reply = await self._coordinator.carry_out(step, deadline=deadline, is_local=True)
                assert isinstance(reply, Stored)
                found[step.key] = reply.context
            except DynamoError as error:
                found[step.key] = without_frames(error)

        await for_each(checks, run, at_once=KEYS_MAX)
        return found

    async def decide(self, step: CommitStep, deadline: float) -> DynamoError | None:
        """Run ``decide`` or ``abort``. Return None if the transaction has committed.

        A returned error means that the anchor has no mark and can never get one, so any remaining
        intent may be dropped. An error that leaves the decision open is raised.
        """
        try:
            await self.run(step, deadline)
        except DynamoError as error:
            # A settled error says that the write id is void. An expired id cannot commit either.
            if is_settled(error) or isinstance(error, WriteExpired):
                return without_frames(error)
            raise
        return None
