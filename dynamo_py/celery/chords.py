"""Tracks in a strong bucket which tasks of a chord have returned, and who sends its callback.

A counter would count a redelivered task twice, and start the callback too early. The chord
therefore records task IDs. One key for all IDs would be rewritten by every task, so they are spread
over `SHARDS_COUNT` keys:

1. A task that returns adds its ID to its shard.
2. It raises that shard's count in the chord's summary.
3. If the counts now reach the chord's size, it collects the results.
4. It claims the callback in the summary. Only one claim succeeds.

A full shard passes new IDs on to its children, and counts them as the summary counts the shards.
Every value is thus bounded, and a task's cost grows only with the logarithm of the chord's size.

Each step is idempotent, so a retry or a redelivery resumes after a failure at any of them.

Celery reuses the IDs of the group and its tasks if a frozen chord is sent again. Such a chord
starts a new *run*, with keys of its own. Tasks of earlier runs no longer count.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from zlib import crc32

import msgspec

from dynamo_py.errors import DynamoError
from dynamo_py.sync import UNCHANGED, Store, Unchanged

SHARDS_COUNT = 64
"""Number of top-level keys for the task IDs of one chord. It is part of the stored format."""
SHARD_IDS_MAX = 128
"""Maximum number of tasks in one shard. It is part of the stored format."""
CHILDREN_COUNT = 16
"""Number of children of a full shard. It is part of the stored format."""
CLAIMED_TTL_S = 24 * 3600
"""Time for which a finished chord ignores its redelivered tasks."""


class _Shard(msgspec.Struct):
    returned: dict[str, int | None] = {}
    """The position of each task in the chord's header, by task ID."""
    added: set[str] = set()
    """The IDs from ``add_to_chord``, which the chord's size does not include."""
    counts: dict[str, tuple[int, int]] = {}
    """The `totals` of each child."""

    @property
    def totals(self) -> tuple[int, int]:
        """The numbers of returned and added tasks in this shard and its descendants."""
        return (
            len(self.returned) + sum(returned for returned, _ in self.counts.values()),
            len(self.added) + sum(added for _, added in self.counts.values()),
        )

    def accepts(self, task_id: str) -> bool:
        """Return whether a task belongs here. A full shard stays full, so no task moves."""
        is_known = task_id in self.returned or task_id in self.added
        return is_known or len(self.returned) + len(self.added) < SHARD_IDS_MAX


class ChordSummary(msgspec.Struct):
    """The progress of a chord."""

    size: int | None = None
    """Celery announces the size only just before it sends the last task."""
    counts: dict[str, tuple[int, int]] = {}
    """The numbers of returned and added tasks, by shard."""
    has_shape: bool = False
    """Whether the order and nesting of the chord's header have been saved."""
    run: int = 0
    """The number of times that the chord has been started again."""
    claim: str = ""
    """The token of the worker that sends the callback. Empty until the chord has finished."""
    callback_id: str | None = None
    """Identifies the callback of this run. None if the run has failed."""
    size_min: int = 0
    """The number of tasks in the saved header. Celery 5.3 gives a nested group the ID of the chord,
    and so announces the smaller size of that group too, before or after the chord's own."""

    @property
    def is_complete(self) -> bool:
        """Whether all tasks have returned."""
        # ``size`` does not include the tasks from ``add_to_chord``, so subtract them.
        count = sum(returned - added for returned, added in self.counts.values())
        return self.size is not None and count >= max(self.size, self.size_min)


def _with_totals[Parent: (_Shard, ChordSummary)](
    parent: Parent, name: str, totals: tuple[int, int]
) -> Parent:
    # A shard only grows, so the larger pair is the later one.
    parent.counts[name] = max(totals, parent.counts.get(name, totals))
    return parent


class ChordTracker:
    """The keys of a chord's current run. Every call can safely be repeated after an error."""

    def __init__(self, store: Store, bucket: str, key: str, ttl_s: float | None) -> None:
        self._summaries = store.bucket(bucket, model=ChordSummary)
        self._shards = store.bucket(bucket, model=_Shard)
        self._key = key
        self._ttl_s = ttl_s
        self.found = self._summaries.get(key).one(ChordSummary())
        """The progress of the run when this object was created."""
        self._run = self.found.run

    def key_of(self, name: str) -> str:
        """Return a key that belongs to this run."""
        return f"{self._key}/{self._run}/{name}"

    def start_next_run(self) -> None:
        """End this run. Only a tracker that is created afterwards belongs to the next one."""

        def restarted(summary: ChordSummary | None) -> ChordSummary | Unchanged:
            if summary is not None and summary.run != self._run:
                return UNCHANGED
            return ChordSummary(run=self._run + 1)

        self._summaries.update(self._key, restarted, ttl=self._ttl_s)

    def set_size(self, size: int) -> None:
        """Record the number of tasks in the chord's header."""
        self._change(lambda summary: msgspec.structs.replace(summary, size=size), self._ttl_s)

    def expect_shape(self, callback_id: str | None, tasks_count: int) -> None:
        """Record the callback, and that a header with ``tasks_count`` tasks has been saved."""
        started = partial(
            msgspec.structs.replace, has_shape=True, callback_id=callback_id, size_min=tasks_count
        )
        self._change(started, self._ttl_s)

    def add(self, task_id: str) -> None:
        """Make the chord wait for one more task."""
        self._record(task_id, lambda shard: shard.added.add(task_id))

    def mark_returned(self, task_id: str, position: int | None) -> ChordSummary:
        """Record that a task has returned, and return the chord's progress."""
        return self._record(task_id, lambda shard: shard.returned.setdefault(task_id, position))

    def task_ids(self, summary: ChordSummary) -> list[str] | None:
        """Return the IDs in the header's order, or None if some have expired or been deleted."""
        # Sort by position in the header. On a tie, tasks from ``add_to_chord`` come last.
        order: list[tuple[float, bool, str]] = []
        for shard in self._all_shards(summary).values():
            for task_id, position in shard.returned.items():
                rank = inf if position is None else position
                order.append((rank, task_id in shard.added, task_id))
        # The summary has counted more tasks than the shards still list.
        if len(order) < sum(returned for returned, _ in summary.counts.values()):
            return None
        return [task_id for _, _, task_id in sorted(order)]

    def is_claimed(self) -> bool:
        """Return whether a worker has taken over the callback."""
        return self._is_over(self._summaries.get(self._key).one(ChordSummary()))

    def claim(self, token: str, callback_id: str | None) -> bool:
        """Return whether the caller with this unique ``token`` must send the callback."""
        claimed = ChordSummary(run=self._run, claim=token, callback_id=callback_id)
        return self._change(lambda _: claimed, CLAIMED_TTL_S).claim == token

    def delete_shards(self, summary: ChordSummary) -> None:
        """Delete the task IDs of a run that is over."""
        self._shards.delete_many(list(self._all_shards(summary)))

    def _all_shards(self, summary: ChordSummary) -> dict[str, _Shard]:
        """Read all shards of this run by key, one level of the tree at a time."""
        shards: dict[str, _Shard] = {}
        keys = list(map(self.key_of, summary.counts))
        while keys:
            by_key = self._shards.get_many(keys)
            for key in keys:
                if isinstance(found := by_key[key], DynamoError):
                    raise found
                shards[key] = found.one(_Shard())
            keys = [f"{key}/{name}" for key in keys for name in shards[key].counts]
        return shards

    def _record(self, task_id: str, edit: Callable[[_Shard], object]) -> ChordSummary:
        """Apply ``edit`` to the task's shard, and pass the new totals up to the summary."""

        def edited(shard: _Shard | None) -> _Shard | Unchanged:
            if shard is None:
                shard = _Shard()
            elif not shard.accepts(task_id):
                return UNCHANGED
            edit(shard)
            return shard

        def record_under(key: str, digits: int) -> tuple[int, int]:
            """Return the totals of the shard ``key``. If it is full, ``digits`` picks a child."""
            shard = self._shards.update(key, edited, ttl=self._ttl_s).value
            assert shard is not None
            if shard.accepts(task_id):
                return shard.totals
            digits, child = divmod(digits, CHILDREN_COUNT)
            totals = record_under(f"{key}/{child}", digits)

            def counted(parent: _Shard | None) -> _Shard:
                return _with_totals(parent or _Shard(), str(child), totals)

            return self._shards.update(key, counted, ttl=self._ttl_s).value.totals

        # The hash of the ID chooses a top-level shard, and its remaining digits choose children.
        digits, number = divmod(crc32(task_id.encode()), SHARDS_COUNT)
        totals = record_under(self.key_of(str(number)), digits)
        return self._change(lambda summary: _with_totals(summary, str(number), totals), self._ttl_s)

    def _change(
        self, change: Callable[[ChordSummary], ChordSummary], ttl_s: float | None
    ) -> ChordSummary:
        """Apply ``change`` to the summary unless this run is over, and return the summary."""

        def unless_claimed(summary: ChordSummary | None) -> ChordSummary | Unchanged:
            summary = summary or ChordSummary(run=self._run)
            return UNCHANGED if self._is_over(summary) else change(summary)

        summary = self._summaries.update(self._key, unless_claimed, ttl=ttl_s).value
        assert summary is not None
        return summary

    def _is_over(self, summary: ChordSummary) -> bool:
        return bool(summary.claim) or summary.run != self._run
