"""The work of growing to the Nth machine or zone, counted on rings of a realistic size."""

from __future__ import annotations

from dataclasses import replace

import pytest

from bench.claims import ModelCluster, RingShape
from dynamo_py.background.ownership_transfer.joint_moves import joint_moves, schedule_for
from ring import PreferenceLists, Ring, changes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "history", "copies_max"),
    [
        (RingShape((8, 8), 1024), [{0: 8}, {1: 8}, {2: 8}], 3.5),
        (RingShape((8, 8), 1024), [{0: 8, 1: 8, 2: 8}, {2: 0}, {3: 8}], 1.6),
        (RingShape((8, 8), 256), [{0: 6, 1: 3}, {2: 4}], 2.9),
        (RingShape((8, 8), 256, replicas=5), [dict.fromkeys(range(4), 3), {4: 3}], 5.1),
        (RingShape((4,) * 3, 256, zones=3), [dict.fromkeys((0, 1, 3, 4), 4), {2: 4}], 1.8),
    ],
)
def test_a_schedule_gives_the_new_machine_each_partition_once(shape, history, copies_max):
    cluster = ModelCluster(shape)
    cluster.change(history[:-1])
    cluster.set_processes(history[-1])
    ring, target = cluster.lists().ring, cluster.target()
    schedule, old_nodes, gainers = schedule_for(ring, target), ring.nodes, []
    for _ in range(2 * len(old_nodes)):
        _, moves = schedule.next_moves(ring)
        after = replace(ring, owners=tuple((dict(enumerate(ring.owners)) | moves).values()))
        gainers += [node for change in changes(ring, after) for node in change.gainers]
        ring = after
    assert ring.owners == target
    assert sum(node not in old_nodes for node in gainers) == shape.partitions
    assert len(gainers) <= copies_max * shape.partitions


def two_machines() -> Ring:
    nodes = b"a1", b"b1", b"a2", b"b2", b"c1", b"c2"
    return Ring(nodes[:4] * 256, 3, machines={node: node[:1].decode() for node in nodes})


def test_an_owners_tokens_for_the_nodes_of_a_new_machine_move_together():
    moves = {0: b"c1", 512: b"c2"}
    assert joint_moves(two_machines(), b"a1", {4: b"b2", **moves}) == [moves]


def test_a_move_between_two_machines_computes_only_the_lists_near_its_token():
    assert list(PreferenceLists(two_machines()).flipped(100, b"b2")) == [98, 99, 100]
