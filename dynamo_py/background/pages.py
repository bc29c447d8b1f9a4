"""Reads a partition page by page, in key order."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from dynamo_py.storage.prefetch import Prefetcher


class Paged(Protocol):
    """One page of a partition's rows."""

    @property
    def next_start(self) -> bytes | None:
        """The start of the next page, or None at the end of the partition."""
        ...


class Pages[P: Paged]:
    """An async iterator over a partition's pages, which it gets from ``read``, from ``start`` on.

    Before each page, it awaits ``permit``, which is typically `Throttle.permit`. No other task runs
    between reading a page and entering the loop body, so the page is still current there.
    """

    def __init__(
        self,
        permit: Callable[[], Awaitable[None]],
        prefetch: Prefetcher,
        read: Callable[[bytes], P],
        start: bytes | None = b"",
    ) -> None:
        self._permit = permit
        self._prefetch = prefetch
        self._read = read
        self.next_start = start
        """The start of the next page, or None at the end of the partition."""

    def __aiter__(self) -> Pages[P]:
        return self

    async def __anext__(self) -> P:
        if self.next_start is None:
            raise StopAsyncIteration
        await self._permit()
        page = await self._prefetch.run(partial(self._read, self.next_start))
        self.next_start = page.next_start
        return page
