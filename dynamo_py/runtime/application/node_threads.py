"""Marks the threads that work for an embedded node.

Python runs log handlers and finalizers in whichever thread logs or allocates. If such code used the
store in a thread of its node, it would wait for itself. So a marked thread passes its log records
to another thread, and its requests to its own node fail immediately.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class _ThisThread(threading.local):
    node: object = None
    """Identifies the embedded node that may wait for this thread, if there is one."""

    @property
    def serves_node(self) -> bool:
        return self.node is not None


this_thread = _ThisThread()


@contextmanager
def serving_node(node: object) -> Iterator[None]:
    """Mark the current thread as working for ``node`` during the block."""
    before = this_thread.node
    try:
        this_thread.node = node
        yield
    finally:
        this_thread.node = before


def for_node[**P, T](work: Callable[P, T], node: object = None) -> Callable[P, T]:
    """Return a function that runs ``work`` for ``node``, by default the current thread's node."""
    served = this_thread.node if node is None else node

    def marked(*arguments: P.args, **options: P.kwargs) -> T:
        with serving_node(served):
            return work(*arguments, **options)

    return marked
