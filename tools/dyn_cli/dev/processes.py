"""Starts and signals processes that outlive the program that started them.

The operating system can reuse a pid after its process has exited. A process is therefore identified
by both its pid and its start time, and no signal is sent unless both match.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from pathlib import Path

import trio

from dyn_cli.dev.state import ProcessEntry
from dynamo_py.storage.durable_files import restrict_to_owner

POLL_S = 0.02
_PROC = Path("/proc")


class ProcessState(Enum):
    """The state of a process. `STOPPED` means that it has exited, and `PAUSED` that it is
    suspended."""

    RUNNING = "running"
    PAUSED = "paused"
    STOPPED = "stopped"


def spawn(arguments: Sequence[str], *, log: Path) -> ProcessEntry:
    """Start a program in a session of its own, and append its output to ``log``."""
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    try:
        with suppress(OSError):  # Earlier releases created logs that all users can read.
            restrict_to_owner(output)
        # Many builds of Python cannot start a session with `os.posix_spawn`.
        process = subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    finally:
        os.close(output)
    process.returncode = 0  # It outlives this object, which would otherwise warn and reap it.
    pid = process.pid
    # If the process has already exited, the empty start time will never match a live process.
    _, started = _look_up(pid) or ("", "")
    return ProcessEntry(pid, started)


def state_of(process: ProcessEntry | None) -> ProcessState:
    """Return the state of a process. It is `STOPPED` after exit, even if the pid was reused."""
    if process is None:
        return ProcessState.STOPPED
    _reap(process.pid)
    found = _look_up(process.pid)
    if found is None:
        return ProcessState.STOPPED
    letter, started = found
    if started != process.started or letter in "ZX":  # Zombie or dead.
        return ProcessState.STOPPED
    if letter in "Tt":  # Suspended by a signal or by a debugger.
        return ProcessState.PAUSED
    return ProcessState.RUNNING


def send(process: ProcessEntry, which: signal.Signals) -> bool:
    """Send a signal to the process. Return False if the process has already exited."""
    if state_of(process) is ProcessState.STOPPED:
        return False
    try:
        os.kill(process.pid, which)
    except ProcessLookupError:
        return False
    return True


def terminate(process: ProcessEntry) -> None:
    """Send SIGTERM and then SIGCONT, because a paused process cannot handle signals."""
    send(process, signal.SIGTERM)
    send(process, signal.SIGCONT)


async def wait_state(process: ProcessEntry, *wanted: ProcessState, timeout_s: float) -> bool:
    """Wait until the process is in one of the ``wanted`` states. Return False on timeout."""
    with trio.move_on_after(timeout_s):
        while True:
            if state_of(process) in wanted:
                return True
            await trio.sleep(POLL_S)
    return state_of(process) in wanted


def _reap(pid: int) -> None:
    """Collect the exit status of a child that has exited, so that it does not remain a zombie."""
    try:
        os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return


def _look_up(pid: int) -> tuple[str, str] | None:
    """Return a process's state letter and start time, or None if there is no such process."""
    try:
        # A sandbox may show /proc without letting this process read it.
        has_proc = _look_up_in_proc(os.getpid()) is not None
    except PermissionError:
        has_proc = False
    return _look_up_in_proc(pid) if has_proc else _look_up_by_ps(pid)


def _look_up_in_proc(pid: int) -> tuple[str, str] | None:
    """Return a process's state letter and start time from /proc, or None if it is not there."""
    try:
        stat = (_PROC / str(pid) / "stat").read_text(errors="replace")
        boot = (_PROC / "sys/kernel/random/boot_id").read_text().strip()
    except FileNotFoundError, ProcessLookupError:
        return None
    # Skip the program's name, which may contain any character. The state is field 3 in proc(5), and
    # the start time is field 22. The split starts at field 3, so their indexes are 0 and 19.
    # The start time is relative to boot, so it is combined with the boot id.
    fields = stat.rpartition(")")[2].split()
    return fields[0], f"{boot}:{fields[19]}"


def _look_up_by_ps(pid: int) -> tuple[str, str] | None:
    """Look up a process with ps, on systems without /proc, such as macOS."""
    command = ["ps", "-o", "state=", "-o", "lstart=", "-p", str(pid)]
    # ps prints the start time in the local language and time zone. If either changed between two
    # commands, a running node would look like another process.
    environment = {**os.environ, "LC_ALL": "C", "TZ": "UTC"}
    # In a session of its own, ps survives a Ctrl-C. Its empty output would mean "no such process".
    done = subprocess.run(
        command, capture_output=True, text=True, env=environment, start_new_session=True
    )
    state, _, started = done.stdout.strip().partition(" ")
    return (state[0], started.strip()) if state else None
