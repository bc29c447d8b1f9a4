"""Keeps this package's background threads out of OpenSSL while the process exits.

Python does not wait for daemon threads at exit, and they keep running if they are in C code.
Meanwhile OpenSSL frees its global state. A thread that is in a TLS handshake would then crash a
process that had finished its work successfully.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from dynamo_py.runtime.application.exiting import after_exit_handlers
from dynamo_py.runtime.loop.real_clock import RealClock

EXIT_WAIT_S = 10.0
"""Maximum time that the exit waits for threads to leave OpenSSL. A handshake step needs only
milliseconds of CPU time, but many threads may be competing for the CPU."""

is_near = False
"""Whether the program has ended, and its process is about to exit."""


class BackgroundThread(threading.Thread):
    """A daemon thread of the client. The program does not wait for it when it ends."""

    def __init__(self, work: Callable[[], None]) -> None:
        super().__init__(target=work, name="dynamo_py client", daemon=True)


def end_thread() -> None:
    """End the current thread if it is a `BackgroundThread`. Call this only if `is_near` is True.

    Other threads keep running, because an embedded node may still have to stop.
    """
    if isinstance(threading.current_thread(), BackgroundThread):
        raise SystemExit


def keep_out_of(module: dict[str, Any]) -> None:
    """Delay the exit of the process until no thread has a function of ``module`` on its stack.

    ``module`` is the module's ``globals()``. Its functions must call `end_thread`.
    """
    after_exit_handlers(lambda: _wait_for_threads(module))


def _wait_for_threads(module: dict[str, Any]) -> None:
    """Tell background threads to end, and wait until no thread runs a function of ``module``."""
    global is_near
    is_near = True
    clock, pause = RealClock(), threading.Event()
    ends_s = clock.monotonic() + EXIT_WAIT_S
    while clock.monotonic() < ends_s:
        frames = sys._current_frames()
        if not any(_is_in(module, frame) for frame in frames.values()):
            return
        # Do not keep the other threads' frames, and their variables, alive during the pause.
        del frames
        # The event is never set, so this only sleeps.
        pause.wait(0.001)


def _is_in(module: dict[str, Any], frame: FrameType | None) -> bool:
    while frame is not None:
        if frame.f_globals is module:
            return True
        frame = frame.f_back
    return False
