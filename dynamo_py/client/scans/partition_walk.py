"""Visits all partitions page by page, several partitions concurrently.

Counting, dropping, backing up, exporting and comparing keys all use this walk. Each provides a
*step* that handles one page. The walk keeps no state on the nodes, so it can stop at any moment,
and can resume from the positions that its caller has saved.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

import msgspec

from dynamo_py.client.routing.requests import RequestSender
from dynamo_py.client.scans.arcs import Advance, ArcQueue
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.values import ScanPage

CONCURRENT_PARTITIONS = 8


class WalkedRange(NamedTuple):
    """The keys of one partition that start with one prefix, and the ranges that may follow."""

    number: int
    """Identifies the range among all ranges of a walk over the same prefixes."""
    partition: int
    prefix: bytes
    further: int
    """The number of following partitions that the step may cover too."""
    stride: int
    """The difference between the numbers of this prefix's ranges in adjacent partitions."""

    def positions_after(self, page: ScanPage) -> dict[int, bytes | None]:
        """Return the new `Positions` of all ranges that a page covers."""
        stop = self.number + (1 + page.further) * self.stride
        return dict.fromkeys(range(self.number, stop, self.stride), page.next_start)


class WorkProgress(msgspec.Struct):
    """The progress of a call that visits all partitions. The call updates it."""

    partitions: int
    partitions_done: int = 0
    keys: int = 0
    """Number of keys that were counted or deleted."""


OnProgress = Callable[[WorkProgress], object]
Positions = Mapping[int, bytes | None]
"""For each range number, the key after which the walk resumes, or None if the range is complete."""
Step = Callable[[WalkedRange, bytes], Awaitable[Advance | bytes | None]]
"""Handles the page that follows a given key, and returns how far it has reached. A step that has
read only one partition may return just `Advance.next_start`."""


class PartitionWalk:
    """One walk over all partitions."""

    def __init__(
        self,
        requests: RequestSender,
        prefixes: Sequence[bytes],
        *,
        concurrency: int = CONCURRENT_PARTITIONS,
        on_progress: OnProgress | None = None,
        finishes_steps: bool = False,
    ) -> None:
        """An empty prefix stands for all buckets. ``on_progress`` runs when partitions are done.

        With ``finishes_steps``, an error does not cancel the other running steps, so that the
        outcomes of their requests are known.
        """
        self._finishes_steps = finishes_steps
        self._requests = requests
        self._prefixes = prefixes
        self._concurrency = concurrency
        self._on_progress = on_progress
        self._finished_ranges = 0
        self.progress = WorkProgress(requests.partitions)
        """The walk's progress. Steps may add to its ``keys``."""

    async def run(self, step: Step, positions: Positions = MappingProxyType({})) -> None:
        """Call ``step`` for each page after ``positions``. Its first error ends the walk."""
        # A range's number is its partition times the number of prefixes, plus its prefix's index.
        starts_by_prefix: list[dict[int, bytes | None]] = [{} for _ in self._prefixes]
        for number, start in positions.items():
            partition, prefix_index = divmod(number, len(self._prefixes))
            starts_by_prefix[prefix_index][partition] = start
        queues = {
            prefix_index: ArcQueue(self.progress.partitions, starts)
            for prefix_index, starts in enumerate(starts_by_prefix)
        }
        errors: list[DynamoError] = []
        self._report()
        self._count_finished(sum(start is None for start in positions.values()))
        while not errors and any(queues.values()):
            await self._round(step, queues, errors)
        if errors:
            try:
                raise errors[0]
            finally:
                errors.clear()  # Their tracebacks would form a reference cycle with this frame.

    async def _round(
        self, step: Step, queues: dict[int, ArcQueue], errors: list[DynamoError]
    ) -> None:
        """Run steps concurrently, until the queues are empty or more tasks are needed.

        A task ends when it finds no work. If a step then puts partitions back into a queue, the
        round ends early, so that `run` starts the next round with all tasks.
        """
        has_idle_task = is_over = False

        async def walk_in_turn() -> None:
            nonlocal has_idle_task, is_over
            while not (errors or is_over):
                prefix_index = next((at for at, queue in queues.items() if queue), None)
                if prefix_index is None:
                    has_idle_task = True
                    return
                arc, start = queues[prefix_index].take()
                # Number the range as `run` does. An arc is a run of consecutive partitions.
                range_number = arc.start * len(queues) + prefix_index
                further = len(arc) - 1
                keys = WalkedRange(
                    range_number, arc.start, self._prefixes[prefix_index], further, len(queues)
                )
                try:
                    reached = await step(keys, start)
                except DynamoError as error:
                    if not self._finishes_steps:
                        raise
                    errors.append(error)
                    return
                # A step may return just the key at which its partition continues.
                advance = reached if isinstance(reached, Advance) else Advance(reached)
                queues[prefix_index].put_back(arc, start, advance)
                has_requeued_partitions = advance.further < further
                if has_idle_task and has_requeued_partitions:
                    is_over = True
                if advance.next_start is None:
                    self._count_finished(1 + advance.further)

        await self._requests.in_parallel(walk_in_turn, self._concurrency)

    def _count_finished(self, ranges: int) -> None:
        if ranges:
            self._finished_ranges += ranges
            self.progress.partitions_done = self._finished_ranges // len(self._prefixes)
            self._report()

    def _report(self) -> None:
        if self._on_progress is not None:
            self._on_progress(self.progress)
