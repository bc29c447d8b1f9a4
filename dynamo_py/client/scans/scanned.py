"""What scans and finds return: an iterator that reads on as it is used."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo_py.client.foreign_names import needs_async
from dynamo_py.client.routing.requests import Asking
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.keys import text_or_bytes


class Found(NamedTuple):
    """A key that was read, and what a node has told of it."""

    key: bytes
    """The key alone, without its bucket."""
    record: bytes
    """The merged record; empty where only keys are asked for."""
    now_ms: int
    """The time by which its values expire."""
    position: bytes
    """What a cursor names, to go on after it."""
    degraded: bool
    """Whether acknowledged writes may be missing."""


def key_of(found: Found) -> str | bytes:
    """What a scan of keys returns."""
    return text_or_bytes(found.key)


class Scanned(ABC):
    """An asynchronous iterator over the keys of a bucket, or over what `Bucket.get` returns."""

    def __init__(
        self,
        requests: Asking,
        *,
        show: Callable[[Found], Any] | None,
        limit: int | None,
        timeout_s: float | None,
    ) -> None:
        """``show`` says what to return for each; None: its key.

        ``timeout_s`` is for all that it waits for nodes, and not for what happens between two keys;
        without it each page has the usual time.
        """
        if limit is not None and not (type(limit) is int and limit > 0):
            raise InvalidRequest(f"limit: a whole number from 1 on, not {limit!r}; None: no limit")
        self._requests = requests
        self._show = show
        self._keys_left = limit
        self._left_s = timeout_s
        self._last = b""
        """The position that was returned last."""
        self._found: deque[Found] = deque()
        """What comes next."""
        self._is_degraded = False

    @property
    def cursor(self) -> str | None:
        """Pass it to a later scan to go on after the last key returned. None when none is left.

        It has letters, digits, ``-`` and ``_`` alone.
        """
        return None if not self._found and self._is_read else self._cursor_after(self._last)

    @property
    def degraded(self) -> bool:
        """Whether acknowledged keys may be missing in what was read so far: too few replicas have
        answered that have them all.
        """
        return self._is_degraded

    if not TYPE_CHECKING:
        __iter__ = __next__ = needs_async("async for key in bucket.scan():")

    def __aiter__(self) -> Scanned:
        """The scan itself."""
        return self

    async def __anext__(self) -> Any:
        """The next key, or what `Bucket.get` would return for it."""
        found = await self._next()
        if found is None:
            raise StopAsyncIteration
        return key_of(found) if self._show is None else self._show(found)

    async def _next(self) -> Found | None:
        if self._keys_left == 0:
            return None
        # One more than is returned, so that `cursor` knows whether anything follows.
        while len(self._found) < 2 and not self._is_read:
            await self._read_on()
        if not self._found:
            return None
        found = self._found.popleft()
        self._last = found.position
        if self._keys_left is not None:
            self._keys_left -= 1
        return found

    @property
    @abstractmethod
    def _is_read(self) -> bool:
        """Whether there is nothing left to read."""

    @abstractmethod
    def _cursor_after(self, last: bytes) -> str:
        """The cursor to go on after this position; empty: from the beginning."""

    @abstractmethod
    async def _read_on(self) -> None:
        """Read a page."""


async def keys_left(scan: Scanned, timeout_s: float | None) -> list[str | bytes]:
    """The keys that are left in ``scan``, read within ``timeout_s`` if it is given."""
    if timeout_s is not None:
        scan._left_s = timeout_s if scan._left_s is None else min(timeout_s, scan._left_s)
    keys = []
    while (found := await scan._next()) is not None:
        keys.append(key_of(found))
    return keys
