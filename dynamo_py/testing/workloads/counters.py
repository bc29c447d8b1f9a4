"""A workload of grow-only counters (the G-counter of Shapiro et al. 2011). A counter has one cell
per client, and a merge takes the maximum of each cell.

A client's cell holds the number of increments that this client has attempted. So if an update gets
no reply and takes effect late, it adds nothing that a later update has not already counted. The
final value of a cell must be between the client's last acknowledged number and its last attempted
number.

Each client also has keys that no other client writes. It overwrites all of them with its next
number in one call (`Bucket.overwrite_many`), so the same rule holds for them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.checkers.counters import check_counters
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.workloads.keys import numbered, uniform
from dynamo_py.testing.workloads.mergeable_workload import MergeableWorkload
from dynamo_py.testing.workloads.workload import Client, FinalReader

INCREMENTS_SHARE = 0.6
BULK_SHARE = 0.15
"""The share of steps that overwrite a client's own keys."""
OWN_KEYS = 5

Cells = dict[str, int]


def larger_cells(values: Sequence[Cells]) -> Cells:
    """Merge sibling counters by taking the maximum of each cell."""
    merged: Cells = {}
    for cells in values:
        for client, number in cells.items():
            merged[client] = max(number, merged.get(client, 0))
    return dict(sorted(merged.items()))


class MergedCounters(MergeableWorkload):
    """A workload of increments, bulk writes and gets on counters that clients merge."""

    def __init__(self, name: str = "counters", *, keys_count: int = 2) -> None:
        super().__init__(name, larger_cells)
        self.keys = numbered("counter", keys_count)
        self._choose = uniform(self.keys)
        self._own: set[str] = set()
        """The keys that only a single client writes."""
        self._attempted: dict[str, int] = {}
        """The last attempted number, by key and client."""
        self._acknowledged: dict[str, int] = {}
        self._final: dict[str, Cells] = {}

    async def step(self, client: Client) -> None:
        """Perform one increment, bulk write or get."""
        key = self._choose(client.random)
        draw = client.random.random()
        if draw < INCREMENTS_SHARE:
            await self._increment(client, key)
        elif draw < INCREMENTS_SHARE + BULK_SHARE:
            await self._overwrite_own(client)
        else:
            await self.get(client, key)

    async def _increment(self, client: Client, key: str) -> None:
        """Raise the client's cell of a counter to its next number, and record the outcome."""
        cell = f"{key}: {client.name}"
        number = self._attempted[cell] = self._attempted.get(cell, 0) + 1

        def increment(cells: Cells | None) -> Cells:
            # Write a fixed number instead of adding 1 to the value that was read, because `update`
            # may call this function several times.
            return larger_cells([cells or {}, {client.name: number}])

        def on_outcome(outcome: Outcome) -> None:
            if outcome is Outcome.ACKNOWLEDGED:
                self._acknowledged[cell] = max(number, self._acknowledged.get(cell, 0))

        await self.update(client, key, increment, on_outcome=on_outcome)

    async def _overwrite_own(self, client: Client) -> None:
        """Write the client's next number to all of its own keys in one call."""
        # Map each key to the name under which the client's cell in that key is tracked.
        cells = {key: f"{key}: {client.name}" for key in numbered(f"own-{client.name}", OWN_KEYS)}
        number = max(self._attempted.get(cell, 0) for cell in cells.values()) + 1
        self._own.update(cells)
        self._attempted |= dict.fromkeys(cells.values(), number)
        for key in await self.overwrite_many(client, {key: {client.name: number} for key in cells}):
            self._acknowledged[cells[key]] = number

    async def read_final(self, read: FinalReader) -> None:
        """Read the final cells of each counter."""
        self._final = await self.final_values(read, sorted({*self.keys, *self._own}))

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return violations for cells that are below their acknowledged number or above their
        attempted number."""
        final = {
            f"{key}: {client}": number
            for key, cells in self._final.items()
            for client, number in cells.items()
        }
        acknowledged = self._acknowledged if is_lossless else {}
        wrong = check_counters(final, acknowledged=acknowledged, attempted=self._attempted)
        return self.with_name(wrong)
