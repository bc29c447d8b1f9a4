"""Keeps the threads of this package out of OpenSSL while the process exits.

Python does not wait for daemon threads, and lets them go on in C code. OpenSSL frees what it has at
that time: a thread that shakes hands crashes the process, whose work was done.
"""

from __future__ import annotations

import atexit
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from dynamo_py.runtime.loop.real_clock import RealClock

LEAVE_S = 10.0
"""How long the exit waits at most. A step of a handshake takes milliseconds of a processor, for
which many threads may wait."""

is_near = False
"""Whether the program has ended, and its process is about to exit."""


class BackgroundThread(threading.Thread):
    """Does work that the program does not wait for when it ends."""

    def __init__(self, work: Callable[[], None]) -> None:
        super().__init__(target=work, name="dynamo_py client", daemon=True)


def end_thread() -> None:
    """End this thread if it is a `BackgroundThread`. Call it where `is_near`.

    Others may still be needed: by what the program does at its exit.
    """
    if isinstance(threading.current_thread(), BackgroundThread):
        raise SystemExit


def keep_out_of(module: dict[str, Any]) -> None:
    """Have the exit wait until no thread is in a function with these globals, or called by one.

    Those functions must call `end_thread`.
    """
    atexit.register(_wait_until_left, module)


def _wait_until_left(module: dict[str, Any]) -> None:
    global is_near
    is_near = True
    clock, pause = RealClock(), threading.Event()
    ends_s = clock.monotonic() + LEAVE_S
    while clock.monotonic() < ends_s:
        frames = sys._current_frames()
        if not any(_is_in(module, frame) for frame in frames.values()):
            return
        del frames
        pause.wait(0.001)


def _is_in(module: dict[str, Any], frame: FrameType | None) -> bool:
    while frame is not None:
        if frame.f_globals is module:
            return True
        frame = frame.f_back
    return False
