"""A dogpile.cache backend, registered under the name ``dynamo_py``.

    region = make_region().configure(
        "dynamo_py", expiration_time=60, arguments={"nodes": "127.0.0.1:7700", "ttl": 3600}
    )

dogpile.cache pickles values, so anyone who can write to the store can run code in every program
that reads them. To use another format, call ``make_region(serializer=..., deserializer=...)``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from dynamo_py.caches.entries import (
    CacheEntries,
    as_ttl,
    check_options,
    missing_package,
    warn_of_ignored,
)
from dynamo_py.caches.stores import ACCESS, location_of

try:
    from dogpile.cache.api import NO_VALUE, BytesBackend
except ModuleNotFoundError as error:
    raise missing_package("dogpile", "dogpile.cache", error) from None

_ARGUMENTS = ("nodes", "bucket", "ttl", "redis_expiration_time", "url", *ACCESS)
_LOCK_ARGUMENTS = ("distributed_lock", "thread_local_lock", "lock_")
"""The beginnings of the Redis backend's arguments for its lock across processes."""


class DynamoPyBackend(BytesBackend):
    """A dogpile.cache backend that is stored in one bucket. It accepts these ``arguments``:

    - ``url`` or ``nodes``: a URL for `dynamo_py.sync.open_store`, one or more addresses, or an open
      store. The default is ``DYN_URL``, or a local node.
    - ``bucket``: the name of the bucket, by default ``"cache"``.
    - ``ttl``: the seconds after which the store deletes a value, by default never. The region's
      ``expiration_time``, which readers check, should be shorter. `dynamo_py.NEVER` overrides the
      bucket's TTL. ``redis_expiration_time`` is another name for it.
    - ``region``, ``tls`` and ``credential``: passed to `dynamo_py.sync.connect`.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        names = [name for name in arguments if not name.startswith(_LOCK_ARGUMENTS)]
        # With "nodes", unknown arguments are accepted, as dogpile's own tests require.
        if "nodes" not in arguments:
            check_options(names, _ARGUMENTS)
        warn_of_ignored({*names} - {*_ARGUMENTS}, f"the arguments are {', '.join(_ARGUMENTS)}")
        if arguments.get("distributed_lock"):
            warn_of_ignored(["distributed_lock"], "each process may recompute a stale value")
        self._ttl = as_ttl(arguments.get("ttl") or arguments.get("redis_expiration_time") or None)
        self._entries = CacheEntries(
            location_of(arguments.get("nodes"), arguments.get("url")),
            arguments.get("bucket", "cache"),
            dumps=bytes,
            loads=bytes,
            access=arguments,
        )

    def __repr__(self) -> str:
        return self._entries.repr_of(self)

    def get_serialized(self, key: str) -> Any:
        """Return the value of ``key``, or ``NO_VALUE`` if it is not cached."""
        return self._entries.get(_name(key), NO_VALUE)

    def get_serialized_multi(self, keys: Iterable[str]) -> Sequence[Any]:
        """Return a list with the value of each key, and ``NO_VALUE`` for each missing key."""
        wanted = list(map(_name, keys))
        found = self._entries.get_many(wanted)
        return [found.get(key, NO_VALUE) for key in wanted]

    def set_serialized(self, key: str, value: bytes) -> None:
        """Store a value, replacing any existing value."""
        self._entries.set(_name(key), value, self._ttl)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        """Store many values."""
        self._entries.set_many({_name(key): mapping[key] for key in mapping}, self._ttl)

    def delete(self, key: str) -> None:
        """Delete a key."""
        self._entries.delete(_name(key))

    def delete_multi(self, keys: Iterable[str]) -> None:
        """Delete many keys."""
        self._entries.delete_many(list(map(_name, keys)))


def _name(key: str | float) -> str:
    """Return the key in the bucket. As with Redis, a number stands for its text."""
    return str(key) if isinstance(key, int | float) else key
