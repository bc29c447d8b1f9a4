"""Executes the operations of a workload against the store.

An overwrite passes the last context that the client has seen for the record. If there is none, or
if it does not cover all siblings, the record is read first, as an application would do.
"""

from __future__ import annotations

import random
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dyn_cli.bench.records import Contexts, Inserted, Values, key_of
from dyn_cli.bench.workloads import Chooser, OperationKind, OperationMix, mix
from dynamo_py.errors import DynamoError

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Bucket
    from dynamo_py.client.results import Stored

SCAN_KEYS_MAX = 100
DRAWS_MAX = 16
"""Maximum number of random draws to find a record that is not currently being written."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Dataset:
    """The benchmark's knowledge of the records that a workload reads and writes."""

    values: Values
    inserted: Inserted
    contexts: Contexts
    cursors: Sequence[str | None]
    """The positions at which scans start. Each scan picks one randomly."""


class StoreWork:
    """Implements `loops.Work` for the store. Worker k uses ``buckets[k % len(buckets)]``."""

    def __init__(
        self,
        buckets: Sequence[Bucket],
        dataset: Dataset,
        *,
        workload: OperationMix,
        chooser: Chooser,
        generator: random.Random,
        overlaps: bool,
        timeout_s: float,
    ) -> None:
        """``overlaps`` allows concurrent writes to the same record."""
        self._buckets = buckets
        self.draw = mix(workload, generator)
        """A function that picks the kind of the next operation."""
        self._overwrites = workload.overwrites
        self._chooser = chooser
        self._values = dataset.values
        self._inserted = dataset.inserted
        self._contexts = dataset.contexts
        self._cursors = dataset.cursors
        self._generator = generator
        self._overlaps = overlaps
        self._timeout_s = timeout_s
        self._being_written: set[int] = set()
        self._executors = {
            OperationKind.READ: self._read,
            OperationKind.UPDATE: self._update,
            OperationKind.INSERT: self._insert,
            OperationKind.SCAN: self._scan,
            OperationKind.READ_MODIFY_WRITE: self._read_modify_write,
        }
        self.contexts_read = 0
        """Number of overwrites that had to read the record first."""
        self.left_siblings = 0
        """Number of puts that left the record with siblings."""
        self.missing = 0
        """Number of reads that found no value."""

    def execute(self, kind: OperationKind, worker: int) -> Coroutine[Any, Any, None]:
        """Execute one operation. The timeout applies to each request. Raises `DynamoError`."""
        return self._executors[kind](self._buckets[worker % len(self._buckets)])

    async def _read(self, bucket: Bucket) -> None:
        number = self._chooser()
        found = await bucket.get(key_of(number), timeout=self._timeout_s)
        if self._overwrites:  # Only overwrites need the context.
            self._contexts.remember(number, found.context.data)
        if not found.exists:
            self.missing += 1

    async def _update(self, bucket: Bucket) -> None:
        """Overwrite a record with its cached context. If there is none, read the record first."""
        number = self._choose_to_write()
        try:
            context = self._contexts.get(number)
            if context is None:
                context = await self._read_context(bucket, number)
            await self._put(bucket, number, context)
        finally:
            self._being_written.discard(number)

    async def _read_modify_write(self, bucket: Bucket) -> None:
        number = self._choose_to_write()
        try:
            found = await bucket.get(key_of(number), timeout=self._timeout_s)
            await self._put(bucket, number, found.context.data)
        finally:
            self._being_written.discard(number)

    async def _insert(self, bucket: Bucket) -> None:
        number = self._inserted.next_number()
        try:
            await self._put(bucket, number, None)
        finally:
            self._inserted.finish(number)

    async def _scan(self, bucket: Bucket) -> None:
        """Scan a random number of keys from a random position, and then read their values."""
        cursor = self._cursors[int(self._generator.random() * len(self._cursors))]
        wanted = 1 + int(self._generator.random() * SCAN_KEYS_MAX)
        keys: list[str | bytes] = []
        async for key in bucket.scan(cursor=cursor, timeout=self._timeout_s):
            keys.append(key)
            if len(keys) == wanted:
                break
        for found in (await bucket.get_many(keys, timeout=self._timeout_s)).values():
            if isinstance(found, DynamoError):
                raise found

    def _choose_to_write(self) -> int:
        """Choose a record to write. Unless overlaps are allowed, avoid records being written."""
        number = self._chooser()
        if not self._overlaps:
            draws = 1
            # Limit the attempts, because nearly all records may have a write in flight if a node
            # hangs.
            while number in self._being_written and draws < DRAWS_MAX:
                number = self._chooser()
                draws += 1
        self._being_written.add(number)
        return number

    async def _read_context(self, bucket: Bucket, number: int) -> bytes:
        self.contexts_read += 1
        found = await bucket.get(key_of(number), timeout=self._timeout_s)
        return found.context.data

    async def _put(self, bucket: Bucket, number: int, context: bytes | None) -> None:
        value = self._values.draw()
        try:
            done = await bucket.put(key_of(number), value, context=context, timeout=self._timeout_s)
        except DynamoError:
            # The put may have been applied, so the saved context may no longer cover all values.
            self._contexts.forget(number)
            raise
        self._remember(number, done)

    def _remember(self, number: int, done: Stored) -> None:
        """Cache the context that a put has returned, for the next overwrite of the record."""
        if done.siblings_count > 1:
            # This context does not cover the siblings, so the next overwrite has to read them.
            self._contexts.forget(number)
            self.left_siblings += 1
        else:
            self._contexts.remember(number, done.context.data)
