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
from dynamo_py.client.foreign_names import OF_A_NODE, answers
from dynamo_py.embedded import NodeThread, of_one_node
from dynamo_py.runtime.environment import as_given
from dynamo_py.runtime.loop.real_clock import clock_and_random
from dynamo_py.wire.client.cluster import Ring


@answers(OF_A_NODE)
class EmbeddedNode:
    """A node that runs in this process, on a thread of its own, and the store that it serves."""

    store: Store

    def __init__(self, node: NodeThread, store: Store) -> None:
        self._node = node
        self.store = store

    @property
    def addresses(self) -> dict[str, str]:
        """The addresses at which it listens, by role; empty for a node that is alone."""
        return self._node.addresses

    async def aclose(self) -> None:
        """End the node, once it has answered the requests in flight."""
        await self.store.aclose()
        await asyncio.to_thread(self._node.close)

    async def __aenter__(self) -> Self:
        """The node, closed at the end of the body."""
        return self

    async def __aexit__(self, *error: object) -> None:
        """Close it."""
        await self.aclose()


class _OneNode(AsyncioRequests):
    """Requests to the node in this process alone."""

    def _learn(self, ring: Ring) -> None:
        super()._learn(of_one_node(ring))


def open_node(
    data_dir: str | Path,
    *,
    seeds: Iterable[str] = (),
    codec: str | None = None,
    **fields: Any,
) -> Opening[EmbeddedNode]:
    """Run a node in this process until it is closed; ``node.store`` is its store.

    ``fields`` are those of `dynamo_py.NodeConfig`. Alone the node opens no listener and
    needs no other node. With ``seeds``, peer addresses of a cluster's nodes, it joins that
    cluster, and listens for its peers at ``peer_listen`` (any free port by default). ``codec`` is
    for buckets that name none.

    Raises `WrongState` where another process uses the directory or the cluster refuses the
    node, `InvalidRequest` for wrong fields.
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
