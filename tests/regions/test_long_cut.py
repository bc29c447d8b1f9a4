"""Several features together, across a cut of three days with restarts."""

from __future__ import annotations

import pytest
import trio

from simulated_regions import caught_up, contents, eventually, in_regions, records_in

DAY_S = 86_400


@pytest.mark.slow
@in_regions({"eu": 2, "us": 1}, replicas=1, forget_after_s=1)
async def test_expiry_drops_indexes_and_sorted_buckets_agree_after_the_cut(sim, eu, us):
    await eu.admin.set_bucket("people", codec="json", index="city")
    await eu.bucket("dropped").put("old", b"v", w="everywhere")
    for key in ("expired", "extended"):
        await eu.bucket("b").put(key, b"v", ttl=DAY_S, w="everywhere")
    sim.cut("us")
    await trio.sleep(15)
    await eu.admin.drop_bucket("dropped")
    await us.bucket("dropped").put("new", b"v")
    await us.bucket("b").expire("extended", 10 * DAY_S)
    for name, store in (("eu", eu), ("us", us)):
        await store.bucket("people", codec="json").put(name, {"city": "Lima"})
        await store.bucket("sorted/s").put(f"g/{name}", b"v")
    for host in sim.hosts:
        host.crash()
        host.clock.jump(3 * DAY_S)
        host.start()
    await trio.sleep(15)
    assert await contents(eu.bucket("b")) == {}
    sim.heal()
    await caught_up(sim)
    for store in (eu, us):
        assert await contents(store.bucket("b")) == {"extended": [b"v"]}
        assert await contents(store.bucket("dropped")) == {"new": [b"v"]}
        assert list(await contents(store.bucket("sorted/s"))) == ["g/eu", "g/us"]
        found = store.bucket("people", codec="json").find("city", "Lima")
        assert sorted([each.key async for each in found]) == ["eu", "us"]
    await eventually(lambda: records_in(sim, "eu") == records_in(sim, "us") == 6)
