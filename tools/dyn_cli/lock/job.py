"""dyn-cli's side of a running job: starts the guard, and relays signals and renewals to it.

The *guard* is the child process that runs the user's command, and ends it before the lease expires.
It sends *reports*, such as `guard.EXITED`, over a socket.
"""

from __future__ import annotations

import errno
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from dyn_cli.framework.failures import Refused
from dyn_cli.framework.output import note
from dyn_cli.lock import guard
from dyn_cli.lock.signals import Received, next_signal, suspend

if TYPE_CHECKING:
    from dynamo_py.sync.calls import Lease

NOT_FOUND, NOT_EXECUTABLE = 127, 126
KILLED = 128
"""Exit statuses, as in a shell. If a signal kills the job, the status is `KILLED` plus the signal's
number."""
TICK_S = 0.05
"""How often the lease is checked for renewals."""
RENEWAL_S_MIN = 0.01
"""Minimum increase of the expiry time that counts as a renewal rather than measurement noise."""


class LockedJob:
    """A command and all its descendants, which run while a lease is renewed in the background."""

    def __init__(
        self, arguments: Sequence[str], lease: Lease, *, ttl_s: float, signals: Collection[int]
    ) -> None:
        """Prepare the job. ``signals`` is the value that `signals.held_signals` yields."""
        self._arguments = arguments
        self._lease = lease
        self._ttl_s = ttl_s
        self._signals = signals
        self._channel: guard.Channel
        self._reports: dict[str, int] = {}
        """The messages that the guard has sent."""
        self._expires_s = 0.0
        """The expiry time that was last sent to the guard, on the `time.monotonic` clock."""
        self._kill_guard_at_s = math.inf
        self._has_seen_ctrl_c = False

    @property
    def was_ended_by_ctrl_c(self) -> bool:
        """Whether the command was killed by a SIGINT from the terminal."""
        return self._has_seen_ctrl_c and self._reports.get(guard.EXITED) == -signal.SIGINT

    def run(self) -> int:
        """Run the job to completion and return its exit status. Raises `Refused` if it is
        aborted."""
        # A shell may have started children before it exec'd dyn-cli, for example for >(tee log).
        unrelated = {each.pid for each in guard.descendants()}
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._channel = guard.Channel(ours)
        guard.set_subreaper(True)  # If the guard is killed, this process inherits the job.
        try:
            with theirs:
                process = self._start_guard(theirs)
            self._watch(process)
        finally:
            ours.close()
            final_reports = (guard.EXITED, guard.ABORTED, guard.NOT_STARTED)
            # Without a final report, the guard has died and may have left the job running.
            if not any(word in self._reports for word in final_reports):
                _kill_descendants(unrelated)
            guard.set_subreaper(False)
        return self._status()

    def _start_guard(self, connected: socket.socket) -> subprocess.Popen[bytes]:
        """Start the guard's process, which inherits the socket ``connected`` and starts the
        command."""
        connected.set_inheritable(True)
        self._expires_s = time.monotonic() + self._lease.left
        # These are the first three arguments of `guard.main`.
        settings = (connected.fileno(), self._ttl_s, guard.now_s() + self._lease.left)
        # With -IS, Python ignores its environment variables and the installed packages.
        return subprocess.Popen(
            [sys.executable, "-IS", guard.__file__, *map(str, settings), *self._arguments],
            env={**guard.callers_environment(), b"DYN_LOCK_TOKEN": b"%d" % self._lease.token},
            close_fds=False,
        )

    def _watch(self, process: subprocess.Popen[bytes]) -> None:
        """Relay signals and renewals to the guard, and read its reports, until it has exited."""
        while process.poll() is None:
            received = next_signal(self._signals, TICK_S)
            self._read_reports()
            if received is not None and received.number in guard.RELAYED_SIGNALS:
                self._relay(received)
            self._report_lease()
            # The guard was told that the lock is lost, and should have exited by now.
            if time.monotonic() >= self._kill_guard_at_s:
                process.kill()
        self._read_reports()

    def _read_reports(self) -> None:
        for word, number in self._channel.receive():
            self._reports[word] = int(number)
            if word == guard.LINGERING:
                # Print in a thread, because a full pipe or Ctrl-S must not delay renewal messages
                # to the guard.
                text = "the command has ended; waiting for the processes that it has left running"
                threading.Thread(target=note, args=[text]).start()

    def _report_lease(self) -> None:
        """Tell the guard if the lease was renewed or lost. ``left`` is 0 once it is lost.

        The guard gets times on its own clock, `guard.now_s`, which keeps running in a system
        suspend.
        """
        # Read the clocks first, so that a pause between the reads can only make the lease look
        # shorter.
        monotonic_s, shared_s, left_s = time.monotonic(), guard.now_s(), self._lease.left
        # Report a loss once. The guard then has twice its grace period to end the job and exit.
        if not left_s and self._kill_guard_at_s == math.inf:
            self._channel.send(guard.LOST)
            self._kill_guard_at_s = monotonic_s + 2 * guard.GRACE_S
        elif left_s and monotonic_s + left_s > self._expires_s + RENEWAL_S_MIN:
            # Update the guard only after a renewal, because `left` does not account for time spent
            # in a system suspend.
            self._expires_s = monotonic_s + left_s
            self._channel.send(guard.EXPIRES, shared_s + left_s)

    def _relay(self, received: Received) -> None:
        """Pass a signal on to the job. After Ctrl-Z, also suspend dyn-cli until it is continued.

        A *typed* signal comes from the keyboard, so the terminal has sent it to a running job too.
        """
        number, is_typed = received
        self._has_seen_ctrl_c |= is_typed and number == signal.SIGINT
        has_job_received_it = is_typed and guard.STARTED in self._reports
        if number != signal.SIGTSTP:
            self._channel.send(guard.TYPED if has_job_received_it else guard.FORWARD, number)
            return
        if has_job_received_it:
            self._channel.send(guard.TYPED, number)
        else:
            # Use SIGSTOP, which cannot be caught: the job must not keep running while the lease is
            # not being renewed.
            self._channel.send(guard.FORWARD, signal.SIGSTOP)
        suspend()
        self._channel.send(guard.FORWARD, signal.SIGCONT)

    def _status(self) -> int:
        """Return the exit status from the guard's reports. Raises `Refused` if the job was
        ended."""
        if (code := self._reports.get(guard.EXITED)) is not None:
            # A negative code is the signal that killed the command. Shells report 128 plus that.
            return KILLED - code if code < 0 else code
        if (code := self._reports.get(guard.NOT_STARTED)) is not None:
            note(f"{self._arguments[0]}: {os.strerror(code)}")
            return NOT_FOUND if code == errno.ENOENT else NOT_EXECUTABLE
        if guard.ABORTED in self._reports or not self._lease.left:
            raise Refused("the lock was lost, so the command was ended: give it a longer --ttl")
        raise Refused("the process that guards the command has died, so the command was killed")


def _kill_descendants(unrelated: Collection[int]) -> None:
    """Kill the job's remaining processes, and wait until they have exited."""
    while processes := guard.descendants(without=unrelated):
        guard.send_signal(processes, signal.SIGKILL)
        with suppress(ChildProcessError):
            os.waitpid(processes[0].pid, 0)
