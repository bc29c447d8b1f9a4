"""A store whose disk reads finish when a test says so."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import trio

from builders import build_committer
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import KeyAddress, RowChange, Space
from dynamo_py.storage.engines.memory import MemoryEngine


class HeldReads:
    def __init__(self) -> None:
        self.started: list[tuple[Callable[[], None], Callable[[], None]]] = []
        self.is_cold = True
        self._blocks = 0

    def blocks_read(self) -> int:
        self._blocks += self.is_cold
        return self._blocks

    def start(self, read: Callable[[], None], on_end: Callable[[], None]) -> bool:
        self.started.append((read, on_end))
        return True

    def finish(self, index: int = 0) -> None:
        for step in self.started.pop(index):
            step()

    def close(self) -> None:
        self.started.clear()


class _OnDisk(MemoryEngine):
    def unlogged_among(self, addresses: Sequence[KeyAddress]) -> list[KeyAddress]:
        return list(addresses)


async def inline(work: Callable[[], Any]) -> Any:
    return work()


def cold_store(nursery: trio.Nursery) -> tuple[Committer, HeldReads]:
    """Return a running store that has begun to prefetch records."""
    reads = HeldReads()
    store = build_committer(_OnDisk(), inline, reads=reads)
    nursery.start_soon(store.run)
    store.get(Space.RECORDS, 0, b"any")
    return store, reads


async def store_record(store: Committer, address: KeyAddress, value: bytes | None) -> None:
    store.submit([RowChange(Space.RECORDS, *address, value)], None)
    await store.drain()
