"""Helpers for waiting until the store has committed submitted changes."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import RowChange
from dynamo_py.storage.replica.store import OnCommit, RowStore


class Commits:
    """A group of pending commits that one task can wait for.

    Call `add` to get an ``on_commit`` callback for each submission, and then `wait` for all of
    them.
    """

    def __init__(self) -> None:
        self._pending = 0
        self._error: StorageError | None = None
        self._changed = trio.Event()

    def add(self) -> OnCommit:
        """Add a commit to the group, and return the callback to pass as its ``on_commit``."""
        self._pending += 1
        return self._on_commit

    def _on_commit(self, error: StorageError | None) -> None:
        self._pending -= 1
        self._error = self._error or error
        self._changed.set()

    async def wait(self) -> None:
        """Wait until every commit has succeeded or failed, and then raise the first error, if any.

        Only one task may wait at a time.
        """
        while self._pending:
            self._changed = trio.Event()
            await self._changed.wait()
        if self._error is not None:
            error, self._error = self._error, None
            try:
                raise error
            finally:
                del error  # Avoid a reference cycle between the error's traceback and this frame.


async def commit(store: RowStore, changes: Sequence[RowChange], *, durable: bool = False) -> None:
    """Submit ``changes`` and wait until they are committed. Store errors propagate."""
    commits = Commits()
    store.submit(changes, commits.add(), durable=durable)
    await commits.wait()
