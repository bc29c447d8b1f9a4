"""Runs one test with each client: `main(store)` in trio, in a thread, or in asyncio."""

from __future__ import annotations

import asyncio

import pytest
import trio

import dynamo_py
from dynamo_py import aio, sync


class Awaited:
    """The calls of `dynamo_py.sync`, to be awaited as those of the others."""

    def __init__(self, plain) -> None:
        self._plain = plain

    def __getattr__(self, name):
        found = getattr(self._plain, name)
        if isinstance(found, sync.Admin):
            return Awaited(found)
        return self._awaited(found) if callable(found) else found

    def _awaited(self, method):
        def call(*arguments, **options):
            arguments = [getattr(each, "_plain", each) for each in arguments]
            result = method(*arguments, **options)
            is_call = type(result).__module__ == sync.calls.__name__
            return Awaited(result) if is_call else done(result)

        return call

    async def __aenter__(self):
        entered = self._plain.__enter__()
        return (
            Awaited(entered) if isinstance(entered, sync.calls.Lease | sync.Snapshot) else entered
        )

    async def __aexit__(self, *error):
        self._plain.__exit__(*error)

    async def __aiter__(self):
        for each in self._plain:
            yield each


async def done(result):
    return result


def in_a_thread(main, *addresses, **options) -> None:
    with sync.connect(*addresses, **options) as store, pytest.raises(StopIteration):
        main(Awaited(store)).send(None)


def in_trio(main, *addresses, **options) -> None:
    async def run() -> None:
        async with dynamo_py.connect(*addresses, **options) as store:
            await main(store)

    trio.run(run)


def in_asyncio(main, *addresses, **options) -> None:
    async def run() -> None:
        async with aio.connect(*addresses, **options) as store:
            await main(store)

    asyncio.run(run(), debug=True)


CLIENTS = {"trio": in_trio, "threads": in_a_thread, "asyncio": in_asyncio}
