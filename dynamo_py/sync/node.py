"""`open_node` for programs without an event loop."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Self

from dynamo_py.client.arguments import OPEN
from dynamo_py.client.backends.on_threads import Runner, ThreadedRequests
from dynamo_py.client.bucket import Store as AsyncStore
from dynamo_py.client.foreign_names import NODE_SUGGESTIONS, answers
from dynamo_py.client.routing.requests import PAUSE_S, RING_S, ClosedLinks
from dynamo_py.client.values.codecs import ValueCodec
from dynamo_py.embedded.dropping import stop_when_dropped
from dynamo_py.embedded.memory import advance_clock, client_environment
from dynamo_py.embedded.requests import RequestsToOneNode
from dynamo_py.embedded.self_waits import GuardedRequests
from dynamo_py.embedded.settings import shared_config
from dynamo_py.embedded.sharing.directory import SharedDirectory
from dynamo_py.embedded.sharing.requests import RequestsToOwner
from dynamo_py.embedded.thread import NodeThread
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.net.tcp.sockets import CONNECT_S, Endpoint
from dynamo_py.node.node import Node
from dynamo_py.observability.deferred_log import flush_log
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


class _OneNode(RequestsToOneNode, GuardedRequests):
    """Sends all requests to the embedded node, even if it is a member of a cluster."""

    def __init__(self, address: str, host: NodeThread | SharedDirectory, node: Node | None) -> None:
        """``host`` opens a local socket to the node, so ``address`` is only a label.

        That socket needs neither TLS nor a credential (`OPEN`). ``node`` supplies the clock if it
        is an in-memory node, and is None for a shared directory.
        """
        self._source = host.source
        self._node_needs_this_thread = host.needs_this_thread
        ThreadedRequests.__init__(
            self,
            partial(client_environment, node),
            (address,),
            cluster=None,
            access=OPEN,
            look_up=lambda address, *_: [Endpoint(address, "")],
            connect=host.connect,
        )


class _OwnNode(_OneNode):
    """Sends all requests to a node that is not shared, which a forked process cannot reach."""

    def __init__(self, host: NodeThread) -> None:
        self._data_dir = host.data_dir
        super().__init__("this process", host, host.node)

    def _restart_after_fork(self) -> None:
        super()._restart_after_fork()
        if not self.is_closed:
            self._links = ClosedLinks(_in_another_process)


class _SharedRequests(RequestsToOwner, _OneNode):
    _inherited_ring_s = RING_S  # The fork itself may have caused a takeover.

    def __init__(self, directory: SharedDirectory) -> None:
        self._directory = directory
        _OneNode.__init__(self, directory.address, directory, None)


def _in_another_process() -> WrongState:
    return WrongState(
        "this node runs in the process that this one was forked from: give it a port by `listen`,"
        " and connect to that, or open it with shared=True or a file: URL"
    )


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
        requests = _OwnNode(node)
        store = AsyncStore(requests, codec=codec)
        return EmbeddedNode(node, Store(store, connected(requests)))
    except BaseException:
        node.close()
        raise


def open_shared(directory: SharedDirectory, codec: str | ValueCodec | None) -> EmbeddedNode:
    """Connect to the node of ``directory``. Closing the result also closes ``directory``."""
    with ExitStack() as on_failure:
        on_failure.callback(directory.close)
        requests = shared_requests(directory)
        on_failure.callback(requests.close)
        store = Store(AsyncStore(requests, codec=codec), Runner(requests))
        on_failure.pop_all()
    return EmbeddedNode(directory, store)


def shared_requests(directory: SharedDirectory) -> ThreadedRequests:
    """Wait until the node of ``directory`` answers, and return a client that is connected to it."""
    with ExitStack() as on_failure:
        requests = _SharedRequests(directory)
        on_failure.callback(requests.close)
        while True:
            try:
                requests.connect(CONNECT_S)
                break
            except DynamoError as error:
                directory.check_opening(error)  # Raises an error unless a retry may help.
            requests.run(requests.pause(PAUSE_S))
        directory.check_opened(requests.cluster)
        on_failure.pop_all()
    return requests
