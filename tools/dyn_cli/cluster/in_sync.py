"""The condition "all replicas are in sync", which is checked by polling the cluster."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from dyn_cli.framework.output import counted

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import PairSync, Status, Sync

EXAMPLES_MAX = 3
"""Maximum number of problems listed while waiting. The progress line still counts all pairs."""


class InSync:
    """A condition that holds once all replicas have been compared again and found equal.

    Every pair of primaries of a partition must have been compared after the first call of
    `pending`. That call makes all nodes start comparing immediately, and they finish even if
    polling stops. Differences in writes from the last 5 s are ignored.
    """

    def __init__(self, partitions: Collection[int] | None = None) -> None:
        """Check only ``partitions``, or all if it is None."""
        self._partitions = partitions
        self._asked_s: float | None = None
        self.report: Sync | None = None
        """The cluster's response to the latest poll."""
        self.pairs, self.elapsed_s = 0, 0.0
        """The number of replica pairs to check, and the time since the first poll."""
        self.left: list[PairSync] = []
        """The replica pairs that are not yet known to be equal."""

    async def pending(
        self, store: Store, status: Status, ignored: Collection[str] = ()
    ) -> list[str]:
        """Poll the cluster and return the unmet conditions, leaving out the ``ignored`` nodes."""
        import trio
        from msgspec.structs import replace

        # Ask the nodes to compare at the first poll, and again while a pair has no known problem
        # but has not been compared since the first poll.
        needs_comparison = self._asked_s is None or any(not pair.problem for pair in self.left)
        now_s = trio.current_time()
        if self._asked_s is None:
            self._asked_s = now_s
        # The node measures a comparison's age after this point, so a comparison whose age is less
        # than `elapsed_s` certainly happened after the first poll. Comparisons from around the time
        # of the first poll are ambiguous, so those pairs are compared again.
        self.elapsed_s = now_s - self._asked_s
        report = await store.admin.sync(compare=needs_comparison)
        self.report = replace(
            report,
            pairs=[p for p in report.pairs if p.node not in ignored and p.peer not in ignored],
            silent=[name for name in report.silent if name not in ignored],
        )
        wanted = [pair for pair in self.report.pairs if self._is_wanted(pair)]
        self.pairs = len(wanted)
        self.left = [pair for pair in wanted if pair.problem or not self._is_compared_again(pair)]
        return [f"{name} does not answer" for name in self.report.silent] + self._progress()

    def _is_wanted(self, pair: PairSync) -> bool:
        return self._partitions is None or pair.partition in self._partitions

    def _is_compared_again(self, pair: PairSync) -> bool:
        """Return whether the pair has been compared since the first poll."""
        # `age_ms` is the time since the pair was last found equal, or -1 if it never was.
        return 0 <= pair.age_ms < self.elapsed_s * 1000

    def _progress(self) -> list[str]:
        """Return a line that counts the compared pairs, and some problems. Return [] once done."""
        if not self.left:
            return []
        done = self.pairs - len(self.left)
        # Estimated from the rate so far.
        eta = f", about {len(self.left) * self.elapsed_s / done:.0f} s left" if done else ""
        problems = described([pair for pair in self.left if pair.problem])
        text = f"{done} of {counted(self.pairs, 'pair')} of copies compared{eta}"
        return [text, *problems[:EXAMPLES_MAX]]


def described(pairs: Collection[PairSync]) -> list[str]:
    """Describe the pairs' problems, with one line per combination of two nodes and a problem.

    A line names the affected partition, or the number of partitions if there are several.
    """
    partitions: dict[tuple[str, str, str], list[int]] = {}
    for pair in pairs:
        problem = pair.problem or "not compared again yet"
        partitions.setdefault((pair.node, pair.peer, problem), []).append(pair.partition)
    lines = []
    for (node, peer, problem), numbers in partitions.items():
        where = f"partition {numbers[0]}" if len(numbers) == 1 else f"{len(numbers)} partitions"
        lines.append(f"{where} on {node} and {peer}: {problem}")
    return lines
