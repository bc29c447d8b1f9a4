"""A workload of blind puts, which have no context.

Siblings accumulate until a client merges them.
"""

from __future__ import annotations

from dynamo_py.testing.workloads.history_workload import HistoryWorkload
from dynamo_py.testing.workloads.keys import numbered, uniform
from dynamo_py.testing.workloads.workload import Client

SIBLINGS_MAX = 10
"""Maximum number of siblings that a client tolerates before it replaces them with one value."""
PUTS_SHARE = 0.6


class Blind(HistoryWorkload):
    """A workload of gets and of puts without a context."""

    def __init__(self, name: str = "blind", *, keys_count: int = 2) -> None:
        super().__init__(name, numbered("blind", keys_count))
        self._choose = uniform(self.keys)

    async def step(self, client: Client) -> None:
        """Perform one put or get, and merge the siblings if there are too many."""
        key = self._choose(client.random)
        if client.random.random() < PUTS_SHARE:
            stored = await self.put(client, key, context=None)
            if stored is None or stored.siblings_count <= SIBLINGS_MAX:
                return
        # The store may reject all blind puts if the key has too many siblings, so a step that only
        # reads must merge them too.
        found = await self.get(client, key)
        if found is not None and found.siblings_count > SIBLINGS_MAX:
            await self.put(client, key, context=found)
