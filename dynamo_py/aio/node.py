"""`open_node` for asyncio programs."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Self

from dynamo_py.aio import Opening, Store, connected
from dynamo_py.client.arguments import OPEN
from dynamo_py.client.backends.on_asyncio import AsyncioRequests
from dynamo_py.client.foreign_names import NODE_SUGGESTIONS, answers
from dynamo_py.embedded.thread import NodeThread, of_one_node
from dynamo_py.runtime.environment import as_given
from dynamo_py.runtime.loop.real_clock import clock_and_random
from dynamo_py.wire.client.cluster import Ring


@answers(NODE_SUGGESTIONS)
class EmbeddedNode:
    """A node that runs in its own thread of your process. Use its ``store`` to read and write."""

    store: Store

    def __init__(self, node: NodeThread, store: Store) -> None:
        self._node = node
        self.store = store

    @property
    def addresses(self) -> dict[str, str]:
        """The addresses on which the node listens, by role (``client``, ``peer`` or ``http``).
        Empty for a standalone node that opens no port."""
        return self._node.addresses

    def advance_clock(self, seconds: float) -> None:
        """Move the clock of an in-memory node forward, so that values and locks expire sooner.

        Use it in tests instead of sleeping. Raises `WrongState` if the node has a data directory.
        """
        self._node.advance_clock(seconds)

    async def aclose(self) -> None:
        """Close the store, and stop the node after it has replied to the requests in flight."""
        await self.store.aclose()
        await asyncio.to_thread(self._node.close)

    async def __aenter__(self) -> Self:
        """Return the node, which is closed at the end of the block."""
        return self

    async def __aexit__(self, *error: object) -> None:
        """Close the node."""
        await self.aclose()


class _OneNode(AsyncioRequests):
    """Sends all requests to the embedded node, even if it is a member of a cluster."""

    def _learn(self, ring: Ring) -> None:
        super()._learn(of_one_node(ring))


def open_node(
    data_dir: str | Path | None,
    *,
    seeds: Iterable[str] = (),
    codec: str | None = None,
    **fields: Any,
) -> Opening[EmbeddedNode]:
    """Run a node inside this process until you close it.

    Await the result, or use it with ``async with``. The node keeps its data in ``data_dir``. Use
    ``node.store`` to read and write it.

    - ``data_dir``: a directory, or None to keep the data in memory until the node is closed.
    - ``seeds``: the peer addresses of nodes in a cluster to join. The node then listens for its
      peers at ``peer_listen``, by default on any free port. Without seeds, the node runs standalone
      and opens no port by default.
    - ``codec``: the default codec for buckets that do not have their own.
    - ``fields``: any other settings of `dynamo_py.NodeConfig`, as keyword arguments.

    Raises `WrongState` if another process is using the directory or the cluster rejects the node,
    and `InvalidRequest` for an invalid setting.
    """

    async def open_it() -> EmbeddedNode:
        node = NodeThread(data_dir=data_dir, seeds=seeds, **fields)

        async def connect(address: str) -> socket.socket:
            to_node = node.connect(address, 0)
            to_node.setblocking(False)
            return to_node

        try:
            await asyncio.to_thread(node.wait_started)
            requests = _OneNode(
                clock_and_random(),
                ("this process",),
                cluster=None,
                access=OPEN,
                look_up=as_given,
                connect=connect,
            )
            return EmbeddedNode(node, await connected(requests, codec))
        except BaseException:
            await asyncio.to_thread(node.close)
            raise

    return Opening(open_it)
