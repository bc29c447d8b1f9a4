"""Output of a process that must not wait for whoever reads it.

A pipe that nobody reads, a disk that hangs or a terminal after Ctrl-S would stop a node with the
next line that it writes. Here a thread writes, and `Output.write` returns at once. If more than
`PENDING_BYTES_MAX` wait for the thread, or the system refuses a line, as on a full disk, it is lost
and counted. Once the output goes on, a line says how many were lost there.
"""

from __future__ import annotations

import atexit
import io
import os
import select
import signal
import sys
import threading
from _thread import start_new_thread
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TextIO

from dynamo_py.runtime.process_id import process_id

PENDING_BYTES_MAX = 1024 * 1024
"""How much may wait to be written. After a loss, lines are taken again once half of it is free."""
FINISH_S = 1.0
"""How long a process that ends waits for the reader of its last lines."""


def _text_of_loss(lines: int) -> str:
    return f"{lines} lines are missing here: they could not be written\n"


class Output(io.RawIOBase):
    """A file descriptor to which a thread writes. May be used in signal handlers."""

    def __init__(self, file: int) -> None:
        self.text_of_loss: Callable[[int], str] = _text_of_loss
        """Returns the line that says how many are missing. Called by the thread."""
        self.lost_lines = 0
        """How many lines were lost since the process began."""
        self._file = file
        self._process = 0
        self._begin()

    def _begin(self) -> None:
        """Begin with nothing to write. In a forked process too: the other one writes the rest."""
        self._process = process_id()
        self._changed = threading.Condition(threading.RLock())
        self._pending: deque[bytes | int] = deque()
        """What to write, and in place of lost lines their number."""
        self._pending_bytes = 0
        self._unsaid = 0
        """Lines lost before the first one that is pending."""
        self._has_thread = False
        self._is_cut = False
        """Whether the last line was written in part."""

    def fileno(self) -> int:
        """The file descriptor, for what has to write at once, such as a traceback of a crash."""
        return self._file

    def isatty(self) -> bool:
        """Whether a terminal shows it."""
        return os.isatty(self._file)

    def writable(self) -> bool:
        """True."""
        return True

    def close(self) -> None:
        """Do nothing: the file descriptor is the process's, and may be another file's by now."""

    def write(self, data: bytes | memoryview, /) -> int:  # type: ignore[override]
        """Have the thread write ``data``, or drop it; returns its length."""
        if self._process != process_id():
            self._begin()
        line = bytes(data)
        with self._changed:
            has_lost = bool(self._pending) and isinstance(self._pending[-1], int)
            bytes_max = PENDING_BYTES_MAX // 2 if has_lost else PENDING_BYTES_MAX
            if self._pending and self._pending_bytes + len(line) > bytes_max:
                lost = self._lose(line)
                self._pending.append(lost + int(self._pending.pop()) if has_lost else lost)
            else:
                self._pending.append(line)
                self._pending_bytes += len(line)
            self._start()
        return len(line)

    def flush(self) -> None:
        """Try to say what was lost, if that was not possible yet. Does not wait."""
        if self._process == process_id() and self._unsaid and not self._has_thread:
            with self._changed:
                self._pending.append(0)
                self._start()

    def finish(self, timeout_s: float = FINISH_S) -> bool:
        """Wait until each line is written or lost; returns False if time was up before."""
        if self._process != process_id():
            return True
        with self._changed:
            return self._changed.wait_for(lambda: not self._has_thread, timeout_s)

    def _lose(self, line: bytes) -> int:
        """Count the lines in ``line`` as lost; returns their number."""
        lost = max(1, line.count(b"\n"))
        self.lost_lines += lost
        return lost

    def _start(self) -> None:
        """Have a thread write what is pending."""
        if self._has_thread:
            return
        self._has_thread = True
        if sys.is_finalizing():  # Threads do not run any more.
            self._write_all(is_patient=False)
            return
        # A new thread has the signals blocked that this one has: none may interrupt it, and a
        # process that waits for signals (`signal.sigtimedwait`) has to get them itself.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            start_new_thread(self._write_all, ())  # `Thread.start` waits until it runs.
        except RuntimeError:  # There is none left.
            self._write_all(is_patient=False)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def _write_all(self, *, is_patient: bool = True) -> None:
        """Write until nothing is pending. If not ``is_patient``, lose what would have to wait."""
        while (line := self._next()) is not None:
            try:
                if self._unsaid:
                    lost = self._unsaid
                    self._write_now(self.text_of_loss(lost).encode(), is_patient=is_patient)
                    self._unsaid -= lost
                self._write_now(line, is_patient=is_patient)
            except OSError:
                if line:
                    self._unsaid += self._lose(line)

    def _next(self) -> bytes | None:
        """The next line; an empty one in place of lost ones; None if the thread is to end."""
        with self._changed:
            if self._pending:
                first = self._pending.popleft()
                if isinstance(first, bytes):
                    self._pending_bytes -= len(first)
                    return first
                self._unsaid += first
                return b""
            self._has_thread = False
            self._changed.notify_all()
            return None

    def _write_now(self, line: bytes, *, is_patient: bool) -> None:
        """Write it, and wait for the reader if need be. Raises `OSError`."""
        rest = memoryview(b"\n" + line if self._is_cut and line else line)
        # Others may have made the descriptor non-blocking, and it is theirs as well.
        poll = select.poll()
        poll.register(self._file, select.POLLOUT)
        while rest:
            if not poll.poll(None if is_patient else 0):
                raise BlockingIOError
            with suppress(BlockingIOError):
                rest = rest[os.write(self._file, rest[: select.PIPE_BUF]) :]
                self._is_cut = bool(rest)


def write_in_threads() -> None:
    """Have threads write what this process prints to stdout and stderr from now on.

    May be called again. A process that ends with `os._exit` calls `finish_output` before.
    """
    for name, file in (("stdout", 1), ("stderr", 2)):
        stream = getattr(sys, name)
        if stream is None:
            _occupy(file)
        elif output_of(stream) is None and _number_of(stream) == file:
            stream.flush()
            output = Output(file)
            text = io.TextIOWrapper(
                output,  # type: ignore[type-var]  # It takes any stream of bytes.
                encoding=stream.encoding,
                errors=stream.errors,
                line_buffering=True,
            )
            setattr(sys, name, text)
            # A terminal may stop who writes to it from the background (``stty tostop``).
            signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    atexit.unregister(finish_output)
    atexit.register(finish_output)


def output_of(stream: object) -> Output | None:
    """The `Output` to which a text stream writes, if that is one."""
    buffer = getattr(stream, "buffer", None)
    return buffer if isinstance(buffer, Output) else None


def finish_output() -> None:
    """Give the readers of stdout and stderr a moment to take what was written last."""
    for stream in (sys.stdout, sys.stderr):
        if (output := output_of(stream)) is not None:
            stream.flush()
            output.finish()


def metrics() -> dict[str, float]:
    """The metrics by name."""
    outputs = filter(None, map(output_of, (sys.stdout, sys.stderr)))
    return {"output_lines_lost_total": sum(output.lost_lines for output in outputs)}


def _occupy(file: int) -> None:
    """Keep the number of a closed stdout or stderr from a file that is opened later.

    What the system or a library writes there would damage that file.
    """
    try:
        os.fstat(file)
    except OSError:
        nowhere = os.open(os.devnull, os.O_WRONLY)
        if nowhere != file:
            os.dup2(nowhere, file)
            os.close(nowhere)


def _number_of(stream: TextIO) -> int:
    """Its file descriptor; -1 if it has none."""
    try:
        return stream.fileno()
    except (OSError, ValueError):
        return -1
