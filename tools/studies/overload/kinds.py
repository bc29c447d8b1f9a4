"""One call for each kind of request. Its argument is a number that chooses the key."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from importlib import import_module
from random import randrange

from dynamo_py.aio import Store, Transaction
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.tcp.sockets import split_address

Call = Callable[[int], Awaitable[object]]

KINDS = (
    "get", "put", "update", "counters", "hot-counter", "sets", "strong", "transaction", "lock",
    "scan", "find", "snapshot", "http",
)  # fmt: skip
TIMEOUT_S = 5.0
"""The client's default timeout, which also applies here to the calls that have another or none."""
WITH_TWO_CALLS = ("lock", "snapshot")
"""The kinds that make two calls in a row, each with its own timeout."""
KEYS = 20_000
"""Number of keys that writes use in turn. Transactions then do not conflict, and a long spike does
not keep adding data."""
GROUPS, GROUP_SIZE = 50, 20
"""The records for reads form groups. A scan or a find returns one group."""
SET_MEMBERS_MAX = 8
VALUE = "v" * 100
PREPARE_S = 60.0


def _stored_key(number: int) -> str:
    return f"{number % GROUPS}/{number // GROUPS % GROUP_SIZE}"


class StoreCalls:
    """The calls of the asyncio client. Each method is named after its kind."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._plain = store.bucket("plain", codec="json")
        self._strong = store.bucket("strong/load", codec="json")
        self._sorted = store.bucket("sorted/load", codec="json")
        self._light = store.bucket("light", codec="json")

    async def prepared(self, kind: str) -> Call:
        """Store the records that ``kind`` reads, and return its call."""
        if kind == "find":
            await self._plain.ensure_index("group")
        plain = self._plain
        read = {"get": plain, "find": plain, "scan": self._sorted, "snapshot": self._strong}
        if kind in read:
            records = {
                _stored_key(number): {"group": number % GROUPS, "text": VALUE}
                for number in range(GROUPS * GROUP_SIZE)
            }
            await read[kind].overwrite_many(records, timeout=PREPARE_S)
        call: Call = getattr(self, kind.replace("-", "_"))
        return call

    async def get(self, number: int) -> None:
        assert (await self._plain.get(_stored_key(number))).one()

    async def put(self, number: int) -> None:
        await self._plain.overwrite(f"k{number % KEYS}", VALUE)

    async def update(self, number: int) -> None:
        await self._plain.update(f"k{number % KEYS}", lambda old: (old or 0) + 1, max)

    async def counters(self, number: int) -> None:
        await self._plain.counter(f"k{number % KEYS}").add(1)

    async def hot_counter(self, number: int) -> None:
        await self.counters(0)

    async def sets(self, number: int) -> None:
        await self._plain.set_of(f"k{number % KEYS}").add(f"m{randrange(SET_MEMBERS_MAX)}")

    async def strong(self, number: int) -> None:
        await self._strong.overwrite(f"k{number % KEYS}", VALUE)

    async def transaction(self, number: int) -> None:
        async def increment(tx: Transaction) -> None:
            keys = [f"{side}{number % KEYS}" for side in "ab"]
            for key, value in (await tx.read_many(self._strong, keys, 0)).items():
                tx.write(self._strong, key, value + 1)

        await self._store.transaction(increment)

    async def lock(self, number: int) -> None:
        async with self._store.lock(f"k{number % KEYS}", wait=TIMEOUT_S):
            pass

    async def scan(self, number: int) -> None:
        found = self._sorted.scan(f"{number % GROUPS}/", values=True, timeout=TIMEOUT_S)
        assert len([each async for each in found]) == GROUP_SIZE

    async def find(self, number: int) -> None:
        found = self._plain.find("group", number % GROUPS, timeout=TIMEOUT_S)
        assert len([each async for each in found]) == GROUP_SIZE

    async def snapshot(self, number: int) -> None:
        async with self._store.snapshot(self._strong) as snapshot:
            assert (await snapshot.bucket(self._strong).get(_stored_key(number))).one()

    async def light(self, number: int) -> None:
        """Alternate between puts and gets, on keys that no other kind uses."""
        key = _stored_key(number // 2)
        if number % 2:
            await self._light.get(key)
        else:
            await self._light.overwrite(key, VALUE)

    async def status(self, number: int) -> None:
        await self._store.admin.status(timeout=TIMEOUT_S)


class EtcdCalls:
    """The equivalents of two kinds for etcd's asyncio client."""

    def __init__(self, address: str) -> None:
        self._aetcd = import_module("aetcd")
        self._client = self._aetcd.Client(*split_address(address))

    async def call(self, kind: str, number: int) -> None:
        """Make a call within `TIMEOUT_S`. Raises `NodeUnavailable` for any failure."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await getattr(self, kind)(number)
        except (TimeoutError, self._aetcd.ClientError) as error:
            raise NodeUnavailable(repr(error), outcome="unknown") from error

    async def strong(self, number: int) -> None:
        await self._client.put(b"k%d" % (number % KEYS), VALUE.encode())

    async def transaction(self, number: int) -> None:
        client, steps = self._client, self._client.transactions
        keys = [f"{side}{number % KEYS}".encode() for side in "ab"]
        is_committed = False
        while not is_committed:
            _, replies = await client.transaction([], list(map(steps.get, keys)), [])
            unchanged, writes = [], []
            for key, found in zip(keys, replies, strict=True):
                value, revision = (int(found[0][0]), found[0][1].mod_revision) if found else (0, 0)
                unchanged.append(steps.mod(key) == revision)
                writes.append(steps.put(key, b"%d" % (value + 1)))
            is_committed, _ = await client.transaction(unchanged, writes, [])
