"""`connect` for trio: a context manager that provides a `Store` connected to a cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from dynamo_py.client.arguments import OPEN, ClientSecurity, checked_access, required_region
from dynamo_py.client.backends.on_trio import TrioRuntime
from dynamo_py.client.bucket import Store
from dynamo_py.client.foreign_names import OPENING, suggests_keywords
from dynamo_py.client.routing.node_stats import NodeStats, of_this_event_loop
from dynamo_py.client.timeouts import checked_timeout
from dynamo_py.client.transport.client import StoreClient
from dynamo_py.client.transport.connector import Connector
from dynamo_py.client.urls import falls_back_to_dyn_url
from dynamo_py.client.values.codecs import ValueCodec
from dynamo_py.net.tcp.real_environment import TcpTransport, real_environment
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.outside_trio import for_trio

if TYPE_CHECKING:
    import ssl


@suggests_keywords(OPENING)
@falls_back_to_dyn_url
@for_trio
async def connect(
    *addresses: str,
    cluster: str | None = None,
    region: str | None = None,
    codec: str | ValueCodec | None = None,
    credential: str | None = None,
    tls: bool | str | ssl.SSLContext | None = None,
    timeout: float | None = None,
) -> AsyncIterator[Store]:
    """Connect to a cluster, and provide a `Store` for the duration of an ``async with`` block.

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
    `PermissionDenied` if a node rejects the credential. An exception from the block propagates
    unchanged.
    """
    addresses, access = checked_access(addresses, credential, tls)
    environment = real_environment()
    async with connect_in(
        environment,
        addresses,
        cluster=cluster,
        region=required_region(region),
        codec=codec,
        access=access,
        timeout_s=checked_timeout(timeout),
        stats=of_this_event_loop(environment.random),
    ) as store:
        yield store  # noqa: ASYNC119 - `for_trio`


@asynccontextmanager
async def connect_in(
    environment: Environment,
    addresses: tuple[str, ...],
    *,
    cluster: str | None = None,
    region: str = "",
    codec: str | ValueCodec | None = None,
    access: ClientSecurity = OPEN,
    timeout_s: float | None = None,
    stats: NodeStats | None = None,
) -> AsyncIterator[Store]:
    """Connect like `connect`, but use the clock and network of ``environment``."""
    is_real = isinstance(environment.transport, TcpTransport)
    # A simulation stands for long-lived clients, whose routing its first requests should show.
    connector = Connector(addresses, access, cluster=cluster, region=region, defers_links=is_real)
    if not is_real:
        connector.why_private = (
            "other processes cannot connect to a simulated cluster: use scan(values=True)"
        )
    requests = StoreClient(TrioRuntime(environment, stats), connector)
    requests.default_timeout.set(timeout_s)
    store = Store(requests, codec=codec, process_name=environment.process_name)
    try:
        async with background() as nursery:
            nursery.start_soon(requests.runtime.run)
            await requests.runtime.connect()
            try:
                yield store
            finally:
                requests.session.send_last_report()
    finally:
        requests.runtime.close()
