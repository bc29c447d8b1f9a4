"""Nursery helpers that raise plain exceptions instead of an `ExceptionGroup`.

trio wraps every exception that leaves a nursery in a group, even if only the body failed. But users
of this package's ``async with`` blocks expect to catch the exception that they raised.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager

import trio


@asynccontextmanager
async def background() -> AsyncIterator[trio.Nursery]:
    """Open a nursery for background tasks, which are cancelled when the body ends.

    An exception from the body propagates unwrapped. An exception from a task cancels the body and
    propagates instead. It is wrapped in a group only if several tasks failed.
    """
    body_error: BaseException | None = None
    try:
        async with trio.open_nursery() as nursery:
            try:
                yield nursery
            except trio.Cancelled:
                raise
            except BaseException as error:
                if _has_cancellation(error):
                    # The group contains a `Cancelled`, which must reach the scope that was
                    # cancelled. That may be this nursery's own scope, so the group cannot be held
                    # back.
                    raise
                # Raise it after the nursery has closed, because the nursery would wrap it in a
                # group.
                body_error = error
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        raise _unwrap_single(group) from None
    if body_error is not None:
        raise body_error


def _has_cancellation(error: BaseException) -> bool:
    """Return whether ``error`` is an exception group from a cancelled nursery within the body."""
    return isinstance(error, BaseExceptionGroup) and error.subgroup(trio.Cancelled) is not None


def _unwrap_single(group: BaseExceptionGroup[BaseException]) -> BaseException:
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


async def in_parallel(task: Callable[[], Awaitable[None]], count: int) -> None:
    """Run ``task`` in ``count`` concurrent tasks. The first exception cancels all and is raised."""
    try:
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(task)
    except BaseExceptionGroup as group:
        raise _first_error(group) from None


def _first_error(group: BaseExceptionGroup[BaseException]) -> BaseException:
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


async def for_each[T](
    items: Collection[T], action: Callable[[T], Awaitable[None]], *, at_once: int
) -> None:
    """Call ``action`` on each item in order, with at most ``at_once`` calls running concurrently.

    The first exception cancels all calls, and is raised.
    """
    remaining = iter(items)

    async def work() -> None:
        for item in remaining:
            await action(item)

    await in_parallel(work, min(at_once, len(items)))
