"""Measures a cluster at rest: its rows on disk, its objects in memory and its traffic."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import trio

from dynamo_py.cluster import state
from dynamo_py.storage.engine import Address, Space
from dynamo_py.storage.replica.change_log.rows import CHANGES
from dynamo_py.storage.replica.tombstones.due_entries import FIRST_PARTITION
from dynamo_py.testing import Simulation
from dynamo_py.testing.object_graph import reachable
from dynamo_py.wire.keys import SEPARATOR

REST_S = 60
"""Duration for which the traffic is counted."""
CLUSTER_STATE = "cluster state"


class StateSample(NamedTuple):
    """The measurements at the end of a month."""

    figures: Counter[str]
    """The sums over all nodes, by name."""
    holders: Counter[str]
    """The number of objects in memory, by the attribute that holds them."""


async def sample_of(sim: Simulation) -> StateSample:
    """Let the cluster rest for `REST_S`, and measure it."""
    figures, holders = Counter[str](), Counter[str]()

    def count(source: str, target: str, data: bytes) -> None:
        figures["traffic at rest, segments"] += 1
        figures["traffic at rest, bytes"] += len(data)

    sim.network.on_send = count
    await trio.sleep(REST_S)
    sim.network.on_send = None
    for number, node in sim.nodes.items():
        for address, value in sim.host(number).rows.current().items():
            name = key_space_of(address)
            figures[f"{name}, rows"] += 1
            figures[f"{name}, bytes"] += len(address[2]) + len(value)
        held = Counter(holder for holder, _ in reachable(node))
        figures[f"objects in {'the oldest node' if number == 1 else 'other nodes'}"] += held.total()
        holders += held
    held = Counter(holder for holder, _ in reachable(sim.store))
    figures["objects in the oldest client"] = held.total()
    return StateSample(figures, holders + held)


def key_space_of(address: Address) -> str:
    """Return the name under which a row is counted."""
    space, partition, key = address
    if space == Space.RECORDS:
        return f"bucket {key.partition(SEPARATOR)[0].decode()}"
    if space == Space.HINTS:
        return "hints"
    if partition == CHANGES:
        return "change log"
    if (partition, key) == (0, state.KEY):
        return CLUSTER_STATE
    return "due index" if partition <= FIRST_PARTITION else "other metadata"
