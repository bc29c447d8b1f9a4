"""The pure decisions of a sweep."""

from __future__ import annotations

from itertools import combinations, product

import pytest

from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.feed.sweep import LogState, Sweep, Verdict, verdict_of
from dynamo_py.wire.client.changes import BACKLOG_TIMES_MAX, Backlog, FeedPosition

NODE = bytes(16)


@pytest.mark.parametrize("count", range(1, 6))
def test_a_backup_reads_a_partition_only_if_every_majority_has_a_complete_log(count):
    for states in product(LogState, repeat=count):
        majorities = list(combinations(states, majority(count)))
        is_covered = all(LogState.COMPLETE in each for each in majorities)
        has_majority = any(LogState.UNKNOWN not in each for each in majorities)
        verdict = verdict_of(states, is_strict=True, has_witness=True)
        assert (verdict is Verdict.READ) == (is_covered and has_majority)


@pytest.mark.parametrize("count", range(1, 6))
@pytest.mark.parametrize("witness", [False, True])
def test_a_feed_waits_only_if_the_missing_nodes_could_make_the_partition_readable(count, witness):
    for states in product(LogState, repeat=count):
        best = [LogState.COMPLETE if each is LogState.UNKNOWN else each for each in states]
        verdict, at_best = (
            verdict_of(each, is_strict=False, has_witness=witness) for each in (states, best)
        )
        assert at_best is (Verdict.EXPIRED if verdict is Verdict.EXPIRED else Verdict.READ)
        assert verdict is not Verdict.READ or LogState.COMPLETE in states


def test_a_skipped_node_keeps_its_time_over_many_sweeps():
    position = FeedPosition(10)
    for until in (20, 30, 40):
        sweep = Sweep(position._replace(until=until))
        sweep.skip_node(NODE)
        position = sweep.position_at(None)
    assert position == FeedPosition(40, backlog=Backlog(nodes=((NODE, 10),)))


def test_the_backlog_stays_small_and_never_moves_a_partition_forward():
    position = FeedPosition(1)
    for count in range(1, 40):
        sweep = Sweep(position._replace(until=count + 1))
        for partition in range(count):
            sweep.defer(partition, ())
        position = sweep.position_at(None)
    assert len(position.backlog.partitions) == BACKLOG_TIMES_MAX
    assert all(Sweep(position).since(each, NODE) <= each + 1 for each in range(39))
