"""The gets, puts, locks and transactions of the rows for strong buckets.

A node coordinates a partition under a Paxos *ballot*, whose lifetime on that node is a *term*. The
first call in a partition has to obtain the ballot, and so costs more than later calls. In each
operation, ``sample`` selects the keys, and ``use`` is 0 for the first call and 1 for the later one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from itertools import count

import trio

from bench.fleet.meters import Interval
from dynamo_py import Transaction
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.messages import DECLARED
from dynamo_py.wire.peer import anti_entropy, tombstones

SAMPLES = 20
"""Number of calls behind each figure, if there are that many partitions."""
TRAILING_S = 0.25
"""Time for the messages that follow a reply, such as the removal of a transaction's mark."""
BACKGROUND = {"Hello", "Welcome"} | {
    kind.__name__
    for kind in DECLARED
    if kind.__module__ in (anti_entropy.__name__, tombstones.__name__)
}
"""The kinds of messages that cannot be attributed to one operation."""


class StrongWork:
    """Runs each operation under a new ballot, and then again under the same ballot."""

    def __init__(self, sim: Simulation, name: str, value: bytes) -> None:
        self._sim = sim
        self._name = f"strong/{name}"
        self._value = value
        self._bucket = sim.store.bucket(self._name)
        self._view = next(iter(sim.nodes.values())).view
        self._pairs = self._pairs_of_keys()
        self.calls = 0

    async def run(self, work: Interval, at_rest: Collection[str]) -> dict[str, float]:
        """Return the bytes and messages per call of each operation, for first and later calls.

        ``work`` is the interval being measured, whose counters grow during the calls. ``at_rest``
        names the kinds of messages that an idle cluster sends, which are not counted.
        """
        figures: dict[str, float] = {}
        left_out = BACKGROUND.union(at_rest)

        def per_call(counts: Counter[str]) -> float:
            return sum(counts[kind] for kind in counts.keys() - left_out) / len(self._pairs)

        for call in (self.get, self.put, self.lock, self.transaction):
            # Without a term, the first call in each partition has to obtain a new ballot.
            for node in self._sim.nodes.values():
                node.coordinators.strong.terms.end_all()
            for use, which in enumerate(("first", "later")):
                label = f"{which} {call.__name__}"
                bytes_before = work.bytes.copy()
                messages_before = work.messages.copy()
                for sample in range(len(self._pairs)):
                    await call(sample, use)
                    self.calls += 1
                await trio.sleep(TRAILING_S)
                figures[f"{label}, bytes"] = per_call(work.bytes - bytes_before)
                figures[f"{label}, messages"] = per_call(work.messages - messages_before)
        return figures

    async def get(self, sample: int, use: int) -> None:
        """Get a key that has not been used under the current ballot.

        Such a get must write, unless the coordinator has finished its *survey*, which is its search
        of other nodes for proposals that it does not know.
        """
        await self._bucket.get(self._pairs[sample][use])

    async def put(self, sample: int, use: int) -> None:
        """Replace a value."""
        await self._bucket.overwrite(self._pairs[sample][0], self._value)

    async def lock(self, sample: int, use: int) -> None:
        """Acquire and release a lock."""
        async with self._sim.store.lock(f"{self._name}-{sample}"):
            pass

    async def transaction(self, sample: int, use: int) -> None:
        """Read and write two keys."""

        async def replace(tx: Transaction) -> None:
            for key in (f"from-{sample}", f"to-{sample}"):
                await tx.read(self._bucket, key)
                tx.write(self._bucket, key, self._value)

        await self._sim.store.transaction(replace)

    def _pairs_of_keys(self) -> list[tuple[str, str]]:
        """Return two keys for each of up to `SAMPLES` partitions, by trying keys in order."""
        first_keys: dict[int, str] = {}
        pairs: dict[int, tuple[str, str]] = {}
        keys = map(str, count())
        while len(pairs) < min(SAMPLES, self._view.ring.partitions):
            key = next(keys)
            partition = self._view.partition_of(routing_key(self._name, key))
            if partition in first_keys:
                pairs[partition] = (first_keys[partition], key)
            else:
                first_keys[partition] = key
        return list(pairs.values())
