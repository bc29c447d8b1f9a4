"""Reads one bucket of a snapshot in random ways, which must all show the same state.

The workload that owns the bucket checks whether that state is right.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Generic

import trio

from dynamo_py.client.snapshots.views import SnapshotBucket
from dynamo_py.errors import DynamoError
from dynamo_py.testing.workloads.workload import Client
from dynamo_py.value_types import V

READS_MAX = 3
"""Maximum number of random reads, after which the remaining keys are read."""
PAUSES_S = (0.0, 0.0, 0.02, 0.1, 0.5)
"""The possible pauses before a read, in which the keys change and faults start."""


class SnapshotReads(Generic[V]):
    """The reads of ``view``, a snapshot's bucket that can have no other keys than ``keys``."""

    def __init__(self, client: Client, view: SnapshotBucket[V], keys: Sequence[str]) -> None:
        self._client = client
        self._view = view
        self._keys = keys
        self.seen: dict[str, V | None] = {}
        """The first value that was read for each key, or None if the key was missing."""
        self._counts: set[int] = set()
        self._changes: list[str] = []

    async def read(self, wanted: Sequence[str]) -> None:
        """Read each of ``wanted`` at least once. After an error, the earlier reads still count."""
        random = self._client.random
        for _ in range(random.randint(1, READS_MAX)):
            await trio.sleep(random.choice(PAUSES_S))
            match random.choice(("get", "get_many", "scan", "count")):
                case "get":
                    await self._get(random.choice(wanted))
                case "get_many":
                    await self._get_many(wanted)
                case "scan":
                    await self._scan()
                case "count":
                    self._counts.add(await self._view.count(timeout=self._client.timeout_s))
        if unread := [key for key in wanted if key not in self.seen]:
            await self._get_many(unread)

    async def _get(self, key: str) -> None:
        self._record(key, (await self._view.get(key, timeout=self._client.timeout_s)).one())

    async def _get_many(self, keys: Sequence[str]) -> None:
        results = await self._view.get_many(keys, timeout=self._client.timeout_s)
        errors = []
        for key in keys:
            if isinstance(found := results[key], DynamoError):
                errors.append(found)
            else:
                self._record(key, found.one())
        if errors:
            raise errors[0]

    async def _scan(self) -> None:
        listed = []
        async for found in self._view.scan(values=True, timeout=self._client.timeout_s):
            listed.append(str(found.key))
            self._record(listed[-1], found.one())
        self._counts.add(len(listed))
        for key in self._keys:
            if key not in listed:
                self._record(key, None)

    def _record(self, key: str, value: V | None) -> None:
        if (first := self.seen.setdefault(key, value)) != value:
            self._changes.append(f"unrepeatable read: {key} was {first}, and then {value}")

    def contradictions(self) -> Iterator[str]:
        """Yield a line for each result that cannot come from the same state as the others."""
        yield from self._changes
        present = sum(value is not None for value in self.seen.values())
        unread = sum(key not in self.seen for key in self._keys)
        counts = sorted(self._counts)
        if len(counts) > 1 or not all(present <= each <= present + unread for each in counts):
            yield f"wrong count: {counts}, with {present} keys present and {unread} unread"
