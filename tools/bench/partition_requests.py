"""The simulated part of `bench.partitions`: calls that cover all partitions but find little."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import trio

from bench.fleet.meters import Interval, TrafficMeter, WorkClock
from dyn_cli.framework.failures import Failed
from dynamo_py import Store
from dynamo_py.backup.format import SavedSettings, Scope
from dynamo_py.backup.places import Folder
from dynamo_py.backup.restore.settings import saved_settings
from dynamo_py.backup.taking import BackupRun, take_full
from dynamo_py.testing.formation import finish_gossip
from dynamo_py.testing.simulation import Simulation

SMALL, SMALL_KEYS = "small", 10
LARGE, LARGE_KEYS = "large", 2000
"""A second bucket, so that many partitions have keys that the calls must skip."""
VALUE = bytes(100)
REPEATS = 5
WAIT_S = 60.0
SETTLE_S = 13.0
"""Time in which the nodes build and compare their Merkle trees, before the first call."""


async def _count(store: Store) -> bool:
    return await store.bucket(SMALL).count() == SMALL_KEYS


async def _scan(store: Store) -> bool:
    return len([each async for each in store.bucket(SMALL).scan(values=True)]) == SMALL_KEYS


async def _list_buckets(store: Store) -> bool:
    return await store.admin.bucket_names() == [LARGE, SMALL]


async def _without_thread(function: Callable[..., object], *arguments: object) -> object:
    """Call ``function`` directly, in place of `trio.to_thread.run_sync`.

    While a real thread runs, virtual time would run ahead, and the nodes' periodic work during that
    time would be measured too.
    """
    return function(*arguments)


async def _back_up(store: Store) -> bool:
    """Take a full backup of the small bucket, and return whether it has all keys."""
    requests = store.low_level.requests
    scope = Scope((SMALL,))

    async def read_settings() -> SavedSettings:
        # The second result only says whether the users were left out.
        return (await saved_settings(requests, scope))[0]

    # The release and the time in the manifest stay empty, and progress reports are ignored.
    run = BackupRun(requests, scope, "", lambda: "", WAIT_S, lambda _: None)
    with TemporaryDirectory() as folder, patch("trio.to_thread.run_sync", _without_thread):
        manifest = await take_full(run, Folder(Path(folder)), read_settings)
    return manifest.keys[SMALL] == SMALL_KEYS


async def _start_feed(store: Store) -> bool:
    feed = store.bucket(SMALL).changes(follow=False)
    return len({change.key async for change in feed}) == SMALL_KEYS


async def _drop(store: Store) -> bool:
    return await store.admin.drop_bucket(SMALL) == SMALL_KEYS


CALLS: dict[str, Callable[[Store], Awaitable[bool]]] = {
    "count": _count,
    "scan": _scan,
    "bucket list": _list_buckets,
    "backup": _back_up,
    "feed start": _start_feed,
    "drop": _drop,
}
"""Each call returns whether its result was right."""


def measure_calls(nodes: int, partitions: int, seed: int) -> dict[str, list[Interval]]:
    """Return the work of all nodes and the client for `REPEATS` repetitions of each call."""
    found: dict[str, list[Interval]] = {}
    clock = WorkClock()
    meter = TrafficMeter(clock)

    async def fill(sim: Simulation, bucket: str, keys: int) -> None:
        values = {f"k{number}": VALUE for number in range(keys)}
        await sim.store.bucket(bucket).overwrite_many(values, timeout=WAIT_S)
        await trio.sleep(0.1)
        # Complete the gossip about these writes now, so that no call is charged for it.
        finish_gossip(sim.nodes.values())

    async def run(sim: Simulation) -> None:
        sim.network.on_send = meter.on_send
        await trio.sleep(SETTLE_S)
        await fill(sim, LARGE, LARGE_KEYS)
        for _ in range(REPEATS):
            # The last call, "drop", empties this bucket, so each repetition fills it again.
            await fill(sim, SMALL, SMALL_KEYS)
            for name, call in CALLS.items():
                with meter.measuring() as work:
                    if not await call(sim.store):
                        raise Failed(f"the {name} has a wrong result")
                found.setdefault(name, []).append(work)

    with clock.running():
        Simulation(seed, nodes, partitions=partitions, is_formed=True).run(run)
    return found
