"""`open_node` for asyncio programs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import AsyncExitStack
from datetime import timedelta
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any, NoReturn, Self, cast

from dynamo_py.aio import Opening, Store, connected
from dynamo_py.client.backends.in_threads import in_background
from dynamo_py.client.backends.on_asyncio import AsyncioClient, AsyncioRuntime
from dynamo_py.client.foreign_names import NODE_SUGGESTIONS, answers
from dynamo_py.client.transport.client import StoreClient
from dynamo_py.client.values.codecs import ValueCodec
from dynamo_py.embedded.connectors import OwnNodeConnector
from dynamo_py.embedded.dropping import stop_when_dropped
from dynamo_py.embedded.inline.requests import InlineReader
from dynamo_py.embedded.memory import advance_clock, client_environment
from dynamo_py.embedded.settings import shared_config
from dynamo_py.embedded.sharing.connector import DirectoryConnector
from dynamo_py.embedded.sharing.directory import SharedDirectory
from dynamo_py.embedded.thread import NodeThread
from dynamo_py.runtime.application.exiting import when_dropped
from dynamo_py.runtime.environment import as_given


@answers(NODE_SUGGESTIONS)
class EmbeddedNode:
    """A node that runs in its own thread of your process. Use its ``store`` to read and write."""

    store: Store

    def __init__(self, node: NodeThread | SharedDirectory, store: Store) -> None:
        self._node = node
        self.store = store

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

    async def aclose(self) -> None:
        """Close the store, and stop the node after it has replied to the requests in flight."""
        await self.store.aclose()
        await _in_thread(self._node.close)

    async def __aenter__(self) -> Self:
        """Return the node, which is closed at the end of the block."""
        return self

    async def __aexit__(self, *error: object) -> None:
        """Close the node."""
        await self.aclose()


class StoreWithNode(Store):
    """An embedded store from `open_store`, whose caller has no other way to close the node."""

    def __init__(self, node: EmbeddedNode, codec: str | ValueCodec | None) -> None:
        super().__init__(cast(AsyncioClient, node.store.low_level.requests), codec=codec)
        self._close = node.aclose


class _Handle:
    """Stands in for a client in its store and buckets, to show when the program has dropped them.

    The client itself is never garbage, because the event loop refers to its tasks.
    """

    # Every get or put reads these, and `__getattr__` is slow.
    ring_digest = property(attrgetter("_requests.ring_digest"))
    writes = property(attrgetter("_requests.writes"))
    default_timeout = property(attrgetter("_requests.default_timeout"))

    def __init__(self, requests: AsyncioClient) -> None:
        self._requests = requests
        when_dropped(self, requests.runtime.close_soon)

    def __getattr__(self, name: str) -> object:
        found = getattr(self._requests, name)
        if callable(found):
            setattr(self, name, found)
        return found

    def __reduce__(self) -> NoReturn:
        self._requests.__reduce__()


def _embedded(
    node: NodeThread | SharedDirectory, requests: AsyncioClient, codec: str | ValueCodec | None
) -> EmbeddedNode:
    """Return ``node`` with a store. The node stops once nothing refers to that store's handle."""
    handle = cast(AsyncioClient, _Handle(requests))
    stop_when_dropped(handle, node)
    return EmbeddedNode(node, Store(handle, codec=codec))


async def _in_thread(work: Callable[[], None]) -> None:
    """Like `asyncio.to_thread`, whose executor accepts no work after the main thread has ended."""
    done: Future[None] = Future()
    done.set_running_or_notify_cancel()  # A cancelled caller does not stop the work.

    def run() -> None:
        try:
            work()
        except BaseException as error:  # noqa: ASYNC103 - the caller raises it
            done.set_exception(error)
        else:
            done.set_result(None)

    if in_background(run) is None:
        run()
    await asyncio.wrap_future(done)


def open_node(
    data_dir: str | Path | None,
    *,
    shared: bool = False,
    seeds: Iterable[str] = (),
    codec: str | ValueCodec | None = None,
    **fields: Any,
) -> Opening[EmbeddedNode]:
    """Run a node inside this process until you close it.

    Await the result, or use it with ``async with``. The node keeps its data in ``data_dir``. Use
    ``node.store`` to read and write it.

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

    async def open_it() -> EmbeddedNode:
        if shared:
            config = shared_config(data_dir, seeds, fields)
            return await _open_shared(SharedDirectory(config, is_guest=False), codec)
        node = NodeThread(data_dir=data_dir, seeds=seeds, **fields)
        try:
            await _in_thread(node.wait_started)
            runtime = AsyncioRuntime(client_environment(node.node), as_given, node.connect_async)
            connector = OwnNodeConnector(node.data_dir)
            requests = StoreClient(runtime, connector, partial(InlineReader, node.source))
            await connected(requests, codec)
            return _embedded(node, requests, codec)
        except BaseException:
            await _in_thread(node.close)
            raise

    return Opening(open_it)


async def _open_shared(directory: SharedDirectory, codec: str | ValueCodec | None) -> EmbeddedNode:
    """Connect to the node of ``directory``. Closing the result also closes ``directory``."""
    async with AsyncExitStack() as on_failure:
        on_failure.push_async_callback(_in_thread, directory.close)
        connector = DirectoryConnector(directory)
        environment = client_environment(None)
        runtime = AsyncioRuntime(environment, as_given, lambda _: connector.dial(asyncio.sleep))
        requests = StoreClient(runtime, connector, partial(InlineReader, directory.source))
        on_failure.push_async_callback(runtime.aclose)
        node = _embedded(directory, requests, codec)
        await connector.open(requests.session, runtime.connect)
        on_failure.pop_all()
    return node
