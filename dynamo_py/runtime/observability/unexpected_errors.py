"""Handles unexpected exceptions, that is, bugs, that occur while a node processes a message.

The node survives such an error. If it exited, the client would retry the request on the next node,
and a single request could bring down the whole cluster.

The interrupted operation stays half done, with these consequences:

- The data on disk is consistent, because the store already has to tolerate a crash after any
  submission.
- In-memory state that is derived from the store may be wrong. The node rebuilds the affected state,
  makes sure that it never reuses a dot, and restarts tombstone collection.
- If a change of the placement is interrupted, some parts of the node may have missed it, and a
  primary without its data might count towards quorums. An error during such a change therefore
  stops the node. It reads the placement from its disk when it restarts.

Errors in the committer and in background loops also stop the node, because nothing else would do
their work.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.errors import NodeUnavailable, without_frames
from dynamo_py.runtime.observability.log import get_logger

log = get_logger("dynamo_py.observability.unexpected_errors")

OnUnexpected = Callable[[Exception], None]
"""A callback for an unexpected error, called after the request has failed. If the callback raises,
the node stops."""


def raise_again(error: Exception) -> None:
    """Re-raise ``error``. This is the `OnUnexpected` callback for programs that are not nodes."""
    raise error


def refusal() -> NodeUnavailable:
    """Return the error to reply with when a request has hit an unexpected exception."""
    return NodeUnavailable("this node has met an unexpected error, which its log shows")


class UnexpectedErrors:
    """Logs and counts a node's unexpected errors, and triggers its recovery."""

    def __init__(self, recover: Callable[[], bool]) -> None:
        """``recover`` repairs the node's state, and returns whether the node can keep running."""
        self._recover = recover
        self._count = 0
        self.are_fatal = False
        """Whether every unexpected error stops the node, so that a simulation notices it."""

    def note(self, error: Exception) -> None:
        """Log and count ``error``, and let the node recover. This is an `OnUnexpected` callback."""
        if self.are_fatal:
            raise error
        self._count += 1
        log.error("unexpected error", error=error, reason=f"{type(error).__name__}: {error}")
        if not self._recover():
            raise error
        # Drop the traceback, whose frames would keep large values alive.
        without_frames(error)

    def metrics(self) -> dict[str, float]:
        """Return the metric that counts unexpected errors, keyed by its name."""
        return {"unexpected_errors_total": self._count}
