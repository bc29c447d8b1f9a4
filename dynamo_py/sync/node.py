"""`open_node` for programs without an event loop."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any, Self

from dynamo_py.client.arguments import OPEN
from dynamo_py.client.backends.on_threads import ThreadedRequests
from dynamo_py.client.bucket import Store as AsyncStore
from dynamo_py.client.foreign_names import OF_A_NODE, answers
from dynamo_py.client.routing.requests import ClosedLinks
from dynamo_py.embedded import NodeThread, of_one_node
from dynamo_py.errors import WrongState
from dynamo_py.net.tcp.sockets import Endpoint
from dynamo_py.runtime.loop.real_clock import clock_and_random
from dynamo_py.sync import Store, connected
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

    def close(self) -> None:
        """End the node, once it has answered the requests in flight."""
        self.store.close()
        self._node.close()

    def __enter__(self) -> Self:
        """The node, closed at the end of the body."""
        return self

    def __exit__(self, *error: object) -> None:
        """Close it."""
        self.close()


class _OneNode(ThreadedRequests):
    """Requests to the node in this process alone."""

    def _begin_in_fork(self) -> None:
        super()._begin_in_fork()
        if not self.is_closed:
            self._links = ClosedLinks(_in_another_process)

    def _learn(self, ring: Ring) -> None:
        super()._learn(of_one_node(ring))


def _in_another_process() -> WrongState:
    return WrongState(
        "this node runs in the process that this one was forked from: give it a port by `listen`,"
        " and connect to that"
    )


def open_node(
    data_dir: str | Path,
    *,
    seeds: Iterable[str] = (),
    codec: str | None = None,
    **fields: Any,
) -> EmbeddedNode:
    """Run a node in this process until it is closed; ``node.store`` is its store.

    ``fields`` are those of `dynamo_py.NodeConfig`. Alone the node opens no listener and
    needs no other node. With ``seeds``, peer addresses of a cluster's nodes, it joins that
    cluster, and listens for its peers at ``peer_listen`` (any free port by default). ``codec`` is
    for buckets that name none.

    Raises `WrongState` where another process uses the directory or the cluster refuses the
    node, `InvalidRequest` for wrong fields.
    """
    node = NodeThread(data_dir=data_dir, seeds=seeds, **fields)
    try:
        node.wait_started()
        requests = _OneNode(
            clock_and_random,
            ("this process",),
            cluster=None,
            access=OPEN,
            look_up=lambda address, *_: [Endpoint(address, "")],
            connect=node.connect,
        )
        store = AsyncStore(requests, codec=codec)
        return EmbeddedNode(node, Store(store, connected(requests)))
    except BaseException:
        node.close()
        raise
