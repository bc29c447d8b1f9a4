"""Helpful errors for users who call the trio API from outside trio, naming the API to use
instead."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any, NoReturn

import trio

from dynamo_py.errors import WrongState


def wrong_loop(reason: str) -> WrongState:
    """Return the error for a call from outside trio. It recommends the sync or the asyncio
    client."""
    import asyncio  # Imported here, so that programs that do not use asyncio never load it.

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return WrongState(f"{reason}: without an event loop, or in a thread, use dynamo_py.sync")
    return WrongState(f"{reason}: in asyncio use dynamo_py.aio")


def in_trio() -> bool:
    """Return whether trio is running in this thread.

    `trio.lowlevel.in_trio_run` does the same, but is missing from the oldest supported trio.
    """
    try:
        trio.lowlevel.current_trio_token()
    except RuntimeError:
        return False
    return True


class _ForTrio[T](AbstractAsyncContextManager[T]):
    """An async context manager that raises `WrongState` unless ``async with`` enters it in trio."""

    def __init__(self, inner: AbstractAsyncContextManager[T], name: str) -> None:
        self._inner = inner
        self._name = name

    async def __aenter__(self) -> T:
        if not in_trio():
            self._refuse()
        return await self._inner.__aenter__()

    async def __aexit__(self, *error: Any) -> bool | None:
        return await self._inner.__aexit__(*error)  # noqa: ASYNC102 - that one says when to shield

    if not TYPE_CHECKING:  # Type checkers detect a missing `async with` without this.

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(f"{name!r} is there once it is open: {self._usage()}")

    def _usage(self) -> str:
        return f"write `async with dynamo_py.{self._name}(...) as ...`"

    def _refuse(self, *_: object) -> NoReturn:
        if in_trio():
            raise WrongState(f"dynamo_py.{self._name} needs `async with`: {self._usage()}")
        raise wrong_loop(f"dynamo_py.{self._name} needs trio, and `async with`")

    __enter__ = __exit__ = __await__ = _refuse


def for_trio[**P, T](
    function: Callable[P, AsyncIterator[T]],
) -> Callable[P, AbstractAsyncContextManager[T]]:
    """Like `asynccontextmanager`, but raise a helpful error without trio or ``async with``."""
    manager = asynccontextmanager(function)

    @wraps(function)
    def opened(*arguments: P.args, **options: P.kwargs) -> AbstractAsyncContextManager[T]:
        return _ForTrio(manager(*arguments, **options), function.__name__)

    return opened
