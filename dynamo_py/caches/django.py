"""A cache backend for Django.

    CACHES = {
        "default": {
            "BACKEND": "dynamo_py.caches.django.DynamoPyCache",
            "LOCATION": ["127.0.0.1:7700", "127.0.0.1:7710"],
        }
    }

Values are pickled, so anyone who can write to the store can run code in every program that reads
them. To use another format, set ``"OPTIONS": {"serializer": ...}`` to a class with ``dumps`` and
``loads`` methods, or to its import path.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from dynamo_py.caches.entries import (
    CacheEntries,
    as_bytes,
    as_ttl,
    check_options,
    missing_package,
    warn_of_ignored,
)
from dynamo_py.caches.stores import ACCESS, Nodes
from dynamo_py.client.values.markers import NEVER, Never
from dynamo_py.errors import SomeFailed

try:
    from asgiref.sync import sync_to_async
    from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
    from django.core.cache.backends.redis import RedisSerializer
    from django.utils.module_loading import import_string
except ModuleNotFoundError as error:
    raise missing_package("django", "django", error) from None

_DJANGO_OPTIONS = ("MAX_ENTRIES", "CULL_FREQUENCY")
"""The options with which Django's local backends limit their size."""


class DynamoPyCache(BaseCache):
    """A Django cache that is stored in one bucket.

    ``LOCATION`` is a URL for `dynamo_py.sync.open_store`, one or more addresses, or an open store.
    Its default is ``DYN_URL``. ``OPTIONS`` may set the ``bucket``, which defaults to ``"cache"``,
    and the ``region``, ``tls`` and ``credential`` arguments of `dynamo_py.sync.connect`.

    A timeout of `dynamo_py.NEVER` overrides the bucket's TTL, which None does not.

    `clear` deletes all keys in the bucket, regardless of ``KEY_PREFIX`` and ``VERSION``.
    """

    def __init__(self, location: Nodes, params: dict[str, Any]) -> None:
        super().__init__(params)
        # Django replaces a default timeout that is not a number with 300 seconds.
        if params.get("timeout", params.get("TIMEOUT")) is NEVER:
            self.default_timeout = NEVER
        options = params.get("OPTIONS", {})
        check_options(options, ("bucket", "serializer", *ACCESS, *_DJANGO_OPTIONS))
        warn_of_ignored(options.keys() & _DJANGO_OPTIONS, "only timeouts limit the cache's size")
        serializer = options.get("serializer") or RedisSerializer
        if isinstance(serializer, str):
            serializer = import_string(serializer)
        if callable(serializer):
            serializer = serializer()
        self._entries = CacheEntries(
            location,
            options.get("bucket", "cache"),
            dumps=lambda value: as_bytes(serializer.dumps(value)),
            loads=serializer.loads,
            access=options,
        )

    def __repr__(self) -> str:
        return self._entries.repr_of(self)

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | Never | None:
        """Return the seconds until a value expires. None means never, and 0 or less immediately."""
        seconds: float | str | Never | None = (
            self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        )
        return as_ttl(int(seconds) if isinstance(seconds, str) else seconds)

    def add(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Store a value only if the key has none, and return whether it was stored."""
        name = self.make_and_validate_key(key, version=version)
        ttl = self.get_backend_timeout(timeout)
        if _is_expired(ttl):
            return not self._entries.has(name)
        return self._entries.add(name, value, ttl)

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        """Return the value of ``key``, or ``default`` if it is not cached."""
        return self._entries.get(self.make_and_validate_key(key, version=version), default)

    def set(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        """Store a value, replacing any existing value."""
        name = self.make_and_validate_key(key, version=version)
        ttl = self.get_backend_timeout(timeout)
        if _is_expired(ttl):
            self._entries.delete(name)
        else:
            self._entries.set(name, value, ttl)

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Set a new expiry time for a key, and return whether the key exists."""
        name = self.make_and_validate_key(key, version=version)
        ttl = self.get_backend_timeout(timeout)
        return self._entries.delete(name) if _is_expired(ttl) else self._entries.touch(name, ttl)

    def delete(self, key: str, version: int | None = None) -> bool:
        """Delete a key, and return whether it had a value."""
        return self._entries.delete(self.make_and_validate_key(key, version=version))

    def has_key(self, key: str, version: int | None = None) -> bool:
        """Return whether ``key`` is cached."""
        return self._entries.has(self.make_and_validate_key(key, version=version))

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        """Add ``delta`` to a number, and return the new value. Concurrent additions are not lost.

        Raises `ValueError` if the key does not exist.
        """
        name = self.make_and_validate_key(key, version=version)
        try:
            return self._entries.count(name, delta, must_exist=True)
        except KeyError:
            raise ValueError(f"Key {name!r} not found") from None

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        """Return a dict of the cached values, omitting keys that are not cached."""
        names = {self.make_and_validate_key(key, version=version): key for key in keys}
        return {names[name]: value for name, value in self._entries.get_many(names).items()}

    def set_many(
        self,
        data: Mapping[str, Any],
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> list[str]:
        """Store many values, and return the keys that could not be written."""
        names = {self.make_and_validate_key(key, version=version): key for key in data}
        ttl = self.get_backend_timeout(timeout)
        try:
            if _is_expired(ttl):
                self._entries.delete_many(names)
            else:
                self._entries.set_many({name: data[key] for name, key in names.items()}, ttl)
        except SomeFailed as failed:
            return [names[str(name)] for name in failed.errors]
        return []

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        """Delete many keys."""
        self._entries.delete_many(
            [self.make_and_validate_key(key, version=version) for key in keys]
        )

    def clear(self) -> bool:
        """Delete all keys of the bucket. Always returns True."""
        self._entries.clear()
        return True

    # Django builds these methods from single gets and sets, which would lose increments.

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        """Like `incr`, for async code."""
        return await sync_to_async(self.incr)(key, delta, version)

    async def ahas_key(self, key: str, version: int | None = None) -> bool:
        """Like `has_key`, for async code."""
        return await sync_to_async(self.has_key)(key, version)

    async def aget_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        """Like `get_many`, for async code."""
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self,
        data: Mapping[str, Any],
        timeout: Any = DEFAULT_TIMEOUT,  # noqa: ASYNC109 - Django's name for the TTL
        version: int | None = None,
    ) -> list[str]:
        """Like `set_many`, for async code."""
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        """Like `delete_many`, for async code."""
        await sync_to_async(self.delete_many)(keys, version)


def _is_expired(ttl: float | Never | None) -> bool:
    return ttl is not None and ttl is not NEVER and ttl <= 0
