"""The requests that a put by field makes besides its own write, from Python or for HTTP."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

from dynamo_py.wire.client import values as wire


class Compute(Protocol):
    """A function that runs work whose duration grows with the size of a value."""

    def __call__[T](self, work: Callable[[], T], /) -> Awaitable[T]:
        """Return the result of ``work``."""
        ...


async def in_place[T](work: Callable[[], T]) -> T:
    """Run ``work`` in the caller's task, as a client does with all decoding."""
    return work()


class KeyAccess(NamedTuple):
    """One key, and the means to read and write it within a call's timeout."""

    key: bytes
    ring: int
    get: Callable[[float], Awaitable[wire.Fetched]]
    put: Callable[[wire.Put, float], Awaitable[object]]
    """Assigns a write id to the put, and sends it. The number is a timeout, as in ``get``."""
    left_s: Callable[[], float]
    pause: Callable[[float], Awaitable[None]]
    """Sleeps for a random time up to its argument."""
    compute: Compute

    async def read(self, *, is_optional: bool = False) -> wire.Fetched:
        """Read the key. An optional read leaves half of the remaining time to the write."""
        return await self.get(self.left_s() / 2 if is_optional else self.left_s())
