"""A cluster of real processes that the tests of this folder share. Its connections are encrypted.

Each test finds all three nodes up, uses buckets of its own, and may leave nodes stopped.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
import trio

from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.state import DevDirectory, new_cluster
from ports import free_ports

NODES_MAX = 4
"""Three, and one that a test adds."""
PARTITIONS = 32


@pytest.fixture(scope="session")
def _shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevCluster]:
    reservation = ExitStack()
    base_port = free_ports(NODES_MAX, reservation)
    wanted = new_cluster(
        nodes=3, base_port=base_port, partitions=PARTITIONS, replicas=3, is_secure=True
    )
    cluster = DevCluster(DevDirectory(tmp_path_factory.mktemp("cluster")), wanted)
    try:
        trio.run(cluster.up)
        yield cluster
    finally:
        with reservation:
            trio.run(cluster.down)


@pytest.fixture
async def cluster(_shared_cluster: DevCluster) -> DevCluster:
    """The cluster, with all nodes up and in agreement."""
    await _shared_cluster.up()
    return _shared_cluster
