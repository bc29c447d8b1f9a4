"""The store for programs without an event loop: the trio client without `await`.

    from dynamo_py.sync import connect

    with connect("127.0.0.1:7700") as store:
        carts = store.bucket("carts", codec="json")
        carts.overwrite("alice", ["apples"])
        print(carts.get("alice").one())

A program that lives long keeps one store open: ``store = connect(...)``, and ``store.close()`` at
its end. Any number of threads may use it at once. After a fork parent and child each have
connections of their own. Results, errors and resolvers are those of `dynamo_py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from dynamo_py.client.arguments import checked_access
from dynamo_py.client.backends.on_threads import Runner, ThreadedRequests
from dynamo_py.client.bucket import Store as AsyncStore
from dynamo_py.client.foreign_names import OPENING, answers_to
from dynamo_py.runtime.loop.real_clock import clock_and_random
from dynamo_py.sync import calls
from dynamo_py.sync.calls import Admin, Bucket, Scanned

if TYPE_CHECKING:
    import ssl

    from dynamo_py.sync.node import EmbeddedNode, open_node

__all__ = ["Admin", "Bucket", "EmbeddedNode", "Scanned", "Store", "connect", "open_node"]


def __getattr__(name: str) -> object:
    """What runs a node is imported when it is asked for: a client starts without it."""
    if name in ("EmbeddedNode", "open_node"):
        from dynamo_py.sync import node

        return getattr(node, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


class Store(calls.Store):
    """A connection to a cluster. `bucket` gives access to its keys."""

    def close(self) -> None:
        """Close all connections. Later calls raise `WrongState`. Safe to call more than once."""
        self._runner.close()

    def __enter__(self) -> Self:
        """The store, closed at the end of the body."""
        return self

    def __exit__(self, *error: object) -> None:
        """Close it."""
        self.close()


@answers_to(OPENING)
def connect(
    *addresses: str,
    cluster: str | None = None,
    codec: str | None = None,
    credential: str | None = None,
    tls: bool | str | ssl.SSLContext | None = None,
) -> Store:
    """Connect to a cluster through any node at ``addresses`` (``host:port``).

    The store then finds all nodes of the cluster, and follows changes of the ring. ``cluster`` is
    the name that the cluster must have, if it is given; ``codec`` is for buckets that name none.
    Raises `NodeUnavailable`, with a reason for each address, if no node answers.

    ``tls`` encrypts the connections. True trusts the authorities of this system, a path those in
    that PEM file; an `ssl.SSLContext` is used as it is. ``credential`` says who you are:
    ``"user:password"``, ``"token:…"``, ``"cert:FILE.pem"`` with your certificate and its key, or
    ``"file:FILE"`` with any of these in it. It means ``tls=True`` where ``tls`` is not given.

    What is not given comes from the environment variables ``DYN_NODES``, ``DYN_TLS`` and
    ``DYN_CREDENTIAL``. ``tls=False`` ignores the last two.
    """
    addresses, access = checked_access(addresses, credential, tls)
    requests = ThreadedRequests(clock_and_random, addresses, cluster=cluster, access=access)
    calls = AsyncStore(requests, codec=codec)
    return Store(calls, connected(requests))


def connected(requests: ThreadedRequests) -> Runner:
    """Connect, and return what runs the calls."""
    runner = Runner(requests)
    try:
        requests.connect()
    except BaseException:
        runner.close()
        raise
    return runner
