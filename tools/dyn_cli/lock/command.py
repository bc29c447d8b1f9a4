"""The command line of `lock`: takes the lock, runs the job, and releases the lock."""

from __future__ import annotations

import math
import re
import signal
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.command import command
from dyn_cli.framework.options import Settings, Type, seconds
from dyn_cli.framework.output import note

if TYPE_CHECKING:
    from dynamo_py.sync.calls import Lease

RELEASE_S_MIN = 1.0
"""Minimum timeout of the release. An expired lease is not worth a longer wait."""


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

    The lock is held until the command and its background processes have ended. If the lock cannot
    be renewed, or dyn-cli is killed, they are all terminated before another job can start.

    The exit status is the command's, or 5 if the lock was not free or was lost. DYN_LOCK_TOKEN
    gives the command a fencing token: a number that increases from holder to holder.

    \b
    Examples:
      dyn-cli lock nightly -- ./report.sh --all
      dyn-cli lock nightly --wait 0 -- sh -c 'echo $DYN_LOCK_TOKEN'
    """
    from dyn_cli.lock.job import KILLED, LockedJob
    from dyn_cli.lock.signals import Interrupted, die_of, held_signals, interruptible
    from dynamo_py.client.locks import DRIFT, POLL_S_MAX
    from dynamo_py.sync import connect

    if wait is None:  # Long enough to replace a holder that has just died.
        wait = ttl * (1 + DRIFT) + 4 * POLL_S_MAX
    wait = min(wait, settings.timeout_s or math.inf)
    try:
        with interruptible(), connect(*settings.nodes) as store:
            # Not `with`, because an error of the release must not replace the job's exit status.
            lease = store.lock(name, ttl=ttl, wait=wait, renew=True).__enter__()
            with held_signals() as signals:
                try:
                    job = LockedJob(program, lease, ttl_s=ttl, signals=signals)
                    status = job.run()
                finally:
                    _release(lease)
    except Interrupted as interruption:
        die_of(interruption.number)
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
        if left_s:
            note("the lock was deleted or replaced while the command was running")
    except DynamoError as error:
        if left_s:
            note(f"the lock was not released, and expires after its ttl: {error}")
