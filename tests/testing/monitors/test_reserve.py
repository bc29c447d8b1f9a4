"""The reserve monitor tells the steps that finish a transaction from writes of new values."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from dynamo_py import DynamoError
from dynamo_py.storage.replica import stored_copies
from dynamo_py.testing import Simulation
from dynamo_py.testing.faults import RESERVE_BYTES
from dynamo_py.testing.monitors.reserve import ReserveMonitor
from stalled_commits import half_applied, write_all


@pytest.mark.parametrize("value", [b"old", b"new"])
def test_puts_and_holds_are_reported_but_a_release_is_not(monkeypatch, value):
    async def main(sim):
        async def reported():
            await trio.sleep(0.3)
            await sim.store.bucket("other").delete(deleted.pop())  # Commits the chosen records.
            assert any(change.key.startswith(b"strong/") for change, _ in disk.in_reserve)
            found = "".join(monitor.check())
            return [key for key in ("anchor", "held") if key in found]

        bucket, disk, monitor = sim.store.bucket("strong/b"), sim.host(1).disk, ReserveMonitor(sim)
        await write_all(sim.store, bucket, {"anchor": b"old", "held": b"old"})
        for key in (deleted := ["1", "2", "3"]):
            await sim.store.bucket("other").put(key, b"v")
        disk.fill(reserve_bytes=10 * RESERVE_BYTES)
        with suppress(DynamoError):
            await sim.store.bucket("other").put("finds the disk full", b"v")
        await bucket.overwrite("held", value)
        assert await reported() == ["held"]
        async with half_applied(sim.store, bucket, {"anchor": value, "held": value}):
            assert await reported() == ["anchor", "held"]
        assert await reported() == []

    monkeypatch.setattr(stored_copies, "adds_no_value", lambda before, after: True)
    Simulation(nodes=1, partitions=4).run(main)
