"""Receives signals synchronously, to distinguish keyboard signals from those sent by kill(2)."""

from __future__ import annotations

import ctypes
import signal
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from dyn_cli.lock.guard import RELAYED_SIGNALS

_KEYBOARD_SIGNALS = (signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP)
_SI_KERNEL = 0x80
"""The ``si_code`` of a signal that the kernel has sent, here on behalf of the terminal."""

_libc = ctypes.CDLL(None)
_SignalSet = ctypes.c_uint64 * 16
_SignalInfo = ctypes.c_int * 32
"""``siginfo_t``, which starts with the signal's number, an errno and ``si_code``."""
_Timespec = ctypes.c_long * 2


class Received(NamedTuple):
    """A signal that this process has received."""

    number: int
    is_typed: bool
    """Whether the signal came from a key press, so the whole foreground process group
    received it."""


@contextmanager
def held_signals() -> Iterator[Collection[int]]:
    """Block SIGCHLD and the signals to relay, and yield their numbers. Use in the main thread.

    Signals that are ignored, for example under nohup(1), stay ignored. Signals that are still
    pending when the block exits are discarded.
    """
    relayed = [n for n in RELAYED_SIGNALS if signal.getsignal(n) is not signal.SIG_IGN]
    numbers = [*relayed, signal.SIGCHLD]
    main = threading.get_ident()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    # Existing threads do not block these signals, so a handler redirects them to this thread.
    handlers = {n: signal.signal(n, lambda n, _: signal.pthread_kill(main, n)) for n in numbers}
    try:
        yield numbers
    finally:
        while next_signal(numbers, 0):
            pass
        for number, handler in handlers.items():
            signal.signal(number, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def next_signal(numbers: Collection[int], timeout_s: float) -> Received | None:
    """Wait for one of the blocked signals. Return None after the timeout or an interruption."""
    # Avoid `signal.sigtimedwait`. If the process is stopped until after the timeout, it returns
    # uninitialized memory, which can look like a signal.
    wanted, info = _SignalSet(), _SignalInfo()
    for number in numbers:
        _libc.sigaddset(wanted, number)
    timeout = _Timespec(*divmod(int(timeout_s * 1e9), 1_000_000_000))
    number = _libc.sigtimedwait(wanted, info, timeout)
    if number < 0:
        return None
    si_code = info[2]
    return Received(number, number in _KEYBOARD_SIGNALS and si_code == _SI_KERNEL)


def suspend() -> None:
    """Stop this process as SIGTSTP does by default, and return when it continues."""
    handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
    # The signal is blocked, so the process stops only at the next line, which unblocks it.
    signal.raise_signal(signal.SIGTSTP)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTSTP])
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTSTP])
    signal.signal(signal.SIGTSTP, handler)
