"""Counts the false alarms of `doctor` under a heavy, uniform load with a join and a leave."""

from __future__ import annotations

import math
from collections import Counter
from functools import partial
from pathlib import Path
from random import Random

import trio

from dyn_cli.framework.output import print_table, print_text
from dynamo_py.client.bucket import Store
from dynamo_py.runtime.lifetimes import background
from studies.incidents.diagnosis import DoctorOutput, diagnose
from studies.incidents.scene import SETTLE_S, USERS, Scene, new_scene
from studies.objectives import Objective, print_progress

INTERVAL_S = 15.0
CHANGE_S = 600.0
"""Maximum time for each phase of the join and of the leave."""
PLAIN, SORTED = "carts", "sorted/orders"
GROUPS, KEYS_PER_GROUP, LOCKS = 100, 50, 32
VALUE = b"v" * 200
PERCENTAGES = {"get": 55, "put": 30, "ttl": 6, "delete": 6, "scan": 2.5, "lock": 0.5}
FULL_SCAN_INTERVAL_S = 20.0


async def _step(store: Store, random: Random, _: int) -> None:
    """Perform one random operation of the mix in `PERCENTAGES`, on a uniformly chosen key."""
    bucket = store.bucket(random.choice((PLAIN, SORTED)))
    group = f"g{random.randrange(GROUPS)}/"
    key = f"{group}{random.randrange(KEYS_PER_GROUP)}"
    match random.choices(list(PERCENTAGES), list(PERCENTAGES.values()))[0]:
        case "get":
            await bucket.get(key)
        case "put":
            await bucket.overwrite(key, VALUE)
        case "ttl":
            await bucket.overwrite(key, VALUE, ttl=random.uniform(1, 30))
        case "delete":
            await bucket.delete(key)
        case "scan":
            async for _each in store.bucket(SORTED).scan(group, limit=20, values=True):
                pass
        case "lock":
            async with store.lock(f"job{random.randrange(LOCKS)}"):
                await bucket.get(key)


async def _full_scan(store: Store, _: int) -> None:
    await store.bucket(PLAIN).count()


async def _join_and_leave(scene: Scene, seconds: float) -> None:
    """Add n4 after a quarter of the time, let n2 leave after half, and wait for the end."""
    started_s = trio.current_time()
    await trio.sleep(seconds / 4)
    print_progress("n4 joins")
    await scene.launch(4)
    await scene.wait_settled(4, CHANGE_S)
    print_progress("n4 has joined")
    await trio.sleep_until(started_s + seconds / 2)
    print_progress("n2 leaves")
    await scene.admin.admin.leave("n2")
    await scene.wait_settled(3, CHANGE_S)
    print_progress("n2 has left")
    await trio.sleep_until(started_s + seconds)


async def _watch(scene: Scene, keep: Path | None, diagnoses: list[DoctorOutput]) -> None:
    """Run `doctor` every `INTERVAL_S`, print its warnings, and add each result to ``diagnoses``."""
    started_s = trio.current_time()
    while True:
        await trio.sleep_until(started_s + len(diagnoses) * INTERVAL_S)
        diagnosis = await diagnose(scene, keep, f"healthy-{len(diagnoses):03}")
        diagnoses.append(diagnosis)
        lines = [f"{each}: {each.evidence}" for each in diagnosis.warnings]
        for line in lines or [diagnosis.failure or "no warning"]:
            print_progress(f"{trio.current_time() - started_s:.0f} s: {line}")


async def run_healthy(
    minutes: float, in_flight: int, port: int, keep: Path | None
) -> list[Objective]:
    """Run doctor repeatedly on a busy, healthy cluster, and count its warnings as false alarms.

    The load lasts for ``minutes``, or until the leave is complete if that takes longer. If ``keep``
    is a directory, doctor's output is saved there.
    """
    diagnoses: list[DoctorOutput] = []
    async with new_scene(port) as scene, background() as tasks:
        await scene.start()
        values = {f"g{g}/{k}": VALUE for g in range(GROUPS) for k in range(KEYS_PER_GROUP)}
        for bucket in (PLAIN, SORTED):
            await scene.admin.bucket(bucket).overwrite_many(values, timeout=SETTLE_S)
        loads = {}
        for user in USERS:
            store = await scene.connect(user)
            step = partial(_step, store, Random(user))
            loads[user] = scene.load(step, per_s=math.inf, in_flight=in_flight // len(USERS))
            scene.load(partial(_full_scan, store), per_s=1 / FULL_SCAN_INTERVAL_S)
        tasks.start_soon(_watch, scene, keep, diagnoses)
        await _join_and_leave(scene, 60 * minutes)
        for user, load in loads.items():
            print_text(f"{user}: {load}")
    warnings = Counter(str(each) for diagnosis in diagnoses for each in diagnosis.warnings)
    if warnings:
        print_table(("finding", "runs"), warnings.most_common())
    return [
        Objective(f"warnings in {len(diagnoses)} runs of doctor", warnings.total(), 0),
        Objective("failed runs of doctor", sum(bool(each.failure) for each in diagnoses), 0),
    ]
