"""The guard: the parent process of a job, which ends the job before its lease expires.

The guard is a separate process because dyn-cli cannot end the job if it is itself stopped or
killed. The guard moves to its own session, so signals for the caller's process group do not reach
it. It is a child subreaper (see prctl(2)), so every process of the job remains its descendant, even
after a double fork or setsid.

dyn-cli runs this file as a script, which imports only the standard library so that it starts
quickly. The two processes communicate over a socket pair. Each message is one word and one number.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import math
import os
import resource
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

# Messages to the guard:
EXPIRES = "expires"
"""The lease was renewed. The number is its new expiry time on the `now_s` clock."""
FORWARD = "forward"
"""Send this signal to the job."""
TYPED = "typed"
"""The terminal has already sent this signal to its foreground process group."""
LOST = "lost"
"""The lock is no longer held."""
# Messages from the guard:
STARTED = "started"
LINGERING = "lingering"
"""The command has ended, but processes that it started are still running."""
EXITED = "exited"
"""The job has ended. The number is the command's `subprocess.Popen.returncode`."""
ABORTED = "aborted"
"""The guard has ended the job because the lease was lost or about to expire."""
NOT_STARTED = "not-started"
"""The command could not be executed. The number is the errno."""

ENDING_SIGNALS = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
RELAYED_SIGNALS = (*ENDING_SIGNALS, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTSTP)
"""The signals that dyn-cli relays. They are blocked in dyn-cli, and stay blocked in the guard."""

TERMINATE_SHARE = 1 / 6
KILL_SHARE = 1 / 30
"""The job receives SIGTERM and SIGKILL, respectively, when these fractions of the TTL remain."""
GRACE_S = 1.0
"""Maximum time between SIGTERM and SIGKILL if the lock is lost or dyn-cli has died."""
LEFTOVER_GRACE_S = 5.0
"""Time between SIGTERM and SIGKILL for processes that an interrupted command leaves behind while
the lock is still held."""
LINGER_S = 1.0
"""How long background processes may outlive the command before dyn-cli tells the user."""
TICK_S = 0.25
"""Maximum time that the guard sleeps. It has to poll, because no event tells it that a process has
detached or that the machine has resumed from a suspend."""
MARKER_FD_MIN = 64
"""Minimum file descriptor number for the marker pipe, which the job inherits. It is well above the
numbers that shell scripts use. A lower number is used if the limit on open files requires it."""

_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36


def now_s() -> float:
    """Return a monotonic time that all processes share, and that includes system suspends."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def callers_environment() -> dict[bytes, bytes]:
    """Return the environment without the ``LC_CTYPE`` that Python sets in the C locale."""
    environment = dict(os.environb)
    with suppress(OSError), open("/proc/self/environ", "rb") as file:
        # This file has the environment as it was when the process started, as NAME=VALUE items.
        original = dict(each.partition(b"=")[::2] for each in file.read().split(b"\0"))
        environment.pop(b"LC_CTYPE", None)
        if b"LC_CTYPE" in original:
            environment[b"LC_CTYPE"] = original[b"LC_CTYPE"]
    return environment


def set_subreaper(is_on: bool) -> None:
    """Set whether this process adopts its orphaned descendants."""
    _prctl(_PR_SET_CHILD_SUBREAPER, is_on)


def _prctl(option: int, value: int) -> None:
    arguments = map(ctypes.c_ulong, (value, 0, 0, 0))
    if ctypes.CDLL(None, use_errno=True).prctl(option, *arguments):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), "prctl")


class Process(NamedTuple):
    """A process with its process group and its session."""

    pid: int
    group: int
    session: int


def descendants(without: Collection[int] = ()) -> list[Process]:
    """Return this process's descendants, parents first. Skip the subtrees of ``without``."""
    children: dict[int, list[Process]] = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError, ValueError), open(f"/proc/{pid}/stat", "rb") as file:
            # The numbers come after the name, which may contain any character, and the state.
            _, _, after_name = file.read().rpartition(b")")
            parent, group, session = map(int, after_name.split()[1:4])
            if pid not in without:
                children.setdefault(parent, []).append(Process(pid, group, session))
    found = children.pop(os.getpid(), [])
    for process in found:  # The list grows during the loop, which makes this breadth-first.
        found += children.pop(process.pid, [])
    return found


def send_signal(processes: Iterable[Process], number: int) -> None:
    """Send a signal to each process, skipping those that have exited or may not be signalled."""
    for process in processes:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process.pid, number)


class Channel:
    """One end of the socket pair between dyn-cli and the guard. It never blocks."""

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(False)
        self._socket = connected
        self.is_closed = False
        """Whether the other process has closed its end."""

    def fileno(self) -> int:
        """Return the socket's file descriptor."""
        return self._socket.fileno()

    def send(self, word: str, number: float = 0) -> None:
        """Send a message, or drop it if the other process no longer reads."""
        with suppress(ConnectionError, BlockingIOError):
            self._socket.send(f"{word} {number:f}".encode())

    def receive(self) -> Iterator[tuple[str, float]]:
        """Yield the messages that have arrived."""
        while not self.is_closed:
            try:
                word, _, number = self._socket.recv(256).decode().partition(" ")
            except BlockingIOError:
                return
            except ConnectionResetError:  # Reported once, before the remaining messages.
                continue
            if word:
                yield word, float(number)
            else:  # An empty read is the end of the stream.
                self.is_closed = True


class JobGuard:
    """Starts one job and watches it until it has ended."""

    def __init__(self, channel: Channel, *, ttl_s: float, expires_s: float) -> None:
        self._channel = channel
        self._ttl_s = ttl_s
        self._expires_s = expires_s
        self._command: subprocess.Popen[bytes]
        self._group = self._session = 0
        """The process group and the session in which the command was started."""
        self._marker = select.poll()
        """Polls the marker pipe, which the command inherits, to detect that all processes closed
        it."""
        self._kill_at_s = math.inf
        self._lingering_at_s = math.inf
        self._is_interrupted = False
        self._is_aborted = False
        self._has_killed = False

    def run(self, arguments: Sequence[str]) -> None:
        """Run the job, and report its outcome to dyn-cli."""
        if now_s() >= self._abort_at_s():  # The lease is already about to expire.
            self._channel.send(ABORTED)
            return
        set_subreaper(True)
        # SIGCHLD writes a byte to this pipe, which wakes `_sleep` when a child exits.
        woken, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        try:
            self._start(arguments)
        except OSError as error:
            self._channel.send(NOT_STARTED, error.errno or 0)
            return
        self._channel.send(STARTED)
        while self._reap() and not self._has_only_daemons():
            self._read_messages()
            self._enforce_deadlines()
            self._sleep(woken)
        self._channel.send(ABORTED if self._is_aborted else EXITED, self._command.returncode)

    def _start(self, arguments: Sequence[str]) -> None:
        """Start the command, and move the guard into a session of its own.

        The command inherits the writing end of the *marker* pipe. Nothing is written to it. It only
        shows when all processes of the job have closed their inherited files.
        """
        # Only the foreground process group may use a terminal, so if there is a terminal, the
        # command stays in the caller's group. Otherwise it gets its own group, so that no signal
        # reaches it twice.
        has_terminal = _has_terminal()
        if not has_terminal:
            os.setsid()
        self._session = os.getsid(0)
        reading, writing = os.pipe()
        self._marker.register(reading, select.POLLIN)
        files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        # Python's pipes are not inherited, but this duplicate is. It gets a high number, so that
        # the redirections of a shell script do not close it.
        marker = fcntl.fcntl(writing, fcntl.F_DUPFD, min(MARKER_FD_MIN, files_max // 2))
        try:
            self._command = _execute(arguments, has_own_group=not has_terminal)
        finally:
            os.close(writing)
            os.close(marker)
        self._group = os.getpgrp() if has_terminal else self._command.pid
        if has_terminal:  # Not earlier, because the command had to inherit the terminal.
            os.setsid()

    def _reap(self) -> bool:
        """Reap the children that have exited, and return whether any children remain."""
        try:
            while True:
                pid, wait_status = os.waitpid(-1, os.WNOHANG)
                if not pid:
                    return True
                if pid == self._command.pid and self._command.returncode is None:
                    self._command.returncode = os.waitstatus_to_exitcode(wait_status)
                    if self._command.returncode < 0:  # A signal has killed it.
                        self._is_interrupted = True
                    self._lingering_at_s = now_s() + LINGER_S
        # `waitpid` raises this if there are no children, and returns the pid 0 if all still run.
        except ChildProcessError:
            return False

    def _has_only_daemons(self) -> bool:
        """Return whether the command has exited by itself and left only fully detached processes.

        As with flock(1), a process that has closed its inherited files does not keep the lock. To
        count as detached, it must also have left the session, because many libraries close the
        inherited files of every child that they start.
        """
        if self._command.returncode is None or self._is_interrupted or self._is_aborted:
            return False
        # The job inherited the marker pipe, which hangs up once every process has closed it.
        is_marker_closed = any(event & select.POLLHUP for _, event in self._marker.poll(0))
        return is_marker_closed and all(each.session != self._session for each in descendants())

    def _read_messages(self) -> None:
        """Act on dyn-cli's messages. If dyn-cli has died, nothing renews the lease, so abort."""
        for word, number in self._channel.receive():
            if word == EXPIRES:
                self._expires_s = number
            elif word == LOST:
                self._abort(GRACE_S)
            else:
                # The word is FORWARD or TYPED, and the number is a signal.
                self._is_interrupted |= number in ENDING_SIGNALS
                if word == FORWARD:
                    self._forward(int(number))
                else:
                    self._complete_typed(int(number))
        if self._channel.is_closed:
            self._abort(GRACE_S)

    def _forward(self, number: int) -> None:
        """Signal the command and its process group, as timeout(1) does."""
        processes = descendants()
        # The whole job gets the signal if it is to stop or continue, or if the command has exited.
        if self._command.returncode is None and number not in (signal.SIGSTOP, signal.SIGCONT):
            processes = self._in_commands_groups(processes)
        _deliver(processes, number)

    def _complete_typed(self, number: int) -> None:
        """Forward a keyboard signal to processes that missed it because they are in another group.

        For example, timeout(1) starts a process group of its own.
        """
        missed = [each for each in descendants() if each.group != self._group]
        if number == signal.SIGTSTP:
            # Their groups may be orphaned, and then only SIGSTOP stops them. Other sessions are
            # left alone, because the guard of a nested `dyn-cli lock` must keep running.
            send_signal((each for each in missed if each.session == self._session), signal.SIGSTOP)
        else:
            _deliver(self._in_commands_groups(missed), number)

    def _in_commands_groups(self, processes: Sequence[Process]) -> list[Process]:
        """Select the processes in the command's original process group or in its current one."""
        groups = {self._group, *(each.group for each in processes if each.pid == self._command.pid)}
        return [each for each in processes if each.group in groups]

    def _enforce_deadlines(self) -> None:
        """Send the signals and the report that are due.

        The job gets SIGTERM shortly before the lease expires, or once an interrupted command has
        exited. It gets SIGKILL at the time that `_terminate` has scheduled.
        """
        if now_s() >= self._abort_at_s():
            self._abort(grace_s=math.inf)  # The lease alone limits the time until SIGKILL.
        if self._is_interrupted and self._command.returncode is not None:
            self._terminate(now_s() + LEFTOVER_GRACE_S)
        # Repeat on every pass, because a process may just have forked.
        if now_s() >= self._kill_at_s:
            send_signal(descendants(), signal.SIGKILL)
            self._has_killed = True
        elif now_s() >= self._lingering_at_s:
            # The command has exited, but other processes of the job still run. Report that once.
            self._lingering_at_s = math.inf
            self._channel.send(LINGERING)

    def _abort_at_s(self) -> float:
        """Return when the job must get SIGTERM, or infinity if it has already been aborted."""
        return math.inf if self._is_aborted else self._expires_s - self._ttl_s * TERMINATE_SHARE

    def _abort(self, grace_s: float) -> None:
        """Terminate the job. SIGKILL follows after ``grace_s``, or just before the lease
        expires."""
        self._is_aborted = True
        self._terminate(min(now_s() + grace_s, self._expires_s - self._ttl_s * KILL_SHARE))

    def _terminate(self, kill_at_s: float) -> None:
        """Send SIGTERM to the whole job, once, and schedule SIGKILL."""
        # An infinite time means that this is the first call. Skip SIGTERM if SIGKILL is due now.
        if self._kill_at_s == math.inf and now_s() < kill_at_s:
            processes = descendants()
            send_signal(processes, signal.SIGTERM)
            send_signal(processes, signal.SIGCONT)  # A stopped process cannot handle SIGTERM.
        self._kill_at_s = min(self._kill_at_s, kill_at_s)

    def _sleep(self, woken: int) -> None:
        """Wait until a message arrives, a child exits, or the next deadline passes.

        ``woken`` is the pipe that receives a byte when a child exits.
        """
        events = select.poll()
        events.register(woken, select.POLLIN)
        if not self._channel.is_closed:
            events.register(self._channel, select.POLLIN)
        # After the first SIGKILL, its deadline stays in the past and would cause a busy loop.
        due_s = min(self._abort_at_s(), math.inf if self._has_killed else self._kill_at_s)
        events.poll(1000 * max(0.0, min(TICK_S, due_s - now_s())))
        with suppress(BlockingIOError):
            # Empty the pipe, so that the next poll waits again.
            os.read(woken, 4096)


def _deliver(processes: Sequence[Process], number: int) -> None:
    send_signal(processes, number)
    if number in (*ENDING_SIGNALS, signal.SIGHUP):
        send_signal(processes, signal.SIGCONT)  # A stopped process cannot handle the signal.


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


def _execute(arguments: Sequence[str], *, has_own_group: bool) -> subprocess.Popen[bytes]:
    """Start a program as execvp(3) does, passing on all inherited file descriptors."""

    def prepare() -> None:
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # In case dyn-cli and the guard both die.
        if has_own_group:
            os.setpgid(0, 0)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, RELAYED_SIGNALS)

    def start(*words: str) -> subprocess.Popen[bytes]:
        # `preexec_fn` is safe, because this is the only thread.
        return subprocess.Popen(
            words, env=callers_environment(), close_fds=False, preexec_fn=prepare
        )

    try:
        return start(*arguments)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    # A script without a "#!" line.
    return start("/bin/sh", shutil.which(arguments[0]) or arguments[0], *arguments[1:])


def main(descriptor: str, ttl_s: str, expires_s: str, *arguments: str) -> None:
    """Guard the command ``arguments``. ``descriptor`` is the socket to dyn-cli."""
    with socket.socket(fileno=int(descriptor)) as connected:
        connected.set_inheritable(False)
        JobGuard(Channel(connected), ttl_s=float(ttl_s), expires_s=float(expires_s)).run(arguments)


if __name__ == "__main__":
    main(*sys.argv[1:])
