"""Decides when a node is ready for systemd, and whether a restart can help after a failure.

A node is ready once it serves requests, so that a rolling restart can continue when ``systemctl
restart`` returns. But serving depends on other machines, which an operator may start only after
this start has returned: when a cluster is founded, or after a power failure. A node that has done
its own part therefore waits only briefly, and then reports readiness with the reason as its status.
Its own part, such as reading the commit log, has no time limit. A staged node waits for an
operator, so it is ready as soon as it has started.

The reports come from the event loop, so the watchdog notices a loop that hangs.
"""

from __future__ import annotations

import errno
import math
import socket
import ssl
from typing import TYPE_CHECKING

import trio

from dynamo_py.errors import DynamoError, InvalidRequest, NodeRemoved, StorageError, WrongState
from dynamo_py.node.systemd.notifications import SERVING, Notifier

if TYPE_CHECKING:
    from dynamo_py.node.node import Node

SEED_WAIT_S = 3.0
"""Maximum delay of readiness while no seed admits a new node. It lets a seed reject the node."""
PEER_WAIT_S = 10.0
"""Maximum delay of readiness while a member has started, but does not serve requests."""
MISCONFIGURED = 78
"""Exit status if the settings do not let the node start. 78 is EX_CONFIG of sysexits.h."""
REMOVED = 79
"""Exit status if the node is no longer a member of its cluster."""
_NOT_YET_VALID = 9
"""OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID."""


class NodeService:
    """Reports the state of one node to systemd, or to the node's supervisor."""

    def __init__(self, notifier: Notifier) -> None:
        self._notifier = notifier
        self._started = trio.Event()
        self.has_run_before = False
        """Whether the node's data directory already belongs to a cluster."""

    async def report(self, node: Node, started: trio.Event) -> None:
        """Report until cancelled. ``started`` is set when the node has started as a member."""
        self._started = started
        seed_due_s = peers_due_s = math.inf
        while True:
            now_s, reason = trio.current_time(), node.why_not_serving()
            is_ready = False
            if started.is_set():
                peers_due_s = min(peers_due_s, now_s + PEER_WAIT_S)
                is_ready = not reason or node.is_staged or now_s >= peers_due_s
            elif node.is_waiting_for_seed:
                seed_due_s = min(seed_due_s, now_s + SEED_WAIT_S)
                is_ready = now_s >= seed_due_s
            self._notifier.report(reason or SERVING, is_ready=is_ready)
            await trio.sleep(self._notifier.interval_s)

    def report_stop(self) -> None:
        """Announce that the process will exit, unlike a node that only replaces its store."""
        self._notifier.report_stop()

    def final_status(self, error: DynamoError) -> int | None:
        """Return the exit status for an error that a restart would repeat, and otherwise None."""
        if isinstance(error, NodeRemoved):
            return REMOVED
        # At the first start, the same errors are more likely to come from a mistyped setting.
        if self.has_run_before and _may_be_too_early(error):
            return None
        is_refusal = isinstance(error, InvalidRequest | WrongState) and not self._started.is_set()
        # A damaged store and a shortage of memory or threads are also reported as `WrongState`.
        is_accident = isinstance(error.__cause__, StorageError | MemoryError | RuntimeError)
        return MISCONFIGURED if is_refusal and not is_accident else None


def _may_be_too_early(error: BaseException) -> bool:
    """Return whether a booting machine may just lack its IP address, DNS or the right time."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_code == _NOT_YET_VALID
    if isinstance(error, OSError):
        return isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL
    return error.__cause__ is not None and _may_be_too_early(error.__cause__)
