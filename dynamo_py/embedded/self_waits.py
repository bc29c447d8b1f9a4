"""Rejects a blocking call of a finalizer or a signal handler that would wait for its own thread."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from dynamo_py.client.backends.blocking_sockets import Connect
from dynamo_py.client.backends.on_threads import CONNECTING_S, ThreadRuntime, ThreadWakeup
from dynamo_py.client.backends.waits import ReplyWait
from dynamo_py.embedded.memory import client_environment
from dynamo_py.errors import WrongState
from dynamo_py.net.tcp.sockets import Endpoint
from dynamo_py.node.node import Node


class GuardedRuntime(ThreadRuntime):
    """The runtime of a synchronous client whose node may run in the same process."""

    def __init__(
        self, node: Node | None, connect: Connect, node_needs_this_thread: Callable[[], bool]
    ) -> None:
        """``node`` supplies the clock if it is in memory. ``connect`` needs no DNS lookup."""
        super().__init__(
            partial(client_environment, node),
            look_up=lambda address, *_: [Endpoint(address, "")],
            connect=connect,
        )
        self._node_needs_this_thread = node_needs_this_thread

    def _check_thread(self) -> None:
        if self._node_needs_this_thread():
            raise WrongState(
                "this call has interrupted a thread that is running, starting or stopping the"
                " store's own node, or is forking. The node therefore cannot answer it: pass the"
                " work to another thread, and do not wait for it here",
                outcome="not_applied",
            )

    def connect(self, timeout_s: float = CONNECTING_S) -> None:
        """See `ThreadRuntime.connect`."""
        self._check_thread()
        super().connect(timeout_s)

    def answer(self) -> ReplyWait:
        self._check_thread()
        return super().answer()

    def wakeup(self) -> ThreadWakeup:
        """See `TaskRuntime.wakeup`."""
        return _GuardedWakeup(self._check_thread)


class _GuardedWakeup(ThreadWakeup):
    """Waits for another thread's call, such as an update of the same key, which needs the node."""

    def __init__(self, check_thread: Callable[[], None]) -> None:
        super().__init__()
        self._check_thread = check_thread

    async def wait(self, timeout_s: float) -> None:
        self._check_thread()
        await super().wait(timeout_s)
