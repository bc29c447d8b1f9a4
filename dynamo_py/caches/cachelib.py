"""The store as a cachelib cache, which Flask-Caching, Flask-Session and others take.

    cache = DynamoPyCache("127.0.0.1:7700")
    cache.set("alice", {"visits": 1}, timeout=60)

Values are pickled: whoever can write to the store can run code in every program that reads them.
Set ``cache.serializer = cachelib.serializers.JSONSerializer()`` where others can.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from dynamo_py.caches.entries import CacheEntries, Nodes, missing_extra
from dynamo_py.errors import SomeFailed

try:
    from cachelib import BaseCache
    from cachelib.serializers import RedisSerializer
except ModuleNotFoundError as error:
    raise missing_extra("cachelib", error) from None

Timeout = int | timedelta | None


class DynamoPyCache(BaseCache):
    """A cache in one bucket of a store. Any number of threads and processes may use it.

    ``nodes`` are addresses, or a store of `dynamo_py.sync`; it connects when it is first used.
    Times are in seconds, and 0 means for ever. Errors are those of `dynamo_py`.
    """

    serializer: Any = RedisSerializer()
    """Pickles all but numbers. Can be replaced."""

    def __init__(
        self,
        nodes: Nodes = "127.0.0.1:7700",
        *of_flask_caching: Any,
        bucket: str = "cache",
        default_timeout: int | timedelta = 300,
        ignore_delete_many_errors: bool = True,
        tls: Any = None,
        credential: str | None = None,
    ) -> None:
        """`clear` empties ``bucket``: give each cache its own.

        ``tls`` and ``credential`` are those of `dynamo_py.sync.connect`.
        """
        if of_flask_caching:
            # Before 2.5 it passes its app, the app's configuration, CACHE_ARGS and CACHE_OPTIONS.
            _, args, options = of_flask_caching
            self.__init__(*args, **options)  # type: ignore[misc]
            return
        super().__init__(default_timeout)  # type: ignore[arg-type, unused-ignore]
        self.ignore_delete_many_errors = ignore_delete_many_errors
        self._entries = CacheEntries(
            nodes,
            bucket,
            dumps=lambda value: self.serializer.dumps(value),
            loads=lambda data: self.serializer.loads(data),
            access={"tls": tls, "credential": credential},
        )

    def get(self, key: str) -> Any:
        """The value, or None."""
        return self._entries.get(key)

    def get_many(self, *keys: str) -> list[Any]:
        """The value of each key, or None."""
        found = self._entries.get_many(keys)
        return [found.get(key) for key in keys]

    def has(self, key: str) -> bool:
        """Whether there is a value."""
        return self._entries.has(key)

    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        """Store a value in place of what is there."""
        self._entries.set(key, value, self._ttl(timeout))
        return True

    def set_many(self, mapping: dict[str, Any], timeout: Timeout = None) -> list[Any]:
        """Store many values at once; returns the keys that were written."""
        try:
            self._entries.set_many(mapping, self._ttl(timeout))
        except SomeFailed as failed:
            return [key for key in mapping if key not in failed.errors]
        return list(mapping)

    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        """Store a value if there is none; returns whether it was stored."""
        return self._entries.add(key, value, self._ttl(timeout))

    def delete(self, key: str) -> bool:
        """Delete a value; returns whether there was one."""
        return self._entries.delete(key)

    def delete_many(self, *keys: str) -> list[Any]:
        """Delete many values at once; returns the keys that are gone."""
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
        """Add to a number, and return the new one. Every addition counts.

        A missing number begins at 0. One that is there keeps its timeout.
        """
        return self._entries.count(key, delta, ttl=self._ttl(None))

    def dec(self, key: str, delta: int = 1) -> int:
        """As `inc`, with ``-delta``."""
        return self.inc(key, -delta)

    def _ttl(self, timeout: Timeout) -> float | None:
        return self._normalize_timeout(timeout) or None  # type: ignore[arg-type, unused-ignore]
