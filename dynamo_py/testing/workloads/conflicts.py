"""A workload that leaves keys with concurrent values, expired values and tombstones behind.

It has no checks of its own. `dynamo_py.testing.read_paths` checks that all ways of reading agree on
the resulting keys.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Iterable
from contextlib import suppress

from dynamo_py.config import LAST_WRITE_WINS
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.workloads.workload import TIMEOUT_S, Client, FinalReader, Workload

STEPS_PER_KEY = 12
"""Number of steps after which clients move on to new keys, so that old conflicts remain."""
TTLS_S = (1.0, 86_400.0 * 365)
"""A TTL that ends during the run, and a TTL that outlasts it even with clocks that jump."""
DELETES_SHARE = 0.2
KINDS = 3


class BlindConflicts(Workload):
    """Writes values, counters and sets without a context, and deletes them in the same way."""

    def __init__(self, name: str = "conflicts", *, last_wins_from_step: int | None = None) -> None:
        """From the step ``last_wins_from_step`` on, the bucket uses last-write-wins."""
        super().__init__(name)
        self._last_wins_from_step = last_wins_from_step
        self._steps = 0
        self._resolver: str | None = None
        """The resolver in the bucket's properties, or None until these have been set."""

    async def step(self, client: Client) -> None:
        """Write or delete one of the three current keys."""
        self._steps += 1
        await self._set_properties(client)
        await self.settle(self._write(client), ignore)

    async def _set_properties(self, client: Client) -> None:
        """Set the bucket's properties if its resolver must change. A later step retries."""
        is_late = self._last_wins_from_step is not None and self._steps >= self._last_wins_from_step
        # Without a resolver (""), the bucket keeps siblings.
        resolver = LAST_WRITE_WINS if is_late else ""
        if resolver != self._resolver:
            with suppress(DynamoError):
                await client.store.admin.set_bucket(
                    self.name, codec="json", index="kind", resolver=resolver, timeout=TIMEOUT_S
                )
                self._resolver = resolver

    def _write(self, client: Client) -> Awaitable[object]:
        """Return a random write or delete without a context, for the caller to await."""
        bucket = client.store.bucket(self.name, codec="raw")
        kind = client.random.choice(("value", "counter", "set"))
        ttl_s = client.random.choice(TTLS_S)
        key = f"{kind}-{self._steps // STEPS_PER_KEY}"
        if client.random.random() < DELETES_SHARE:
            return bucket.delete(key, context=b"", timeout=TIMEOUT_S)  # It replaces no value.
        if kind == "counter":
            return bucket.counter(key).add(1, ttl=ttl_s, timeout=TIMEOUT_S)
        if kind == "set":
            return bucket.set_of(key).add(self._steps, ttl=ttl_s, timeout=TIMEOUT_S)
        # The bucket has an index on the field "kind", which is unrelated to the kind of key above.
        value = json.dumps({"kind": client.random.randrange(KINDS)}).encode()
        return bucket.put(key, value, ttl=ttl_s, timeout=TIMEOUT_S)

    async def read_final(self, read: FinalReader) -> None:
        """Read nothing, because the comparison of all reads finds the keys itself."""

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return no violations. The comparison of all reads reports them."""
        return []
