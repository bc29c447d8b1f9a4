"""A workload that deletes and recreates the same keys repeatedly.

Only one client, the key's owner, writes each key, while the other clients read it. This makes the
valid results of a read known: a deleted value must never reappear, and a value that is put after a
delete must never be treated as deleted.

An owner repeats four steps: put, get, delete, get. The put has either no context or the context of
the get that found no value, and both are valid. Some deleted keys are not written for a while, so
that the nodes collect their tombstones. Both guarantees must still hold afterwards.

On its first step, a client becomes the owner of a key, if any key has no owner yet.
"""

from __future__ import annotations

from dynamo_py.testing.workloads.history_workload import HistoryWorkload, Seen
from dynamo_py.testing.workloads.keys import numbered, uniform
from dynamo_py.testing.workloads.workload import Client

OWNER_READS_SHARE = 0.25
"""The probability that an owner reads a random key instead of working on its own key."""
LEFT_ALONE_SHARE = 0.5
"""The share of deletes after which the key is not written for a while."""


class Recreate(HistoryWorkload):
    """A workload in which each key's owner creates and deletes it in a cycle."""

    def __init__(
        self, name: str = "recreate", *, keys_count: int = 3, left_alone_s_max: float = 0.0
    ) -> None:
        """A deleted key may stay unwritten for up to ``left_alone_s_max`` virtual seconds."""
        super().__init__(name, numbered("recreate", keys_count))
        self._choose = uniform(self.keys)
        self._left_alone_s_max = left_alone_s_max
        self._owned: dict[str, str] = {}
        self._found: dict[str, Seen] = {}
        """For each key, the result of the owner's last get, unless the owner has written since."""
        self._left_alone_until_s: dict[str, float] = {}

    async def step(self, client: Client) -> None:
        """Take the next step on the key that the client owns, or read a random key."""
        key = self._own_key(client)
        if key is None or self._only_reads(client, key):
            await self.get(client, self._choose(client.random))
            return
        # The owner alternates between reading and writing. If its last step was not a successful
        # get, it reads now. Otherwise it creates or deletes the key, depending on what it found.
        found = self._found.pop(key, None)
        if found is None:
            seen = await self.get(client, key)
            if seen is not None:
                self._found[key] = seen
        elif found.is_empty:
            context = found if client.random.random() < 0.5 else None
            await self.put(client, key, context=context)
        else:
            await self.delete(client, key, context=found)
            self._leave_alone(client, key)

    def _only_reads(self, client: Client, key: str) -> bool:
        is_left_alone = client.now() < self._left_alone_until_s.get(key, 0.0)
        return is_left_alone or client.random.random() < OWNER_READS_SHARE

    def _leave_alone(self, client: Client, key: str) -> None:
        if self._left_alone_s_max and client.random.random() < LEFT_ALONE_SHARE:
            for_s = client.random.uniform(0.0, self._left_alone_s_max)
            self._left_alone_until_s[key] = client.now() + for_s

    def _own_key(self, client: Client) -> str | None:
        if client.name not in self._owned and len(self._owned) < len(self.keys):
            self._owned[client.name] = self.keys[len(self._owned)]
        return self._owned.get(client.name)
