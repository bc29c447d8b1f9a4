"""A workload in which transactions, gets and puts read lists and append unique elements to them.

The history must be strictly serializable (`dynamo_py.testing.checkers.serializability`). A snapshot
counts as a read-only transaction that ends as soon as the snapshot is open.

The lists are in two buckets, so that a snapshot of one bucket meets transactions that are decided
in the other.

Most calls compete for a few *active* keys, and spend much of their time waiting. A *race* gets new
keys instead, so that several calls can finish while one step of another call is delayed.
"""

from __future__ import annotations

import json
import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import count

import trio

from dynamo_py.client.bucket import Bucket
from dynamo_py.client.isolation.stable_reads import VALIDATIONS_BEFORE_SNAPSHOT
from dynamo_py.client.results import Fetched
from dynamo_py.client.transactions import Transaction
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background, in_parallel
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.checkers.serializability import ListCall, check_serializable
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.workloads.snapshot_reads import SnapshotReads
from dynamo_py.testing.workloads.workload import Client, FinalReader, Workload
from dynamo_py.wire.client.buckets import STRONG

WEIGHTS = {
    "transaction": 5,
    "shared reads": 2,
    "read-only": 2,
    "snapshot": 2,
    "get": 3,
    "put": 1,
}
"""The relative frequency of each kind of call."""
ACTIVE_KEYS = 4
STEPS_PER_KEY = 8
"""Number of steps after which a new key replaces the oldest, so that calls meet missing keys."""
CALLS_MAX = 3
"""Maximum number of concurrent calls in one step. Separate steps overlap too rarely."""
CALL_S = 0.015
"""Approximate duration of a transaction. Calls are delayed and cancelled within this time."""
RACE_SHARE = 0.5
"""The share of steps that are races."""
CANCELLED_SHARE = 0.05
SETTLED_SHARE = 0.5
"""The share of unknown outcomes that the client settles with a get. The nodes finish the rest."""
GAP_S = 1e-6
"""The pause between two calls. The checker treats calls that touch in time as concurrent."""
INTERRUPTIONS = VALIDATIONS_BEFORE_SNAPSHOT + 1
"""Number of attempts of a racing reader during which its keys change. The last uses a snapshot."""


class ListAppends(Workload):
    """Appends to a few lists, with and without transactions."""

    def __init__(self, name: str = f"{STRONG}lists") -> None:
        super().__init__(name)
        self._second_name = f"{name} 2"
        self._calls: list[ListCall] = []
        self._final: dict[str, list[int]] | None = None
        self._elements = count(1)
        self._steps = 0
        self._bucket_names: dict[str, str] = {}
        """The bucket of each key that calls may have used."""
        self._contradictions: list[str] = []

    async def step(self, client: Client) -> None:
        """Make a few overlapping calls."""
        if client.random.random() < RACE_SHARE:
            races = {self._race_for_holds: 3, self._race_with_cut: 2, self._race_with_reader: 1}
            (race,) = client.random.choices(list(races), list(races.values()))
            await race(client)
            return
        self._steps += 1
        await in_parallel(partial(self._call, client), client.random.randint(1, CALLS_MAX))

    async def _race_for_holds(self, client: Client) -> None:
        """Share a transaction's read, and then attempt a write skew with that transaction."""
        written, shared, other = self._new_keys()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._transact, client, [(shared, False), (written, True)])
            await self._transact(client, [(shared, False), (other, True)])
            await self._transact(client, [(written, False), (shared, True)])
            await self._transact(client, [(shared, False), (other, True)])

    async def _race_with_cut(self, client: Client) -> None:
        """Open one snapshot during a transaction, and another one immediately after it."""
        keys = self._new_keys()

        async def snapshot_after(delay_s: float) -> None:
            await trio.sleep(delay_s)
            await self._snapshot(client, client.random.choice((keys, keys[1:])))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(snapshot_after, client.random.uniform(0, 2 * CALL_S))
            await self._transact(client, [(key, True) for key in keys])
            await snapshot_after(GAP_S)

    async def _race_with_reader(self, client: Client) -> None:
        """Keep changing all keys of a read-only transaction, until it falls back to a snapshot."""
        keys = self._new_keys()
        interruptions = [(trio.Event(), trio.Event()) for _ in range(INTERRUPTIONS)]

        # This needs its own task, because the function itself must not change the keys it has read.
        async def write() -> None:
            while interruptions:
                wanted, done = interruptions[0]
                await wanted.wait()
                await self._transact(client, [(key, True) for key in keys])
                del interruptions[0]
                done.set()

        async def interrupt() -> None:
            if interruptions:
                wanted, done = interruptions[0]
                wanted.set()
                await done.wait()

        async with background() as nursery:
            nursery.start_soon(write)
            await self._transact(client, [(key, False) for key in keys], interrupt)

    def _new_keys(self) -> list[str]:
        """Return one unused key of the first bucket, and two of the second."""
        names = self.name, self._second_name, self._second_name
        new = {f"race-{k}": name for k, name in enumerate(names, len(self._bucket_names))}
        self._bucket_names |= new
        return list(new)

    async def _call(self, client: Client) -> None:
        """Make one random call on a few of the current keys, after a short delay."""
        random = client.random
        active = self._active_keys()
        keys = random.choices(active, k=random.randint(2, ACTIVE_KEYS))  # A key may be drawn twice.
        await trio.sleep(random.uniform(0, CALL_S))
        (action,) = random.choices(list(WEIGHTS), list(WEIGHTS.values()))
        match action:
            case "transaction":
                # Append to about two thirds of the keys, and only read the others.
                await self._transact(client, [(key, random.random() < 2 / 3) for key in keys])
            case "shared reads":
                # Two such calls share some reads, and each reads the other's write (write skew).
                await self._transact(client, [(key, key == keys[0]) for key in active])
            case "read-only":
                await self._transact(client, [(key, False) for key in keys])
            case "snapshot":
                await self._snapshot(client, random.choice((keys, active)))
            case "get":
                for key in keys:
                    await self._get(client, key)
                    await trio.sleep(GAP_S)
            case "put":
                await self._put(client, keys[0])

    def _active_keys(self) -> list[str]:
        """Return the keys that calls use now. This window moves on as the steps are counted."""
        first = self._steps // STEPS_PER_KEY
        active = {
            f"list-{number}": self.name if number % 3 else self._second_name
            for number in range(first, first + ACTIVE_KEYS)
        }
        self._bucket_names |= active
        return list(active)

    async def _snapshot(self, client: Client, keys: list[str]) -> None:
        await self.settle(self._read_snapshot(client, keys), self.statistics.count_snapshot)

    async def _read_snapshot(self, client: Client, keys: list[str]) -> None:
        """Open a snapshot of the buckets of ``keys``, and read at least these keys."""
        buckets = {self._bucket_names[key]: self._bucket(client, key) for key in keys}
        call = self._begin(client)
        async with client.store.snapshot(*buckets.values(), timeout=client.timeout_s) as snapshot:
            _end(client, [call], Outcome.ACKNOWLEDGED)
            for name, bucket in buckets.items():
                known = [key for key, its_name in self._bucket_names.items() if its_name == name]
                reads = SnapshotReads(client, snapshot.bucket(bucket), known)
                try:
                    await reads.read([key for key in known if key in keys])
                finally:
                    call.reads += [(key, seen or []) for key, seen in reads.seen.items()]
                    self._contradictions += [f"{line}: {call}" for line in reads.contradictions()]

    async def _transact(
        self,
        client: Client,
        plan: list[tuple[str, bool]],
        before_last_read: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Read each key of ``plan``, and append to the keys that are paired with True.

        Each attempt of the transaction is recorded as a separate call. Some transactions are
        cancelled at a random moment. If the outcome is unknown, the client sometimes finds it out
        with a get.
        """
        random, began_s = client.random, client.now()
        attempts: list[ListCall] = []

        async def attempt(transaction: Transaction) -> None:
            call = self._begin(client)
            call.began_s = began_s  # An attempt may get values that were read before it started.
            attempts.append(call)
            for key, appends in plan:
                if before_last_read and len(call.reads) == len(plan) - 1:
                    await before_last_read()
                bucket = self._bucket(client, key)
                seen = await transaction.read(bucket, key, default=list[int]())
                call.reads.append((key, seen))
                if appends:
                    transaction.write(bucket, key, self._appended(call, key, seen))

        is_cancelled = random.random() < CANCELLED_SHARE
        with trio.move_on_after(random.uniform(0, CALL_S) if is_cancelled else math.inf):
            running = client.store.transaction(attempt, timeout=client.timeout_s)
            await self.settle(running, partial(_end, client, attempts))
        if not attempts:
            return
        last = attempts[-1]
        is_in_doubt = last.outcome is Outcome.UNKNOWN and bool(last.appends)
        if is_in_doubt and random.random() < SETTLED_SHARE:
            await self._learn_outcome(client, last)

    async def _learn_outcome(self, client: Client, call: ListCall) -> None:
        """Read one of the lists to which a call has appended, and record whether it committed."""
        key, element = client.random.choice(call.appends)
        found = await self._get(client, key)
        if found is not None:
            elements = found.one() or []
            outcome = Outcome.ACKNOWLEDGED if element in elements else Outcome.NOT_APPLIED
            _end(client, [call], outcome)

    async def _put(self, client: Client, key: str) -> None:
        """Append to a list with a get and a conditional put, without a transaction."""
        # `update` is unsuitable: it may pass its function the result of another update on the same
        # client before that is stored, which the checker would count as an uncommitted read.
        found = await self._get(client, key)
        if found is None:
            return
        call = self._begin(client)
        seen = found.one() or []
        call.reads.append((key, seen))
        value = self._appended(call, key, seen)
        put = self._bucket(client, key).put(key, value, context=found, timeout=client.timeout_s)
        await self.settle(put, partial(_end, client, [call]))

    async def _get(self, client: Client, key: str) -> Fetched[list[int]] | None:
        """Return the result of a recorded get, or None if it fails."""
        call = self._begin(client)
        found = None
        with suppress(DynamoError):
            found = await self._bucket(client, key).get(key, timeout=client.timeout_s)
            call.reads.append((key, found.one() or []))
            _end(client, [call], Outcome.ACKNOWLEDGED)
        self.statistics.count(call.outcome)
        return found

    def _bucket(self, client: Client, key: str) -> Bucket[list[int]]:
        return client.store.bucket(self._bucket_names[key], codec="json")

    def _begin(self, client: Client) -> ListCall:
        """Record the start of a call, which counts as not applied until `_end` sets its outcome."""
        self._calls.append(ListCall(client.name, client.now(), math.inf, Outcome.NOT_APPLIED))
        return self._calls[-1]

    def _appended(self, call: ListCall, key: str, seen: list[int]) -> list[int]:
        element = next(self._elements)
        call.appends.append((key, element))
        return [*seen, element]

    async def read_final(self, read: FinalReader) -> None:
        """Read each list that calls may have used."""
        self._final = {
            key: json.loads((await read(name, key)).one(b"[]"))
            for key, name in self._bucket_names.items()
        }

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return the violations of strict serializability, unless the run may have lost writes."""
        if not is_lossless or self._final is None:
            return []
        lines = [*self._contradictions, *check_serializable(self._calls, self._final)]
        return [f"{self.name}: {line}" for line in lines]


def _end(client: Client, attempts: list[ListCall], outcome: Outcome) -> None:
    """Record the outcome of the last attempt. Earlier attempts must never be applied."""
    if attempts:
        attempts[-1].ended_s, attempts[-1].outcome = client.now(), outcome
