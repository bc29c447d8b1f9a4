"""The soak test's fixed set of live data, and the clients whose responses are all checked."""

from __future__ import annotations

from contextlib import suppress

import trio

from dynamo_py.client.bucket import Store
from dynamo_py.errors import DynamoError
from dynamo_py.testing.workloads.history_workload import value_of
from dynamo_py.testing.workloads.sets import Sets
from dynamo_py.testing.workloads.workload import Client
from studies.checked_load import CheckedLoad, Size

MIB = 1 << 20
BUCKET = "listed"
KEYS, KEY_BYTES = [f"key-{number:08d}" for number in range(30_000)], 1024
"""Keys that are written once and must appear in every scan, and the size of their values."""
LARGE_KEYS, LARGE_BYTES = 16, 8 * MIB
LARGE_S = 150.0
"""The pause between two puts of a large value. A node keeps the value in memory until its next
checkpoint, so a shorter pause would hide the floor of its memory use."""
SIZE = Size(clients=8, own_keys=32, shared_keys=64, think_s=2.0)
"""The size of the load whose responses are all checked."""
DELETE_PROBABILITY = 0.15
"""Probability that a step of a checked client deletes a key instead of writing it."""
UPDATES_S = 1.0
SCAN_S = 300.0

LIVE_BYTES = len(KEYS) * KEY_BYTES + LARGE_KEYS * LARGE_BYTES
"""Size of the permanently stored data. It excludes the checked clients' data of less than 1 MB."""


class MixedLoad(CheckedLoad):
    """Checked gets, puts and deletes of small values, and puts of large ones."""

    def __init__(self, size: Size = SIZE) -> None:
        super().__init__(size)
        self._large = [f"large-{number}" for number in range(LARGE_KEYS)]
        self.keys = (*self.keys, *self._large)

    async def step(self, client: Client) -> None:
        """Read a key, and then usually replace its value, or sometimes delete it."""
        if client.random.random() >= DELETE_PROBABILITY:
            await super().step(client)
            return
        key = client.random.choice(self._own[client.name])
        found = await self.get(client, key)
        if found is not None and not found.is_empty:
            await self.delete(client, key, context=found)

    async def put_large(self, client: Client, key: str) -> bool:
        """Replace a large value, and return whether the write was acknowledged."""
        found = await self.get(client, key)
        if found is None:
            return False
        value = value_of(self._new_id(client), padding_bytes=LARGE_BYTES)
        return await self._write(client, key, value, found) is not None

    async def fill_large(self, client: Client) -> None:
        """Write every large value once."""
        for key in self._large:
            while not await self.put_large(client, key):  # noqa: ASYNC110 - retry loop
                await trio.sleep(1)

    async def replace_large(self, client: Client) -> None:
        """Periodically replace a random large value, until cancelled."""
        while True:
            await trio.sleep(LARGE_S)
            await self.put_large(client, client.random.choice(self._large))


async def add_to_sets(sets: Sets, client: Client) -> None:
    """Take a step of the workload every `UPDATES_S`, until cancelled."""
    while True:
        await trio.sleep(UPDATES_S)
        await sets.step(client)


async def scan_listed(store: Store, lost: list[str]) -> None:
    """Scan the initial keys repeatedly, and add a line to ``lost`` for each missing key."""
    while True:
        await trio.sleep(SCAN_S)
        with suppress(DynamoError):
            listed = {key async for key in store.bucket(BUCKET).scan()}
            lost += [f"a scan has missed {key}" for key in KEYS if key not in listed]
