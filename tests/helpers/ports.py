"""Ports for clusters of real nodes, of which several tests may run one at the same time."""

from __future__ import annotations

import atexit
import os
from collections import deque
from contextlib import ExitStack

from dyn_cli.dev.temporary import FIRST_PORT, LAST_PORT, reserve_ports

WORKERS_MAX = 4
"""As in the Makefile."""
RESERVATIONS_MAX = 4
"""No test uses more clusters at once, so older reservations belong to tests that have ended."""

_reservations = deque(ExitStack() for _ in range(RESERVATIONS_MAX))
for _each in _reservations:
    atexit.register(_each.close)


def free_ports(nodes: int, reservation: ExitStack | None = None) -> int:
    """The base port of a cluster, among those of this test process alone.

    A port that is free now may be another cluster's, one of whose nodes is just being restarted.
    A cluster that outlives its test module must pass its own ``reservation``.
    """
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    share = (LAST_PORT - FIRST_PORT) // WORKERS_MAX
    first = FIRST_PORT + worker % WORKERS_MAX * share
    # Temporary clusters search the ports of all test processes, and skip only reserved ones.
    if reservation is None:
        _reservations.rotate()
        reservation = _reservations[0]
        reservation.close()
    # Several runs of the tests at once begin at different places.
    return reserve_ports(reservation, nodes, first=first + os.getpid() * 100 % (share // 2))


def address_for_restarts() -> str:
    """An address at which a node can listen again after it has stopped.

    With port 0, the kernel could give the node's port to another process in the meantime.
    """
    return f"127.0.0.1:{free_ports(1)}"
