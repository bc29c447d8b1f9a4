"""`open_node` for trio programs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractContextManager, asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec

from dynamo_py.client.bucket import Store
from dynamo_py.client.foreign_names import NODE_SUGGESTIONS, answers
from dynamo_py.client.values.codecs import ValueCodec
from dynamo_py.config import NodeConfig
from dynamo_py.embedded.inline.publishing import own_source
from dynamo_py.embedded.inline.sources import RecordSource
from dynamo_py.embedded.memory import (
    MovableClock,
    advance_clock,
    client_environment,
    memory_storage,
)
from dynamo_py.embedded.requests import EmbeddedRequests
from dynamo_py.embedded.running import open_directory, running_node
from dynamo_py.embedded.settings import embedded_config, shared_config
from dynamo_py.embedded.sharing.directory import SharedDirectory
from dynamo_py.embedded.sharing.on_trio import shared_store
from dynamo_py.errors import WrongState
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.node.node import Node
from dynamo_py.runtime.observability.log import set_logging
from dynamo_py.runtime.outside_trio import for_trio
from dynamo_py.storage.directory import IN_MEMORY
from dynamo_py.storage.node_storage import NodeStorage

_USE_SHARED = ". To use one directory from several processes, pass shared=True to open_node in each"


@answers(NODE_SUGGESTIONS)
class EmbeddedNode:
    """A node that runs inside your process. Use its ``store`` to read and write data."""

    def __init__(self, node: Node | SharedDirectory, store: Store) -> None:
        self._node = node
        self._store = store

    def __repr__(self) -> str:
        return f"<EmbeddedNode of {self._store!r}>"

    @property
    def store(self) -> Store:
        """The store through which you read and write the node's data."""
        return self._store

    @property
    def node(self) -> Node:
        """The node itself. Raises `WrongState` for a shared store, whose node may run elsewhere."""
        if isinstance(self._node, SharedDirectory):
            raise WrongState("the node of a shared store may run in another process: use `store`")
        return self._node

    @property
    def addresses(self) -> dict[str, str]:
        """The addresses on which the node listens, by role (``client``, ``peer`` or ``http``).
        Empty for a standalone node that opens no port."""
        return self._node.addresses

    def advance_clock(self, seconds: float | timedelta) -> None:
        """Move the clock of an in-memory node forward, so that values and locks expire sooner.

        Use it in tests instead of sleeping. Raises `WrongState` if the node has a data directory.
        """
        advance_clock(self._node if isinstance(self._node, Node) else None, seconds)


@for_trio
async def open_node(
    data_dir: str | Path | None,
    *,
    shared: bool = False,
    seeds: Iterable[str] = (),
    codec: str | ValueCodec | None = None,
    **fields: Any,
) -> AsyncIterator[EmbeddedNode]:
    """Run a node inside this process for the duration of an ``async with`` block.

    The node keeps its data in ``data_dir``. Use ``node.store`` to read and write it.

    - ``data_dir``: a directory, or None to keep the data in memory until the node is closed.
    - ``shared``: lets any number of processes on this machine open the directory. One of them runs
      the node, and another takes over when it exits. Pass the same settings in all of them.
    - ``seeds``: the peer addresses of nodes in a cluster to join. The node then listens for its
      peers at ``peer_listen``, by default on any free port. Without seeds, the node runs standalone
      and opens no port by default.
    - ``codec``: the default codec for buckets that do not have their own.
    - ``fields``: any other settings of `dynamo_py.NodeConfig`, as keyword arguments.

    Raises `WrongState` if another process is using the directory without sharing it, or if the
    cluster rejects the node. Raises `InvalidRequest` for an invalid setting. An exception from the
    block propagates unchanged.
    """
    if shared:
        directory = SharedDirectory(shared_config(data_dir, seeds, fields), is_guest=False)
        async with shared_store(directory, codec) as store:
            yield EmbeddedNode(directory, store)  # noqa: ASYNC119 - `for_trio`
        return
    config = embedded_config(data_dir, seeds, fields)
    async with unshared_node(config, has_own_thread=False) as (node, source):
        requests = EmbeddedRequests(node, source)
        if config.data_dir == IN_MEMORY:
            requests.follow(client_environment(node).clock)
        try:
            yield EmbeddedNode(node, Store(requests, codec=codec))  # noqa: ASYNC119 - `for_trio`
        finally:
            requests.is_closed = True


@asynccontextmanager
async def unshared_node(
    config: NodeConfig, *, has_own_thread: bool
) -> AsyncIterator[tuple[Node, RecordSource | None]]:
    """Run a node during the block. Provide it, and the source for its clients' inline reads."""
    environment = real_environment()
    # Leave the program's logging alone, unless the caller has chosen a level.
    if "log_level" in config.given:
        set_logging(config.log_level, config.log_format)
    opened: AbstractContextManager[NodeStorage]
    if config.data_dir == IN_MEMORY:
        environment = msgspec.structs.replace(environment, clock=MovableClock())
        opened = memory_storage(environment)
    else:
        opened = open_directory(
            config, environment, in_use_advice=_USE_SHARED, has_own_thread=has_own_thread
        )
    with opened as storage:
        async with running_node(config, environment, storage) as node:
            with own_source(node) as source:
                yield node, source
