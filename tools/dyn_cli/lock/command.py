"""The entry point of `lock`, which acquires the lock, runs the job, and releases the lock."""

from __future__ import annotations

import math
import os
import re
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.command import command
from dyn_cli.framework.failures import Interrupted, Refused, die_of, interruptible, message_of
from dyn_cli.framework.options import Settings, Type, seconds
from dyn_cli.framework.output import note

if TYPE_CHECKING:
    from dynamo_py.sync.calls import Lease

RELEASE_S_MIN = 1.0
"""Minimum timeout for releasing the lock. It applies if the lease has (almost) expired, in which
case a longer wait would gain nothing."""


def _ttl(text: str) -> float:
    if text.lower() == "never":
        raise ValueError("a lock must expire, because a holder that has crashed would keep it")
    if (found := seconds(text)) < 1:
        raise ValueError("a lock is held for at least 1 s")
    return found


def _wait(text: str) -> float:
    return 0.0 if re.fullmatch(r"0+(\.0*)?", text) else seconds(text)


@command("lock")
@click.argument("name")
@click.argument("program", metavar="-- COMMAND...", nargs=-1, required=True)
@click.option(
    "--ttl",
    type=Type("seconds", _ttl),
    default=30.0,
    help="Duration of the lease. If dyn-cli stops renewing it, others can acquire the lock"
    " after this time.",
)
@click.option(
    "--wait",
    type=Type("seconds", _wait),
    help="How long to wait for the lock. With 0, try only once.  [default: a little longer"
    " than --ttl]",
)
def lock(
    settings: Settings, name: str, program: Sequence[str], ttl: float, wait: float | None
) -> int:
    """Run a command while holding a distributed lock.

    The lock is held until the command and its background processes have exited. If the lock cannot
    be renewed, or dyn-cli is killed, they are all terminated before another job can start. This
    command needs Linux.

    The exit status is the command's own, or 5 if the lock could not be acquired or was lost. The
    command receives a fencing token in DYN_LOCK_TOKEN. This number increases with each new holder
    of the lock.

    \b
    Examples:
      dyn-cli lock nightly -- ./report.sh --all
      dyn-cli lock nightly --wait 0 -- sh -c 'echo $DYN_LOCK_TOKEN'
    """
    if sys.platform != "linux" or not os.path.exists("/proc/self"):
        raise Refused(
            "lock needs Linux with /proc, to find and end all of the command's processes if the"
            " lock is lost: on other systems, call store.lock() from Python"
        )
    from dyn_cli.framework.connection import blocking_store
    from dyn_cli.lock.job import KILLED, LockedJob
    from dyn_cli.lock.signals import held_signals
    from dynamo_py.client.locks import DRIFT, POLL_S_MAX

    if wait is None:  # Long enough to take over from a holder that has just died.
        # That takes the lease's duration, a margin for clock drift, and a few polls.
        wait = ttl * (1 + DRIFT) + 4 * POLL_S_MAX
    wait = min(wait, settings.timeout_s or math.inf)
    ending = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    try:
        with interruptible(*ending), blocking_store(settings) as store:
            # Avoid `with`, because an error while releasing must not replace the job's exit status.
            lease = store.lock(name, ttl=ttl, wait=wait, renew=True).__enter__()
            with held_signals() as signals:
                try:
                    job = LockedJob(program, lease, ttl_s=ttl, signals=signals)
                    status = job.run()
                finally:
                    _release(lease)
    except Interrupted as interruption:
        die_of(interruption.number)
        # `die_of` returns only for PID 1 in a container. Exit as a shell would report the signal.
        return KILLED + interruption.number
    if job.was_ended_by_ctrl_c:
        die_of(signal.SIGINT)
    return status


def _release(lease: Lease) -> None:
    """Release the lock. A failure is only a warning, because the lease expires anyway."""
    from dynamo_py.client.routing.requests import TIMEOUT_S
    from dynamo_py.errors import DynamoError, LockLost

    left_s = lease.left
    try:
        lease.release(timeout=min(TIMEOUT_S, max(RELEASE_S_MIN, left_s)))
    except LockLost:
        # If no time was left, the lease has simply expired, and there is nothing to add.
        if left_s:
            note("the lock was deleted or replaced while the command was running")
    except DynamoError as error:
        if left_s:
            note(f"the lock was not released, and expires after its ttl: {message_of(error)}")
