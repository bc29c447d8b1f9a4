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
from dynamo_py.errors import DynamoError

CONCURRENT_PARTITIONS = 8


class WalkedRange(NamedTuple):
    """The keys of one partition that start with one prefix."""

    number: int
    """Identifies the range among all ranges of a walk over the same prefixes."""
    partition: int
    prefix: bytes


class WorkProgress(msgspec.Struct):
    """The progress of a call that visits all partitions. The call updates it."""

    partitions: int
    partitions_done: int = 0
    keys: int = 0
    """Number of keys that were counted or deleted."""


OnProgress = Callable[[WorkProgress], object]
Positions = Mapping[int, bytes | None]
"""For each range number, the key after which the walk resumes, or None if the range is complete."""
Step = Callable[[WalkedRange, bytes], Awaitable[bytes | None]]
"""Handles the page that follows a given key. Returns the start of the next page, or None to end the
range."""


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
        """An empty prefix stands for all buckets. ``on_progress`` runs after each partition.

        With ``finishes_steps``, an error does not cancel the other running steps, so that the
        outcomes of their requests are known.
        """
        self._finishes_steps = finishes_steps
        self._requests = requests
        self._prefixes = prefixes
        self._concurrency = concurrency
        self._on_progress = on_progress
        self.progress = WorkProgress(requests.partitions)
        """The walk's progress. Steps may add to its ``keys``."""

    async def run(self, step: Step, positions: Positions = MappingProxyType({})) -> None:
        """Call ``step`` for each page after ``positions``. Its first error ends the walk."""
        waiting = iter(range(self.progress.partitions))
        errors: list[DynamoError] = []
        self._report()

        async def walk_in_turn() -> None:
            for partition in waiting:
                for number, prefix in enumerate(self._prefixes, partition * len(self._prefixes)):
                    keys, start = WalkedRange(number, partition, prefix), positions.get(number, b"")
                    while start is not None:
                        if errors:
                            return
                        try:
                            start = await step(keys, start)
                        except DynamoError as error:
                            if not self._finishes_steps:
                                raise
                            errors.append(error)
                self.progress.partitions_done += 1
                self._report()

        await self._requests.in_parallel(walk_in_turn, self._concurrency)
        if errors:
            try:
                raise errors[0]
            finally:
                errors.clear()  # Their tracebacks would form a reference cycle with this frame.

    def _report(self) -> None:
        if self._on_progress is not None:
            self._on_progress(self.progress)
