"""Explains why a node cannot run in a program that gevent or eventlet has patched.

The checks look for the effects of the patches, because a node works if only sockets are patched.
"""

from __future__ import annotations

import _thread
import select
import sys

from dynamo_py.errors import WrongState

_LIBRARIES = ("gevent", "eventlet")


def check_trio_imports() -> None:
    """Raise `WrongState` if importing trio would fail."""
    if "trio" not in sys.modules and _lacks_poller():
        _refuse()


def check_node_thread() -> None:
    """Raise `WrongState` if a new thread could not run trio."""
    origin = str(getattr(_thread.start_new_thread, "__module__", ""))
    if origin.startswith(_LIBRARIES) or _lacks_poller():
        _refuse()


def _lacks_poller() -> bool:
    return not (hasattr(select, "epoll") or hasattr(select, "kqueue"))


def _refuse() -> None:
    if culprit := " or ".join(name for name in _LIBRARIES if name in sys.modules):
        raise WrongState(
            f"{culprit} has patched this program, but a memory: or file: store needs a real thread:"
            " run the node separately with `dyn-cli node run` and open dynamo://HOST:PORT, or use"
            " workers with threads or processes"
        )
