"""Reads a partition page by page, in the order of the keys."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, Protocol, TypeVar


class Paged(Protocol):
    """Some rows of a partition."""

    @property
    def next_start(self) -> bytes | None:
        """Where the next page starts; None at the end of the partition."""
        ...


P = TypeVar("P", bound=Paged)


class Pages(Generic[P]):
    """The pages that ``read`` returns, from ``start`` to the end of a partition.

    Each waits for ``permit`` first, such as `Throttle.permit`. Nothing else runs between the read
    and the body of the loop.
    """

    def __init__(
        self,
        permit: Callable[[], Awaitable[None]],
        read: Callable[[bytes], P],
        start: bytes | None = b"",
    ) -> None:
        self._permit = permit
        self._read = read
        self.next_start = start
        """Where the next page starts."""

    def __aiter__(self) -> Pages[P]:
        return self

    async def __anext__(self) -> P:
        if self.next_start is None:
            raise StopAsyncIteration
        await self._permit()
        page = self._read(self.next_start)
        self.next_start = page.next_start
        return page
