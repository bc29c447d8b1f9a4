"""`open_store` for trio: opens a cluster or an embedded store, depending on a URL."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.client.urls import ClusterUrl, chosen_store
from dynamo_py.client.values.codecs import ValueCodec
from dynamo_py.runtime.outside_trio import for_trio

if TYPE_CHECKING:
    import ssl


@for_trio
async def open_store(
    url: str | os.PathLike[str] | None = None,
    *,
    cluster: str | None = None,
    region: str | None = None,
    codec: str | ValueCodec | None = None,
    credential: str | None = None,
    tls: bool | str | ssl.SSLContext | None = None,
    timeout: float | None = None,
) -> AsyncIterator[Store]:
    """Open the `Store` that ``url`` names, for the duration of an ``async with`` block.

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
        async with connect(*chosen.addresses, **chosen.options) as store:
            yield store  # noqa: ASYNC119 - `for_trio`
        return
    from dynamo_py.embedded import open_node  # Programs that only connect start faster without it.

    async with open_node(chosen.directory, **chosen.node_options) as node:
        node.store.low_level.requests.default_timeout.set(chosen.options.get("timeout"))
        yield node.store  # noqa: ASYNC119 - `for_trio`
