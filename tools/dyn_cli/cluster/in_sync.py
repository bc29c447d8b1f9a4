"""The condition "replicas are in sync", checked by asking the cluster until it holds."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from dyn_cli.framework.output import counted

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import PairSync, Status, Sync

EXAMPLES_MAX = 3
"""How many problems are listed while waiting; the progress counts all pairs."""


class InSync:
    """Holds once every two primaries' copies were compared after the first question, and equal.

    The first question makes all nodes compare their copies at once. They finish by themselves,
    even if nobody asks again. Differences in writes of the last 5 s do not count.
    """

    def __init__(self, partitions: Collection[int] | None = None) -> None:
        """Only ``partitions`` count; all of them where it is None."""
        self._partitions = partitions
        self._asked_s: float | None = None
        self.report: Sync | None = None
        """The cluster's last answer."""
        self.pairs, self.elapsed_s = 0, 0.0
        """The number of pairs, and the time since the first question."""
        self.left: list[PairSync] = []
        """The pairs that are not known to be equal yet."""

    async def pending(self, store: Store, status: Status) -> list[str]:
        """What is missing until the condition holds; empty once it does."""
        import trio

        is_due = self._asked_s is None or any(not pair.problem for pair in self.left)
        now_s = trio.current_time()
        if self._asked_s is None:
            self._asked_s = now_s
        # The node measures a comparison's age later than this, so a pair that is younger than
        # `elapsed_s` was certainly compared after the first question. Equal pairs that were
        # compared at about that moment cannot be told apart, and are compared again.
        self.elapsed_s = now_s - self._asked_s
        self.report = await store.admin.sync(compare=is_due)
        only = self._partitions
        wanted = [p for p in self.report.pairs if only is None or p.partition in only]
        self.pairs, age_ms = len(wanted), self.elapsed_s * 1000
        self.left = [p for p in wanted if p.problem or not 0 <= p.age_ms < age_ms]
        return [f"{name} does not answer" for name in self.report.silent] + self._progress()

    def _progress(self) -> list[str]:
        if not self.left:
            return []
        done = self.pairs - len(self.left)
        # At the pace so far.
        eta = f", about {len(self.left) * self.elapsed_s / done:.0f} s left" if done else ""
        problems = described([pair for pair in self.left if pair.problem])
        text = f"{done} of {counted(self.pairs, 'pair')} of copies compared{eta}"
        return [text, *problems[:EXAMPLES_MAX]]


def described(pairs: Collection[PairSync]) -> list[str]:
    """One line for each problem of two nodes, with the partition or the number of partitions."""
    partitions: dict[tuple[str, str, str], list[int]] = {}
    for pair in pairs:
        problem = pair.problem or "not compared again yet"
        partitions.setdefault((pair.node, pair.peer, problem), []).append(pair.partition)
    return [
        f"{f'partition {where[0]}' if len(where) == 1 else f'{len(where)} partitions'}"
        f" on {node} and {peer}: {problem}"
        for (node, peer, problem), where in partitions.items()
    ]
