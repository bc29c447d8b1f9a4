"""`open_node` for trio programs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from dynamo_py.client.bucket import Store
from dynamo_py.client.foreign_names import NODE_SUGGESTIONS, answers
from dynamo_py.config import NodeConfig
from dynamo_py.embedded.memory import MovableClock, advance_clock, memory_storage
from dynamo_py.embedded.requests import EmbeddedRequests
from dynamo_py.embedded.settings import embedded_config
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.node.node import Node
from dynamo_py.observability.log import set_logging
from dynamo_py.runtime.outside_trio import for_trio
from dynamo_py.storage.directory import IN_MEMORY
from dynamo_py.storage.node_storage import open_storage


@answers(NODE_SUGGESTIONS)
@dataclass(frozen=True, slots=True)
class EmbeddedNode:
    """A node that runs inside your process. Use its ``store`` to read and write data."""

    node: Node
    store: Store

    @property
    def addresses(self) -> dict[str, str]:
        """The addresses on which the node listens, by role (``client``, ``peer`` or ``http``).
        Empty for a standalone node that opens no port."""
        return self.node.addresses

    def advance_clock(self, seconds: float) -> None:
        """Move the clock of an in-memory node forward, so that values and locks expire sooner.

        Use it in tests instead of sleeping. Raises `WrongState` if the node has a data directory.
        """
        advance_clock(self.node, seconds)


@for_trio
async def open_node(
    data_dir: str | Path | None,
    *,
    seeds: Iterable[str] = (),
    codec: str | None = None,
    **fields: Any,
) -> AsyncIterator[EmbeddedNode]:
    """Run a node inside this process for the duration of an ``async with`` block.

    The node keeps its data in ``data_dir``. Use ``node.store`` to read and write it.

    - ``data_dir``: a directory, or None to keep the data in memory until the node is closed.
    - ``seeds``: the peer addresses of nodes in a cluster to join. The node then listens for its
      peers at ``peer_listen``, by default on any free port. Without seeds, the node runs standalone
      and opens no port by default.
    - ``codec``: the default codec for buckets that do not have their own.
    - ``fields``: any other settings of `dynamo_py.NodeConfig`, as keyword arguments.

    Raises `WrongState` if another process is using the directory or the cluster rejects the node,
    and `InvalidRequest` for an invalid setting. An exception from the block propagates unchanged.
    """
    config = embedded_config(data_dir, seeds, fields)
    async with running_node(config) as node:
        requests = EmbeddedRequests(node)
        try:
            yield EmbeddedNode(node, Store(requests, codec=codec))  # noqa: ASYNC119 - `for_trio`
        finally:
            requests.is_closed = True


@asynccontextmanager
async def running_node(config: NodeConfig) -> AsyncIterator[Node]:
    """Open the storage that ``config`` names, run a node on it, and wait until it is ready."""
    if "log_level" in config.given:
        set_logging(config.log_level, config.log_format)
    environment, is_in_memory = real_environment(), config.data_dir == IN_MEMORY
    if is_in_memory:
        environment = msgspec.structs.replace(environment, clock=MovableClock())
    opened = memory_storage(environment) if is_in_memory else open_storage(config, environment)
    with opened as storage:
        async with Node(config, environment, storage).running() as node:
            await node.wait_ready()
            yield node
