"""`open_node` for programs without an event loop."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Self

from dynamo_py.client.backends.on_threads import Runner, ThreadRuntime
from dynamo_py.client.bucket import Store as AsyncStore
from dynamo_py.client.foreign_names import NODE_SUGGESTIONS, answers
from dynamo_py.client.transport.client import StoreClient
from dynamo_py.client.transport.connector import Connector
from dynamo_py.client.transport.retries import PAUSE_S
from dynamo_py.client.values.codecs import ValueCodec
from dynamo_py.embedded.connectors import OwnNodeConnector
from dynamo_py.embedded.dropping import stop_when_dropped
from dynamo_py.embedded.inline.requests import InlineReader
from dynamo_py.embedded.memory import advance_clock
from dynamo_py.embedded.self_waits import GuardedRuntime
from dynamo_py.embedded.settings import shared_config
from dynamo_py.embedded.sharing.connector import DirectoryConnector
from dynamo_py.embedded.sharing.directory import SharedDirectory
from dynamo_py.embedded.thread import NodeThread
from dynamo_py.errors import DynamoError
from dynamo_py.net.tcp.sockets import CONNECT_S
from dynamo_py.node.node import Node
from dynamo_py.runtime.observability.deferred_log import flush_log
from dynamo_py.sync import Store, connected


@answers(NODE_SUGGESTIONS)
class EmbeddedNode:
    """A node that runs in its own thread of your process. Use its ``store`` to read and write."""

    store: Store

    def __init__(self, node: NodeThread | SharedDirectory, store: Store) -> None:
        self._node = node
        self.store = store
        stop_when_dropped(store._runner, node)  # Each bucket, scan and lease has the runner too.

    def __repr__(self) -> str:
        return f"<EmbeddedNode of {self.store!r}>"

    @property
    def addresses(self) -> dict[str, str]:
        """The addresses on which the node listens, by role (``client``, ``peer`` or ``http``).
        Empty for a standalone node that opens no port."""
        return self._node.addresses

    def advance_clock(self, seconds: float | timedelta) -> None:
        """Move the clock of an in-memory node forward, so that values and locks expire sooner.

        Use it in tests instead of sleeping. Raises `WrongState` if the node has a data directory.
        """
        advance_clock(self._node.node if isinstance(self._node, NodeThread) else None, seconds)

    def close(self) -> None:
        """Close the store, and stop the node after it has replied to the requests in flight."""
        flush_log()  # A log handler may write to this store.
        self.store.close()
        self._node.close()

    def __enter__(self) -> Self:
        """Return the node, which is closed at the end of the block."""
        return self

    def __exit__(self, *error: object) -> None:
        """Close the node."""
        self.close()


class StoreWithNode(Store):
    """An embedded store from `open_store`, whose caller has no other way to close the node."""

    def __init__(self, node: EmbeddedNode) -> None:
        super().__init__(node.store._calls, node.store._runner)
        self._node = node

    def close(self) -> None:
        """Close the store and its node. Safe to call more than once."""
        self._node.close()


def _client(
    host: NodeThread | SharedDirectory, connector: Connector, node: Node | None
) -> StoreClient[ThreadRuntime]:
    runtime = GuardedRuntime(node, host.connect, host.needs_this_thread)
    return StoreClient(runtime, connector, partial(InlineReader, host.source))


def open_node(
    data_dir: str | Path | None,
    *,
    shared: bool = False,
    seeds: Iterable[str] = (),
    codec: str | ValueCodec | None = None,
    **fields: Any,
) -> EmbeddedNode:
    """Run a node inside this process until you close it.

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
    cluster rejects the node. Raises `InvalidRequest` for an invalid setting.
    """
    if shared:
        return open_shared(
            SharedDirectory(shared_config(data_dir, seeds, fields), is_guest=False), codec
        )
    node = NodeThread(data_dir=data_dir, seeds=seeds, **fields)
    try:
        node.wait_started()
        requests = _client(node, OwnNodeConnector(node.data_dir), node.node)
        store = AsyncStore(requests, codec=codec)
        return EmbeddedNode(node, Store(store, connected(requests.runtime)))
    except BaseException:
        node.close()
        raise


def open_shared(directory: SharedDirectory, codec: str | ValueCodec | None) -> EmbeddedNode:
    """Connect to the node of ``directory``. Closing the result also closes ``directory``."""
    with ExitStack() as on_failure:
        on_failure.callback(directory.close)
        requests = shared_requests(directory)
        on_failure.callback(requests.runtime.close)
        store = Store(AsyncStore(requests, codec=codec), Runner(requests.runtime))
        on_failure.pop_all()
    return EmbeddedNode(directory, store)


def shared_requests(directory: SharedDirectory) -> StoreClient[ThreadRuntime]:
    """Wait until the node of ``directory`` answers, and return a client that is connected to it."""
    with ExitStack() as on_failure:
        requests = _client(directory, DirectoryConnector(directory), None)
        on_failure.callback(requests.runtime.close)
        while True:
            try:
                requests.runtime.connect(CONNECT_S)
                break
            except DynamoError as error:
                directory.check_opening(error)  # Raises an error unless a retry may help.
            requests.runtime.run(requests.pause(PAUSE_S))
        directory.check_opened(requests.cluster)
        on_failure.pop_all()
    return requests
