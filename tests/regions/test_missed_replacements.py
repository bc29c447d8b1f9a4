"""A node warns if an update brings back contents that another region has deleted or replaced."""

from __future__ import annotations

from itertools import product

import pytest
import trio

from dynamo_py import DELETE
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.replica.conflicts import (
    MISSED_REPLACEMENT,
    OVERFLOW_INTERVAL_MS,
    WARNED_KEYS_MAX,
    MergeWarnings,
)
from dynamo_py.testing import Simulation
from tests.helpers.simulated_regions import caught_up, in_regions

pytestmark = pytest.mark.slow

in_two_regions = in_regions({"eu": 1, "us": 1}, replicas=1)


async def wait(bucket):
    await trio.sleep(2)


CALLS = {
    "delete": lambda bucket: bucket.delete("k"),
    "remove": lambda bucket: bucket.update("k", lambda _: DELETE),
    "overwrite": lambda bucket: bucket.overwrite("k", b"new"),
    "update": lambda bucket: bucket.update("k", lambda old: (old or b"") + b"+"),
    "expire": lambda bucket: bucket.expire("k", 1),
    "wait": wait,
    "batch": lambda bucket: for_each(
        ["update", "remove", "update"], lambda name: CALLS[name](bucket), at_once=3
    ),
    "renew": lambda bucket: bucket.update("k", lambda old: (old or b"") + b"+", ttl=1000),
}
REPLACEMENTS = [
    "delete",
    "delete overwrite",
    "delete update",
    "remove update",
    "overwrite update",
    "expire wait update",
    "batch",
    "delete" + " update" * 12,
]


async def run(sim, eu, us, near_calls, far_calls, *, is_cut):
    await eu.admin.set_bucket("b", resolver="last_write_wins")
    await caught_up(sim)
    for name in ("overwrite", "delete", "overwrite"):
        await CALLS[name](eu.bucket("b"))
    await caught_up(sim)
    if is_cut:
        sim.cut("us")
    for name in near_calls.split():
        await CALLS[name](eu.bucket("b"))
    await trio.sleep(2)
    for name in far_calls.split():
        await CALLS[name](us.bucket("b"))
    sim.heal()
    await caught_up(sim)


@pytest.mark.parametrize("is_cut", [True, False])
@pytest.mark.parametrize("far_calls", ["update", "renew", "update " * 12])
@pytest.mark.parametrize("near_calls", REPLACEMENTS)
@in_two_regions
async def test_only_an_update_that_has_missed_a_replacement_is_reported(
    sim, eu, us, near_calls, far_calls, is_cut, caplog
):
    await run(sim, eu, us, near_calls, far_calls, is_cut=is_cut)
    assert (MISSED_REPLACEMENT in caplog.text) == is_cut


@pytest.mark.parametrize(
    ("near_calls", "far_calls"),
    [("update " * 12, "update"), ("update", "update " * 12), ("delete overwrite", "overwrite")],
)
@in_two_regions
async def test_other_conflicts_are_not_reported(sim, eu, us, near_calls, far_calls, caplog):
    await run(sim, eu, us, near_calls, far_calls, is_cut=True)
    assert MISSED_REPLACEMENT not in caplog.text


def test_a_read_repair_does_not_hide_a_missed_replacement(caplog):
    keys = [f"key{number:02}" for number in range(12)]

    async def main(sim):
        await sim.store.admin.set_bucket("b", resolver="last_write_wins", r=1, w=1)
        await sim.store.bucket("b").overwrite_many(dict.fromkeys(keys, b"old"))
        await sim.wait_converged()
        async with sim.client("x") as lone, sim.client("y") as most:
            pairs = list(product(["n1", "x"], ["n2", "n3", "y"]))
            sim.network.block(pairs + [pair[::-1] for pair in pairs])
            await trio.sleep(15)
            for key in keys:
                await most.bucket("b").delete(key)
                await most.bucket("b").overwrite(key, b"new")
                await lone.bucket("b").update(key, lambda old: old + b"+")
            sim.heal()

            async def read(key):
                for _ in range(100):
                    await most.bucket("b").get(key, r=2)
                    await trio.sleep(0.03)

            await for_each(keys, read, at_once=len(keys))
            await sim.wait_converged()
        assert sum(node.metrics()["suspect_merges_total"] for node in sim.nodes.values()) >= 12

    Simulation(nodes=3, partitions=8).run(main)
    lines = [line for line in caplog.text.splitlines() if MISSED_REPLACEMENT in line]
    assert [key for key in keys if not any(key in line for line in lines)] == []


def test_further_keys_are_logged_once_a_minute(caplog):
    now_ms = 1_000_000
    warnings = MergeWarnings(lambda: now_ms)
    for number in range(3 * WARNED_KEYS_MAX):
        warnings.note(b"%d" % number, MISSED_REPLACEMENT)
    assert len(caplog.records) == WARNED_KEYS_MAX + 1
    now_ms += OVERFLOW_INTERVAL_MS
    caplog.clear()
    for key in (b"0", b"late", b"later"):
        warnings.note(key, MISSED_REPLACEMENT)
    assert len(caplog.records) == 1
    assert "key=late " in caplog.text
