"""The store for asyncio programs.

    from dynamo_py.aio import connect

    async with connect("127.0.0.1:7700") as store:
        carts = store.bucket("carts", codec="json")
        await carts.overwrite("alice", ["apples"])
        print((await carts.get("alice")).one())

A program that lives long keeps one store open: ``store = await connect(...)``, and ``await
store.aclose()`` at its end. All tasks of one event loop may use it; uvloop will do, too.
Buckets, results, errors and resolvers are those of `dynamo_py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from typing import TYPE_CHECKING, Any, Generic, NoReturn, Protocol, Self, TypeVar

from dynamo_py.client import bucket
from dynamo_py.client.admin import Admin
from dynamo_py.client.arguments import checked_access
from dynamo_py.client.backends.on_asyncio import AsyncioRequests
from dynamo_py.client.bucket import Bucket
from dynamo_py.client.foreign_names import OPENING, answers, answers_to
from dynamo_py.client.scans.scanned import Scanned
from dynamo_py.errors import WrongState
from dynamo_py.runtime.loop.real_clock import clock_and_random

if TYPE_CHECKING:
    import ssl

    from dynamo_py.aio.node import EmbeddedNode, open_node

__all__ = [
    "Admin",
    "Bucket",
    "EmbeddedNode",
    "Opening",
    "Scanned",
    "Store",
    "connect",
    "open_node",
]


def __getattr__(name: str) -> object:
    """What runs a node is imported when it is asked for: a client starts without it."""
    if name in ("EmbeddedNode", "open_node"):
        from dynamo_py.aio import node

        return getattr(node, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


@answers({"close": "aclose()"})
class Store(bucket.Store):
    """A connection to a cluster. `bucket` gives access to its keys."""

    def __init__(self, requests: AsyncioRequests, *, codec: str | None = None) -> None:
        """As `dynamo_py.Store`."""
        super().__init__(requests, codec=codec)
        self._close = requests.aclose

    async def aclose(self) -> None:
        """Close all connections. Later calls raise `WrongState`. Safe to call more than once."""
        await self._close()

    async def __aenter__(self) -> Self:
        """The store, closed at the end of the body."""
        return self

    async def __aexit__(self, *error: object) -> None:
        """Close it."""
        await self.aclose()


class _Closable(Protocol):
    async def aclose(self) -> None: ...


T = TypeVar("T", bound=_Closable)


class Opening(Generic[T]):
    """What `connect` and `open_node` return: for ``async with`` or for ``await``."""

    def __init__(self, open_it: Callable[[], Awaitable[T]]) -> None:
        self._open = open_it
        self._opened: T

    def __await__(self) -> Generator[Any, None, T]:
        """Open it; close it yourself with ``aclose``."""
        _check_loop()
        return self._open().__await__()

    async def __aenter__(self) -> T:
        """Open it until the end of the body."""
        _check_loop()
        self._opened = await self._open()
        return self._opened

    async def __aexit__(self, *error: object) -> None:
        """Close it."""
        await self._opened.aclose()

    if not TYPE_CHECKING:  # Type checkers find a forgotten `await` or `async` by themselves.

        def __enter__(self) -> NoReturn:
            """Raise an error that says where ``async`` is missing."""
            _check_loop()
            raise WrongState("write `async with` before connect or open_node, not `with`")

        __exit__ = __enter__

        def __getattr__(self, name: str) -> NoReturn:
            """Raise an error that says where ``await`` is missing."""
            raise AttributeError(
                f"{name!r} is there once it is open: write `await` before connect or open_node, or"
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


@answers_to(OPENING)
def connect(
    *addresses: str,
    cluster: str | None = None,
    codec: str | None = None,
    credential: str | None = None,
    tls: bool | str | ssl.SSLContext | None = None,
) -> Opening[Store]:
    """Connect to a cluster through any node at ``addresses`` (``host:port``).

    The store then connects to all nodes of the cluster, and follows changes of the ring.
    ``cluster`` is the name that the cluster must have, if it is given; ``codec`` is for buckets
    that name none. Raises `NodeUnavailable`, with a reason for each address, if no node answers.

    ``tls`` encrypts the connections. True trusts the authorities of this system, a path those in
    that PEM file; an `ssl.SSLContext` is used as it is. ``credential`` says who you are:
    ``"user:password"``, ``"token:…"``, ``"cert:FILE.pem"`` with your certificate and its key, or
    ``"file:FILE"`` with any of these in it. It means ``tls=True`` where ``tls`` is not given.

    What is not given comes from the environment variables ``DYN_NODES``, ``DYN_TLS`` and
    ``DYN_CREDENTIAL``. ``tls=False`` ignores the last two.
    """
    addresses, access = checked_access(addresses, credential, tls)

    async def open_store() -> Store:
        requests = AsyncioRequests(clock_and_random(), addresses, cluster=cluster, access=access)
        return await connected(requests, codec)

    return Opening(open_store)


async def connected(requests: AsyncioRequests, codec: str | None) -> Store:
    """The store that sends these requests, once it is connected."""
    try:
        store = Store(requests, codec=codec)
        await requests.connect()
    except BaseException:
        await requests.aclose()
        raise
    return store
