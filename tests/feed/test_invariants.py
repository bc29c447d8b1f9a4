"""A node's self-check notices broken state in the feed, in cuts, in the log and in recovery."""

from __future__ import annotations

import pytest

from dynamo_py.backup.cuts import held_cut
from dynamo_py.storage.replica.change_log.rows import Coverage
from simulated_feeds import fill, simulated


@pytest.mark.slow
@simulated()
async def test_a_node_notices_each_broken_invariant(sim, bucket):
    node = sim.nodes[1]
    log, background = node.copies.change_log, node.background
    detection = background.rollback_detection
    async with held_cut(sim.store.low_level.requests, [b""], wait_s=10):
        await fill(bucket, 8)
        (snapshot,) = node.copies.snapshots.by_cut.values()
        future = 2 * log.clock.floor
        for part, name, value in [
            (log, "coverage", {}),
            (log, "coverage", log.coverage | {0: Coverage(future)}),
            (log, "_stored_floor", future),
            (log.clock, "stopped_at", future),
            (log.entries, "_journal_bytes", 0),
            (log.entries, "_packed_until", dict.fromkeys(log.coverage, future)),
            (node.replica_service._logs._watches, "_count", 1),
            (node._gate, "_delayed", [print]),
            (snapshot, "is_confirmed", False),
            (snapshot, "size_bytes", 0),
            (background.bootstrap, "_damaged", {0}),
            (node.in_sync_replicas, "lost", frozenset({0})),
            (node.progress, "opened", future),
            (detection._reporter, "reported", future),
        ]:
            node._check()
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(part, name, value)
                with pytest.raises(AssertionError):
                    node._check()
