"""Waits until changes that were handed to the store are committed."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from dynamo_py.errors import StorageError
from dynamo_py.replica.store import OnCommit, RowStore
from dynamo_py.storage.engine import RowChange


class Commits:
    """Pending commits: `add` makes the ``on_commit`` of each, and `wait` waits for all."""

    def __init__(self) -> None:
        self._left = 0
        self._error: StorageError | None = None
        self._changed = trio.Event()

    def add(self) -> OnCommit:
        """Wait for one more commit: pass what this returns as its ``on_commit``."""
        self._left += 1
        return self._note

    def _note(self, error: StorageError | None) -> None:
        self._left -= 1
        self._error = self._error or error
        self._changed.set()

    async def wait(self) -> None:
        """Wait until all have ended; raise the first error. For one task."""
        while self._left:
            self._changed = trio.Event()
            await self._changed.wait()
        if self._error is not None:
            error, self._error = self._error, None
            try:
                raise error
            finally:
                del error  # As in `dynamo_py.runtime.loop.signal.AwaitedReply`.


async def commit(store: RowStore, changes: Sequence[RowChange], *, durable: bool = False) -> None:
    """Store ``changes`` and wait until they are committed. Raises what the store raises."""
    commits = Commits()
    store.submit(changes, commits.add(), durable=durable)
    await commits.wait()
