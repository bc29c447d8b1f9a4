"""After an outage, the change log names the missed writes, and the trees find any others."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.background.regions.missed_writes import EARLIER_S
from dynamo_py.background.repair.anti_entropy.leaf_reader import LeafReader
from dynamo_py.storage.replica.change_log.entries import EntryStore, LogPage
from simulated_regions import caught_up, contents, eventually, in_regions, records_in

pytestmark = pytest.mark.slow

KEYS = [f"k{number}" for number in range(2600)]


async def diverge(sim, eu, us):
    """Change some keys on each side of a cut, and return the contents that both should reach."""
    await eu.bucket("b").overwrite_many(dict.fromkeys(KEYS, b"old"))
    await caught_up(sim)
    await trio.sleep(2 * EARLIER_S)
    sim.cut("us")
    changes = {eu: dict.fromkeys(KEYS[:400], b"eu"), us: dict.fromkeys(KEYS[400:430], b"us")}
    for store, values in changes.items():
        await store.bucket("b").overwrite_many(values)
    await eu.bucket("b").delete(KEYS[-1])
    await trio.sleep(20)
    expected = dict.fromkeys(KEYS[:-1], b"old") | changes[eu] | changes[us]
    return {key: [value] for key, value in expected.items()}


@in_regions()
async def test_catching_up_in_both_directions_scans_no_replica(sim, eu, us, monkeypatch):
    expected, scans, scan = await diverge(sim, eu, us), [], LeafReader._list
    monkeypatch.setattr(LeafReader, "_list", lambda *args: scans.append(args) or scan(*args))
    sim.heal()
    await caught_up(sim)
    assert await contents(eu.bucket("b")) == await contents(us.bucket("b")) == expected
    assert len(scans) == 0


@in_regions()
async def test_writes_that_the_log_has_lost_still_arrive(sim, eu, us, monkeypatch):
    expected, read = await diverge(sim, eu, us), EntryStore.read

    def read_with_gaps(*args):
        page = read(*args)
        return LogPage(page.entries[::2], page.until)

    monkeypatch.setattr(EntryStore, "read", read_with_gaps)
    sim.heal()
    await caught_up(sim)
    assert await contents(eu.bucket("b")) == await contents(us.bucket("b")) == expected


@in_regions()
async def test_records_that_have_just_been_copied_do_not_travel_back(sim, eu, us):
    sim.cut("us")
    await eu.bucket("b").overwrite_many(dict.fromkeys(KEYS, b"old"))
    await trio.sleep(30)
    sim.heal()
    await eventually(lambda: records_in(sim, "us") == 3 * len(KEYS))
    await caught_up(sim)
    sim.cut("us")
    await eu.bucket("b").overwrite_many(dict.fromkeys(KEYS[:400], b"new"))
    await trio.sleep(20)
    sim.heal()
    await caught_up(sim)
    assert [sim.nodes[k].background.anti_entropy.fetched for k in (1, 2, 3)] == [0, 0, 0]
