"""Stops a child process when its parent exits, even if the parent was killed."""

from __future__ import annotations

import ctypes
import os
import signal
import threading

POLL_S = 0.2
"""Interval between checks of the parent, on systems whose kernel does not report its exit."""
_PR_SET_PDEATHSIG = 1
"""Linux's prctl(2) option that sends a process a signal when its parent dies."""


def terminate_with_parent(parent: int) -> bool:
    """Arrange that this process receives SIGTERM when its parent, with the pid ``parent``, exits.

    Return False if the parent has already exited.
    """
    prctl = getattr(ctypes.CDLL(None), "prctl", None)
    if prctl is not None:
        prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
    else:
        # The thread inherits this mask, so it never takes a signal that another thread waits for.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            threading.Thread(target=_watch, args=(parent,), name="parent", daemon=True).start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    # The parent may have exited before the signal was arranged.
    return os.getppid() == parent


def _watch(parent: int) -> None:
    never = threading.Event()
    while os.getppid() == parent:
        never.wait(POLL_S)
    os.kill(os.getpid(), signal.SIGTERM)
