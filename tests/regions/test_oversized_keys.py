"""Concurrent writes in several regions make one record larger than an ordinary frame."""

from __future__ import annotations

import pytest
import trio

from backups import back_up
from dynamo_py.testing.small_bounds import small_bounds
from dynamo_py.wire.levels import LEVEL
from feeds import cursor_now
from simulated_regions import caught_up, contents, eventually, in_regions, records_in, run_at_level

pytestmark = pytest.mark.slow

FRAME_BYTES, SIBLINGS_BYTES = 64 * 1024, 20 * 1024
REGIONS = ("a", "b", "c", "d", "e")
VALUES = [name.encode() * (SIBLINGS_BYTES - 100) for name in REGIONS]


@pytest.fixture(autouse=True)
def small_frames():
    frames = {"FRAME_BYTES_MAX": FRAME_BYTES}
    bounds = {
        "wire.frames": frames,
        "net.links.handshake": frames,
        "backup.format": frames,
        "storage.replica.conflicts": {"OVERSIZED_BYTES": 3 * SIBLINGS_BYTES},
    }
    with small_bounds(bounds):
        yield


@pytest.mark.parametrize("level", [LEVEL, 5])
@in_regions(dict.fromkeys(REGIONS, 1), replicas=1, partitions=1)
async def test_an_oversized_key_blocks_no_other_key_and_can_be_repaired(
    sim, a, b, c, d, e, level, caplog, place
):
    await run_at_level(sim, level)
    buckets = [store.bucket("b") for store in (a, b, c, d, e)]
    cursor = await cursor_now(buckets[0])
    for name in REGIONS[1:]:
        sim.cut(name)
    await trio.sleep(8)
    for bucket, value in zip(buckets, VALUES, strict=True):
        await bucket.put("large", value)
    # Region d misses the other siblings, and later has to fetch them together with two other keys.
    sim.heal()
    sim.cut("d")
    await eventually(lambda: "oversized key" in caplog.text)
    await buckets[0].put("before", b"v")
    await buckets[0].put("more", b"v")
    sim.heal()
    await eventually(lambda: all(records_in(sim, name) == 3 for name in REGIONS))
    if level != LEVEL:  # Only an upgrade makes the key itself readable.
        for number in list(sim.nodes):
            sim.crash(number)
            sim.host(number).level = LEVEL
            sim.restart(number)
    await caught_up(sim)
    assert await contents(buckets[0]) == {"before": [b"v"], "large": VALUES, "more": [b"v"]}
    changed = {change.key async for change in buckets[0].changes(cursor, follow=False)}
    assert changed == {"before", "large", "more"}
    await back_up(place, a)
    assert "too large to be restored" in caplog.text
    found = await buckets[0].get("large")
    await buckets[0].put("large", b"merged", context=found.context)
    await caught_up(sim)
    for bucket in buckets:
        assert list((await bucket.get("large")).values) == [b"merged"]
