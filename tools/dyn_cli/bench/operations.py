"""The operations of a workload, carried out on the store.

Overwrites pass on the last context that the client has seen of the record. If it has none, or the
context does not cover all values, they read the record first, as an application would.
"""

from __future__ import annotations

import random
from collections.abc import Coroutine, Sequence
from typing import TYPE_CHECKING, Any

from dyn_cli.bench.records import Contexts, Inserted, Values, key_of
from dyn_cli.bench.workloads import Chooser, OperationKind, OperationMix, mix
from dynamo_py.errors import DynamoError

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Bucket
    from dynamo_py.client.results import Stored

SCAN_KEYS_MAX = 100
DRAWS_MAX = 16
"""How often another record is drawn where the drawn one is being written."""


class StoreWork:
    """Implements `loops.Work`. Worker k uses bucket k modulo their number."""

    def __init__(
        self,
        buckets: Sequence[Bucket],
        *,
        workload: OperationMix,
        chooser: Chooser,
        values: Values,
        inserted: Inserted,
        contexts: Contexts,
        cursors: Sequence[str | None],
        generator: random.Random,
        overlaps: bool,
        timeout_s: float,
    ) -> None:
        """Scans begin at one of ``cursors``; ``overlaps`` allows concurrent writes of a record."""
        self._buckets = buckets
        self.draw = mix(workload, generator)
        """Returns the kind of the next operation."""
        self._overwrites = workload.overwrites
        self._chooser = chooser
        self._values = values
        self._inserted = inserted
        self._contexts = contexts
        self._cursors = cursors
        self._generator = generator
        self._overlaps = overlaps
        self._timeout_s = timeout_s
        self._being_written: set[int] = set()
        self._carry_out = {
            OperationKind.READ: self._read,
            OperationKind.UPDATE: self._update,
            OperationKind.INSERT: self._insert,
            OperationKind.SCAN: self._scan,
            OperationKind.READ_MODIFY_WRITE: self._read_modify_write,
        }
        self.contexts_read = 0
        """Overwrites that had to read the record first."""
        self.left_siblings = 0
        """Puts after which the record had several values."""
        self.missing = 0
        """Reads that found nothing."""

    def carry_out(self, kind: OperationKind, worker: int) -> Coroutine[Any, Any, None]:
        """Do one operation; raises `DynamoError`. The timeout applies to each of its requests."""
        return self._carry_out[kind](self._buckets[worker % len(self._buckets)])

    async def _read(self, bucket: Bucket) -> None:
        number = self._chooser()
        found = await bucket.get(key_of(number), timeout=self._timeout_s)
        if self._overwrites:  # Otherwise nobody needs the context.
            self._contexts.remember(number, found.context.data)
        self.missing += not found.exists

    async def _update(self, bucket: Bucket) -> None:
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
        """A record that no other operation is writing, unless writes may overlap."""
        number = self._chooser()
        if not self._overlaps:
            draws = 1
            # Bounded, since writes of nearly all records may be in flight when a node hangs.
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
            # The put may have happened, so the known context may no longer cover all values.
            self._contexts.forget(number)
            raise
        self._remember(number, done)

    def _remember(self, number: int, done: Stored) -> None:
        if done.siblings_count > 1:
            # This context does not cover the other values: the next overwrite has to read them.
            self._contexts.forget(number)
            self.left_siblings += 1
        else:
            self._contexts.remember(number, done.context.data)
