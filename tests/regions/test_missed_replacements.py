"""A node warns if an update brings back contents that another region has deleted or replaced."""

from __future__ import annotations

import pytest
import trio

from dynamo_py import DELETE
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.replica.conflicts import MISSED_REPLACEMENT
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
