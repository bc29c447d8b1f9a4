"""The iterator that `Bucket.scan` and `Bucket.find` return. It fetches pages on demand."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Generic, cast

import msgspec

from dynamo_py.client.foreign_names import needs_async
from dynamo_py.client.problems.reports import OnFailure
from dynamo_py.client.results import Fetched
from dynamo_py.client.routing.requests import RequestSender
from dynamo_py.errors import DynamoError, InvalidRequest
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.value_types import V_co
from dynamo_py.wire.keys import text_or_bytes


class Found(msgspec.Struct, frozen=True):
    """One key in a page of results, with the data that the node returned for it."""

    key: bytes
    """The key without its bucket prefix."""
    record: bytes
    """The encoded record, merged from the replicas. Empty if the scan requested only keys."""
    now_ms: int
    """The node's time, which determines whether the record's values have expired."""
    position: bytes
    """The position that a cursor stores in order to resume after this key."""
    degraded: bool
    """Whether acknowledged writes may be missing."""
    result: Any = None
    """The item to return, if it has already been decoded."""


def key_of(found: Found) -> str | bytes:
    """Return the key as a `str` if it is valid UTF-8, and as `bytes` otherwise."""
    return text_or_bytes(found.key)


class Scanned(ABC, Generic[V_co]):
    """An asynchronous iterator over the results of `Bucket.scan` or `Bucket.find`.

    Each result is a key or a `Fetched`. Pages of results are fetched as you iterate, so any step
    may raise a `DynamoError`. If a value cannot be decoded, iterate again to continue after it.
    """

    _prefix: bytes
    """See `prefix_of`."""
    _is_filtered = False
    """Whether any number of pages may lie between two items. The iterator then looks only one page
    ahead, so `cursor` may lead to no further item."""

    def __init__(
        self,
        requests: RequestSender,
        *,
        show: Callable[[Found], Any] | None,
        limit: int | None,
        timeout_s: float | None,
    ) -> None:
        """``show`` converts each `Found` to the item to return. If it is None, keys are returned.

        ``timeout_s`` limits the total time spent waiting for nodes, excluding the time between two
        items. If it is None, each page gets the default timeout.
        """
        if limit is not None and not (type(limit) is int and limit > 0):
            raise InvalidRequest(
                f"limit: a whole number from 1 on, not {excerpt(limit)}; None: no limit"
            )
        self._requests = requests
        self._show = show
        self._keys_left = limit
        self._left_s = timeout_s
        self._last = b""
        """The position of the last item that was returned, or a later one before the next."""
        self._found: deque[Found] = deque()
        """Items that have been fetched but not yet returned."""
        self._is_degraded = False
        self._on_failure: OnFailure = ignore

    @property
    def cursor(self) -> str | None:
        """A string that you can pass to a later scan to resume after the last key returned, or None
        if no keys are left.

        It contains only letters, digits, ``-`` and ``_``, so it is safe to use in a URL.
        """
        return None if not self._found and self._is_exhausted else self._cursor_after(self._last)

    @property
    def degraded(self) -> bool:
        """Whether the results so far may be missing acknowledged keys, because too few in-sync
        replicas replied."""
        return self._is_degraded

    if not TYPE_CHECKING:
        __iter__ = __next__ = needs_async("async for key in bucket.scan():")

    def __aiter__(self) -> Scanned[V_co]:
        """Return the iterator itself."""
        return self

    async def __anext__(self) -> V_co:
        """Return the next key, or its `Fetched` if values were requested."""
        if not (has_ready_item(self) or await self._fill()):
            raise StopAsyncIteration
        return ready_item(self)

    async def _fill(self) -> bool:
        """Fetch pages as needed for the next item. Return False at the end or at the limit."""
        if self._keys_left == 0:
            return False
        # Buffer one extra item, so that `cursor` knows whether more items follow.
        while len(self._found) < 2 and not self._is_exhausted:
            is_looking_ahead = bool(self._found)
            try:
                await self._fetch_next()
            except DynamoError as error:
                self._on_failure(error)
                raise
            # With a filter, the extra item could be any number of pages away.
            if is_looking_ahead and self._is_filtered:
                break
        return bool(self._found)

    def _take(self) -> Found:
        found = self._found.popleft()
        self._last = found.position
        if self._keys_left is not None:
            self._keys_left -= 1
        return found

    @property
    @abstractmethod
    def _is_exhausted(self) -> bool:
        """Whether the last page has been fetched."""

    @abstractmethod
    def _cursor_after(self, last: bytes) -> str:
        """Return the cursor that resumes after the position ``last``, or at the start if empty."""

    @abstractmethod
    async def _fetch_next(self) -> None:
        """Fetch the next page into the buffer."""


def has_ready_item(scan: Scanned) -> bool:
    """Return whether ``scan`` can return its next item without a request."""
    return len(scan._found) > 1 and scan._keys_left != 0


def ready_item(scan: Scanned[V_co]) -> V_co:
    """Remove and return the next item of ``scan``, which must have been fetched."""
    found = scan._take()
    show: Callable[[Found], Any] = scan._show or key_of
    try:
        item: V_co = show(found) if found.result is None else found.result
    except DynamoError as error:
        scan._on_failure(error)
        raise
    return item


def with_reports(scan: Scanned[V_co], on_failure: OnFailure) -> Scanned[V_co]:
    """Make an application's ``scan`` pass its errors to ``on_failure``, and return it."""
    scan._on_failure = on_failure
    return scan


def prefix_of(scan: Scanned) -> bytes:
    """Return a prefix of all routing keys that ``scan`` can return. It includes their bucket."""
    return scan._prefix


async def keys_left(scan: Scanned, timeout_s: float | None) -> list[str | bytes]:
    """Return all remaining keys of ``scan``, reading them within ``timeout_s`` if it is given."""
    if timeout_s is not None:
        scan._left_s = timeout_s if scan._left_s is None else min(timeout_s, scan._left_s)
    keys = []
    while await scan._fill():
        keys.append(key_of(scan._take()))
    return keys


async def distinct_keys(
    keys: Iterable[str | bytes] | Scanned, timeout_s: float | None
) -> list[str | bytes]:
    """Return ``keys`` without duplicates. ``timeout_s`` limits the time for finishing a scan.

    Raises `InvalidRequest` if ``keys`` is a single key, or anything else but an iterable of keys.
    """
    if isinstance(keys, Scanned):
        return await keys_left(keys, timeout_s)
    if isinstance(keys, str | bytes):
        raise InvalidRequest(f"keys: several keys, as in [{excerpt(keys)}], not one")
    if not isinstance(keys, Iterable):
        raise InvalidRequest(f"keys: a list of str or bytes, or a scan, not {excerpt(keys)}")
    distinct: dict[str | bytes, None] = {}
    for each in cast(Iterable[str | bytes | Fetched], keys):
        # A scan with values returns `Fetched` results.
        key = each.key if isinstance(each, Fetched) else each
        try:
            distinct[key] = None
        except TypeError:
            raise InvalidRequest(f"keys: each is str or bytes, not {type(key).__name__}") from None
    return list(distinct)
