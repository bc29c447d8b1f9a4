"""Non-blocking stdout and stderr, for a process that must never wait for a slow reader.

A pipe that is not being read, a hung disk or a terminal paused with Ctrl-S would block a node as
soon as it wrote a line. Here a background thread does the writing, and `Output.write` returns
immediately.

A line is dropped and counted if more than `PENDING_BYTES_MAX` are waiting for the thread, or if the
write fails, for example because the disk is full. When output resumes, a line reports how many
lines are missing.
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
"""Maximum number of bytes waiting to be written. After an overflow, lines are dropped until half of
this buffer is free."""
FINISH_S = 1.0
"""How long an exiting process waits for its last lines to be read."""

_ALL_SIGNALS = signal.valid_signals()  # Listing them takes as long as writing a line.


def _text_of_loss(lines: int) -> str:
    return f"{lines} lines are missing here: they could not be written\n"


class Output(io.RawIOBase):
    """A stream that writes to a file descriptor in a background thread. Safe in signal handlers."""

    def __init__(self, file: int) -> None:
        self.text_of_loss: Callable[[int], str] = _text_of_loss
        """Returns the line that reports a number of lost lines. The writer thread calls it."""
        self.lost_lines = 0
        """The number of lines lost since the process started."""
        self._file = file
        self._process = 0
        self._reset()

    def _reset(self) -> None:
        """Reset to an empty queue. A forked child does this too, as its parent writes the
        backlog."""
        self._process = process_id()
        self._changed = threading.Condition(threading.RLock())
        self._pending: deque[bytes | int] = deque()
        """The queue of lines to write. An integer stands for that many lost lines."""
        self._pending_bytes = 0
        self._unreported = 0
        """The number of lost lines before the first pending line that have not been reported
        yet."""
        self._has_thread = False
        self._is_partial_line = False
        """Whether the last line was only partly written."""

    def fileno(self) -> int:
        """Return the file descriptor, for output that cannot be queued, such as a crash
        traceback."""
        return self._file

    def isatty(self) -> bool:
        """Return whether the output goes to a terminal."""
        return os.isatty(self._file)

    def writable(self) -> bool:
        """Return True, because this stream is always writable."""
        return True

    def close(self) -> None:
        """Do nothing. The process owns the descriptor, which may refer to another file by now."""

    def write(self, data: bytes | memoryview, /) -> int:  # type: ignore[override]
        """Queue ``data`` for the writer thread, or drop it if the queue is full. Return its
        length."""
        # This is a forked child, which has no writer thread. Its parent writes the old queue.
        if self._process != process_id():
            self._reset()
        line = bytes(data)
        with self._changed:
            # An integer at the end of the queue counts lines that were dropped since an overflow.
            # Until half of the buffer is free, further lines are dropped and added to that count.
            has_lost = bool(self._pending) and isinstance(self._pending[-1], int)
            bytes_max = PENDING_BYTES_MAX // 2 if has_lost else PENDING_BYTES_MAX
            # An empty queue accepts a line of any size.
            if self._pending and self._pending_bytes + len(line) > bytes_max:
                lost = self._count_lost(line)
                if has_lost:
                    lost += int(self._pending.pop())
                self._pending.append(lost)
            else:
                self._pending.append(line)
                self._pending_bytes += len(line)
            self._start_writer()
        return len(line)

    def flush(self) -> None:
        """Try again to report any lost lines that have not been reported yet. Does not block."""
        if self._process == process_id() and self._unreported and not self._has_thread:
            with self._changed:
                # A count of 0 adds no lost lines, but makes the writer retry the report.
                self._pending.append(0)
                self._start_writer()

    def finish(self, timeout_s: float = FINISH_S) -> bool:
        """Wait until every queued line is written or lost. Return False if the timeout expires."""
        if self._process != process_id():
            return True
        with self._changed:
            return self._changed.wait_for(lambda: not self._has_thread, timeout_s)

    def _count_lost(self, line: bytes) -> int:
        """Count the lines in ``line`` as lost, and return their number."""
        lost = max(1, line.count(b"\n"))
        self.lost_lines += lost
        return lost

    def _start_writer(self) -> None:
        """Start a thread that writes the pending lines, unless one is already running."""
        if self._has_thread:
            return
        self._has_thread = True
        if sys.is_finalizing():  # Threads no longer run during interpreter shutdown.
            self._write_all(may_block=False)
            return
        # A new thread inherits this thread's signal mask, so block all signals while starting it.
        # Signals must not interrupt the writer, and a process that waits for them with
        # `signal.sigtimedwait` has to receive them itself.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _ALL_SIGNALS)
        try:
            # `Thread.start` would block until the thread runs.
            start_new_thread(self._write_all, ())
        except RuntimeError:  # The system cannot start any more threads.
            self._write_all(may_block=False)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def _write_all(self, *, may_block: bool = True) -> None:
        """Write all pending lines. Unless ``may_block`` is set, drop lines that would block.

        Before each line, report the number of lines that were lost since the last report.
        """
        while (line := self._next()) is not None:
            try:
                if self._unreported:
                    lost = self._unreported
                    self._write_now(self.text_of_loss(lost).encode(), may_block=may_block)
                    self._unreported -= lost
                self._write_now(line, may_block=may_block)
            except OSError:
                # Empty bytes only stand in for lost lines, which have been counted already.
                if line != b"":
                    self._unreported += self._count_lost(line)

    def _next(self) -> bytes | None:
        """Return the next line, empty bytes in place of lost lines, or None if the queue is
        empty."""
        with self._changed:
            if self._pending:
                first = self._pending.popleft()
                if isinstance(first, bytes):
                    self._pending_bytes -= len(first)
                    return first
                self._unreported += first
                return b""
            self._has_thread = False
            self._changed.notify_all()
            return None

    def _write_now(self, line: bytes, *, may_block: bool) -> None:
        """Write ``line``, waiting for the reader if ``may_block`` is set. Raises `OSError`."""
        # If an earlier write failed in the middle of a line, end that line first.
        rest = memoryview(b"\n" + line if self._is_partial_line and line else line)
        # Use poll, because other processes share the descriptor and may have made it non-blocking.
        poll = select.poll()
        poll.register(self._file, select.POLLOUT)
        while rest:
            if not poll.poll(None if may_block else 0):
                raise BlockingIOError
            with suppress(BlockingIOError):
                # A pipe that `poll` reports as writable accepts `PIPE_BUF` bytes without blocking.
                written_bytes = os.write(self._file, rest[: select.PIPE_BUF])
                rest = rest[written_bytes:]
                self._is_partial_line = bool(rest)


def write_in_threads() -> None:
    """Replace stdout and stderr with streams that write in background threads and never block.

    It is safe to call this again. A process that exits with `os._exit` must call `finish_output`
    first.
    """
    for name, file in (("stdout", 1), ("stderr", 2)):
        stream = getattr(sys, name)
        # Python sets the stream to None if its descriptor was closed when the process started.
        if stream is None:
            _reserve_descriptor(file)
        elif output_of(stream) is None and _descriptor_of(stream) == file:
            stream.flush()
            output = Output(file)
            text = io.TextIOWrapper(
                output,  # type: ignore[type-var]  # It takes any stream of bytes.
                encoding=stream.encoding,
                errors=stream.errors,
                line_buffering=True,
            )
            setattr(sys, name, text)
            # With ``stty tostop``, a terminal would suspend a background process that writes to it.
            signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    # Register the handler only once, however often this function is called.
    atexit.unregister(finish_output)
    atexit.register(finish_output)


def output_of(stream: object) -> Output | None:
    """Return the `Output` that a text stream writes to, or None if it is a different stream."""
    buffer = getattr(stream, "buffer", None)
    return buffer if isinstance(buffer, Output) else None


def finish_output() -> None:
    """Wait briefly for the pending output on stdout and stderr to be written."""
    for stream in (sys.stdout, sys.stderr):
        if (output := output_of(stream)) is not None:
            stream.flush()
            output.finish()


def metrics() -> dict[str, float]:
    """Return the metric that counts lost output lines, keyed by its name."""
    outputs = filter(None, map(output_of, (sys.stdout, sys.stderr)))
    return {"output_lines_lost_total": sum(output.lost_lines for output in outputs)}


def _reserve_descriptor(file: int) -> None:
    """Open ``/dev/null`` on the descriptor of stdout or stderr if that descriptor is closed.

    Otherwise a file opened later could get the same descriptor, and anything that the system or a
    library printed would corrupt that file.
    """
    try:
        os.fstat(file)
    except OSError:
        nowhere = os.open(os.devnull, os.O_WRONLY)
        if nowhere != file:
            os.dup2(nowhere, file)
            os.close(nowhere)


def _descriptor_of(stream: TextIO) -> int:
    """Return the stream's file descriptor, or -1 if it has none."""
    try:
        return stream.fileno()
    except OSError, ValueError:
        return -1
