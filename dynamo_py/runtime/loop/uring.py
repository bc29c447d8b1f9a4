"""Syncs files with io_uring, so that the event loop learns of their completion without a thread.

A thread that has waited for the disk needs the interpreter lock before it can report back, and the
event loop holds that lock. Under load, waiting for the lock takes longer than the sync itself
(docs/design/storage.md).
"""

from __future__ import annotations

import errno
import os
import select
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from typing import TYPE_CHECKING, Any

import trio

from dynamo_py.runtime.environment import SyncFile
from dynamo_py.runtime.loop.event_loop import EventLoop, event_loop

if TYPE_CHECKING:
    from caio.linux_uring import Context, Operation

RETRY_S = 0.001
"""The pause before resubmitting an operation that the kernel had no resources to accept."""


@contextmanager
def syncing_by_uring() -> Iterator[SyncFile | None]:
    """Provide a `SyncFile` for the duration of the block, or None if io_uring is unavailable.

    Containers often forbid io_uring.
    """
    ring = _ring()
    if ring is None:
        yield None
        return
    with closing(ring):
        yield ring


def import_uring() -> None:
    """Load the extension now, if it is installed, so that `syncing_by_uring` imports nothing."""
    with suppress(ImportError, OSError):
        _extension("caio._native")


def _ring() -> _Ring | None:
    """Return an io_uring instance, or None if the package or the kernel does not provide one."""
    if not hasattr(os, "fdatasync"):  # `_sync` needs it.
        return None
    try:
        native = _extension("caio._native")  # An optional dependency, for Linux only.
        # The ring needs room for only one operation, because syncs run one at a time.
        return _Ring(native.RingContext(1), native.Operation)
    except ImportError, AttributeError, OSError:
        return None


def _extension(name: str) -> Any:
    """Import the extension module ``name`` without importing its parent package.

    The caio package also imports asyncio, which would take a seventh of a node's startup time.
    """
    if (loaded := sys.modules.get(name)) is not None:
        return loaded
    package = find_spec(name.partition(".")[0])
    search_paths = package.submodule_search_locations if package is not None else None
    spec = PathFinder.find_spec(name, search_paths) if search_paths is not None else None
    if spec is None or spec.loader is None:
        raise ModuleNotFoundError(name)
    module = sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _sync(file: int) -> int:
    """Sync a file in this thread. Like io_uring, return 0 or a negative errno."""
    try:
        os.fdatasync(file)
    except OSError as error:
        return -(error.errno or errno.EIO)
    return 0


class _Ring:
    """A `SyncFile` that uses io_uring. It runs one sync at a time."""

    def __init__(self, context: Context, operations: type[Operation]) -> None:
        self._context = context
        self._operations = operations
        self._event_loop: EventLoop | None = None
        """The event loop that is notified when the most recent sync completes."""
        self._file = -1
        """The file descriptor of the most recent sync."""
        self._on_end: Callable[[OSError | None], None] | None = None
        self._results: list[int] = []
        """The result of the sync that has just completed."""

    def __call__(self, file: int, on_end: Callable[[OSError | None], None], /) -> None:
        assert self._on_end is None, "one at a time"
        self._file = file
        self._event_loop = event_loop()
        self._event_loop.watch(self._context.fileno, self._collect, finish=self._finish)
        self._on_end = on_end
        operation = self._operations.fdsync(file)
        operation.set_callback(self._results.append)
        # `submit` only queues the operation. `_try_flush` passes it to the kernel.
        self._context.submit(operation)
        if not self._try_flush():
            trio.lowlevel.spawn_system_task(self._retry_flush)

    async def _retry_flush(self) -> None:
        """Keep resubmitting the queued operation until the kernel accepts it."""
        while not self._try_flush():  # noqa: ASYNC110 - there is no event for it
            await trio.sleep(RETRY_S)

    def _try_flush(self) -> bool:
        """Submit the queued operation. Return False if the kernel cannot accept it right now."""
        try:
            self._context.flush()
        except BlockingIOError, InterruptedError, MemoryError:
            return False
        except OSError as error:  # caio's error has no errno.
            self._end(OSError(errno.EIO, f"io_uring: {error}"))
        return True

    def _collect(self) -> None:
        """Handle the result of a sync. Called when the kernel reports a completion."""
        with suppress(BlockingIOError):  # The previous call has already read the notification.
            self._context.poll()
        # Each completed operation appends its result to `_results`.
        while self._context.process_events():
            pass
        # Report the result here, because an exception in the operation's callback would be lost.
        if self._results:
            result = self._results.pop()
            if result == -errno.ECANCELED:  # The kernel had no thread to start the sync.
                # Sync in this thread instead, although that blocks the event loop.
                result = _sync(self._file)
            # A negative result is an errno.
            self._end(OSError(-result, os.strerror(-result)) if result < 0 else None)

    def _finish(self) -> None:
        """Block until any running sync completes. Called when the event loop shuts down."""
        ready = select.poll()
        ready.register(self._context.fileno, select.POLLIN)
        while self._on_end is not None and self._try_flush():
            ready.poll(1000 * RETRY_S)
            self._collect()

    def _end(self, error: OSError | None) -> None:
        on_end, self._on_end = self._on_end, None
        if on_end is not None:
            on_end(error)

    def close(self) -> None:
        if self._event_loop is not None:
            self._event_loop.notify_closing(self._context.fileno)
        self._context.close()
