"""A workload of grow-only sets, stored as lists and merged by the client's ``union`` resolver."""

from __future__ import annotations

from collections.abc import Iterable

from dynamo_py.resolve import union
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.workloads.elements import Elements
from dynamo_py.testing.workloads.keys import numbered, uniform
from dynamo_py.testing.workloads.mergeable_workload import MergeableWorkload
from dynamo_py.testing.workloads.workload import Client, FinalReader

ADDITIONS_SHARE = 0.75


class Sets(MergeableWorkload):
    """A workload that adds unique elements to sets and reads the sets.

    `dynamo_py.testing.workloads.carts` covers removals.
    """

    def __init__(self, name: str = "sets", *, keys_count: int = 2) -> None:
        super().__init__(name, union)
        prefixes = numbered("set", keys_count)
        self._choose = uniform(prefixes)
        self._elements = Elements(prefixes)
        self._final: dict[str, list[str]] = {}

    async def step(self, client: Client) -> None:
        """Perform one addition or get."""
        prefix = self._choose(client.random)
        if client.random.random() >= ADDITIONS_SHARE:
            await self.get(client, self._elements.key(prefix))
            return
        key, number = self._elements.use(prefix)
        element = f"{client.name}-{number}"

        def add(elements: list[str] | None) -> list[str]:
            merged: list[str] = union([elements or [], [element]])
            return merged

        def on_outcome(outcome: Outcome) -> None:
            self._elements.record_added(key, element, outcome)

        await self.update(client, key, add, on_outcome=on_outcome)

    async def read_final(self, read: FinalReader) -> None:
        """Read the final elements of each set."""
        self._final = await self.final_values(read, self._elements.keys)

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return violations for elements that were lost or were never added."""
        return self.with_name(self._elements.violations(self._final, is_lossless=is_lossless))
