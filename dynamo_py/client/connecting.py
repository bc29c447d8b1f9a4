"""`connect`: a `Store` for a cluster, connected for as long as a body runs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from dynamo_py.client.arguments import OPEN, ClientSecurity, checked_access
from dynamo_py.client.backends.on_trio import TrioRequests
from dynamo_py.client.bucket import Store
from dynamo_py.client.foreign_names import OPENING, answers_to
from dynamo_py.client.routing.node_stats import NodeStats, of_this_event_loop
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.outside_trio import for_trio

if TYPE_CHECKING:
    import ssl


@answers_to(OPENING)
@for_trio
async def connect(
    *addresses: str,
    cluster: str | None = None,
    codec: str | None = None,
    credential: str | None = None,
    tls: bool | str | ssl.SSLContext | None = None,
) -> AsyncIterator[Store]:
    """Connect to a cluster through any node at ``addresses`` (``host:port``).

    The store then connects to all nodes of the cluster, and follows changes of the ring.
    ``cluster`` is the name that the cluster must have, if it is given; ``codec`` is for buckets
    that name none. Raises `NodeUnavailable`, with a reason for each address, if no node answers. An
    exception of the body leaves as it is.

    ``tls`` encrypts the connections. True trusts the authorities of this system, a path those in
    that PEM file; an `ssl.SSLContext` is used as it is. ``credential`` says who you are:
    ``"user:password"``, ``"token:…"``, ``"cert:FILE.pem"`` with your certificate and its key, or
    ``"file:FILE"`` with any of these in it. It means ``tls=True`` where ``tls`` is not given.

    What is not given comes from the environment variables ``DYN_NODES``, ``DYN_TLS`` and
    ``DYN_CREDENTIAL``. ``tls=False`` ignores the last two.
    """
    addresses, access = checked_access(addresses, credential, tls)
    environment = real_environment()
    async with connect_in(
        environment,
        addresses,
        cluster=cluster,
        codec=codec,
        access=access,
        stats=of_this_event_loop(environment.random),
    ) as store:
        yield store  # noqa: ASYNC119 - `for_trio`


@asynccontextmanager
async def connect_in(
    environment: Environment,
    addresses: tuple[str, ...],
    *,
    cluster: str | None = None,
    codec: str | None = None,
    access: ClientSecurity = OPEN,
    stats: NodeStats | None = None,
) -> AsyncIterator[Store]:
    """As `connect`, in the given environment."""
    requests = TrioRequests(environment, addresses, cluster=cluster, access=access, stats=stats)
    store = Store(requests, codec=codec, process_name=environment.process_name)
    try:
        async with background() as nursery:
            nursery.start_soon(requests.run)
            await requests.wait_connected()
            yield store
    finally:
        requests.close()
