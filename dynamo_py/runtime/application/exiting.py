"""Runs cleanup after all of the application's exit handlers, which may still use a store.

`atexit` calls the newest handler first, so a library cannot register the last one. However, it
releases its handlers only after it has called them all, and before Python stops the daemon threads.
The cleanup therefore runs in the destructor of a handler.
"""

from __future__ import annotations

import atexit
import sys
import weakref
from collections.abc import Callable
from contextlib import ExitStack

Cleanup = Callable[[], None]

are_handlers_done = False
"""Whether the exit handlers have run. One of them has closed the application's log handlers."""
_cleanups: dict[Cleanup, None] = {}


def after_exit_handlers(cleanup: Cleanup) -> None:
    """Call ``cleanup`` when the process exits. The newest cleanup runs first."""
    _cleanups[cleanup] = None
    if not _LastHandler.is_registered:
        _LastHandler.is_registered = True
        atexit.register(_LastHandler())


def cancel_at_exit(cleanup: Cleanup) -> None:
    """Undo `after_exit_handlers`. Safe to call more than once."""
    _cleanups.pop(cleanup, None)


def when_dropped(holder: object, cleanup: Cleanup) -> None:
    """Call ``cleanup`` if ``holder`` is garbage collected, but not at exit."""
    weakref.finalize(holder, cleanup).atexit = False


def close_with(holder: object, close: Cleanup) -> Cleanup:
    """Call ``close`` when ``holder`` is dropped, or otherwise after the exit handlers.

    Returns a function that closes earlier. It must be safe to call ``close`` more than once.
    """

    def close_now() -> None:
        finalizer.detach()
        cancel_at_exit(close_now)
        close()

    finalizer = weakref.finalize(holder, close_now)
    finalizer.atexit = False
    after_exit_handlers(close_now)
    return close_now


class _LastHandler:
    is_registered = False
    _was_called = False

    def __call__(self) -> None:
        self._was_called = True

    def __del__(self) -> None:
        global are_handlers_done
        _LastHandler.is_registered = False
        # A handler that is registered during the exit is released without a call. The same happens
        # when `multiprocessing` clears the handlers of a new child, but then there is a caller.
        if self._was_called or sys._getframe().f_back is None:
            are_handlers_done = True
            with ExitStack() as cleanups:
                for cleanup in _cleanups.copy():
                    cleanups.callback(cleanup)
