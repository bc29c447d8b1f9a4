"""One call of each kind of request, as an application makes it, with the default timeouts.

Each call gets a new number, from which it derives its keys. So calls do not conflict, and a call
fails only because of the load.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from dynamo_py.client.bucket import Store
from dynamo_py.client.transactions import Transaction
from dynamo_py.errors import DynamoError
from dynamo_py.testing.spikes.http_client import HttpClient

VALUE = bytes(100)
CRDT_KEYS = 256
BULK_KEYS = 40
GROUPS = 8
GROUP_KEYS = 8
"""The number of keys that one scan or find returns."""
_PLAIN, _STRONG, _SORTED, _INDEXED = "spike", "strong/spike", "sorted/spike", "spike-indexed"


class SpikeCaller(NamedTuple):
    """The clients of one application process."""

    store: Store
    http: HttpClient


Call = Callable[[SpikeCaller, int], Awaitable[None]]


def _stored_key(number: int) -> str:
    return f"{number % GROUPS}/{number // GROUPS % GROUP_KEYS}"


async def _get(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket(_PLAIN).get(_stored_key(number))


async def _put(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket(_PLAIN).put(f"put {number}", VALUE)


async def _update(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket(_PLAIN).update(f"update {number}", lambda _: VALUE)


async def _add_to_counter(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket(_PLAIN).counter(f"counter {number % CRDT_KEYS}").add(1)


async def _add_to_hot_counter(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket(_PLAIN).counter("hot").add(1)


async def _hot_total(store: Store) -> int:
    return await store.bucket(_PLAIN).counter("hot").value()


async def _counters_total(store: Store) -> int:
    counters = [store.bucket(_PLAIN).counter(f"counter {each}") for each in range(CRDT_KEYS)]
    return sum([await counter.value() for counter in counters])


async def _add_to_set(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket(_PLAIN).set_of(f"set {number % CRDT_KEYS}").add(str(number))


async def _put_strongly(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket(_STRONG).put(f"put {number}", VALUE, if_absent=True)


async def _transact(caller: SpikeCaller, number: int) -> None:
    bucket = caller.store.bucket(_STRONG, codec="json")

    async def change(tx: Transaction) -> None:
        found = await tx.read_many(bucket, [f"a{number}", f"b{number}"], default=0)
        for key, value in found.items():
            tx.write(bucket, key, value + 1)

    await caller.store.transaction(change)


async def _lock(caller: SpikeCaller, number: int) -> None:
    async with caller.store.lock(f"spike {number}"):
        pass


async def _scan(caller: SpikeCaller, number: int) -> None:
    async for _ in caller.store.bucket(_SORTED).scan(f"{number % GROUPS}/", values=True):
        pass


async def _find(caller: SpikeCaller, number: int) -> None:
    async for _ in caller.store.bucket(_INDEXED, codec="json").find("group", number % GROUPS):
        pass


async def _read_snapshot(caller: SpikeCaller, number: int) -> None:
    async with caller.store.snapshot(_STRONG) as snapshot:
        await snapshot.bucket(_STRONG).get(_stored_key(number))


def _bulk_keys(number: int) -> list[str]:
    return [f"bulk {number}/{each}" for each in range(BULK_KEYS)]


async def _get_many(caller: SpikeCaller, number: int) -> None:
    for found in (await caller.store.bucket(_PLAIN).get_many(_bulk_keys(number))).values():
        if isinstance(found, DynamoError):
            raise found


async def _overwrite_many(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket(_PLAIN).overwrite_many(dict.fromkeys(_bulk_keys(number), VALUE))


async def _delete_many(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket(_PLAIN).delete_many(_bulk_keys(number))


async def _put_over_http(caller: SpikeCaller, number: int) -> None:
    await caller.http.put(f"/buckets/{_PLAIN}/keys/http-{number}", VALUE)


class CallKind(NamedTuple):
    """A kind of request."""

    call: Call
    slowdown: float
    """The default slowdown of the nodes. The slower they are, the fewer calls a spike needs."""
    reads: str = ""
    """The bucket that must have values."""
    count_applied: Callable[[Store], Awaitable[int]] | None = None
    """Reads how many calls have taken effect."""

    async def prepare(self, store: Store) -> None:
        """Store the values that the calls read."""
        if not self.reads:
            return
        bucket = store.bucket(self.reads, codec="json")
        if self.reads == _INDEXED:
            await bucket.ensure_index("group")
        for number in range(GROUPS * GROUP_KEYS):
            await bucket.put(_stored_key(number), {"group": number % GROUPS})


KINDS = {
    "get": CallKind(_get, 80.0, reads=_PLAIN),
    "put": CallKind(_put, 40.0),
    "update": CallKind(_update, 40.0),
    "counters": CallKind(_add_to_counter, 30.0, count_applied=_counters_total),
    "hot-counter": CallKind(_add_to_hot_counter, 30.0, count_applied=_hot_total),
    "sets": CallKind(_add_to_set, 30.0),
    "strong": CallKind(_put_strongly, 30.0),
    "transactions": CallKind(_transact, 10.0),
    "locks": CallKind(_lock, 20.0),
    "scans": CallKind(_scan, 30.0, reads=_SORTED),
    "finds": CallKind(_find, 20.0, reads=_INDEXED),
    "snapshots": CallKind(_read_snapshot, 20.0, reads=_STRONG),
    "get-many": CallKind(_get_many, 40.0),
    "overwrite-many": CallKind(_overwrite_many, 20.0),
    "delete-many": CallKind(_delete_many, 30.0),
    "http": CallKind(_put_over_http, 30.0),
}
"""All kinds, by their names on the command line."""
