"""The incidents. Each function starts a cluster, causes its fault, and returns an `Effect`.

The user ann always runs a small, harmless load. A misbehaving client is bob, and a faulty node is
n3.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio

from dyn_cli.cluster.region_changes import add_region
from dynamo_py.client.bucket import Store
from dynamo_py.errors import DynamoError
from studies.incidents.diagnosis import Truth
from studies.incidents.machine import Bridges, SmallDisk
from studies.incidents.scene import PARTITIONS, SETTLE_S, PacedLoad, Scene

VALUE = b"v" * 200
BACKGROUND_KEYS = 499
"""Number of keys in ann's load. It is odd, so that each key gets both gets and puts in turn."""
BACKGROUND_PER_S = 40
WARM_UP_S = 3.0
"""The duration of normal operation before a fault."""

Effect = Callable[[], Awaitable[tuple[bool, str]]]
"""Measures without `doctor` whether the fault is in effect, and describes the measurement."""


class Incident(NamedTuple):
    """A fault, and the diagnosis that it should get."""

    cause: Callable[[Scene], Awaitable[Effect]]
    truth: Truth


async def _start(scene: Scene, nodes: int = 3) -> None:
    """Start the cluster and ann's load."""
    await scene.start(nodes)
    await _fill(scene.admin, "carts", "k", BACKGROUND_KEYS)
    carts = (await scene.connect("ann")).bucket("carts")

    async def step(number: int) -> None:
        key = f"k{number % BACKGROUND_KEYS:06}"
        await (carts.get(key) if number % 2 else carts.overwrite(key, VALUE))

    scene.load(step, per_s=BACKGROUND_PER_S, in_flight=4)
    await trio.sleep(WARM_UP_S)


async def _fill(store: Store, bucket: str, prefix: str, count: int) -> list[str]:
    keys = [f"{prefix}{number:06}" for number in range(count)]
    await store.bucket(bucket).overwrite_many(dict.fromkeys(keys, VALUE), timeout=SETTLE_S)
    return keys


async def _has_run(load: PacedLoad, steps_min: int) -> tuple[bool, str]:
    """An `Effect`: the load has completed at least ``steps_min`` operations."""
    return load.succeeded >= steps_min, str(load)


async def _status_says(scene: Scene, *patterns: str) -> tuple[bool, str]:
    """An `Effect`: each regular expression matches a warning or a wait in the cluster's status."""
    status = await scene.admin.admin.status()
    lines = [*status.warnings, *status.waiting_for]
    found = []
    for pattern in patterns:
        matching = [line for line in lines if re.search(pattern, line)]
        if not matching:
            return False, "; ".join(lines)
        found.append(matching[0])
    return True, "; ".join(found)


# --- clients and their data -----------------------------------------------------------------------


async def _hot_key(scene: Scene) -> Effect:
    """Make bob send 1,000 requests per second for one key, of which one in 20 is a write."""
    await _start(scene)
    carts = (await scene.connect("bob")).bucket("carts")

    async def step(number: int) -> None:
        await (carts.get("alice") if number % 20 else carts.overwrite("alice", VALUE))

    # The fault is in effect once 1,000 requests have succeeded.
    return partial(_has_run, scene.load(step, per_s=1000, in_flight=16), 1000)


async def _large_group(scene: Scene) -> Effect:
    """Make bob fill one group of a sorted bucket with 12,000 keys, and keep adding to it."""
    await _start(scene)
    bob = await scene.connect("bob")
    events = bob.bucket("sorted/events")
    keys = await _fill(bob, "sorted/events", "g1/", 12_000)
    scene.load(lambda number: events.put(f"g1/new{number:06}", VALUE), per_s=5)

    async def effect() -> tuple[bool, str]:
        count = await events.count("g1/")
        return count >= len(keys), f"the group has {count:,} keys"

    return effect


async def _tombstone_scans(scene: Scene) -> Effect:
    """Make bob poll a queue whose first 6,000 keys are deleted, so each scan skips tombstones."""
    for node in (1, 2, 3):  # By default, the tombstones would be purged during the incident.
        scene.options[node] += ["--forget-after", "3600"]
    await _start(scene)
    bob = await scene.connect("bob")
    jobs = bob.bucket("sorted/jobs")
    keys = await _fill(bob, "sorted/jobs", "queue/", 6010)
    await jobs.delete_many(keys[:6000], timeout=SETTLE_S)

    async def first_job(_: int) -> object:
        return [key async for key in jobs.scan("queue/", limit=1)]

    load = scene.load(first_job, per_s=2)

    async def effect() -> tuple[bool, str]:
        oldest = await scene.admin.admin.explain("sorted/jobs", keys[0])
        replicas = sum(each.tombstone for each in oldest.holdings)
        return replicas == 3 and load.succeeded > 0, f"tombstones on {replicas} replicas; {load}"

    return effect


async def _siblings(scene: Scene) -> Effect:
    """Make bob keep writing one key without a context, so that each put adds a sibling."""
    await _start(scene)
    carts = (await scene.connect("bob")).bucket("carts")
    for _ in range(40):
        await carts.put("alice", os.urandom(200))
    load = scene.load(lambda _: carts.put("alice", os.urandom(200)), per_s=2)

    async def effect() -> tuple[bool, str]:
        count = len((await carts.get("alice")).siblings)
        return count > 40, f"{count} siblings; {load}"

    return effect


async def _noisy_writer(scene: Scene) -> Effect:
    """Make bob write as fast as possible, with 2,000 requests in flight."""
    await _start(scene)
    logs = (await scene.connect("bob")).bucket("logs")
    # The keys repeat, so that the bucket does not grow.
    load = scene.load(
        lambda number: logs.overwrite(f"k{number % 4000}", VALUE), per_s=math.inf, in_flight=2000
    )
    return partial(_has_run, load, 2000)


async def _noisy_scanner(scene: Scene) -> Effect:
    """Make bob count a bucket's keys as fast as possible, with 64 counts in flight."""
    await _start(scene)
    await _fill(scene.admin, "reports", "k", 1000)
    reports = (await scene.connect("bob")).bucket("reports")
    load = scene.load(lambda _: reports.count(timeout=SETTLE_S), per_s=math.inf, in_flight=64)
    return partial(_has_run, load, 1)


async def _growing_bucket(scene: Scene) -> Effect:
    """Make bob add 1 MB of new keys per second to one bucket."""
    await _start(scene)
    events = (await scene.connect("bob")).bucket("events")
    load = scene.load(
        lambda number: events.put(f"k{number}", os.urandom(25_000)), per_s=40, in_flight=4
    )
    return partial(_has_run, load, 100)


async def _stuck_lock(scene: Scene) -> Effect:
    """Make bob hold and renew a lock forever, while ann keeps waiting for it."""
    await _start(scene)
    ann, bob = await scene.connect("ann"), await scene.connect("bob")
    is_held = trio.Event()

    async def hold(_: int) -> None:
        async with bob.lock("nightly", ttl=30, renew=True):
            is_held.set()
            await trio.sleep_forever()

    async def wait(_: int) -> None:
        async with ann.lock("nightly", wait=10):
            pass

    scene.load(hold, per_s=1)
    await is_held.wait()
    waiters = scene.load(wait, per_s=3, in_flight=3)

    async def effect() -> tuple[bool, str]:
        return waiters.last_error == "Locked" and not waiters.succeeded, f"waiters: {waiters}"

    return effect


# --- disks ----------------------------------------------------------------------------------------


async def _slow_disk(scene: Scene, sync_s: float) -> Effect:
    """Delay each sync of n3 by ``sync_s``. An infinite delay is a hung disk."""
    scene.allow_faults(3)
    await _start(scene)
    scene.disturb(3, sync_s=sync_s)

    async def effect() -> tuple[bool, str]:
        started_s = trio.current_time()
        try:
            await scene.admin.bucket("carts").put("probe", VALUE, w="all", dw="all", timeout=3)
        except DynamoError as error:
            # A failed put is the expected effect only of a hung disk.
            return math.isinf(sync_s), f"a put to all disks failed: {error}"
        took_s = trio.current_time() - started_s
        return took_s >= sync_s, f"a put to all disks took {took_s:.2f} s"

    return effect


async def _disk_filling(scene: Scene) -> Effect:
    """Fill 90 % of the disk of n3, which must still accept writes."""
    disk = scene.use_small_disk(3)
    await _start(scene)
    disk.fill(0.9)

    async def effect() -> tuple[bool, str]:
        await scene.admin.bucket("carts").put("probe", VALUE, pw="all")
        return disk.used_share > 0.89, f"{disk.used_share:.1%} used, and n3 still stores writes"

    return effect


async def _keep_full(scene: Scene, disk: SmallDisk) -> None:
    """Fill the disk now, and again twice per second in case the node frees some space."""

    async def fill(_: int) -> None:
        with suppress(OSError):  # The node may take some of the space at the same time.
            disk.fill(1)

    await fill(0)
    scene.load(fill, per_s=2)


async def _disk_full(scene: Scene) -> Effect:
    """Fill the disk of n3 completely."""
    disk = scene.use_small_disk(3)
    await _start(scene)
    await _keep_full(scene, disk)
    return partial(_status_says, scene, "n3.*full")


async def _blocked_leave(scene: Scene) -> Effect:
    """Let n4 leave while the disk of n3 is full, so that n3 cannot take over its data."""
    disk = scene.use_small_disk(3)
    await _start(scene, nodes=4)
    await _keep_full(scene, disk)
    await scene.admin.admin.leave("n4")
    return partial(_status_says, scene, "n3.*full", "n4 is leaving")


# --- the network ----------------------------------------------------------------------------------


async def _dropped_packets(scene: Scene, match: str) -> Effect:
    """Drop the incoming packets of n3 that satisfy the nftables expression ``match``."""
    network = scene.use_network()
    await _start(scene)
    network.drop(3, match)

    async def effect() -> tuple[bool, str]:
        count = network.dropped_packets(3)
        return count > 0, f"n3 dropped {count:,} packets"

    return effect


async def _region_behind(scene: Scene) -> Effect:
    """Add the region "us" behind a link of 400 kbit/s, and write four times as much in "eu"."""
    us = range(4, 7)
    network = scene.use_network(far=us)
    for node in range(1, us.stop):
        scene.options[node] += ["--region", "us" if node in us else "eu"]
    await _start(scene)
    await scene.launch(*us)
    # The last argument would receive progress reports.
    await add_region(scene.admin, "us", len(us), lambda _: None)
    await scene.wait_settled(6)
    network.limit(kbit_per_s=400)
    photos = (await scene.connect("ann")).bucket("photos")
    # 1,600 kbit/s that cannot be compressed.
    scene.load(
        lambda number: photos.overwrite(f"k{number % 500}", os.urandom(20_000)),
        per_s=10,
        in_flight=4,
    )

    async def effect() -> tuple[bool, str]:
        regions = await scene.admin.admin.regions()
        lag_s = next(each.lag_seconds for each in regions if each.name == "us")
        return lag_s > 5, f"us is {lag_s:.0f} s behind"

    return effect


# --- nodes and their configuration ----------------------------------------------------------------


async def _wrong_clock(scene: Scene, offset_s: float) -> Effect:
    """Move the clock of n3 by ``offset_s``."""
    scene.allow_faults(3)
    await _start(scene)
    scene.disturb(3, clock_offset_s=offset_s)
    return partial(_status_says, scene, "clock.*n3|n3.*clock")


async def _node_down(scene: Scene) -> Effect:
    """Kill n3, and then delete keys whose tombstones cannot be purged without it."""
    await _start(scene)
    keys = await _fill(scene.admin, "sessions", "k", 2300)
    scene.kill(3)
    await scene.admin.bucket("sessions").delete_many(keys, timeout=SETTLE_S)
    return partial(_status_says, scene, "n3.*down", "tombstones")


async def _blocked_join(scene: Scene) -> Effect:
    """Kill n3 and then start n4, whose join cannot finish while a member is down."""
    await _start(scene)
    scene.kill(3)
    await scene.launch(4)

    async def effect() -> tuple[bool, str]:
        status = await scene.admin.admin.status()
        tokens = {each.name: each.tokens for each in status.nodes}
        # A finished join would give n4 a quarter of the tokens.
        is_held_up = "n4" in tokens and tokens["n4"] < PARTITIONS // 4
        return "n3 is down" in status.waiting_for and is_held_up, f"the tokens are {tokens}"

    return effect


async def _expiring_certificate(scene: Scene, owner: str, days: float) -> Effect:
    """Give the node or user ``owner`` a certificate that expires in ``days``."""
    scene.certificate_days[owner] = days
    await _start(scene)
    carts = (await scene.connect("bob")).bucket("carts")
    scene.load(lambda number: carts.get(f"k{number:06}"), per_s=2)
    return partial(_status_says, scene, f"{owner}.*(expire|ends)")


async def _settings_differ(scene: Scene) -> Effect:
    """Start n3 with another durability setting than n1 and n2."""
    scene.options[3] += ["--durability", "none"]
    await _start(scene)

    async def effect() -> tuple[bool, str]:
        configs = [await scene.admin.admin.config(node) for node in ("n1", "n2", "n3")]
        values = [s.value for each in configs for s in each.settings if s.name == "durability"]
        return values[0] == values[1] != values[2], f"durability is {values}"

    return effect


async def _no_backup(scene: Scene) -> Effect:
    """Cause no fault: a new cluster that has data has never been backed up."""
    await _start(scene)

    async def effect() -> tuple[bool, str]:
        count = await scene.admin.bucket("carts").count()
        return count > 0, f"a new cluster has {count} keys"

    return effect


_N3, _BOB = ("n3",), ("bob",)

INCIDENTS = {
    "hot_key": Incident(_hot_key, Truth("hot_key", ("carts/alice",))),
    "large_group": Incident(_large_group, Truth("large_group", ("events/g1",))),
    "tombstone_scans": Incident(_tombstone_scans, Truth("tombstone_scans", ("jobs",))),
    "siblings": Incident(_siblings, Truth("siblings", ("carts/alice",), writer="bob")),
    "slow_disk": Incident(partial(_slow_disk, sync_s=0.4), Truth("slow_disk", _N3)),
    "hung_disk": Incident(partial(_slow_disk, sync_s=math.inf), Truth("hung_disk", _N3)),
    "one_way_link": Incident(
        partial(_dropped_packets, match=f"ip saddr {Bridges.host(1)}"),
        Truth("broken_link", ("n1", "n3")),
    ),
    "packet_loss": Incident(
        partial(_dropped_packets, match="numgen random mod 100 < 15"), Truth("lossy_link", _N3)
    ),
    "disk_filling": Incident(_disk_filling, Truth("disk_filling", _N3)),
    "disk_full": Incident(_disk_full, Truth("disk_full", _N3)),
    "clock_ahead": Incident(partial(_wrong_clock, offset_s=120), Truth("wrong_clock", _N3)),
    "clock_behind": Incident(partial(_wrong_clock, offset_s=-3600), Truth("wrong_clock", _N3)),
    "node_down": Incident(_node_down, Truth("node_down", _N3)),
    "blocked_join": Incident(_blocked_join, Truth("node_down", _N3)),
    "blocked_leave": Incident(_blocked_leave, Truth("disk_full", _N3)),
    "region_behind": Incident(_region_behind, Truth("region_behind", ("us",))),
    "node_certificate": Incident(
        partial(_expiring_certificate, owner="n3", days=5), Truth("certificate_expiring", _N3)
    ),
    "client_certificate": Incident(
        partial(_expiring_certificate, owner="bob", days=2), Truth("certificate_expiring", _BOB)
    ),
    "noisy_writer": Incident(_noisy_writer, Truth("noisy_client", _BOB)),
    "noisy_scanner": Incident(_noisy_scanner, Truth("noisy_client", _BOB)),
    "settings_differ": Incident(_settings_differ, Truth("settings_differ", _N3)),
    "no_backup": Incident(_no_backup, Truth("no_backup", ("cluster",))),
    "growing_bucket": Incident(_growing_bucket, Truth("growing_bucket", ("events",))),
    "stuck_lock": Incident(_stuck_lock, Truth("stuck_lock", ("nightly",))),
}
