"""`lock`: runs a command while this process holds a lock.

The command gets the signals that this process gets, and ends before others may take the lock.
"""

from __future__ import annotations

import math
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from dyn_cli.command import Settings, command
from dyn_cli.failures import Refused
from dyn_cli.options import Type, seconds
from dyn_cli.output import is_terminal, note

if TYPE_CHECKING:
    from types import FrameType

    from dynamo_py.sync.calls import Lease

NOT_FOUND, NOT_EXECUTABLE = 127, 126
KILLED = 128
"""Exit statuses as in a shell. `KILLED` is increased by the number of the signal."""
KEYS = (signal.SIGINT, signal.SIGQUIT)
"""What Ctrl-C and Ctrl-\\ send to all programs of a terminal."""
SIGNALS = (*KEYS, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
GRACE_S = 1.0
"""How long the command has at least to end by itself once the lock is lost."""


def _name(text: str) -> str:
    if not text:
        raise ValueError("a lock's name must not be empty")
    return text


def _ttl(text: str) -> float:
    if (found := seconds(text)) < 1:
        raise ValueError("a lock is held for at least 1 s")
    return found


def _wait(text: str) -> float:
    return 0.0 if re.fullmatch(r"0+(\.0*)?", text) else seconds(text)


@command("lock")
@click.argument("name", type=Type("name", _name))
@click.argument("program", metavar="-- COMMAND...", nargs=-1, required=True)
@click.option(
    "--ttl",
    type=Type("seconds", _ttl),
    default=30.0,
    help="After how many seconds others take the lock if this process does not renew it any more.",
)
@click.option(
    "--wait",
    type=Type("seconds", _wait),
    help="How long to wait for the lock; 0: try once.  [default: a little longer than --ttl]",
)
def lock(
    settings: Settings, name: str, program: Sequence[str], ttl: float, wait: float | None
) -> int:
    """Run a command under a lock, one at a time.

    The exit status is that of the command, and 5 if the lock was not free or was lost. The command
    finds a number in DYN_LOCK_TOKEN that rises from holder to holder: what it changes can refuse
    whoever comes too late.

    \b
    Examples:
      dyn-cli lock nightly -- ./report.sh --all
      dyn-cli lock nightly --wait 0 -- sh -c 'echo $DYN_LOCK_TOKEN'
    """
    from dynamo_py.client.locks import DRIFT, POLL_S_MAX
    from dynamo_py.sync import connect

    if wait is None:  # With less, no run would ever take over from one that has died.
        wait = ttl * (1 + DRIFT) + 4 * POLL_S_MAX
    wait = min(wait, settings.timeout_s or math.inf)
    with connect(*settings.nodes) as store, store.lock(name, ttl=ttl, wait=wait) as lease:
        return LockedProgram(program, lease, ttl_s=ttl).run()


class LockedProgram:
    """A command that runs while a lock is held."""

    def __init__(self, arguments: Sequence[str], lease: Lease, *, ttl_s: float) -> None:
        self._arguments = arguments
        self._lease = lease
        self._ttl_s = ttl_s
        self._process: subprocess.Popen[bytes] | None = None
        self._early: list[int] = []
        """Signals that came before it had started."""
        self._is_over = threading.Event()
        self._is_lost = False
        # Only programs of the terminal's own group may read from it.
        self._is_typed_to = is_terminal(sys.stdin)

    def run(self) -> int:
        """Run it to its end; returns its exit status. Only the main thread can do that."""
        before = {
            number: signal.signal(number, self._pass_on)
            for number in SIGNALS
            if signal.getsignal(number) is not signal.SIG_IGN  # As nohup has it.
        }
        renewing = threading.Thread(target=self._renew, daemon=True)
        try:
            self._process = subprocess.Popen(
                self._arguments,
                env={**os.environ, "DYN_LOCK_TOKEN": str(self._lease.token)},
                process_group=None if self._is_typed_to else 0,
            )
            renewing.start()
            for number in self._early:
                self._send(number)
            status = self._process.wait()
        except OSError as error:
            note(f"{self._arguments[0]}: {error.strerror}")
            return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        finally:
            self._is_over.set()
            for number, handler in before.items():
                signal.signal(number, handler)
        renewing.join()
        if self._is_lost:
            raise Refused("the lock was lost, so the command was ended: give it a longer --ttl")
        return KILLED - status if status < 0 else status

    def _pass_on(self, number: int, frame: FrameType | None) -> None:
        if self._process is None:
            self._early.append(number)
        elif not (self._is_typed_to and number in KEYS):  # It has got these already.
            self._send(number)

    def _send(self, number: int) -> None:
        """Send a signal to the command or, if it has a group of its own, to all that it started."""
        assert self._process is not None, "it has started"
        if self._is_typed_to:
            self._process.send_signal(number)
        elif self._process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, number)

    def _renew(self) -> None:
        """Renew the lock when a third of its time is over.

        Where that fails until a sixth is left, end the command.
        """
        from dynamo_py.errors import DynamoError

        lease, ttl_s = self._lease, self._ttl_s
        while lease.left > ttl_s / 6:
            if self._is_over.wait(max(lease.left - ttl_s * 2 / 3, ttl_s / 60)):
                return
            with suppress(DynamoError):
                lease.renew(timeout=lease.left / 2)
        self._is_lost = True
        self._send(signal.SIGTERM)
        if not self._is_over.wait(max(lease.left, GRACE_S)):
            self._send(signal.SIGKILL)
