"""A workload that reads, overwrites, deletes and recreates keys, using both fresh and stale
contexts.

A client remembers its last few contexts for each key. A stale context is still valid. It supersedes
fewer values, and the values that it does not cover remain as siblings.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable

from dynamo_py.testing.workloads.history_workload import HistoryWorkload, Seen
from dynamo_py.testing.workloads.keys import KeyChooser, numbered, zipf
from dynamo_py.testing.workloads.workload import Client

REMEMBERED_MAX = 3
"""Maximum number of contexts that a client remembers for each key."""


class Registers(HistoryWorkload):
    """A workload of gets, puts and deletes on a few keys, some of which are hot."""

    def __init__(
        self,
        name: str = "registers",
        *,
        keys_count: int = 8,
        chooser: Callable[[tuple[str, ...]], KeyChooser] = zipf,
    ) -> None:
        super().__init__(name, numbered("register", keys_count))
        self._choose = chooser(self.keys)
        self._remembered: dict[tuple[str, str], deque[Seen]] = {}
        """The latest contexts, by client name and key."""
        # Each action, with the weight by which `step` chooses it.
        self._actions: dict[Callable[[Client, str], Awaitable[None]], int] = {
            self._read: 40,
            self._overwrite: 28,
            self._put_remembered: 10,
            self._delete_remembered: 4,
            self._delete_or_create: 18,
        }

    async def step(self, client: Client) -> None:
        """Perform one random action on one random key."""
        key = self._choose(client.random)
        (action,) = client.random.choices(list(self._actions), list(self._actions.values()))
        await action(client, key)

    async def _read(self, client: Client, key: str) -> None:
        self._remember(client, key, await self.get(client, key))

    async def _overwrite(self, client: Client, key: str) -> None:
        """Get the key, then replace all returned values with one new value."""
        found = await self.get(client, key)
        if found is not None:
            self._remember(client, key, await self.put(client, key, context=found))

    async def _put_remembered(self, client: Client, key: str) -> None:
        context = self._recall(client, key)
        self._remember(client, key, await self.put(client, key, context=context))

    async def _delete_remembered(self, client: Client, key: str) -> None:
        context = self._recall(client, key)
        if context is not None:
            self._remember(client, key, await self.delete(client, key, context=context))

    async def _delete_or_create(self, client: Client, key: str) -> None:
        """Get the key, then delete it if it has a value, and otherwise create it.

        Half of the puts use the get's context, and the others use no context.
        """
        found = await self.get(client, key)
        if found is None:
            return
        if found.is_empty:
            context = found if client.random.random() < 0.5 else None
            done = await self.put(client, key, context=context)
        else:
            done = await self.delete(client, key, context=found)
        self._remember(client, key, done)

    def _remember(self, client: Client, key: str, seen: Seen | None) -> None:
        if seen is not None:
            client_and_key = (client.name, key)
            self._remembered.setdefault(client_and_key, deque(maxlen=REMEMBERED_MAX)).append(seen)

    def _recall(self, client: Client, key: str) -> Seen | None:
        """Return a random context that the client remembers for ``key``, or None if it has none."""
        remembered = self._remembered.get((client.name, key))
        return None if remembered is None else client.random.choice(remembered)
