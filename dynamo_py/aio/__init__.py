"""The client for asyncio programs.

    from dynamo_py.aio import open_store

    async with open_store("dynamo://127.0.0.1:7700") as store:
        carts = store.bucket("carts", codec="json")
        await carts.overwrite("alice", ["apples"])
        print((await carts.get("alice")).one())

In a long-running program, open one store with ``store = await open_store()``, and call ``await
store.aclose()`` at shutdown. All tasks of one event loop can share the store, and uvloop is
supported. Buckets, results and errors are the same classes as in `dynamo_py`, and you can import
them from either module.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Generator
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, Self

from dynamo_py.runtime.large_imports import postponing_collections

with postponing_collections():
    from dynamo_py.client import bucket
    from dynamo_py.client.admin import Admin
    from dynamo_py.client.arguments import checked_access, required_region
    from dynamo_py.client.backends.on_asyncio import AsyncioClient, AsyncioRuntime
    from dynamo_py.client.bucket import Bucket
    from dynamo_py.client.changes.changes import Change, Changes
    from dynamo_py.client.foreign_names import OPENING, answers, suggests_keywords
    from dynamo_py.client.parts.part import BucketPart
    from dynamo_py.client.properties import BucketProperties
    from dynamo_py.client.results import Context, Fetched, Hinted, Sibling, Stored, Updated
    from dynamo_py.client.scans.scanned import Scanned
    from dynamo_py.client.snapshots.views import Snapshot, SnapshotBucket
    from dynamo_py.client.timeouts import checked_timeout
    from dynamo_py.client.transactions import Transaction
    from dynamo_py.client.transport.client import StoreClient
    from dynamo_py.client.transport.connector import Connector
    from dynamo_py.client.urls import ClusterUrl, chosen_store, falls_back_to_dyn_url
    from dynamo_py.client.values.codecs import ValueCodec
    from dynamo_py.client.values.markers import DELETE, NEVER, UNCHANGED, Deletion, Never, Unchanged

from dynamo_py.errors import (
    ConditionFailed,
    CursorExpired,
    Damaged,
    DeadlineExceeded,
    DiskFull,
    DynamoError,
    InvalidRequest,
    Locked,
    LockLost,
    NodeUnavailable,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    QuorumNotMet,
    SiblingsFound,
    SnapshotLost,
    SomeFailed,
    StorageError,
    SyncFailed,
    TooManySiblings,
    UnreadableValue,
    WriteExpired,
    WrongState,
)
from dynamo_py.runtime.loop.real_clock import clock_and_random
from dynamo_py.wire.client.members import ReplicasPlan
from dynamo_py.wire.client.regions import Region

if TYPE_CHECKING:
    import ssl

    from dynamo_py.aio.node import EmbeddedNode, open_node

__all__ = [
    "DELETE",
    "NEVER",
    "UNCHANGED",
    "Admin",
    "Bucket",
    "BucketPart",
    "BucketProperties",
    "Change",
    "Changes",
    "ConditionFailed",
    "Context",
    "CursorExpired",
    "Damaged",
    "DeadlineExceeded",
    "Deletion",
    "DiskFull",
    "DynamoError",
    "EmbeddedNode",
    "Fetched",
    "Hinted",
    "InvalidRequest",
    "LockLost",
    "Locked",
    "Never",
    "NodeUnavailable",
    "Opening",
    "Overloaded",
    "PermissionDenied",
    "ProtocolError",
    "QuorumNotMet",
    "Region",
    "ReplicasPlan",
    "Scanned",
    "Sibling",
    "SiblingsFound",
    "Snapshot",
    "SnapshotBucket",
    "SnapshotLost",
    "SomeFailed",
    "StorageError",
    "Store",
    "Stored",
    "SyncFailed",
    "TooManySiblings",
    "Transaction",
    "Unchanged",
    "UnreadableValue",
    "Updated",
    "ValueCodec",
    "WriteExpired",
    "WrongState",
    "connect",
    "open_node",
    "open_store",
]


def __getattr__(name: str) -> object:
    """Import the embedded node lazily, so that programs that only connect start faster."""
    if name in ("EmbeddedNode", "open_node"):
        from dynamo_py.aio import node

        return getattr(node, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


@answers({"close": "aclose()"})
class Store(bucket.Store):
    """A connection to a cluster or to an embedded node. Call `bucket` to read and write keys."""

    def __init__(self, requests: AsyncioClient, *, codec: str | ValueCodec | None = None) -> None:
        """See `dynamo_py.Store`."""
        super().__init__(requests, codec=codec)
        self._close = requests.runtime.aclose

    async def aclose(self) -> None:
        """Close all connections. Later calls raise `WrongState`. Safe to call more than once."""
        await self._close()

    async def __aenter__(self) -> Self:
        """Return the store, which is closed at the end of the block."""
        return self

    async def __aexit__(self, *error: object) -> None:
        """Close the store."""
        await self.aclose()


class _Closable(Protocol):
    async def aclose(self) -> None: ...


class Opening[T: _Closable]:
    """The result of `connect`, `open_node` or `open_store`. Either ``await`` it, or use it with
    ``async with``."""

    def __init__(
        self, open_it: Callable[[], Awaitable[T]], opener: str = "connect or open_node"
    ) -> None:
        self._opener = opener
        self._open = open_it
        self._opened: T

    def __repr__(self) -> str:
        return f"<Opening from {self._opener}: await it, or use it with `async with`>"

    def __await__(self) -> Generator[Any, None, T]:
        """Open the store or node. You must close it yourself with ``aclose``."""
        _check_loop()
        return self._open().__await__()

    async def __aenter__(self) -> T:
        """Open the store or node for the duration of the block."""
        _check_loop()
        self._opened = await self._open()
        return self._opened

    async def __aexit__(self, *error: object) -> None:
        """Close the store or node."""
        await self._opened.aclose()

    if not TYPE_CHECKING:  # Hidden, so that type checkers report a missing `await` or `async`.

        def __enter__(self) -> NoReturn:
            """Raise an error that says where ``async`` is missing."""
            _check_loop()
            raise WrongState(f"write `async with` before {self._opener}, not `with`")

        __exit__ = __enter__

        def __getattr__(self, name: str) -> NoReturn:
            """Raise an error that says where ``await`` is missing."""
            raise AttributeError(
                f"{name!r} is there once it is open: write `await` before {self._opener}, or"
                " `async with`"
            )


def _check_loop() -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        raise WrongState(
            "dynamo_py.aio needs asyncio: in trio use dynamo_py, without an event loop"
            " dynamo_py.sync"
        ) from None


@suggests_keywords(OPENING)
@falls_back_to_dyn_url
def connect(
    *addresses: str,
    cluster: str | None = None,
    region: str | None = None,
    codec: str | ValueCodec | None = None,
    credential: str | None = None,
    tls: bool | str | ssl.SSLContext | None = None,
    timeout: float | None = None,
) -> Opening[Store]:
    """Connect to a cluster. Await the result, or use it with ``async with``, to get a `Store`.

    Each address is the ``"host:port"`` of any node. The client discovers the other nodes, and keeps
    track of them as nodes join and leave.

    - ``cluster``: the name that the cluster must have, to guard against using the wrong cluster.
    - ``region``: the region that the nodes must be in. The default is ``DYN_REGION``, and ``""``
      accepts any region. The call raises `WrongState` if the nodes are in another region, or if
      they are not all in the same region. The store never switches to another region.
    - ``codec``: the default codec for buckets that do not have their own.
    - ``tls``: encrypts the connections. Pass True to trust the system's certificate authorities,
      the path of a PEM file to trust the authorities in that file, or your own `ssl.SSLContext`.
    - ``credential``: ``"user:password"``, ``"token:…"``, ``"cert:FILE.pem"`` for a file with your
      certificate and its key, or ``"file:FILE"`` for a file that contains any of these strings. A
      credential implies ``tls=True`` unless you pass ``tls``.
    - ``timeout``: the timeout in seconds for connecting, and for every call that has none of its
      own. A call that handles many keys allows this time for each key or page.

    If you omit the addresses, ``tls`` or ``credential``, they are taken from the environment
    variables ``DYN_NODES``, ``DYN_TLS`` and ``DYN_CREDENTIAL``. With ``tls=False``, ``DYN_TLS`` and
    ``DYN_CREDENTIAL`` are ignored. If ``DYN_NODES`` is not set either, ``DYN_URL`` applies.

    Raises `NodeUnavailable`, with the reason for each address, if no node replies, and
    `PermissionDenied` if a node rejects the credential.
    """
    addresses, access = checked_access(addresses, credential, tls)
    required = required_region(region)
    timeout_s = checked_timeout(timeout)

    async def open_it() -> Store:
        connector = Connector(
            addresses, access, cluster=cluster, region=required, defers_links=True
        )
        requests = StoreClient(AsyncioRuntime(clock_and_random()), connector)
        requests.default_timeout.set(timeout_s)
        return await connected(requests, codec)

    return Opening(open_it)


def open_store(
    url: str | os.PathLike[str] | None = None,
    *,
    cluster: str | None = None,
    region: str | None = None,
    codec: str | ValueCodec | None = None,
    credential: str | None = None,
    tls: bool | str | ssl.SSLContext | None = None,
    timeout: float | None = None,
) -> Opening[Store]:
    """Open the `Store` that ``url`` names. Await the result, or use it with ``async with``.

    - ``memory:`` is a new, empty store that keeps its data until it is closed.
    - ``file:data`` or ``file:///var/lib/app`` is a directory, which any number of processes on this
      machine can share. ``Path("data")`` is the same as ``"file:data"``.
    - ``dynamo://host:7700,host:7700?region=eu`` is a cluster. ``dynamos://`` requires TLS. To log
      in, put ``user:password@`` or ``token:TOKEN@`` before the hosts.

    Without ``url``, the call uses the environment variable ``DYN_URL``. If that is not set either,
    it connects to the addresses in ``DYN_NODES``.

    The keywords are the same as for `connect`, and override the URL's options of the same names.
    ``memory:`` and ``file:`` ignore all except ``codec`` and ``timeout``, so that one call suits
    any URL.

    Raises `InvalidRequest` for an invalid URL, and otherwise the errors of `connect` or
    `open_node`. No error contains the URL's password.
    """
    chosen = chosen_store(
        url,
        os.environ,
        cluster=cluster,
        region=region,
        codec=codec,
        credential=credential,
        tls=tls,
        timeout=timeout,
    )
    if isinstance(chosen, ClusterUrl):
        return Opening(lambda: connect(*chosen.addresses, **chosen.options), "open_store")
    from dynamo_py.aio.node import StoreWithNode, open_node

    async def open_it() -> Store:
        node = await open_node(chosen.directory, **chosen.node_options)
        node.store.low_level.requests.default_timeout.set(chosen.options.get("timeout"))
        return StoreWithNode(node, chosen.options.get("codec"))

    return Opening(open_it, "open_store")


async def connected(requests: AsyncioClient, codec: str | ValueCodec | None) -> Store:
    """Connect ``requests`` and return a store that uses it. On failure, close ``requests``."""
    try:
        store = Store(requests, codec=codec)
        await requests.runtime.connect()
    except BaseException:
        await requests.runtime.aclose()
        raise
    return store
