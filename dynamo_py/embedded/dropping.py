"""Stops the node of a store that the program has dropped without closing it."""

from __future__ import annotations

from dynamo_py.client.backends.in_threads import in_background
from dynamo_py.embedded.sharing.directory import SharedDirectory
from dynamo_py.embedded.thread import NodeThread
from dynamo_py.runtime.application.exiting import when_dropped

STOP_WAIT_S = 2.0
"""Maximum time for which dropping a store waits until its node has stopped."""


def stop_when_dropped(holder: object, node: NodeThread | SharedDirectory) -> None:
    """Close ``node`` with the last reference to ``holder``, unless it serves others on a port."""

    def stop() -> None:
        # A finalizer can interrupt code that holds a lock which the node needs, so it must not wait
        # without a limit. It does wait, because the program may open or delete the directory next.
        thread = None if node.is_closed else in_background(node.close)
        if thread is not None and not node.needs_this_thread():
            thread.join(STOP_WAIT_S)

    if not node.has_ports:
        when_dropped(holder, stop)
