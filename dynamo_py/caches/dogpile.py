"""The store as a backend of dogpile.cache, under the name ``dynamo_py``.

    region = make_region().configure(
        "dynamo_py", expiration_time=60, arguments={"nodes": "127.0.0.1:7700", "ttl": 3600}
    )

dogpile.cache pickles values: whoever can write to the store can run code in every program that
reads them. ``make_region(serializer=..., deserializer=...)`` takes others.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from dynamo_py.caches.entries import ACCESS, CacheEntries, check_options, missing_extra

try:
    from dogpile.cache.api import NO_VALUE, BytesBackend
except ModuleNotFoundError as error:
    raise missing_extra("dogpile", error) from None


class DynamoPyBackend(BytesBackend):
    """A cache in one bucket of a store.

    ``arguments`` has ``nodes``: addresses, or a store of `dynamo_py.sync`; ``bucket``, by default
    ``"cache"``; and ``ttl``: after how many seconds the store drops a value, by default never. The
    region's ``expiration_time`` is checked by readers, and should be shorter. ``tls`` and
    ``credential`` are those of `dynamo_py.sync.connect`.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        if "nodes" not in arguments:  # Else others are ignored, as dogpile's own tests want it.
            check_options(arguments, ("nodes", "bucket", "ttl", *ACCESS))
        self._ttl = arguments.get("ttl")
        self._entries = CacheEntries(
            arguments.get("nodes", "127.0.0.1:7700"),
            arguments.get("bucket", "cache"),
            dumps=bytes,
            loads=bytes,
            access=arguments,
        )

    def get_serialized(self, key: str) -> Any:
        """The value, or ``NO_VALUE``."""
        return self._entries.get(key, NO_VALUE)

    def get_serialized_multi(self, keys: Iterable[str]) -> Sequence[Any]:
        """The value of each key, or ``NO_VALUE``."""
        wanted = list(keys)
        found = self._entries.get_many(wanted)
        return [found.get(key, NO_VALUE) for key in wanted]

    def set_serialized(self, key: str, value: bytes) -> None:
        """Store a value in place of what is there."""
        self._entries.set(key, value, self._ttl)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        """Store many values at once."""
        self._entries.set_many(mapping, self._ttl)

    def delete(self, key: str) -> None:
        """Delete a value."""
        self._entries.delete(key)

    def delete_multi(self, keys: Iterable[str]) -> None:
        """Delete many values at once."""
        self._entries.delete_many(keys)
