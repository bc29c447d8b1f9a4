"""A cachelib backend, for Flask-Caching, Flask-Session and other users of cachelib.

    cache = DynamoPyCache("127.0.0.1:7700")
    cache.set("alice", {"visits": 1}, timeout=60)

Values are pickled, so anyone who can write to the store can run code in every program that reads
them. If you do not trust all writers, set ``cache.serializer =
cachelib.serializers.JSONSerializer()``.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from dynamo_py.caches.entries import CacheEntries, missing_package
from dynamo_py.caches.stores import Nodes, location_of
from dynamo_py.client.values.markers import NEVER, Never
from dynamo_py.errors import SomeFailed

try:
    from cachelib import BaseCache
    from cachelib.serializers import RedisSerializer
except ModuleNotFoundError as error:
    raise missing_package("cachelib", "cachelib", error) from None

Timeout = int | timedelta | Never | None


class DynamoPyCache(BaseCache):
    """A cache that is stored in one bucket. Any number of threads and processes can share it.

    ``nodes`` is a URL for `dynamo_py.sync.open_store`, one or more addresses, or an open store, and
    ``url`` is another name for it. The default is ``DYN_URL``, or a local node. The cache connects
    on first use. Each ``timeout`` is the number of seconds until a value expires, and 0 is never.
    `dynamo_py.NEVER` also overrides the bucket's TTL. Failed calls raise a `dynamo_py.DynamoError`.
    """

    serializer: Any = RedisSerializer()
    """Pickles every value except numbers. You can assign another serializer."""

    def __init__(
        self,
        nodes: Nodes | None = None,
        *of_flask_caching: Any,
        url: str | None = None,
        bucket: str = "cache",
        default_timeout: int | timedelta | Never = 300,
        ignore_delete_many_errors: bool = True,
        tls: Any = None,
        credential: str | None = None,
        region: str | None = None,
    ) -> None:
        """Give each cache its own ``bucket``, because `clear` deletes all keys in it.

        ``region``, ``tls`` and ``credential`` are passed to `dynamo_py.sync.connect`.
        """
        if of_flask_caching:
            # Flask-Caching before 2.5 passes its app, its config, CACHE_ARGS and CACHE_OPTIONS.
            _, args, options = of_flask_caching
            self.__init__(*args, **options)  # type: ignore[misc]
            return
        self._is_endless = default_timeout is NEVER
        timeout = 0 if self._is_endless else default_timeout
        super().__init__(timeout)  # type: ignore[arg-type, unused-ignore]
        self.ignore_delete_many_errors = ignore_delete_many_errors
        # The lambdas look the serializer up on each call, so that a user can replace it later.
        self._entries = CacheEntries(
            location_of(nodes, url),
            bucket,
            dumps=lambda value: self.serializer.dumps(value),
            loads=lambda data: self.serializer.loads(data),
            access={"tls": tls, "credential": credential, "region": region},
        )

    def __repr__(self) -> str:
        return self._entries.repr_of(self)

    def get(self, key: str) -> Any:
        """Return the value of ``key``, or None if it is not cached."""
        return self._entries.get(key)

    def get_many(self, *keys: str) -> list[Any]:
        """Return a list with the value of each key, and None for each key that is not cached."""
        found = self._entries.get_many(keys)
        return [found.get(key) for key in keys]

    def has(self, key: str) -> bool:
        """Return whether ``key`` is cached."""
        return self._entries.has(key)

    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        """Store a value, replacing any existing value. Always returns True."""
        self._entries.set(key, value, self._ttl(timeout))
        return True

    def set_many(self, mapping: dict[str, Any], timeout: Timeout = None) -> list[Any]:
        """Store many values, and return the keys that were written."""
        try:
            self._entries.set_many(mapping, self._ttl(timeout))
        except SomeFailed as failed:
            return [key for key in mapping if key not in failed.errors]
        return list(mapping)

    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        """Store a value only if the key has none, and return whether it was stored."""
        return self._entries.add(key, value, self._ttl(timeout))

    def delete(self, key: str) -> bool:
        """Delete a key, and return whether it had a value."""
        return self._entries.delete(key)

    def delete_many(self, *keys: str) -> list[Any]:
        """Delete many keys, and return the keys that no longer have a value."""
        try:
            self._entries.delete_many(keys)
        except SomeFailed as failed:
            if not self.ignore_delete_many_errors:
                raise RuntimeError(f"Failed to delete keys: {failed}") from failed
            return [key for key in keys if key not in failed.errors]
        return list(keys)

    def clear(self) -> bool:
        """Delete all keys of this cache."""
        self._entries.clear()
        return True

    def inc(self, key: str, delta: int = 1) -> int:
        """Add ``delta`` to a number, and return the new value. Concurrent additions are not lost.

        A missing key starts at 0. An existing key keeps its expiry time.
        """
        return self._entries.count(key, delta, ttl=self._ttl(None))

    def dec(self, key: str, delta: int = 1) -> int:
        """Subtract ``delta`` from a number, and return the new value. See `inc`."""
        return self.inc(key, -delta)

    def _ttl(self, timeout: Timeout) -> float | Never | None:
        if timeout is NEVER or (timeout is None and self._is_endless):
            return NEVER
        return self._normalize_timeout(timeout) or None  # type: ignore[arg-type, unused-ignore]
