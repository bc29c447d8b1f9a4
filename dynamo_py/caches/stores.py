"""Opens the store that a framework's settings name, once for each process."""

from __future__ import annotations

import os
import re
import warnings
from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Any
from weakref import WeakValueDictionary

from dynamo_py.caches.outages import CircuitBreaker
from dynamo_py.client.arguments import separated
from dynamo_py.client.urls import ClusterUrl, is_url, parse_url
from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.sync import Store, connect, open_store

Nodes = str | os.PathLike[str] | Iterable[str] | Store
"""The location of a cache: a URL or path for `open_store`, addresses as ``"host:port,host:port"``
or a list, or an open store."""
_Place = str | os.PathLike[str] | tuple[str, ...]

ACCESS = ("tls", "credential", "region")
"""The arguments of `connect` for TLS and authentication. Every backend accepts these options."""
_LOCAL_NODE = "127.0.0.1:7700"
_stores: dict[tuple[Any, ...], Store] = {}
_breakers: WeakValueDictionary[object, CircuitBreaker] = WeakValueDictionary()


def location_of(nodes: Nodes | None, url: str | None) -> Nodes:
    """Return the first option that is set. The defaults are ``DYN_URL`` and a local node."""
    if nodes is not None:
        return nodes
    if url is not None:
        return url
    if url := _url_of_environment():
        return url
    listed = separated(os.environ.get("DYN_NODES", ""))
    # Using ``DYN_NODES`` would move an existing cache to another cluster, so only warn.
    if listed and _LOCAL_NODE not in listed:
        warnings.warn(
            f"this cache ignores DYN_NODES and uses {_LOCAL_NODE}: pass url, or set DYN_URL",
            stacklevel=3,
        )
    return _LOCAL_NODE


def _url_of_environment() -> str:
    if url := os.environ.get("DYN_URL", "").strip():
        parse_url(url, "DYN_URL")  # Otherwise a malformed URL could pass for a list of addresses.
    return url


def store_at(nodes: Nodes, access: Mapping[str, Any] = MappingProxyType({})) -> Store:
    """Return the store at ``nodes``, or at ``DYN_URL`` if ``nodes`` is empty."""
    return breaker_at(nodes, access).source.get()


def breaker_at(nodes: Nodes, access: Mapping[str, Any] = MappingProxyType({})) -> CircuitBreaker:
    """Like `store_at`, but return the store's circuit breaker, and do not connect yet.

    All callers with the same location and ``access`` options share one store, because frameworks
    create a backend for each thread and do not signal when the last one is no longer needed.
    """
    access = {name: access[name] for name in ACCESS if access.get(name) is not None}
    if isinstance(nodes, Store):
        if access:
            raise InvalidRequest(
                f"{next(iter(access))} is for addresses: an open store has its own"
            )
        return _breakers.setdefault(
            id(nodes), CircuitBreaker(_GivenStore(nodes), RealClock.monotonic)
        )
    if isinstance(nodes, os.PathLike):
        source = _NamedStore(nodes, access)
    else:
        source = _NamedStore(_url_or_addresses(nodes or _url_of_environment()), access)
    return _breakers.setdefault(source.key, CircuitBreaker(source, RealClock.monotonic))


class _GivenStore:
    """The `StoreSource` for a store that the application has opened."""

    can_reopen = False

    def __init__(self, store: Store) -> None:
        self.current = store

    def get(self) -> Store:
        return self.current

    def reopen(self, timeout_s: float, is_wanted: Callable[[], bool]) -> None:
        raise AssertionError("only the application can replace its store")


class _NamedStore:
    """The `StoreSource` for a URL or addresses."""

    def __init__(self, place: _Place, access: Mapping[str, Any]) -> None:
        self.key = (place, *access.items())
        self._place = place
        self._access = access
        url = parse_url(place) if isinstance(place, str) else None
        self.can_reopen = isinstance(url, ClusterUrl) or isinstance(place, tuple)
        self._timeout_s = url.options.get("timeout") if url else None

    @property
    def current(self) -> Store | None:
        return _stores.get(self.key)

    def get(self) -> Store:
        if self.key not in _stores:
            # There is no lock, because a fork could leave it held. Two threads may therefore both
            # connect.
            store = self._open(self._access)
            if _stores.setdefault(self.key, store) is not store:
                store.close()
        return _stores[self.key]

    def reopen(self, timeout_s: float, is_wanted: Callable[[], bool]) -> None:
        store = self._open({**self._access, "timeout": timeout_s})
        store.low_level.requests.default_timeout.set(self._timeout_s)
        if is_wanted():
            _stores[self.key] = store
        else:
            store.close()

    def _open(self, options: Mapping[str, Any]) -> Store:
        if isinstance(self._place, tuple):
            return connect(*self._place, **options)
        return open_store(self._place, **options)


def _url_or_addresses(nodes: str | Iterable[str]) -> str | tuple[str, ...]:
    """Return the one URL in ``nodes``, or otherwise the addresses that it lists."""
    texts = [nodes] if isinstance(nodes, str) else list(map(str, nodes))
    if any(map(is_url, texts)):
        if len(texts) > 1:
            raise InvalidRequest('write one URL for all nodes, as in "dynamo://a:7700,b:7700"')
        return texts[0]
    addresses = tuple(re.findall(r"[^;,\s]+", ",".join(texts)))
    if not addresses:
        raise InvalidRequest(
            'a cache needs the address of a node, such as "127.0.0.1:7700", or a URL, or DYN_URL'
        )
    return addresses
