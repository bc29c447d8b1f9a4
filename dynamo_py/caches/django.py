"""The store as a cache of Django.

    CACHES = {
        "default": {
            "BACKEND": "dynamo_py.caches.django.DynamoPyCache",
            "LOCATION": ["127.0.0.1:7700", "127.0.0.1:7710"],
        }
    }

Values are pickled: whoever can write to the store can run code in every program that reads them.
``"OPTIONS": {"serializer": ...}`` takes another class with ``dumps`` and ``loads``, or its name.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from dynamo_py.caches.entries import ACCESS, CacheEntries, Nodes, check_options, missing_extra
from dynamo_py.errors import SomeFailed

try:
    from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
    from django.core.cache.backends.redis import RedisSerializer
    from django.utils.module_loading import import_string
except ModuleNotFoundError as error:
    raise missing_extra("django", error) from None

_OF_DJANGO = ("MAX_ENTRIES", "CULL_FREQUENCY")
"""Options that Django reads itself."""


class DynamoPyCache(BaseCache):
    """A cache in one bucket of a store, by default ``cache``; ``OPTIONS`` may name another.

    They may also have ``tls`` and ``credential``, as `dynamo_py.sync.connect` takes them.

    ``LOCATION`` is an address or several, or a store of `dynamo_py.sync`. `clear` empties the
    bucket, whatever ``KEY_PREFIX`` and ``VERSION`` are.
    """

    def __init__(self, location: Nodes, params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        check_options(options, ("bucket", "serializer", *ACCESS, *_OF_DJANGO))
        serializer = options.get("serializer", RedisSerializer)
        if isinstance(serializer, str):
            serializer = import_string(serializer)
        if callable(serializer):
            serializer = serializer()

        def dumps(value: Any) -> bytes:
            data = serializer.dumps(value)
            # Django's own serializer leaves numbers to the client of Redis.
            return data if isinstance(data, bytes) else str(data).encode()

        self._entries = CacheEntries(
            location,
            options.get("bucket", "cache"),
            dumps=dumps,
            loads=serializer.loads,
            access=options,
        )

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """The seconds until a value expires: None for never, and 0 or less for at once."""
        seconds: float | None = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return seconds

    def add(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Store a value if there is none; returns whether it was stored."""
        name = self.make_and_validate_key(key, version=version)
        ttl = self.get_backend_timeout(timeout)
        if _is_over(ttl):
            return not self._entries.has(name)
        return self._entries.add(name, value, ttl)

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        """The value, or ``default``."""
        return self._entries.get(self.make_and_validate_key(key, version=version), default)

    def set(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        """Store a value in place of what is there."""
        name = self.make_and_validate_key(key, version=version)
        ttl = self.get_backend_timeout(timeout)
        if _is_over(ttl):
            self._entries.delete(name)
        else:
            self._entries.set(name, value, ttl)

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Have a value expire at another time; returns whether there is one."""
        name = self.make_and_validate_key(key, version=version)
        ttl = self.get_backend_timeout(timeout)
        return self._entries.delete(name) if _is_over(ttl) else self._entries.touch(name, ttl)

    def delete(self, key: str, version: int | None = None) -> bool:
        """Delete a value; returns whether there was one."""
        return self._entries.delete(self.make_and_validate_key(key, version=version))

    def has_key(self, key: str, version: int | None = None) -> bool:
        """Whether there is a value."""
        return self._entries.has(self.make_and_validate_key(key, version=version))

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        """Add to a number, and return the new one. Every addition counts.

        Raises `ValueError` if there is none.
        """
        name = self.make_and_validate_key(key, version=version)
        try:
            return self._entries.count(name, delta, must_exist=True)
        except KeyError:
            raise ValueError(f"Key {name!r} not found") from None

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        """The values of those keys that have one."""
        names = {self.make_and_validate_key(key, version=version): key for key in keys}
        return {names[name]: value for name, value in self._entries.get_many(names).items()}

    def set_many(
        self,
        data: Mapping[str, Any],
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> list[str]:
        """Store many values at once; returns the keys that were not written."""
        names = {self.make_and_validate_key(key, version=version): key for key in data}
        ttl = self.get_backend_timeout(timeout)
        try:
            if _is_over(ttl):
                self._entries.delete_many(names)
            else:
                self._entries.set_many({name: data[key] for name, key in names.items()}, ttl)
        except SomeFailed as failed:
            return [names[str(name)] for name in failed.errors]
        return []

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        """Delete many values at once."""
        self._entries.delete_many(
            [self.make_and_validate_key(key, version=version) for key in keys]
        )

    def clear(self) -> None:
        """Delete all keys of the bucket."""
        self._entries.clear()


def _is_over(ttl: float | None) -> bool:
    return ttl is not None and ttl <= 0
